//! The cluster's word: who owns the guest, and whether this migration may still change that.

use migration_core::{Input, Owner, Side, State, WriteResult};

use super::{Mutation, World};

#[derive(Debug)]
pub(crate) struct Store {
    pub(crate) record: Option<State>,
    pub(crate) owner: Side,
    /// The lock of this migration is in the configuration.
    pub(crate) locked: bool,
    /// The disks were complete when the owner changed.
    pub(crate) disks_complete: bool,
    /// Somebody gave the guest to a third node.
    pub(crate) taken: bool,
}

impl Store {
    pub(crate) fn new() -> Self {
        Self {
            record: Some(State::Preparing),
            owner: Side::Source,
            locked: true,
            disks_complete: true,
            taken: false,
        }
    }

    /// The source has the guest, and may still commit.
    pub(crate) fn is_undecided(&self) -> bool {
        self.locked && self.owner == Side::Source
    }
}

impl World {
    fn answer(&mut self, incarnation: u32, input: Input) {
        self.later(super::LATENCY, super::Pending::Input(incarnation, input));
    }

    pub(super) fn apply_commit(&mut self, who: u32) {
        if self.mutation == Some(Mutation::CommitIsAssumed) {
            self.answer(who, Input::Commit(WriteResult::Done));
        }
        if !self.source_writes() {
            return self.answer(who, Input::Commit(WriteResult::Failed("no quorum".into())));
        }
        let open = self.store.locked || self.mutation == Some(Mutation::VoidBindsNobody);
        if !open || self.store.taken || self.store.owner == Side::Target {
            return self.answer(who, Input::Commit(WriteResult::Mismatch));
        }
        self.store.owner = Side::Target;
        self.store.disks_complete = self.plan.disks.is_empty()
            || !self.plan.online
            || self.a.as_ref().is_none_or(|a| a.jobs.is_empty() && a.copied);
        self.answer(who, Input::Commit(WriteResult::Done));
    }

    pub(super) fn apply_void(&mut self, who: u32) {
        if !self.source_writes() {
            return self.answer(who, Input::Abort(WriteResult::Failed("no quorum".into())));
        }
        if !self.store.locked || self.store.taken || self.store.owner == Side::Target {
            return self.answer(who, Input::Abort(WriteResult::Mismatch));
        }
        self.store.locked = false;
        self.answer(who, Input::Abort(WriteResult::Done));
    }

    pub(super) fn answer_owner(&mut self, who: u32) {
        let owner = match (self.source_writes(), self.store.owner, self.store.locked) {
            (true, _, _) if self.store.taken => Ok(Owner::Other),
            (false, _, _) => Err("no quorum".to_owned()),
            (true, Side::Target, _) => Ok(Owner::Target),
            (true, Side::Source, true) => Ok(Owner::Source),
            (true, Side::Source, false) => Ok(Owner::SourceAborted),
        };
        self.answer(who, Input::Owner(owner));
    }
}
