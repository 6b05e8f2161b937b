//! Whether new rules cost the node its quorum.
//!
//! No rule can forbid the ring between the nodes, but a network has more than the rules know: names that resolve to other
//! addresses, a router in between, an arbiter outside. So changed rules are on trial for a minute. A node that loses its quorum in
//! that time, and not for a moment only, goes back to the rules before. If that brings the quorum back, the new ones stay out until
//! somebody corrects them; if not, they were innocent, and come into force again.
//!
//! Why not ask the operator to confirm each change? Who changes a file in an editor, or lets a program do it, sees no question; and
//! the change concerns all nodes, of which each knows best itself.

use std::time::{Duration, Instant};

/// How long changed rules are on trial: longer than the ring of the largest cluster takes to notice a loss.
pub const TRIAL: Duration = Duration::from_secs(60);
/// How long a node may be without quorum on trial: a ring that forms anew is back earlier.
pub const GRACE: Duration = Duration::from_secs(5);
/// How long the quorum may take to come back with the rules before.
pub const RETURN: Duration = Duration::from_secs(60);

/// What follows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Advice {
    /// Go back to the rules before.
    RollBack,
    /// The rules that were taken back were innocent.
    Reapply,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Phase {
    #[default]
    Calm,
    Trial {
        until: Instant,
    },
    TakenBack {
        until: Instant,
    },
}

/// Judges changed rules.
#[derive(Debug, Clone, Copy, Default)]
pub struct Guard {
    /// Since when there is no quorum; `None` while there is.
    lost: Option<Instant>,
    is_known: bool,
    phase: Phase,
}

impl Guard {
    /// Rules of the node changed. Without quorum nothing can be learnt from its loss.
    pub fn changed(&mut self, now: Instant) {
        let is_quorate = self.is_known && self.lost.is_none();
        self.phase = if is_quorate { Phase::Trial { until: now + TRIAL } } else { Phase::Calm };
    }

    /// Whether rules that changed earlier are still on trial.
    #[must_use]
    pub fn is_on_trial(&self, now: Instant) -> bool {
        matches!(self.phase, Phase::Trial { until } if now < until)
    }

    /// The node has quorum or not.
    pub fn quorate(&mut self, is_quorate: bool, now: Instant) {
        self.is_known = true;
        if is_quorate {
            self.lost = None;
            if let Phase::TakenBack { .. } = self.phase {
                self.phase = Phase::Calm;
            }
        } else {
            self.lost.get_or_insert(now);
        }
    }

    /// When [`Guard::tick`] has something to say.
    #[must_use]
    pub fn deadline(&self) -> Option<Instant> {
        match (self.phase, self.lost) {
            (Phase::Calm, _) => None,
            (Phase::Trial { until }, Some(lost)) if lost < until => Some(lost + GRACE),
            (Phase::Trial { until } | Phase::TakenBack { until }, _) => Some(until),
        }
    }

    /// What follows from the time that passed.
    pub fn tick(&mut self, now: Instant) -> Option<Advice> {
        if self.deadline().is_none_or(|deadline| now < deadline) {
            return None;
        }
        match (self.phase, self.lost) {
            (Phase::Trial { until }, Some(lost)) if lost < until => {
                self.phase = Phase::TakenBack { until: now + RETURN };
                Some(Advice::RollBack)
            }
            (Phase::TakenBack { .. }, _) => {
                self.phase = Phase::Calm;
                Some(Advice::Reapply)
            }
            _ => {
                self.phase = Phase::Calm;
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn quorate(now: Instant) -> Guard {
        let mut guard = Guard::default();
        guard.quorate(true, now);
        guard
    }

    #[test]
    fn rules_that_cost_the_quorum_are_taken_back_and_stay_out_when_it_returns() {
        let now = Instant::now();
        let mut guard = quorate(now);
        guard.changed(now);
        guard.quorate(false, now + SECOND);
        assert_eq!(guard.tick(now + 2 * SECOND), None);
        assert_eq!(guard.deadline(), Some(now + SECOND + GRACE));
        assert_eq!(guard.tick(now + SECOND + GRACE), Some(Advice::RollBack));
        guard.quorate(true, now + 9 * SECOND);
        assert_eq!((guard.deadline(), guard.tick(now + 2 * RETURN)), (None, None));
    }

    #[test]
    fn rules_without_which_the_quorum_stays_away_were_innocent() {
        let now = Instant::now();
        let mut guard = quorate(now);
        guard.changed(now);
        guard.quorate(false, now);
        assert_eq!(guard.tick(now + GRACE), Some(Advice::RollBack));
        assert_eq!(guard.tick(now + GRACE + RETURN), Some(Advice::Reapply));
        guard.changed(now + GRACE + RETURN);
        assert_eq!(guard.deadline(), None, "without quorum there is no trial");
    }

    #[test]
    fn a_moment_without_quorum_or_a_loss_much_later_says_nothing_about_the_rules() {
        let now = Instant::now();
        let mut guard = quorate(now);
        guard.changed(now);
        guard.quorate(false, now + SECOND);
        guard.quorate(true, now + 2 * SECOND);
        assert_eq!(guard.tick(now + SECOND + GRACE), None);
        guard.quorate(false, now + TRIAL);
        assert_eq!(guard.tick(now + TRIAL + GRACE), None);
        assert_eq!(guard.deadline(), None);
    }

    #[test]
    fn rules_that_change_while_nothing_is_known_of_the_quorum_are_not_on_trial() {
        let now = Instant::now();
        let mut guard = Guard::default();
        guard.changed(now);
        guard.quorate(false, now);
        assert_eq!(guard.deadline(), None);
    }
}
