//! The invariants, checked after every input.
//!
//! - The same epoch and version always mean the same history and the same tree, on every replica.
//! - A watcher's changes are contiguous, the same on every node, and never rolled back.
//! - Readers follow one history: the same tree at the same version on every node, never rolled back.
//! - A transaction is atomic in the tree and for watchers, despite disk and group failures.
//! - A request gets one reply. An acknowledged write is in every later history, at its version.
//! - A barrier is never older than a write that was acknowledged before the barrier was requested.
//! - Operations that a replica applied and the winner did not are in a conflict copy in the very next batch.

use std::collections::{BTreeMap, BTreeSet};

use config_store_core::{
    Applied, Batch, ChainHash, Change, Checksum, ConflictItem, Epoch, Handle, Output, Replacement, Replica,
    Reply, RequestError, RequestId, Space, Tree,
};
use quorate_types::NodeId;

#[derive(Debug, Default)]
pub struct Checks {
    trees: BTreeMap<(Epoch, u64), (ChainHash, Checksum)>,
    published: BTreeMap<u64, Change>,
    watched: BTreeMap<NodeId, u64>,
    readers: BTreeMap<NodeId, Tree>,
    /// A node's committed version and its tree's version when it was loaded.
    loaded: BTreeMap<NodeId, (u64, u64)>,
    read: BTreeMap<u64, Checksum>,
    requests: BTreeMap<Handle, (Option<RequestId>, u64)>,
    replies: BTreeMap<Handle, Reply>,
    acknowledged: BTreeMap<RequestId, Applied>,
    highest_acknowledged: u64,
    histories: BTreeMap<NodeId, BTreeMap<u64, RequestId>>,
    awaiting_conflict_copy: BTreeMap<NodeId, BTreeSet<RequestId>>,
    /// Set by tests that corrupt messages at random or fork the history: the only guarantee is that no replica panics.
    pub skip_invariants: bool,
    /// Set by tests that corrupt a replica deliberately: histories are not compared.
    pub skip_history_checks: bool,
    /// The results of touches.
    pub touched: BTreeMap<Handle, Option<bytes::Bytes>>,
    pub conflicts: usize,
    pub resets: usize,
    pub divergences: usize,
}

impl Checks {
    pub fn submitted(&mut self, handle: Handle, request: Option<RequestId>) {
        self.requests.insert(handle, (request, self.highest_acknowledged));
    }

    pub fn restarted(&mut self, id: NodeId) {
        self.watched.remove(&id);
        self.readers.remove(&id);
        self.histories.remove(&id);
        self.awaiting_conflict_copy.remove(&id);
    }

    pub fn output(&mut self, id: NodeId, output: &Output) {
        match output {
            Output::Changed(_) | Output::Reply { .. } if self.skip_invariants => {}
            Output::Reply { handle, reply } => self.reply(*handle, reply),
            Output::Changed(changes) => {
                assert!(!changes.last().unwrap().more, "node {id}: watchers see a partial transaction");
                changes.iter().for_each(|change| self.change(id, change));
            }
            Output::WatchReset { version } => {
                self.resets += 1;
                self.watched.insert(id, *version);
            }
            Output::Touched { handle, content } => {
                assert_eq!(self.touched.insert(*handle, content.clone()), None, "a second reply");
            }
            Output::Committed(steps) => self.committed(id, steps),
            Output::ConflictKept { .. } => self.conflicts += 1,
            Output::DivergenceDetected { .. } => self.divergences += 1,
            Output::Store(batch) => self.check_conflict_copy(id, batch),
            _ => {}
        }
    }

    /// Checks a replica after an input.
    pub fn observe(&mut self, id: NodeId, replica: &Replica) {
        let version = replica.tree().version();
        let now = (*replica.log().chain(), replica.tree().checksum());
        self.readers.entry(id).or_insert_with(|| {
            self.loaded.insert(id, (replica.committed(), version));
            replica.tree().clone()
        });
        if self.skip_history_checks || self.skip_invariants {
            return;
        }
        let known = *self.trees.entry((replica.epoch(), version)).or_insert(now);
        assert_eq!(known, now, "node {id}: history mismatch at {} version {version}", replica.epoch());
        assert_eq!(replica.log().tip(), version);
        let last = replica.log().get(version);
        assert!(!last.is_some_and(|last| last.change.more), "node {id} has a partial transaction");
        self.compare_history(id, replica);
    }

    fn compare_history(&mut self, id: NodeId, replica: &Replica) {
        let history = self.histories.entry(id).or_default();
        let tip = history.last_key_value().map(|(version, request)| (*version, *request));
        let grown = tip.is_none_or(|(version, request)| {
            replica.log().get(version).is_some_and(|record| record.request == request)
        });
        if grown {
            let from = tip.map_or(0, |(version, _)| version);
            history.extend(replica.log().after(from).map(|record| (record.version(), record.request)));
            return;
        }
        let new: BTreeMap<u64, RequestId> =
            replica.log().after(0).map(|record| (record.version(), record.request)).collect();
        let now: BTreeSet<&RequestId> = new.values().collect();
        // Versions before the start of the winner's log cannot be checked.
        let lost = history.range(replica.log().first()..).map(|(_, request)| request);
        let lost = lost.filter(|request| !now.contains(request)).copied();
        self.awaiting_conflict_copy.entry(id).or_default().extend(lost);
        *history = new;
    }

    /// Checks a batch's conflict copy. Outputs precede `observe`, so it may hold requests whose loss is detected later.
    fn check_conflict_copy(&mut self, id: NodeId, batch: &Batch) {
        let conflict = batch.writes.iter().filter(|write| write.space == Space::Conflict);
        let items = conflict.map(|write| ConflictItem::decode(write.value.clone().unwrap()).unwrap());
        let records: BTreeSet<RequestId> = items
            .filter_map(|item| match item {
                ConflictItem::Record(record) => Some(record.request),
                _ => None,
            })
            .collect();
        if let Some(lost) = self.awaiting_conflict_copy.get_mut(&id) {
            lost.retain(|request| !records.contains(request));
            let first = lost.first();
            assert_eq!(first, None, "node {id}: {} requests are lost without a conflict copy", lost.len());
        }
    }

    /// Applies committed steps to the node's reader, which starts from the tree loaded from disk.
    fn committed(&mut self, id: NodeId, steps: &[Replacement]) {
        let Some(reader) = self.readers.get_mut(&id) else { return };
        for step in steps {
            let before = reader.version();
            reader.follow(step.clone());
            if self.resets > 0 || self.skip_history_checks || self.skip_invariants {
                continue;
            }
            // A node may load uncommitted versions from its disk. Only those may be rolled back.
            let (committed, loaded) = self.loaded[&id];
            let rolled_back = before == loaded && reader.version() >= committed;
            let now = reader.version();
            assert!(
                now >= before || rolled_back,
                "node {id}: the readers' tree was rolled back from {before} to {now}"
            );
            let known = *self.read.entry(reader.version()).or_insert(reader.checksum());
            assert_eq!(
                known,
                reader.checksum(),
                "node {id}: readers see a different tree at {}",
                reader.version()
            );
        }
    }

    /// Asserts that readers see the replica's current tree. Valid only once all writes are committed.
    pub fn readers_see(&self, id: NodeId, replica: &Replica) {
        let reader = &self.readers[&id];
        assert_eq!(
            (reader.version(), reader.checksum()),
            (replica.tree().version(), replica.tree().checksum()),
            "node {id}: readers see a stale tree"
        );
    }

    fn change(&mut self, id: NodeId, change: &Change) {
        let known = self.published.entry(change.version).or_insert_with(|| change.clone());
        assert_eq!(known, change, "node {id}: a published change was rolled back");
        if let Some(last) = self.watched.insert(id, change.version) {
            assert_eq!(last + 1, change.version, "node {id}: a watch has a gap");
        }
    }

    fn reply(&mut self, handle: Handle, reply: &Reply) {
        let before = self.replies.insert(handle, reply.clone());
        assert_eq!(before, None, "request {handle} got a second reply: {reply:?}");
        let (request, highest) = self.requests[&handle];
        let Ok(applied) = reply else { return };
        match request {
            None => assert!(applied.version >= highest, "barrier {handle} is stale"),
            Some(request) => {
                let known = self.acknowledged.entry(request).or_insert_with(|| applied.clone());
                assert_eq!(known, applied, "request {request} was acknowledged twice with different results");
            }
        }
        self.highest_acknowledged = self.highest_acknowledged.max(applied.version);
    }

    pub fn reply_of(&self, handle: Handle) -> Option<&Reply> {
        self.replies.get(&handle)
    }

    pub fn acknowledged_count(&self) -> usize {
        self.acknowledged.len()
    }

    /// The number of requests that failed with `OutcomeUnknown`.
    pub fn unknown_count(&self) -> usize {
        self.replies.values().filter(|reply| **reply == Err(RequestError::OutcomeUnknown)).count()
    }

    /// Asserts that no acknowledged write is lost, and that none was applied twice.
    pub fn nothing_lost(&self, replica: &Replica) {
        for (request, applied) in &self.acknowledged {
            let record = replica.log().find(request);
            let found = record.map(|record| (record.version(), record.epoch));
            assert_eq!(found, Some((applied.version, applied.epoch)), "{request} was acknowledged");
        }
        let mut requests: Vec<RequestId> = replica.log().after(0).map(|record| record.request).collect();
        // The records of one transaction are consecutive and share a request id.
        requests.dedup();
        let unique: BTreeSet<&RequestId> = requests.iter().collect();
        assert_eq!(unique.len(), requests.len(), "a request was applied twice");
    }
}
