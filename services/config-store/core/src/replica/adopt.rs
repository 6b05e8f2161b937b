//! Adopts the winner's state from a delta or an index. It is verified first, and stored in one batch with the
//! conflict copy of what it replaces.

use std::mem;

use super::{
    Replica,
    phase::{Phase, Update},
};
use crate::{
    checksum::Checksum,
    conflict::{self, ConflictHeader},
    entry::Entry,
    history::Adopted,
    io::Output,
    log::{ChainHash, Log, Record},
    message::{Message, WANT_MAX},
    sync::CatchUp,
    transfer::{History, Received, bucket_sums},
    tree::{ReplaceError, Replacement, Touched, Tree},
};

/// The reason why a transfer was rejected.
#[derive(Debug, thiserror::Error)]
pub(super) enum AdoptError {
    #[error("the transfer is incomplete")]
    Incomplete,
    #[error("the entries do not form a tree")]
    Tree(#[source] ReplaceError),
    #[error("the result differs from the winner's tree")]
    Checksum,
}

/// The state to adopt, and how this replica's history relates to it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Goal {
    pub(super) checksum: Checksum,
    pub(super) chain: ChainHash,
    /// The last version that both histories have.
    pub(super) common: u64,
    /// The local tree does not match its history, so every replaced entry goes into the conflict copy.
    pub(super) diverged: bool,
    /// The received records follow this replica's log instead of replacing it.
    pub(super) continues_log: bool,
}

/// The winner's verified state. It is valid while this replica's tree does not change.
#[derive(Debug)]
pub(super) struct Adoption {
    goal: Goal,
    /// It only extends this replica's history.
    is_delta: bool,
    history: History,
    tree: Tree,
    log: Log,
    changed: Vec<u64>,
    removed: Vec<u64>,
}

impl Replica {
    /// The version after which the state that this replica is fetching will discard its own writes, if there are any.
    /// That state is adopted only after the pending outputs have been executed.
    #[must_use]
    pub fn discards_after(&self) -> Option<u64> {
        let common = match &self.phase {
            Phase::Update(update) if !update.done => match update.catch_up {
                CatchUp::Index { common } => common,
                CatchUp::Nothing | CatchUp::Delta => return None,
            },
            Phase::Learning(learner) => learner.common,
            _ => return None,
        };
        (common < self.tree.version()).then_some(common)
    }

    fn update(&mut self) -> Result<&mut Update, AdoptError> {
        match &mut self.phase {
            Phase::Update(update) => Ok(update),
            _ => Err(AdoptError::Incomplete),
        }
    }

    /// The goal of the current round.
    fn goal(&mut self) -> Result<Goal, AdoptError> {
        let version = self.tree.version();
        let update = self.update()?;
        let common = if let CatchUp::Index { common } = update.catch_up { common } else { version };
        let (checksum, chain) = (update.target().checksum, update.target().chain);
        Ok(Goal { checksum, chain, common, diverged: update.diverged, continues_log: false })
    }

    pub(super) fn request_index(&mut self, all: bool) {
        let sums = if all { Vec::new() } else { bucket_sums(&self.tree) };
        let Phase::Update(update) = &mut self.phase else { return };
        update.requested_all = all;
        let round = update.round;
        self.send_control(Message::IndexRequest { round, sums });
    }

    /// Requests the entries that the complete index shows to be missing, or verifies the state if there are none.
    pub(super) fn compare_index(&mut self) -> Result<(), AdoptError> {
        let Phase::Update(update) = &mut self.phase else { return Err(AdoptError::Incomplete) };
        let (wanted, surplus) = update.received.compare(&self.tree);
        update.surplus = surplus;
        let round = update.round;
        if wanted.is_empty() {
            return self.complete_index();
        }
        let pieces = wanted.chunks(WANT_MAX);
        let count = pieces.len();
        for (index, inodes) in pieces.enumerate() {
            let last = index + 1 == count;
            self.send_bulk(Message::Want { round, last, inodes: inodes.to_vec() });
        }
        Ok(())
    }

    /// This replica is a prefix of the winner's history: adds what came after its version.
    pub(super) fn complete_delta(&mut self) -> Result<(), AdoptError> {
        let since = self.tree.version();
        let received = mem::take(&mut self.update()?.received);
        let history = received.history.ok_or(AdoptError::Incomplete)?;
        let records = received.records.into_iter().filter(|record| record.version() > since);
        let records: Vec<Record> = records.collect();
        let removed: Vec<u64> = records.iter().filter_map(|record| record.change.removed).collect();
        let entries = received.entries.into_iter().filter(|entry| entry.head().version > since).collect();
        let log = extended(self.log.clone(), records)?;
        let goal = self.goal()?;
        let adoption = Adoption { is_delta: true, ..self.prepare(history, log, entries, removed, goal)? };
        self.update()?.adoption = Some(adoption);
        Ok(())
    }

    /// This replica diverged or is far behind.
    pub(super) fn complete_index(&mut self) -> Result<(), AdoptError> {
        let update = self.update()?;
        let received = mem::take(&mut update.received);
        let surplus = mem::take(&mut update.surplus);
        let goal = self.goal()?;
        self.update()?.adoption = Some(self.prepare_index(received, surplus, goal)?);
        Ok(())
    }

    /// Verifies the state that results from replacing the entries that differ.
    pub(super) fn prepare_index(
        &self,
        received: Received,
        surplus: Vec<u64>,
        goal: Goal,
    ) -> Result<Adoption, AdoptError> {
        let history = received.history.ok_or(AdoptError::Incomplete)?;
        let first = received.records.first().map_or(history.root.version.saturating_add(1), Record::version);
        let base = if goal.continues_log {
            self.log.clone()
        } else {
            Log::new(first.saturating_sub(1), history.chain)
        };
        let log = extended(base, received.records)?;
        self.prepare(history, log, received.entries, surplus, goal)
    }

    fn prepare(
        &self,
        history: History,
        log: Log,
        entries: Vec<Entry>,
        removed: Vec<u64>,
        goal: Goal,
    ) -> Result<Adoption, AdoptError> {
        let changed = entries.iter().map(Entry::inode).collect();
        let own = |entry: Entry| match self.tree.entry(entry.inode()) {
            Some(own) => entry.stored_as(own),
            None => entry,
        };
        let entries = entries.into_iter().map(own).collect();
        let replacement = Replacement { root: history.root, entries, removed: removed.clone() };
        let tree = self.tree.replaced(replacement).map_err(AdoptError::Tree)?;
        let same = tree.checksum() == goal.checksum && *log.chain() == goal.chain;
        if !same || log.tip() != tree.version() {
            return Err(AdoptError::Checksum);
        }
        Ok(Adoption { goal, is_delta: false, history, tree, log, changed, removed })
    }

    fn keep_conflict(&mut self, adoption: &Adoption) {
        let (version, Goal { common, diverged, .. }) = (self.tree.version(), adoption.goal);
        if version <= common && !diverged {
            return;
        }
        let header = ConflictHeader {
            number: self.conflicts,
            epoch: self.epoch(),
            version,
            common,
            winner_epoch: adoption.history.epoch,
            winner_version: adoption.tree.version(),
        };
        let replaced = [adoption.changed.as_slice(), adoption.removed.as_slice()].concat();
        let also = if diverged { replaced.as_slice() } else { &[] };
        let has_user_changes = self.lineage.last_user_change > common || self.lineage.version != version;
        let may_matter = has_user_changes && self.commits.may_have_acknowledged_after(common);
        let items = conflict::items(&header, also, &self.tree, &self.log, &adoption.tree, may_matter);
        self.stats.conflicts_to_review += u64::from(items.last() != Some(&conflict::ConflictItem::Harmless));
        let paths = conflict::keep(&mut self.builder, header.number, items);
        self.conflicts += 1;
        self.stats.conflicts_kept += 1;
        tracing::warn!(node = %self.settings.node, version, common, entries = paths.len(), "conflict copy kept");
        self.outputs.push_back(Output::ConflictKept { header, paths });
        if self.commits.discard_after(common, adoption.tree.version()) {
            self.outputs.push_back(Output::WatchReset { version: self.committed() });
        }
    }

    /// Replaces this replica's state, and saves its writes after the common version as a conflict copy.
    pub(super) fn adopt(&mut self, adoption: Adoption) {
        if adoption.is_delta {
            self.stats.deltas_adopted += 1;
        } else {
            self.stats.indexes_adopted += 1;
            self.keep_conflict(&adoption);
        }
        let Adoption { goal: Goal { common, .. }, history, tree, log, changed, removed, .. } = adoption;
        let removed: Vec<u64> = removed.into_iter().filter(|inode| tree.entry(*inode).is_none()).collect();
        removed.iter().for_each(|inode| self.builder.delete_entry(*inode));
        let stored = self.staging.release(&mut self.builder, &tree);
        let touched = changed.iter().chain(&removed).copied().collect();
        let adopted = Adopted { old: &self.tree, new: &tree, touched, common };
        self.history.adopted(&mut self.builder, &adopted, log.after(common).cloned());
        // After the history, which deletes the abandoned contents: new contents may reuse their keys.
        for entry in changed.iter().filter_map(|inode| tree.entry(*inode)) {
            let is_stored = stored.contains(&entry.inode()) && !self.builder.deletes_content(entry);
            self.builder.put_entry(entry, if is_stored { Touched::Head } else { Touched::Content });
        }
        let kept = |record: &&Record| log.get(record.version()).is_some();
        let gone = self.log.after(0).filter(|record| !kept(record)).map(Record::version);
        gone.for_each(|version| self.builder.delete_record(version));
        let new = log.after(0).filter(|record| self.log.get(record.version()) != Some(record));
        new.for_each(|record| self.builder.put_record(record));
        self.builder.put_epochs(&history.epochs);
        self.builder.touch_meta();
        let (from, version) = (self.tree.version(), tree.version());
        self.tree = tree;
        self.commits.replaced(&self.tree, changed.iter().chain(&removed).copied());
        self.lock_ages.forget_all();
        self.publish_committed();
        self.log = log;
        self.epochs = history.epochs;
        self.promises.set_epoch(history.epoch);
        self.outputs.push_back(Output::Adopted { from, version, changed, removed });
    }
}

/// A log with more records, if they follow without a gap.
fn extended(mut log: Log, records: Vec<Record>) -> Result<Log, AdoptError> {
    for record in records {
        if record.version() != log.tip() + 1 {
            return Err(AdoptError::Incomplete);
        }
        log.push(record);
    }
    Ok(log)
}
