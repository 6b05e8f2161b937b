//! The operator's override of the expected votes, as long as it counts: until it expires, until corosync.conf is read again,
//! or until other votes are expected, such as when nodes return.

use std::time::{Duration, Instant, SystemTime};

use quorate_proto::quorum::v1::{ExpectedOverride, QuorumStatus};
use quorum_core::message::{LIFETIME_MAX, Message, Parameter, Reconfigure};

/// An override. Every member keeps it, so that it ends also if the one at which it was asked for is gone by then.
#[derive(Debug)]
pub(crate) struct Overridden {
    votes: u32,
    since: SystemTime,
    ends: Option<(Instant, SystemTime)>,
    /// It came back in the order of the ring, and counts.
    in_force: bool,
}

impl Overridden {
    /// An override that begins now; without a lifetime it does not expire.
    pub(crate) fn new(votes: u32, lifetime: Option<Duration>) -> Self {
        let (now, since) = (Instant::now(), SystemTime::now());
        let end = |lifetime| Some((now.checked_add(lifetime)?, since.checked_add(lifetime)?));
        Self { votes, since, ends: lifetime.and_then(end), in_force: false }
    }

    /// What another member says to all in this message, if that is an override with an end.
    pub(crate) fn told(message: &[u8]) -> Option<Self> {
        match Message::from_wire(message) {
            Ok(Message::Reconfigure(Reconfigure {
                parameter: Parameter::ExpectedVotes,
                value,
                lifetime: lifetime @ 1..,
                ..
            })) => Some(Self::new(value, Some(Duration::from_secs(lifetime.into())))),
            _ => None,
        }
    }

    /// The votes that are expected.
    pub(crate) fn votes(&self) -> u32 {
        self.votes
    }

    /// For how long it still counts, for the others; 0: without an end.
    pub(crate) fn seconds_left(&self) -> u32 {
        let left = self.ends.map(|(ends, _)| ends.saturating_duration_since(Instant::now()));
        left.map_or(0, |left| u32::try_from(left.as_secs()).unwrap_or(LIFETIME_MAX).clamp(1, LIFETIME_MAX))
    }

    /// The same, to be put in force once more.
    pub(crate) fn anew(self) -> Self {
        Self { in_force: false, ..self }
    }

    /// When it expires.
    pub(crate) fn ends(&self) -> Option<Instant> {
        self.ends.map(|(ends, _)| ends)
    }

    /// Lets go of an override that does not count any more; gives what is to be told of one that does.
    pub(crate) fn follow(kept: &mut Option<Self>, status: &QuorumStatus) -> Option<ExpectedOverride> {
        let overridden = kept.as_mut()?;
        let counts = status.expected_votes == overridden.votes;
        if overridden.in_force && !counts {
            tracing::info!(expected_votes = status.expected_votes, "the expected votes override has ended");
            *kept = None;
            return None;
        }
        overridden.in_force = counts;
        counts.then(|| ExpectedOverride {
            expected_votes: overridden.votes,
            since: Some(overridden.since.into()),
            expires: overridden.ends.map(|(_, ends)| ends.into()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn expecting(expected_votes: u32) -> QuorumStatus {
        QuorumStatus { expected_votes, ..QuorumStatus::default() }
    }

    #[test]
    fn an_override_counts_once_it_came_back_and_until_other_votes_are_expected() {
        let mut kept = Some(Overridden::new(1, Some(Duration::from_secs(60))));
        assert_eq!(Overridden::follow(&mut kept, &expecting(4)), None, "not yet");
        let told = Overridden::follow(&mut kept, &expecting(1)).unwrap();
        assert!(told.expected_votes == 1 && told.expires.is_some());
        assert_eq!(Overridden::follow(&mut kept, &expecting(4)), None, "the others are back");
        assert!(kept.is_none());
    }

    #[test]
    fn the_other_members_are_told_of_its_end() {
        let ours = Overridden::new(2, Some(Duration::from_secs(90)));
        let change =
            |lifetime| Reconfigure { node: 1, value: 2, parameter: Parameter::ExpectedVotes, lifetime };
        let told = Overridden::told(&change(ours.seconds_left()).to_wire()).unwrap();
        let (told_end, end) = (told.ends().unwrap(), ours.ends().unwrap());
        let apart = end.saturating_duration_since(told_end) + told_end.saturating_duration_since(end);
        assert!(told.votes() == 2 && apart < Duration::from_secs(5), "{told:?}");
        // From corosync, or of a changed configuration.
        assert!(Overridden::told(&change(0).to_wire()).is_none());
    }

    #[test]
    fn without_a_lifetime_or_with_an_endless_one_it_never_expires() {
        assert_eq!(Overridden::new(1, None).ends(), None);
        assert_eq!(Overridden::new(1, Some(Duration::MAX)).ends(), None);
    }
}
