//! Plans that wait for `ApplyRestore`, in memory.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

/// Plans that are kept; a further one evicts the oldest.
const PLANS_MAX: usize = 4;
/// Time for the user to confirm a plan.
const LIFETIME: Duration = Duration::from_secs(3600);

/// Plans by ID, oldest first. Clones share the plans.
#[derive(Debug, Clone)]
pub(super) struct Pending<T>(Arc<Mutex<VecDeque<(String, T)>>>);

impl<T: Clone + Send + 'static> Pending<T> {
    pub(super) fn new() -> Self {
        Self(Arc::default())
    }

    /// Keeps a plan until it is taken, evicted or expired, and returns its ID.
    pub(super) fn insert(&self, plan: T) -> String {
        let id = format!("{:016x}", rand::random::<u64>());
        let mut plans = self.plans();
        if plans.len() == PLANS_MAX {
            plans.pop_front();
        }
        plans.push_back((id.clone(), plan));
        let (pending, expired) = (self.clone(), id.clone());
        tokio::spawn(async move {
            tokio::time::sleep(LIFETIME).await;
            pending.take(&expired);
        });
        id
    }

    pub(super) fn take(&self, id: &str) -> Option<T> {
        let mut plans = self.plans();
        let index = plans.iter().position(|(known, _)| known == id)?;
        plans.remove(index).map(|(_, plan)| plan)
    }

    fn plans(&self) -> MutexGuard<'_, VecDeque<(String, T)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_plan_is_taken_once_and_the_oldest_is_evicted() {
        let pending = Pending::new();
        let ids: Vec<String> = (0..=PLANS_MAX).map(|plan| pending.insert(plan)).collect();
        assert_eq!([0, 1, 1].map(|index| pending.take(&ids[index])), [None, Some(1), None]);
    }
}
