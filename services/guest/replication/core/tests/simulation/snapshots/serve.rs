//! The replica's side: it takes, receives and deletes parts.

use std::rc::Rc;

use replication_core::{
    State,
    replica::ExportId,
    snapshots::{self, Listing, Part, Plan, Request},
};

use super::{Section, index};
use crate::{
    faults::Kind,
    mutations::Mutation,
    qemu::Io,
    world::{SECOND, World},
};

impl World {
    pub(crate) fn serve_snapshot(&mut self, node: usize, name: usize, request: Request) -> bool {
        let files = &self.store.replicas[node];
        let (record, section) = (files.record.clone(), files.snapshots[name]);
        let plan = match snapshots::serve(&record, self.listing(node, name), request) {
            Ok(plan) => plan,
            Err(_) if !self.is(Mutation::TrustLateCall) => return false,
            Err(_) if matches!(request, Request::Create(_)) => Plan::Create,
            Err(_) => Plan::Delete,
        };
        let section = section.unwrap_or(Section { listing: Listing::Gone, time: 0, has_memory: false });
        let part = self.parts(name, section).remove(0);
        match plan {
            Plan::Create => {
                let is_stamped = self.nodes[node].copy.check(record.generation, record.generation).is_ok();
                return is_stamped && !self.has(Kind::HangExport, node) && self.take_part(node, &part);
            }
            Plan::Delete => {}
            Plan::Reset => {
                self.end_export(node);
                Rc::make_mut(&mut self.nodes[node].copy).stamp = None;
            }
        }
        self.delete_part(node, &part);
        true
    }

    pub(crate) fn store_snapshot(&mut self, node: usize, part: &Part, id: ExportId) -> bool {
        let (this, record) = (&self.nodes[node], &self.store.replicas[node].record);
        let export = this.export.as_ref().map(|process| &process.export);
        let is_flushed = snapshots::serve(record, self.listing(node, index(&part.name)), Request::Prepare)
            .is_ok()
            && export.is_some_and(|it| it.id == id && this.copy.volumes.as_ref() == Some(&it.volumes))
            && self.execute_remote(node, Io::Flush([0; _]));
        if is_flushed {
            self.end_export(node);
        }
        is_flushed && self.take_part(node, part)
    }

    pub(crate) fn store_memory(&mut self, node: usize, part: &Part) -> bool {
        let name = index(&part.name);
        if !matches!(self.listing(node, name), Listing::Taking(_)) && !self.listed(node).contains(part) {
            return false;
        }
        if self.ledger(node).has(part) {
            return true;
        }
        let is_complete = !self.has(Kind::FailActions, node);
        self.nodes[node].volume.memory[name] = Some(if is_complete { part.time } else { 0 });
        self.note(node, std::slice::from_ref(part), is_complete);
        is_complete
    }

    /// Snapshots the volume. A failure leaves a snapshot with other content.
    fn take_part(&mut self, node: usize, part: &Part) -> bool {
        self.delete_part(node, part);
        let is_complete = !self.has(Kind::FailActions, node);
        self.note(node, std::slice::from_ref(part), is_complete);
        let volume = &mut self.nodes[node].volume;
        volume.snapshots.push((index(&part.name), if is_complete { volume.contents } else { [0; _] }));
        is_complete
    }

    fn delete_part(&mut self, node: usize, part: &Part) {
        let volumes = self.identity(node);
        let (this, name) = (&mut self.nodes[node], index(&part.name));
        match part.is_whole {
            true => this.volume.memory[name] = None,
            false => this.volume.snapshots.retain(|(other, _)| *other != name),
        }
        Rc::make_mut(&mut this.ledger).forget(part, &volumes);
    }

    /// Deletes the parts that the configuration no longer lists. Returns whether there were any.
    pub(crate) fn prune(&mut self, node: usize) -> bool {
        if self.nodes[node].ledger.entries.is_empty() || self.is(Mutation::NeverPrune) {
            return false;
        }
        let gone = self.ledger(node).obsolete(&self.listed(node), |name| self.listing(node, index(name)));
        gone.iter().for_each(|part| self.delete_part(node, part));
        !gone.is_empty()
    }

    /// The upkeep of a current replica.
    pub(super) fn tidy(&mut self, node: usize) -> bool {
        let record = &self.store.replicas[node].record;
        self.tick.is_multiple_of(SECOND)
            && record.state == State::Current
            && self.is_authorized(node, record.generation)
            && self.prune(node)
    }

    /// The primary calls `ReconcileReplicaSnapshots`, and gets the parts that the replica has.
    pub(super) fn reconcile(&mut self, node: usize, generation: u64) -> Option<Vec<Part>> {
        let replica = 1 - node;
        (self.is_connected() && self.is_authorized(replica, generation)).then_some(())?;
        self.prune(replica);
        let complete = self.ledger(replica).entries.into_iter().filter(|entry| entry.is_complete);
        Some(self.existing(replica, &Vec::from_iter(complete.map(|entry| entry.part))))
    }
}
