//! Publishes the state of corosync.conf on this node: for writers that wait for the outcome, for the preconditions of
//! membership changes, and for `pvecm status` and `pvecm doctor`.

use std::sync::Arc;

use config_store_core::conf_change::{MemberState, Phase, Winner};
use parking_lot::Mutex;
use quorate_proto::config::v1::{ConfDifference, ConfRollback, ConfState};

use super::{Task, journal::Rollback};
use crate::{
    local_conf::{ConfFile, LocalFile, StoredConf},
    status::LogEvent,
};

/// The last published state. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConfNotes(Arc<Mutex<(Vec<String>, Option<ConfState>)>>);

impl ConfNotes {
    /// Status notes; empty if all members use the same file and no change is pending.
    pub(crate) fn get(&self) -> Vec<String> {
        self.0.lock().0.clone()
    }

    /// `None` in local mode.
    pub(crate) fn state(&self) -> Option<ConfState> {
        self.0.lock().1.clone()
    }

    pub(super) fn set(&self, notes: Vec<String>, state: ConfState) {
        *self.0.lock() = (notes, Some(state));
    }
}

impl Task {
    /// `config_version` is 0 if the discarded file never was in the store.
    pub(super) fn record_rollback(&mut self, config_version: u64, restored: u64, note: &LogEvent) {
        self.rollback = Some(Rollback { config_version, restored, description: note.to_string() });
    }

    pub(super) fn report(&mut self) {
        let store_version = self.parts.view.tree().version();
        let compared = self.compare();
        self.follow_rollback(compared.as_ref().map(|(stored, _)| stored));
        let own = compared.as_ref().and_then(|(stored, winner)| self.own_difference(stored, winner));
        let mut notes = self.notes();
        let mut state = ConfState { store_version, ..ConfState::default() };
        if let Some((stored, winner)) = &compared {
            state.changing = self.is_changing(winner);
            state.differences = self.differences(stored);
        }
        if let Some(own) = own {
            notes.push(format!("the local corosync.conf differs from the cluster's: {}", own.description));
            state.differences.retain(|other| other.node != own.node);
            state.differences.push(own);
        }
        state.rollback = self
            .rollback
            .clone()
            .map(|Rollback { config_version, description, .. }| ConfRollback { config_version, description });
        self.parts.notes.set(notes, state);
    }

    /// Only one member rolls back a rejected file, but its writer may wait on any member.
    fn follow_rollback(&mut self, stored: Option<&StoredConf>) {
        if let Some((conf, reason)) = self.change.rejection()
            && self.file_to_restore().is_some()
        {
            let note = LogEvent::ConfRolledBack { version: conf.version, reason };
            self.record_rollback(conf.version, conf.version.saturating_add(1), &note);
        }
        self.rollback.take_if(|rollback| stored.is_none_or(|it| it.file.id.version > rollback.restored));
    }

    fn is_changing(&self, winner: &Winner) -> bool {
        let is_stuck = self.change.rejection().is_some() || self.unusable.is_some();
        let is_pending = self.change.waits_for().is_some() || *winner == Winner::Store;
        self.change.next_deadline().is_some() || is_pending && !is_stuck
    }

    fn own_difference(&self, stored: &StoredConf, winner: &Winner) -> Option<ConfDifference> {
        let version = self.local.version().unwrap_or_default();
        let why = match (winner, &self.local, &self.obstacle) {
            (Winner::Same, ..) => return None,
            // An ordinary change in progress.
            (Winner::Store, _, None) => return None,
            (_, _, Some(obstacle)) => obstacle.clone(),
            (Winner::Neither(_), LocalFile::Invalid { errors, .. }, _) => format!("it is invalid: {errors}"),
            (Winner::Neither(why) | Winner::Overruled(why), ..) => why.to_string(),
            (Winner::Local, ..) => "it replaces the cluster's once this node is quorate".to_owned(),
        };
        let description =
            format!("config_version {version}, the cluster's is {}; {why}", stored.file.id.version);
        Some(ConfDifference { node: self.parts.name.to_string(), config_version: version, description })
    }

    /// Online voting members that neither use nor have prepared the store's copy. A joining node has no votes yet.
    fn differences(&self, stored: &StoredConf) -> Vec<ConfDifference> {
        let of_member = |(id, state): (_, &MemberState)| {
            let node = stored.file.conf.node(id).filter(|node| node.votes > 0)?;
            let (version, wanted) = (state.conf.version, stored.file.id.version);
            let description = match &state.phase {
                Phase::Rejected(why) => format!("it cannot use config_version {version}: {why}"),
                _ if state.conf == stored.file.id => return None,
                _ if version == wanted => format!("other content under the same config_version {version}"),
                _ => format!("config_version {version}, the cluster's is {wanted}"),
            };
            Some(ConfDifference { node: node.name.to_string(), config_version: version, description })
        };
        self.change.states().filter_map(of_member).collect()
    }

    /// Also sets the metrics.
    fn notes(&self) -> Vec<String> {
        let waits = self.change.waits_for();
        let differing: Vec<_> = self.change.differing().collect();
        self.parts.metrics.differing.set(i64::try_from(differing.len()).unwrap_or(i64::MAX));
        let waiting = waits.as_ref().map_or(0, |(_, nodes)| nodes.len());
        self.parts.metrics.waiting.set(i64::try_from(waiting).unwrap_or(i64::MAX));
        let mut notes = Vec::new();
        if let Some((conf, nodes)) = waits {
            let names: Vec<String> = nodes.iter().map(|node| self.parts.status.name_of(*node)).collect();
            notes.push(format!(
                "corosync.conf of config_version {} waits for {}",
                conf.version,
                names.join(", ")
            ));
        }
        for (node, conf) in differing {
            let own = self.change.local().map_or(0, |local| local.version);
            notes.push(format!(
                "corosync.conf of {} (config_version {}) differs from this node's (config_version {own})",
                self.parts.status.name_of(node),
                conf.version,
            ));
        }
        if let Some(why) = &self.unusable {
            notes.push(format!("the cluster's corosync.conf is not applied on this node: {why}"));
        }
        notes.extend(self.running.as_ref().and_then(ConfFile::lack_of_votes));
        notes
    }
}
