//! A replica that moves: the copy that stays on its former node, the operator's promotion of that copy, and its deletion.
//!
//! The model has two places for nodes. The new target takes the replica's place, under its name, and a promotion gives that place back.

use std::rc::Rc;

use replication_core::{
    Cause, LocalCopy, Record,
    primary::Run,
    promotion::{self, Cluster},
    replica,
    snapshots::Ledger,
};

use crate::{
    checker::Violation,
    disk::{BLOCKS, Volume},
    faults::Kind,
    mutations::Mutation,
    store::{Purpose, Transaction},
    world::{NAMES, World},
};

/// The name of the node that was the replica before the job got another target.
const FORMER: &str = "former";

/// What that node keeps.
#[derive(Debug, Clone)]
pub(crate) struct Former {
    volume: Volume,
    copy: Rc<LocalCopy>,
    ledger: Rc<Ledger>,
}

impl World {
    /// The primary gives the job another target.
    pub(crate) fn retarget(&mut self, node: usize) {
        let files = self.store.read(node).filter(|files| files.owner() == node);
        let Some(record) = files.map(|files| files.record.clone()) else { return };
        // Like the driver, it gives a replica up only for a VM that runs, or for a copy that matches its stamp.
        let works = match &self.nodes[node].qemu {
            Some(qemu) => qemu.run == Run::Running,
            None => self.operation.is_none() && !self.has_mismatch(node),
        };
        if works && self.nodes[node].daemon.is_some() {
            let renamed = Record { replica: FORMER.to_owned(), ..Record::clone(&record) };
            let next = Rc::new(renamed.retargeted(NAMES[1 - node], self.now().as_secs()));
            self.transact(
                node,
                Transaction { expected: record.sequence, record: next, purpose: Purpose::Retarget },
            );
        }
    }

    /// The commit of [`Self::retarget`] has taken effect. Of two former nodes, the model keeps the one with the complete copy.
    pub(crate) fn replace_node(&mut self, node: usize, was_partial: bool) {
        let this = &mut self.nodes[node];
        let volume = std::mem::replace(&mut this.volume, Volume { is_replaced: true, ..Volume::default() });
        if !was_partial || self.former.is_none() {
            self.former =
                Some(Rc::new(Former { volume, copy: this.copy.clone(), ledger: this.ledger.clone() }));
        }
        self.forget_job(node);
    }

    /// `pvesr promote --accept-data-loss`, if it chooses the former copy. Only the writes since the guest was last protected may be
    /// missing there, and the primary's copy preserves those.
    pub(crate) fn promote_former(&mut self) {
        let owner = self.store.latest.owner();
        let (node, is_off) =
            (1 - owner, self.has(Kind::PowerLoss, owner) || self.is(Mutation::PromoteWhileOn));
        let Some(files) = self.store.read(node).filter(|_| is_off) else { return };
        let forced = promotion::force(&files.record, self.now().as_secs());
        let Some(forced) = forced.ok().filter(|next| next.primary == FORMER) else { return };
        let Some(former) = self.former.take() else { return };
        self.checker.require(self.has_all_writes(owner), Violation::LostWrite);
        self.checker.preserved = Some(self.nodes[owner].volume.contents);

        let next = Rc::new(Record { primary: NAMES[node].to_owned(), ..forced });
        self.store.edit(node, |files| (files.record, files.lease, files.migration) = (next, None, None));
        self.forget_job(node);
        if !self.is(Mutation::PromotePartial) {
            let (this, Former { volume, copy, ledger }) =
                (&mut self.nodes[node], Rc::unwrap_or_clone(former));
            (this.volume, this.copy, this.ledger) = (volume, copy, ledger);
        }
        let (volume, checker) = (&self.nodes[node].volume, &mut self.checker);
        let is_complete = (0..BLOCKS)
            .all(|block| volume.contents[block].max(volume.dropped[block]) >= checker.protected[block]);
        checker.require(is_complete, Violation::LostWrite);
        (checker.acknowledged, checker.flushed, checker.state) =
            (volume.contents, volume.durable, volume.state);
        self.work.promotions += 1;
    }

    /// `pvesr update --discard-replica`.
    pub(crate) fn discard_preserved(&mut self) {
        let node = self.store.latest.owner();
        let Some(files) = self.store.read(node).filter(|files| files.record.is_diverged) else { return };
        let next = files.record.next_generation(Cause::Forced, self.now().as_secs());
        self.store.edit(node, |files| files.record = Rc::new(Record { is_diverged: false, ..next }));
        self.checker.preserved = None;
    }

    pub(crate) fn delete_former(&mut self) -> bool {
        let record: &Record = &self.store.latest.record;
        let is_due = self.former.is_some()
            && (replica::is_superseded(record, FORMER) || self.is(Mutation::DeleteEarly));
        if is_due {
            self.former = None;
            // A copy that is replaced after the commit of `current` is a fault of its own.
            let is_complete = |node: usize| self.has_all_writes(node) || self.end_of_replacement(node) > 0;
            let has_two_copies = is_complete(0) && is_complete(1);
            self.checker.require(has_two_copies, Violation::FormerCopyDeleted);
        }
        is_due
    }

    fn end_of_replacement(&self, node: usize) -> u32 {
        self.fault_ends[node][Kind::ReplaceVolume as usize]
            .max(self.fault_ends[node][Kind::RevertVolume as usize])
            .max(self.fault_ends[node][Kind::LateMount as usize])
    }

    /// A former copy that the record offers to the operator exists, and HA uses neither it nor the new one. A preserved copy is unchanged.
    pub(crate) fn check_former(&mut self) {
        let (files, checker) = (&self.store.latest, &mut self.checker);
        if files.record.former.is_some() {
            let cluster = Cluster { rule: self.store.rule, is_overridden: false };
            let is_promotable = |node: &str| promotion::promote(&files.record, node, cluster).is_ok();
            checker.require(self.former.is_some(), Violation::FormerCopyDeleted);
            checker.require(
                !is_promotable(FORMER) && !is_promotable(&files.record.replica),
                Violation::StalePromoted,
            );
        }
        let contents = &self.nodes[1 - files.owner()].volume.contents;
        let is_preserved = checker.preserved.is_none_or(|preserved| preserved == *contents);
        checker.require(is_preserved, Violation::LostWrite);
    }
}
