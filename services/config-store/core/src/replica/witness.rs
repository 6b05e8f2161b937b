//! A QDevice votes but stores nothing, so a ring that needs its vote must show that it has missed no epoch.
//!
//! See `docs/internals/replication.md`, "With a QDevice".

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::NodeId;

use super::Replica;
use crate::{electorate::Electorate, epoch::Epoch, lineage::Report, message::MemberState};

impl Replica {
    /// This node's current tenure of the device's vote.
    pub(super) fn tenure(&self) -> Option<u64> {
        self.view.as_ref()?.device.as_ref()?.tenure
    }

    /// Whether the current tenure began before an epoch in which this replica took part.
    pub(super) fn has_kept_vote(&self) -> bool {
        self.synced_tenure.is_some() && self.synced_tenure == self.tenure()
    }

    /// Records the tenure with which this replica entered the round that has just ended.
    pub(super) fn become_witness(&mut self) {
        let before = std::mem::replace(&mut self.synced_tenure, self.reported.tenure);
        if let Some(tenure) = self.synced_tenure.filter(|tenure| Some(*tenure) != before) {
            tracing::info!(tenure, "in sync with the QDevice's vote: this node can continue if others fail");
        }
    }

    /// With a QDevice, the electorate of an epoch of the current group.
    pub(super) fn device_electorate(&self) -> Option<Electorate> {
        let configured = &self.device.as_ref()?.configured;
        let votes = self.members().iter().map(|node| (*node, configured.get(node).copied().unwrap_or(0)));
        Some(Electorate { votes: votes.collect(), tie_breaker: None })
    }

    /// The absent nodes that may have continued with the device's vote; empty if the round may proceed.
    pub(super) fn may_have_continued(&self, states: &BTreeMap<NodeId, MemberState>) -> Vec<NodeId> {
        let Some(device) = &self.device else { return Vec::new() };
        let absent =
            device.configured.iter().filter(|(node, votes)| **votes > 0 && !states.contains_key(node));
        let with_device = |votes: u64| votes + u64::from(device.votes);
        let all_votes = with_device(device.configured.values().copied().map(u64::from).sum());
        let could_be_quorate =
            with_device(absent.clone().map(|(_, votes)| u64::from(*votes)).sum()) > all_votes / 2;
        let mut reports = states.values().filter_map(|state| state.report.as_deref());
        // An override from an earlier ring gave up other nodes than those that have left since.
        let overrides = |report: &Report| report.gives_up && !report.overridden.is_empty();
        if !could_be_quorate || reports.any(|report| report.is_witness || overrides(report)) {
            return Vec::new();
        }
        let voters = last_voters(states);
        absent
            .map(|(node, _)| *node)
            .filter(|node| voters.as_ref().is_none_or(|it| it.contains(node)))
            .collect()
    }
}

/// The members of the newest epoch and of all later ones that were promised; `None` if some were not recorded.
fn last_voters(states: &BTreeMap<NodeId, MemberState>) -> Option<BTreeSet<NodeId>> {
    let newest = states.values().map(|state| state.epoch).max()?;
    let known = || states.values().flat_map(|state| state.electorates.since(newest));
    let is_known = |epoch: Epoch| known().any(|(other, _)| *other == epoch);
    let is_complete =
        is_known(newest) && states.values().all(|it| it.promised < newest || is_known(it.promised));
    is_complete.then(|| known().flat_map(|(_, electorate)| electorate.votes.keys().copied()).collect())
}
