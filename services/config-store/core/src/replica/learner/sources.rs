//! Selects the participant from which a learner fetches its snapshot.

use std::collections::{BTreeSet, VecDeque};

use quorate_types::NodeId;

/// The possible sources. Each is tried once before any is tried again.
#[derive(Debug)]
pub(super) struct Sources {
    /// The current source, and then the others in the order in which they are tried.
    queue: VecDeque<NodeId>,
    /// How many at the front have not failed in this cycle.
    untried: usize,
    /// The nodes that have sent a message of the epoch since the last request, and so do not hang.
    live: BTreeSet<NodeId>,
}

impl Sources {
    /// The first source depends on the learner, which spreads the load of several.
    pub(super) fn new(participants: &BTreeSet<NodeId>, learner: NodeId) -> Self {
        let mut queue = VecDeque::from_iter(participants.iter().copied());
        queue.rotate_left(learner.get() as usize % queue.len());
        Self { untried: queue.len(), queue, live: BTreeSet::new() }
    }

    pub(super) fn current(&self) -> NodeId {
        *self.queue.front().expect("a round has participants")
    }

    pub(super) fn request_sent(&mut self) {
        self.live.clear();
    }

    pub(super) fn message_from(&mut self, node: NodeId) {
        self.live.insert(node);
    }

    /// Moves on to the next source, preferably a live one: nodes that hang at the same time then cost one timeout together.
    pub(super) fn failed(&mut self) {
        self.queue.rotate_left(1);
        self.untried -= 1;
        if self.untried == 0 {
            self.untried = self.queue.len();
        }
        let mut others = self.queue.iter().take(self.untried.min(self.queue.len() - 1));
        if let Some(index) = others.position(|node| self.live.contains(node)) {
            self.queue.swap(0, index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quorum::tests::node;

    #[test]
    fn live_sources_come_first_and_none_is_left_out() {
        let mut sources = Sources::new(&(1..=5).map(node).collect(), node(10));
        sources.message_from(node(4));
        let next = |_| {
            let source = sources.current().get();
            sources.failed();
            source
        };
        assert_eq!(Vec::from_iter((0..7).map(next)), [1, 4, 3, 2, 5, 4, 1]);
    }
}
