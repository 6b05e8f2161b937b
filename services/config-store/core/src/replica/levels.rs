//! Negotiation of the protocol level. See `services/membership/core/README.md`, "Config store levels".
//!
//! Every `State` carries an [`Announcement`]. All participants of a round receive the same ones, so they compute the same level
//! for the epoch that follows. It is stored with the epoch, and falls only when an older node joins.
//!
//! A member that announces less than [`Level::FLOOR`] is kept out of every round, so the others continue as if it did not respond.
//! It does not follow their epoch either, because no release enters an epoch above its own level.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::{Duration, Instant},
};

use quorate_types::NodeId;

use super::{Replica, phase::Phase};
use crate::{
    level::{Announcement, Level},
    message::MemberState,
    tree::COROSYNC_CONF,
};

/// The state of the negotiation.
#[derive(Debug, Default)]
pub(super) struct Levels {
    /// The level of the last epoch that this replica began, unless release 0.2.1 did that.
    agreed: Option<Level>,
    /// The last announcement of each node, including nodes that have gone offline since.
    announced: BTreeMap<NodeId, Announcement>,
    /// The members that have announced less than [`Level::FLOOR`] since the group last changed.
    outdated: BTreeSet<NodeId>,
    /// The members that have used an unknown message format since the group last changed, with that format.
    incompatible: BTreeMap<NodeId, u64>,
    /// Configured nodes and ring members in the last quorum view; empty before the first one.
    nodes: BTreeSet<NodeId>,
}

impl Levels {
    pub(super) fn loaded(agreed: Option<Level>) -> Self {
        Self { agreed, ..Self::default() }
    }

    /// The level of the last epoch.
    pub(super) fn last(&self) -> Level {
        self.agreed.unwrap_or(Level::FLOOR)
    }

    pub(super) fn note_announcement(&mut self, node: NodeId, announcement: Announcement) {
        assert!(announcement.supported >= Level::FLOOR, "an outdated member takes part in no round");
        self.announced.insert(node, announcement);
    }

    /// Rejects a member whose announcement is below the floor.
    pub(super) fn reject_outdated(&mut self, node: NodeId) {
        self.announced.remove(&node);
        if self.outdated.insert(node) {
            tracing::error!(%node, "a member runs release 0.2.0 or earlier, and is rejected; upgrade it to 0.2.1 first");
        }
    }

    /// Notes a member's unknown message format, and returns whether that is news.
    pub(super) fn note_incompatible(&mut self, node: NodeId, format: u64) -> bool {
        self.incompatible.insert(node, format) != Some(format)
    }

    /// Forgets the rejected members, which may have been upgraded.
    pub(super) fn note_group_change(&mut self) {
        self.outdated.clear();
        self.incompatible.clear();
    }

    fn supported_by(&self, node: NodeId) -> Level {
        let unheard = if self.outdated.contains(&node) { Level::FLOOR } else { self.last() };
        self.announced.get(&node).map_or(unheard, |announcement| announcement.supported)
    }

    /// Sets the level of the epoch that these participants begin.
    pub(super) fn agree(&mut self, participants: &BTreeMap<NodeId, MemberState>) {
        // A new or returning participant knows less about the absent nodes than those of the latest epoch.
        let latest = participants.values().map(|state| state.epoch).max();
        let informed = participants.iter().filter(|(_, state)| Some(state.epoch) == latest);
        let limit = informed.filter_map(|(node, _)| self.announced.get(node)?.limit).min();
        let supported = participants.keys().map(|node| self.supported_by(*node));
        // Release 0.2.1 announces a limit of 1 for a node that it has not heard.
        let level = supported.fold(limit.unwrap_or(Level::FLOOR), Level::min).max(Level::FLOOR);
        if self.agreed.replace(level) != Some(level) {
            tracing::info!(cluster_level = level.get(), "protocol level negotiated");
        }
    }
}

impl Replica {
    /// The highest protocol level that this replica supports.
    #[must_use]
    pub fn local_level(&self) -> Level {
        self.settings.level
    }

    /// The lowest protocol level of all nodes, offline nodes included, as of the last epoch. A standalone node is at its own
    /// level.
    #[must_use]
    pub fn cluster_level(&self) -> Level {
        let is_standalone =
            matches!(self.phase, Phase::Local(_)) && self.tree.lookup(COROSYNC_CONF).is_none();
        if is_standalone { self.settings.level } else { self.levels.last() }
    }

    /// The members that this replica rejects, because they run release 0.2.0 or an earlier one.
    #[must_use]
    pub fn outdated(&self) -> &BTreeSet<NodeId> {
        &self.levels.outdated
    }

    /// Members that run an incompatible release, each with its message format.
    #[must_use]
    pub fn incompatible(&self) -> &BTreeMap<NodeId, u64> {
        &self.levels.incompatible
    }

    /// The nodes that may keep the cluster below [`Replica::local_level`]: they run an older release, or are offline.
    #[must_use]
    pub fn level_holdouts(&self) -> Vec<NodeId> {
        let Some(participants) = self.participants() else { return Vec::new() };
        if self.cluster_level() >= self.settings.level {
            return Vec::new();
        }
        let holds_back = |node: &NodeId| {
            !participants.contains(node) || self.levels.supported_by(*node) < self.settings.level
        };
        self.levels.nodes.union(participants).copied().filter(holds_back).collect()
    }

    /// This replica's announcement for a round of these participants.
    pub(super) fn announcement(&self, participants: &BTreeSet<NodeId>) -> Announcement {
        let (levels, supported) = (&self.levels, self.settings.level);
        let absent = levels.nodes.difference(participants).map(|node| levels.supported_by(*node));
        let limit =
            if levels.nodes.is_empty() { levels.agreed } else { Some(absent.fold(supported, Level::min)) };
        Announcement { supported, limit }
    }

    /// Takes the node list from the quorum view.
    pub(super) fn update_level_nodes(&mut self) {
        let Some(view) = self.votes.last() else { return };
        let nodes: BTreeSet<NodeId> = view.votes.keys().chain(&view.absent).copied().collect();
        // The id of a removed node may be reused by a node with an older release.
        let members = self.group.as_ref().map_or(&[][..], |group| &group.members);
        self.levels.announced.retain(|node, _| nodes.contains(node) || members.contains(node));
        self.levels.nodes = nodes;
    }

    /// Starts a round if adding or removing an offline node has outdated this replica's announcement.
    pub(super) fn follow_level(&mut self, now: Instant) {
        let Some(participants) = self.participants() else { return };
        let announced = self.levels.announced.get(&self.settings.node).and_then(|own| own.limit);
        if announced.is_some()
            && participants.contains(&self.settings.node)
            && announced != self.announcement(participants).limit
            && self.start_at.is_none()
        {
            self.arm(now, Duration::ZERO);
        }
    }
}
