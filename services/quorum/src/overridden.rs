//! The operator's override of the expected votes. It survives changes of corosync.conf, and ends when it expires, when the
//! missing nodes return or are removed, when the expected votes change, or when the QDevice votes for a ring that has lost a member.

pub(crate) mod file;

use std::{
    collections::BTreeSet,
    time::{Duration, Instant, SystemTime},
};

use quorate_proto::quorum::v1::{ExpectedOverride, QuorumStatus, quorum_device::Vote, quorum_node::State};
use quorum_core::message::{LIFETIME_MAX, Message, Parameter, Reconfigure};

/// An override. Every member keeps a copy, so that it expires even if the node that set it is gone.
#[derive(Debug)]
pub(crate) struct Overridden {
    votes: u32,
    since: SystemTime,
    ends: Option<(Instant, SystemTime)>,
    /// The ring has delivered it, and it is active.
    is_active: bool,
    /// It must be sent again: the ring was rebuilt, or has new members.
    is_due: bool,
    /// It was active in a ring that is being rebuilt.
    is_suspended: bool,
    /// All nodes have returned without the QDevice's votes, or those votes replace one of the `participants`.
    is_obsolete: bool,
    /// The members when it was last active.
    members: BTreeSet<u32>,
    /// All nodes that have been members while it was active. The operator has not agreed to discard their writes.
    participants: BTreeSet<u32>,
}

fn members(status: &QuorumStatus) -> BTreeSet<u32> {
    status.nodes.iter().filter(|node| node.state() == State::Member).map(|node| node.node_id).collect()
}

impl Overridden {
    /// An override that begins now; without a lifetime it does not expire.
    pub(crate) fn new(votes: u32, lifetime: Option<Duration>) -> Self {
        let (now, since) = (Instant::now(), SystemTime::now());
        let end = |lifetime| Some((now.checked_add(lifetime)?, since.checked_add(lifetime)?));
        Self {
            votes,
            since,
            ends: lifetime.and_then(end),
            is_active: false,
            is_due: false,
            is_suspended: false,
            is_obsolete: false,
            members: BTreeSet::new(),
            participants: BTreeSet::new(),
        }
    }

    /// Parses another member's message; `None` if it is not an override.
    pub(crate) fn from_message(message: &[u8]) -> Option<Self> {
        match Message::from_wire(message) {
            Ok(Message::Reconfigure(Reconfigure {
                parameter: Parameter::ExpectedVotes,
                value,
                lifetime: lifetime @ 1..,
                ..
            })) => Some(Self::new(
                value,
                (lifetime < LIFETIME_MAX).then(|| Duration::from_secs(lifetime.into())),
            )),
            _ => None,
        }
    }

    /// The expected votes that it sets.
    pub(crate) fn votes(&self) -> u32 {
        self.votes
    }

    /// The remaining lifetime on the wire. [`LIFETIME_MAX`] means no expiry, since 0 would not mark an override.
    pub(crate) fn seconds_left(&self) -> u32 {
        let left = self.ends.map(|(ends, _)| ends.saturating_duration_since(Instant::now()));
        let seconds = |left: Duration| u32::try_from(left.as_secs()).unwrap_or(u32::MAX);
        left.map_or(LIFETIME_MAX, |left| seconds(left).clamp(1, LIFETIME_MAX - 1))
    }

    /// The ring is being rebuilt, as a new transport requires. The override is restored in the next one.
    pub(crate) fn suspend(&mut self) {
        (self.is_active, self.is_due, self.is_suspended) = (false, true, true);
    }

    /// The override for a ring to which nodes may have returned while it was suspended; `None` if all have.
    pub(crate) fn risen_to(self, present: u32, configured: u32) -> Option<Self> {
        (present <= self.votes || present < configured)
            .then(|| Self { votes: self.votes.max(present), ..self })
    }

    /// Whether it may be sent in this ring. With `last_man_standing` or `auto_tie_breaker` that counts as consent to continue
    /// without the last writers, which the operator gave only for the members of that time.
    pub(crate) fn has_consent_in(&self, status: &QuorumStatus) -> bool {
        status.changing_rule.is_none() || members(status) == self.members
    }

    /// Whether it lacks that consent only until members return to the rebuilt ring.
    pub(crate) fn awaits_members(&self, status: &QuorumStatus) -> bool {
        !self.has_consent_in(status) && members(status).is_subset(&self.members)
    }

    /// Whether it is active.
    pub(crate) fn is_active(&self) -> bool {
        self.is_active
    }

    /// Whether it must be ended. Otherwise it would later let a node write alone with the QDevice's vote, whatever it has missed.
    pub(crate) fn is_obsolete(&self) -> bool {
        self.is_obsolete
    }

    /// Whether it must be sent again; true only once.
    pub(crate) fn take_due(&mut self) -> bool {
        std::mem::take(&mut self.is_due)
    }

    /// When it expires.
    pub(crate) fn ends(&self) -> Option<Instant> {
        self.ends.map(|(ends, _)| ends)
    }

    /// Updates the override for a new status, drops it if it has ended, and returns the value to publish. `configured` is
    /// the expected votes of corosync.conf.
    pub(crate) fn follow(
        current: &mut Option<Self>,
        status: &QuorumStatus,
        configured: u32,
    ) -> Option<ExpectedOverride> {
        let overridden = current.as_mut()?;
        let expected = status.expected_votes;
        let have_some_returned =
            overridden.votes < expected && expected == status.total_votes && expected < configured;
        if overridden.is_active && have_some_returned {
            // Sending it again would count as the operator's consent to continue without the last writers.
            (overridden.votes, overridden.is_due) = (expected, status.changing_rule.is_none());
        }
        let applies = expected == overridden.votes;
        if overridden.is_active && !applies {
            tracing::info!(expected_votes = expected, "the expected votes override has ended");
            *current = None;
            return None;
        }
        overridden.is_suspended &= !applies;
        overridden.is_active = applies;
        if applies {
            overridden.participants.extend(members(status));
            let before = std::mem::replace(&mut overridden.members, members(status));
            let have_all_returned = overridden.members.len() == status.nodes.len()
                && (1..status.nodes.len()).contains(&before.len());
            overridden.is_obsolete |=
                have_all_returned && status.device.is_some() && status.total_votes > configured / 2;
        }
        // configd would take the override as consent to write without the lost member, which may have had the device's votes meanwhile.
        let has_lost_member = status
            .nodes
            .iter()
            .any(|node| node.state() != State::Member && overridden.participants.contains(&node.node_id));
        let has_vote =
            status.ring_present && status.device.as_ref().is_some_and(|it| it.vote() == Vote::Granted);
        // A device with few votes may not make the ring quorate. Fewer votes than expected give configd no such consent.
        let is_needed = status.total_votes <= configured / 2 && status.total_votes < expected;
        overridden.is_obsolete |= has_lost_member && has_vote && !is_needed;
        let applies = (applies || overridden.is_suspended) && !overridden.is_obsolete;
        applies.then(|| ExpectedOverride {
            expected_votes: overridden.votes,
            since: Some(overridden.since.into()),
            expires: overridden.ends.map(|(_, ends)| ends.into()),
        })
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::quorum::v1::{QuorumDevice, QuorumNode};

    use super::*;

    fn expecting(expected_votes: u32) -> QuorumStatus {
        QuorumStatus { expected_votes, ..QuorumStatus::default() }
    }

    #[test]
    fn an_override_is_active_from_its_delivery_until_the_expected_votes_change() {
        let mut current = Some(Overridden::new(1, Some(Duration::from_secs(60))));
        assert_eq!(Overridden::follow(&mut current, &expecting(4), 4), None, "not yet");
        let reported = Overridden::follow(&mut current, &expecting(1), 4).unwrap();
        assert!(reported.expected_votes == 1 && reported.expires.is_some());
        assert_eq!(Overridden::follow(&mut current, &expecting(4), 4), None, "the others are back");
        assert!(current.is_none());
    }

    #[test]
    fn an_override_rises_with_returning_nodes_until_all_are_back() {
        let present = |votes| QuorumStatus { total_votes: votes, ..expecting(votes) };
        let mut current = Some(Overridden::new(1, None));
        let mut follow =
            |votes| Overridden::follow(&mut current, &present(votes), 4).map(|it| it.expected_votes);
        assert_eq!([1, 2, 3, 4].map(&mut follow), [Some(1), Some(2), Some(3), None]);
    }

    #[test]
    fn an_override_is_obsolete_when_all_nodes_return_without_the_qdevice() {
        let is_obsolete_after = |rings: &[u32]| {
            let mut current = Some(Overridden::new(rings[0], None));
            for &present in rings {
                let state = |node_id: u32| if node_id <= present { State::Member } else { State::Dead };
                let node =
                    |node_id| QuorumNode { node_id, state: state(node_id).into(), ..QuorumNode::default() };
                let (nodes, device) = ((1..=4).map(node).collect(), Some(QuorumDevice::default()));
                let status = QuorumStatus { nodes, device, total_votes: present, ..expecting(present) };
                Overridden::follow(&mut current, &status, 5);
            }
            current.unwrap().is_obsolete()
        };
        assert!(is_obsolete_after(&[1, 4, 4]));
        assert!(!is_obsolete_after(&[1, 3]));
        assert!(!is_obsolete_after(&[4, 4]), "it was set with all nodes online");
    }

    #[test]
    fn an_override_is_obsolete_when_the_qdevice_votes_for_a_ring_that_has_lost_a_member() {
        let ring = |ids: &[u32], vote: Vote| {
            let state = |node_id: u32| if ids.contains(&node_id) { State::Member } else { State::Dead };
            let node =
                |node_id| QuorumNode { node_id, state: state(node_id).into(), ..QuorumNode::default() };
            let device = Some(QuorumDevice { vote: vote.into(), ..QuorumDevice::default() });
            let total_votes = u32::try_from(ids.len()).unwrap() + if vote == Vote::Granted { 2 } else { 0 };
            let nodes = (1..=3).map(node).collect();
            QuorumStatus { nodes, device, total_votes, ring_present: true, ..expecting(4) }
        };
        let mut current = Some(Overridden::new(4, None));
        let mut is_published = |status: QuorumStatus| Overridden::follow(&mut current, &status, 5).is_some();
        assert!(is_published(ring(&[1, 2], Vote::Granted)));
        assert!(is_published(ring(&[2], Vote::Unreachable)), "it survives an outage of the network");
        assert!(is_published(ring(&[1, 2], Vote::Granted)));
        assert!(is_published(ring(&[2, 3], Vote::Undecided)));
        assert!(!is_published(ring(&[2, 3], Vote::Granted)));
        assert!(current.unwrap().is_obsolete());
    }

    #[test]
    fn an_override_stays_while_the_votes_of_the_qdevice_give_no_quorum_without_it() {
        // Three nodes, and a device with one vote.
        let mut current = Some(Overridden::new(3, None));
        for present in [2_u32, 1] {
            let state = |node_id: u32| if node_id <= present { State::Member } else { State::Dead };
            let node =
                |node_id| QuorumNode { node_id, state: state(node_id).into(), ..QuorumNode::default() };
            let nodes = (1..=3).map(node).collect();
            let device = Some(QuorumDevice { vote: Vote::Granted.into(), ..QuorumDevice::default() });
            let status =
                QuorumStatus { nodes, device, total_votes: present + 1, ring_present: true, ..expecting(3) };
            assert!(Overridden::follow(&mut current, &status, 4).is_some(), "{present}");
        }
        assert!(!current.unwrap().is_obsolete());
    }

    #[test]
    fn a_suspended_override_is_still_reported_and_is_sent_again_once() {
        let mut current = Some(Overridden::new(1, None));
        Overridden::follow(&mut current, &expecting(1), 2);
        current.as_mut().unwrap().suspend();
        assert!(Overridden::follow(&mut current, &expecting(2), 2).is_some());
        let current = current.as_mut().unwrap();
        assert!(current.take_due() && !current.take_due());
    }

    #[test]
    fn a_renewed_override_includes_the_nodes_that_have_returned() {
        let risen = |present| Overridden::new(2, None).risen_to(present, 4).map(|it| it.votes());
        assert_eq!([1, 2, 3, 4].map(risen), [Some(2), Some(2), Some(3), None]);
    }

    #[test]
    fn under_a_changing_rule_it_is_renewed_only_among_the_same_members() {
        let ring = |ids: &[u32], has_rule: bool| {
            let member =
                |&node_id: &u32| QuorumNode { node_id, state: State::Member.into(), ..QuorumNode::default() };
            let (nodes, changing_rule) = (ids.iter().map(member).collect(), has_rule.then(Default::default));
            QuorumStatus { nodes, changing_rule, ..expecting(2) }
        };
        let mut current = Some(Overridden::new(2, None));
        Overridden::follow(&mut current, &ring(&[1, 2], true), 5);
        let mut current = current.unwrap();
        current.suspend();
        let verdict =
            |status: QuorumStatus| (current.has_consent_in(&status), current.awaits_members(&status));
        assert_eq!(verdict(ring(&[1, 2], true)), (true, false));
        assert_eq!(verdict(ring(&[1], true)), (false, true));
        assert_eq!(verdict(ring(&[1, 3], true)), (false, false));
        assert_eq!(verdict(ring(&[1, 3], false)), (true, false));
    }

    #[test]
    fn the_message_carries_the_expiry() {
        let ours = Overridden::new(2, Some(Duration::from_secs(90)));
        let change =
            |lifetime| Reconfigure { node: 1, value: 2, parameter: Parameter::ExpectedVotes, lifetime };
        let reported = Overridden::from_message(&change(ours.seconds_left()).to_wire()).unwrap();
        let (reported_end, end) = (reported.ends().unwrap(), ours.ends().unwrap());
        let difference =
            end.saturating_duration_since(reported_end) + reported_end.saturating_duration_since(end);
        assert!(reported.votes() == 2 && difference < Duration::from_secs(5), "{reported:?}");
        let endless = change(Overridden::new(2, None).seconds_left());
        assert_eq!(Overridden::from_message(&endless.to_wire()).unwrap().ends(), None);
        // Lifetime 0 comes from corosync, or from a configuration change.
        assert!(Overridden::from_message(&change(0).to_wire()).is_none());
    }

    #[test]
    fn without_a_lifetime_or_with_an_endless_one_it_never_expires() {
        assert_eq!(Overridden::new(1, None).ends(), None);
        assert_eq!(Overridden::new(1, Some(Duration::MAX)).ends(), None);
    }
}
