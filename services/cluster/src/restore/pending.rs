//! Plans that wait for `ApplyRestore`, in memory.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use parking_lot::Mutex;

/// Plans that are kept; a further one evicts the oldest.
const PLANS_MAX: usize = 4;
/// Total size of the kept plans in bytes. The newest one is kept regardless.
const BYTES_MAX: usize = 256 << 20;
/// Time for the user to confirm a plan.
const LIFETIME: Duration = Duration::from_secs(3600);

/// Plans with their IDs and sizes, oldest first. Clones share the plans.
#[derive(Debug, Clone)]
pub(super) struct Pending<T>(Arc<Mutex<VecDeque<(String, usize, T)>>>);

impl<T: Clone + Send + 'static> Pending<T> {
    pub(super) fn new() -> Self {
        Self(Arc::default())
    }

    /// Keeps a plan until it is taken, evicted or expired, and returns its ID.
    pub(super) fn insert(&self, plan: T, size: usize) -> String {
        let id = format!("{:016x}", rand::random::<u64>());
        let mut plans = self.0.lock();
        while plans.len() == PLANS_MAX
            || (!plans.is_empty() && plans.iter().map(|(_, size, _)| size).sum::<usize>() + size > BYTES_MAX)
        {
            plans.pop_front();
        }
        plans.push_back((id.clone(), size, plan));
        let (pending, expired) = (self.clone(), id.clone());
        tokio::spawn(async move {
            tokio::time::sleep(LIFETIME).await;
            pending.take(&expired);
        });
        id
    }

    pub(super) fn take(&self, id: &str) -> Option<T> {
        let mut plans = self.0.lock();
        let index = plans.iter().position(|(known, ..)| known == id)?;
        plans.remove(index).map(|(.., plan)| plan)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_plan_is_taken_once_and_the_oldest_is_evicted() {
        let pending = Pending::new();
        let ids: Vec<String> = (0..=PLANS_MAX).map(|plan| pending.insert(plan, 1)).collect();
        assert_eq!([0, 1, 1].map(|index| pending.take(&ids[index])), [None, Some(1), None]);
    }

    #[tokio::test]
    async fn a_large_plan_evicts_older_ones_and_is_kept_itself() {
        let pending = Pending::new();
        let ids = [1, BYTES_MAX + 1].map(|size| pending.insert(size, size));
        assert_eq!(ids.map(|id| pending.take(&id)), [None, Some(BYTES_MAX + 1)]);
    }
}
