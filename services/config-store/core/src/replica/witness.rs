//! A QDevice votes but stores nothing, so a group that needs its vote must show that it has missed no epoch. `two_node` is
//! treated as a device that votes for every ring.
//!
//! See `services/config-store/core/README.md`, "With a QDevice".

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::NodeId;

use super::{Replica, phase::Phase};
use crate::{electorate::Electorate, epoch::Epoch, lineage::Report, message::MemberState};

/// An unbroken period in which a node has had the additional votes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tenure {
    /// The device has voted for its rings.
    Device(u64),
    /// It has been quorate under `two_node`.
    TwoNode(u64),
}

impl Replica {
    /// This node's current tenure.
    pub(super) fn tenure(&self) -> Option<Tenure> {
        let view = self.view.as_ref()?;
        match &view.device {
            Some(device) => device.tenure.map(Tenure::Device),
            None => {
                (view.quorate && view.two_node.is_some()).then_some(Tenure::TwoNode(self.quorate_periods))
            }
        }
    }

    /// Whether the current tenure began before an epoch in which this replica took part.
    pub(super) fn has_kept_vote(&self) -> bool {
        self.synced_tenure.is_some() && self.synced_tenure == self.tenure()
    }

    /// Whether no epoch can have begun without this replica, except across a split under `two_node`.
    pub(super) fn is_witness(&self) -> bool {
        self.has_kept_vote()
            && self.view_of_ring().is_some_and(|view| view.device.as_ref().is_none_or(|it| it.is_exclusive))
    }

    /// Records the tenure with which this replica entered the round that has just ended.
    pub(super) fn become_witness(&mut self) {
        let before = std::mem::replace(&mut self.synced_tenure, self.reported.tenure);
        match self.synced_tenure {
            Some(Tenure::Device(tenure)) if self.synced_tenure != before => {
                tracing::info!(
                    tenure,
                    "in sync with the QDevice's vote: this node can continue if others fail"
                );
            }
            Some(Tenure::TwoNode(_)) => {
                tracing::info!("in sync under two_node: this node can continue alone")
            }
            _ => {}
        }
    }

    /// Under `two_node`, an epoch of the current ring suffices, even if the view came after its round.
    pub(super) fn follow_two_node(&mut self) {
        let is_current = matches!(self.phase, Phase::Active(_))
            && self.view_of_ring().is_some()
            && !self.is_demoted(self.settings.node);
        if let Some(tenure @ Tenure::TwoNode(_)) = self.tenure().filter(|_| is_current) {
            self.synced_tenure = Some(tenure);
        }
    }

    /// The votes of all nodes, with a QDevice or `two_node`.
    pub(super) fn configured_votes(&self) -> Option<&BTreeMap<NodeId, u32>> {
        let of_device = self.device.as_ref().map(|device| &device.configured);
        of_device.or(self.two_node.as_ref().map(|two_node| &two_node.configured))
    }

    /// With a QDevice or `two_node`, the electorate of an epoch of the current group. Until quorumd responds, a stored
    /// electorate shows that the cluster needs one.
    pub(super) fn device_electorate(&self) -> Option<Electorate> {
        let stored = self.electorates.newest().filter(|_| self.view.is_none()).map(|it| &it.votes);
        let configured = self.configured_votes().or(stored)?;
        let votes = self.members().iter().map(|node| (*node, configured.get(node).copied().unwrap_or(0)));
        Some(Electorate { votes: votes.collect(), tie_breaker: None })
    }

    /// The members of this replica's last epoch and of all later ones that it promised; empty if some were not recorded.
    #[must_use]
    pub fn last_writers(&self) -> BTreeSet<NodeId> {
        let known = || self.electorates.since(self.epoch);
        let is_known = |epoch: Epoch| known().any(|(other, _)| *other == epoch);
        if !is_known(self.epoch) || (self.promised > self.epoch && !is_known(self.promised)) {
            return BTreeSet::new();
        }
        known().flat_map(|(_, electorate)| electorate.votes.keys().copied()).collect()
    }

    /// Whether the nodes that are `counted` would be quorate with the device's vote, or under `two_node`.
    pub(super) fn could_be_quorate(&self, counted: impl Fn(NodeId) -> bool) -> bool {
        let Some(configured) = self.configured_votes() else { return false };
        let all: u64 = configured.values().copied().map(u64::from).sum();
        let votes: u64 =
            configured.iter().filter(|(node, _)| counted(**node)).map(|(_, votes)| u64::from(*votes)).sum();
        match &self.device {
            Some(device) => votes + u64::from(device.votes) > (all + u64::from(device.votes)) / 2,
            None => votes > 0,
        }
    }

    /// The nodes outside a round that may have continued without its participants; empty if the round may proceed.
    pub(super) fn may_have_continued(&self, states: &BTreeMap<NodeId, MemberState>) -> Vec<NodeId> {
        let Some(configured) = self.configured_votes() else { return Vec::new() };
        let is_outside = |node: NodeId| !states.contains_key(&node);
        let mut reports = states.values().filter_map(|state| state.report.as_deref());
        // An override from an earlier ring excluded other nodes than those that have left since.
        let overrides = |report: &Report| report.asserts_override && !report.overridden.is_empty();
        if !self.could_be_quorate(is_outside) || reports.any(|report| report.is_witness || overrides(report))
        {
            return Vec::new();
        }
        let voters = last_voters(states);
        if self.may_start_alone(voters.is_some()) {
            return Vec::new();
        }
        configured
            .iter()
            .filter(|(node, votes)| **votes > 0 && is_outside(**node))
            .map(|(node, _)| *node)
            .filter(|node| voters.as_ref().is_none_or(|it| it.contains(node)))
            .collect()
    }

    /// Under `two_node`, a node that is alone in its ring does not wait for one that it has not met. Nor does it if its last
    /// epoch has no electorate, as in a store of an older release.
    fn may_start_alone(&self, knows_voters: bool) -> bool {
        self.view_of_ring().is_some_and(|view| {
            view.device.is_none()
                && !view.absent.is_empty()
                && view.two_node.as_ref().is_some_and(|two_node| !two_node.has_met || !knows_voters)
        })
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
