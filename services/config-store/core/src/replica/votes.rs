//! The votes as one replica counts them: quorumd's last view, the views that follow from it, and this node's tenure.
//!
//! A QDevice votes but stores nothing, so a group that needs its vote must show that it has missed no epoch. `two_node` is
//! treated as a device that votes for every ring. See `services/config-store/core/README.md`, "With a QDevice".

use std::collections::BTreeMap;

use quorate_types::{NodeId, RingId};

use crate::quorum::{DeviceView, QuorumView, TwoNodeView};

/// An unbroken period in which a node has had the additional votes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Tenure {
    /// The device has voted for its rings.
    Device(u64),
    /// It has been quorate under `two_node`.
    TwoNode(u64),
}

/// The quorum views of a replica. Call [`Votes::recount`] after each change of the view or the group.
#[derive(Debug, Default)]
pub(super) struct Votes {
    /// `None` while quorumd is unreachable.
    view: Option<QuorumView>,
    /// With a QDevice or `two_node`, the view plus the replicas that it lacks; otherwise the view.
    of_group: Option<QuorumView>,
    /// That view without the members that run no replica, if the group may continue without their votes.
    reduced: Option<QuorumView>,
    /// The last view in which this replica could write.
    last_writable: Option<QuorumView>,
    /// The QDevice of the last view. Its rule still applies while quorumd is unreachable.
    device: Option<DeviceView>,
    /// The same for `two_node`.
    two_node: Option<TwoNodeView>,
    /// Rises with each view that follows one without quorum.
    quorate_periods: u64,
    /// The tenure that this replica had in its last completed round, unless it has left the group since.
    synced_tenure: Option<Tenure>,
}

impl Votes {
    /// Takes quorumd's next view. `could_write` tells whether the replica could write under the previous one.
    pub(super) fn set_view(&mut self, view: Option<QuorumView>, could_write: bool) {
        if let Some(view) = &view {
            self.device.clone_from(&view.device);
            self.two_node.clone_from(&view.two_node);
        }
        let before = std::mem::replace(&mut self.view, view);
        self.quorate_periods += u64::from(!before.as_ref().is_some_and(|view| view.quorate));
        if could_write {
            self.last_writable = before;
        }
    }

    /// Counts the votes of a group, which is not reduced until [`Votes::reduce_to`] is called.
    ///
    /// A replica can be in the group before quorumd lists its node. It can become a witness, and is in the electorate, so
    /// rule 10 requires its copy of each write like any other member's.
    pub(super) fn recount(&mut self, ring: Option<RingId>, members: &[NodeId]) {
        let with_all_replicas = |view: &Option<QuorumView>| {
            let mut view = view.clone()?;
            if let Some(configured) = self.configured().filter(|_| Some(view.ring) == ring) {
                view.include(members, configured);
            }
            Some(view)
        };
        (self.of_group, self.last_writable) =
            (with_all_replicas(&self.view), with_all_replicas(&self.last_writable));
        self.reduced = None;
    }

    /// Counts only the votes of these members from now on, so that each of them must store each write.
    pub(super) fn reduce_to(&mut self, members: &[NodeId]) {
        self.reduced = self.of_group.as_ref().map(|view| view.reduced_to(members));
        let may_write = self.reduced.as_ref().is_some_and(|view| view.check(members).is_ok());
        assert!(may_write, "a reduced group has votes in a quorate ring");
    }

    /// quorumd's last view, which may belong to another ring than the group's.
    pub(super) fn last(&self) -> Option<&QuorumView> {
        self.view.as_ref()
    }

    /// That view, if it belongs to this ring.
    pub(super) fn of_ring(&self, ring: Option<RingId>) -> Option<&QuorumView> {
        self.last().filter(|view| Some(view.ring) == ring)
    }

    /// That view with all replicas of the group.
    pub(super) fn of_group(&self) -> Option<&QuorumView> {
        self.of_group.as_ref()
    }

    /// The view by which writes are committed.
    pub(super) fn counted(&self) -> Option<&QuorumView> {
        self.reduced.as_ref().or(self.of_group())
    }

    pub(super) fn is_reduced(&self) -> bool {
        self.reduced.is_some()
    }

    pub(super) fn last_writable(&self) -> Option<&QuorumView> {
        self.last_writable.as_ref()
    }

    pub(super) fn device(&self) -> Option<&DeviceView> {
        self.device.as_ref()
    }

    /// The votes of all nodes, with a QDevice or `two_node`.
    pub(super) fn configured(&self) -> Option<&BTreeMap<NodeId, u32>> {
        let of_device = self.device().map(|device| &device.configured);
        of_device.or(self.two_node.as_ref().map(|two_node| &two_node.configured))
    }

    /// Whether the nodes that are `counted` would be quorate with the device's vote, or under `two_node`.
    pub(super) fn are_quorum_with_device(&self, counted: impl Fn(NodeId) -> bool) -> bool {
        let Some(configured) = self.configured() else { return false };
        let all: u64 = configured.values().copied().map(u64::from).sum();
        let votes: u64 =
            configured.iter().filter(|(node, _)| counted(**node)).map(|(_, votes)| u64::from(*votes)).sum();
        match &self.device {
            Some(device) => votes + u64::from(device.votes) > (all + u64::from(device.votes)) / 2,
            None => votes > 0,
        }
    }

    /// This node's current tenure.
    pub(super) fn tenure(&self) -> Option<Tenure> {
        let view = self.last()?;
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
    pub(super) fn is_witness(&self, ring: Option<RingId>) -> bool {
        self.has_kept_vote()
            && self.of_ring(ring).is_some_and(|view| view.device.as_ref().is_none_or(|it| it.is_exclusive))
    }

    /// Records the tenure with which this replica entered the round that has just ended.
    pub(super) fn become_witness(&mut self, tenure: Option<Tenure>) {
        let is_new = std::mem::replace(&mut self.synced_tenure, tenure) != tenure;
        match tenure {
            Some(Tenure::Device(tenure)) if is_new => {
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

    /// Notes that this replica is in an epoch of this ring. Under `two_node`, that makes it a witness even if the view came after
    /// the epoch's round.
    pub(super) fn note_in_sync(&mut self, ring: Option<RingId>) {
        if let Some(tenure @ Tenure::TwoNode(_)) = self.of_ring(ring).and(self.tenure()) {
            self.synced_tenure = Some(tenure);
        }
    }

    /// Notes that the others may begin epochs without this replica from now on.
    pub(super) fn end_witness(&mut self) {
        self.synced_tenure = None;
    }
}
