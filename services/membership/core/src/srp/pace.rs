//! A ring's failure detection timers, in their configured and fast variants.
//!
//! corosync's timers are conservative, to suit any network and host. If all members have negotiated fast detection (see
//! [`feature`](crate::feature)), the ring uses timers derived from the configured ones:
//!
//! | timer | fast value | bounds |
//! |---|---|---|
//! | token | 0.3 of the configured one | at least 150 ms |
//! | consensus | 0.6 of the fast token | at least 4 configured join intervals |
//! | token retransmit | token / 5.2: 5 tries before the token counts as lost; one more from 4, 8, 16, ... nodes on | at least 30 ms |
//! | hold | 0.8 of token retransmit - 10 ms | at least 14 ms |
//! | join | a sixth of the fast consensus | at least 30 ms |
//! | idle rotations before the token is held | 2, once all members have all messages | up to 8 nodes |
//! | linger | an eighth of hold | at most 5 ms; up to 8 nodes |
//!
//! No fast timer exceeds the configured one. The fifth attempt compensates for the higher rotation rate: at 1 % packet loss, four
//! consecutive attempts fail a hundred times as often as five.
//!
//! On slow links the [measured](super::health) transit time of the token is added: twice to the token timeout, and once to the
//! consensus timeout and to the wait before the first retransmission. They exceed the configured timeouts only if a rotation
//! takes more than half of the configured token timeout, and that is below [`Params::token_max`].
//!
//! While a new ring forms, members without a reservation persist its id sequentially, and disk latency is independent of the
//! negotiated features. The timeout for the commit token is therefore at least the configured token timeout.
//!
//! The fast timers apply while all relevant nodes are known to have negotiated them: the ring's members or, in the gather state,
//! all participants including unresponsive ones. A returning node counts as unknown until the next synchronization, because it
//! may run different software. Any unknown node restores the configured timers, so that a mixed ring has the timeouts that
//! corosync expects. Only the token is still retransmitted at the fast interval if all those nodes [take part in
//! probing](super::health).

use std::time::Duration;

use quorate_types::{NodeId, RingId};
use tracing::{info, warn};

use super::{Ring, State, params::Params, timer::Timer};

/// The fast token timeout in percent of the configured one.
const TOKEN_PERCENT: u32 = 30;
/// The fast consensus timeout in percent of the fast token timeout.
const CONSENSUS_PERCENT: u32 = 60;
/// Token retransmissions per fast token timeout, in tenths. corosync uses 4.2.
const RETRANSMITS_TENTHS: u32 = 52;
/// Minimum number of configured join intervals per consensus timeout, for nodes that still use that interval.
const JOINS_PER_CONSENSUS: u32 = 4;
/// Number of fast join intervals per consensus timeout.
const FAST_JOINS_PER_CONSENSUS: u32 = 6;
/// Minimum token timeout. Scheduling latency alone would trigger a shorter one.
const TOKEN_MIN: Duration = Duration::from_millis(150);
/// Minimum of the other timers. Source: corosync `totemconfig.c`.
const TIMER_MIN: Duration = Duration::from_millis(30);
/// Minimum of the hold timer, as in corosync.
const HOLD_MIN: Duration = Duration::from_millis(14);
/// Idle rotations before a fast ring holds its token. After two, each member knows that all have the last message.
pub(super) const FAST_QUIET_ROTATIONS: u32 = 2;
/// Maximum cluster size for lingering, and for holding the token early without `Extensions::early_hold`. In a larger cluster, concurrent senders would each wake the token
/// holder with a datagram to all members, and the full receive buffers would drop tokens.
pub(crate) const FEW_NODES: usize = 8;
/// Maximum linger time. It bounds the delay after the loss of a last message or of a token hold cancel.
const LINGER_MAX: Duration = Duration::from_millis(5);
/// The longest transit time in percent of [`Params::token_max`]. The rest is for the hold time and for jitter.
const TRANSIT_PERCENT: u32 = 75;
/// Rotations from consensus to the regular configuration.
const INSTALL_ROTATIONS: u32 = 7;
/// Rotations from consensus until the config store accepts writes again.
const FORMATION_ROTATIONS: u32 = 30;
/// The most rotations for which a failure delays a write, including those of the write itself.
const STALL_ROTATIONS: u32 = 35;
/// Rotations that a write takes.
const WRITE_ROTATIONS: u32 = 4;
/// The interval between renewals of an HA lease, unless a write takes longer.
const RENEWAL: Duration = Duration::from_secs(2);
/// An HA lease's margin for that interval and a stall, beyond twice the detection time: 6 s, less 1 s for retries.
const LEASE_SLACK: Duration = Duration::from_secs(5);
/// The longest HA lease's budget for both: 120 s, less that 1 s and the 12 s of a QDevice.
const LEASE_BUDGET: Duration = Duration::from_secs(107);

/// The timers that depend on a ring's negotiated features.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pace {
    /// Token loss timeout.
    pub token: Duration,
    /// Time without a token before a warning is logged; `None` = off.
    pub token_warning: Option<Duration>,
    /// Token retransmission interval.
    pub token_retransmit: Duration,
    /// The representative keeps the token of an idle ring for this long.
    pub hold: Duration,
    /// Interval between join messages in the gather state.
    pub join: Duration,
    /// Maximum random delay before a join message.
    pub send_join: Duration,
    /// Consensus timeout in the gather state.
    pub consensus: Duration,
    /// A shorter token timeout; `None` = off.
    pub heartbeat: Option<Duration>,
    /// Rotations without new or missing messages after which the representative holds the token. Idle rotations take CPU time
    /// from senders. A queued message cancels the hold.
    pub quiet_rotations: u32,
    /// How long a member keeps the token after sending, unless another one requests it; `None` = forward immediately.
    pub linger: Option<Duration>,
    /// The measured time per rotation that the token spends on slow links; zero on a LAN.
    pub transit: Duration,
}

impl Pace {
    /// The timers as configured: those of corosync.
    #[must_use]
    pub fn configured(params: &Params) -> Self {
        Self {
            token: params.token,
            token_warning: params.token_warning,
            token_retransmit: params.token_retransmit,
            hold: params.hold,
            join: params.join,
            send_join: params.send_join,
            consensus: params.consensus,
            heartbeat: params.heartbeat,
            quiet_rotations: params.seqno_unchanged_const,
            linger: None,
            transit: Duration::ZERO,
        }
    }

    /// The fast timers, derived from the configured ones and capped at them.
    #[must_use]
    pub fn fast(params: &Params) -> Self {
        let token = percent(params.token, TOKEN_PERCENT).max(TOKEN_MIN).min(params.token);
        let consensus = percent(token, CONSENSUS_PERCENT).max(params.join * JOINS_PER_CONSENSUS);
        let consensus = consensus.min(params.consensus);
        // Packet loss accumulates over a rotation: with five attempts and 1 % loss, 32 nodes lose the token nine times a day.
        let extra_retransmits = (params.nodes / 2).max(1).ilog2();
        let retransmit = milliseconds(token * 10 / (RETRANSMITS_TENTHS + 10 * extra_retransmits));
        let token_retransmit = retransmit.max(TIMER_MIN).min(params.token_retransmit);
        let hold = percent(token_retransmit, 80).saturating_sub(Duration::from_millis(10)).max(HOLD_MIN);
        let join = milliseconds(consensus / FAST_JOINS_PER_CONSENSUS).max(TIMER_MIN).min(params.join);
        let scale = |timer: Duration| timer.mul_f64(token.as_secs_f64() / params.token.as_secs_f64());
        Self {
            token,
            token_warning: params.token_warning.map(scale),
            token_retransmit,
            hold: hold.min(params.hold),
            join,
            send_join: params.send_join.min(join),
            consensus,
            heartbeat: params.heartbeat.filter(|timeout| *timeout < token),
            quiet_rotations: match params.nodes {
                ..=FEW_NODES => FAST_QUIET_ROTATIONS.min(params.seqno_unchanged_const),
                _ => params.seqno_unchanged_const,
            },
            linger: (params.nodes <= FEW_NODES)
                .then(|| (hold.min(params.hold) / FEW_NODES as u32).min(LINGER_MAX)),
            transit: Duration::ZERO,
        }
    }

    /// These timers extended for the token's `transit` time, up to the configured ones. If two rotations take longer than the
    /// configured token timeout, they are the limit, up to [`Params::token_max`].
    #[must_use]
    pub fn stretched(self, params: &Params, transit: Duration) -> Self {
        let transit = milliseconds(transit).min(params.token_max());
        let excess = (2 * transit).min(params.token_max()).saturating_sub(params.token);
        let warning = self.token_warning.zip(params.token_warning);
        Self {
            token: (self.token + 2 * transit).min(params.token + excess),
            token_warning: warning.map(|(warning, max)| (warning + 2 * transit).min(max + excess)),
            consensus: (self.consensus + transit).min(params.consensus + excess),
            transit,
            ..self
        }
    }

    /// Worst-case time from a member's crash to the next regular configuration on an idle network. The token and consensus
    /// timeouts expire, and one token and one join may be lost while the new ring forms. The join that lists the failed node is
    /// delayed by up to `send_join`, and so are the responses.
    ///
    /// HA leases last for twice this time, so on slow links it is at least half of a whole formation, and long enough for a
    /// lease to outlast the longest stall.
    #[must_use]
    pub fn detection_worst_case(&self) -> Duration {
        let timers = self.token + self.consensus + self.token_retransmit + self.join + 2 * self.send_join;
        let gap = RENEWAL.max(self.transit * WRITE_ROTATIONS) + timers + self.transit * STALL_ROTATIONS;
        let covered = (self.transit * FORMATION_ROTATIONS).max(gap.saturating_sub(LEASE_SLACK));
        (timers + self.transit * INSTALL_ROTATIONS).max(covered / 2)
    }

    /// The longest transit time that the longest token timeout and the longest HA lease allow.
    #[must_use]
    pub fn transit_max(params: &Params) -> Duration {
        let budget = LEASE_BUDGET.saturating_sub(Self::fast(params).detection_worst_case());
        // The token timeout grows by two rotations, and the consensus timeout by one.
        percent(params.token_max(), TRANSIT_PERCENT).min(budget / (WRITE_ROTATIONS + STALL_ROTATIONS + 3))
    }
}

impl Ring {
    /// Records whether the members of `ring` have negotiated fast timers. A change restarts an operational ring's token timers.
    pub(super) fn set_fast(&mut self, ring: RingId, on: bool) {
        let installed = match &self.state {
            State::Recovery(recovery) => recovery.old.ring_id,
            _ => self.order.ring_id,
        };
        if ring != installed {
            return;
        }
        if on {
            self.fast_members.clone_from(&self.members);
        } else {
            self.fast_members.clear();
            self.stop_probing_members();
        }
        let before = self.pace;
        self.keep_pace();
        if self.pace != before && matches!(self.state, State::Operational) {
            self.restart_token_timers();
        }
    }

    /// Discards the negotiation state of nodes that did not move into the new ring together with this one.
    pub(super) fn forget_fast_members(&mut self, is_transitional: impl Fn(&NodeId) -> bool) {
        self.fast_members.retain(is_transitional);
    }

    /// Selects the timers for the current state and nodes. Running timers keep their deadlines.
    pub(super) fn keep_pace(&mut self) {
        let is_transitional = |node: NodeId| match &self.state {
            State::Recovery(recovery) => recovery.is_transitional(node),
            _ => true,
        };
        let is_enabled = self.params.fast_detection && !matches!(self.state, State::Stopped);
        let (mut pace, nodes) = (Pace::configured(&self.params), self.concerned());
        if is_enabled && nodes.iter().all(|&node| self.fast_members.contains(&node) && is_transitional(node))
        {
            pace = Pace::fast(&self.params);
        } else if is_enabled && nodes.iter().all(|&node| self.supports_probes(node)) {
            // A formation takes some 25 rotations, and each token that is lost meanwhile costs this much.
            pace.token_retransmit = Pace::fast(&self.params).token_retransmit;
        }
        if is_enabled {
            pace = pace.stretched(&self.params, self.transit());
        }
        if std::mem::replace(&mut self.pace, pace) != pace && self.timers.is_set(Timer::Pause) {
            self.set_timer(Timer::Pause, pace.token / 5);
        }
    }

    /// The measured delay may have changed. Running timeouts grow with it: the token that they wait for is delayed already.
    pub(super) fn follow_delay(&mut self) {
        let before = self.pace;
        self.keep_pace();
        self.timers.postpone(Timer::Consensus, self.pace.consensus.saturating_sub(before.consensus));
        if matches!(self.state, State::Operational | State::Recovery(_)) {
            for timer in [Timer::Token, Timer::TokenWarning] {
                self.timers.postpone(timer, self.pace.token.saturating_sub(before.token));
            }
        }
        if before.transit.is_zero() != self.pace.transit.is_zero() {
            let Pace { transit, token, .. } = self.pace;
            info!(me = %self.me, ?transit, ?token, "adapted the ring's timers to the network delay");
        }
        let (transit, limit) = (self.pace.transit, Pace::transit_max(&self.params));
        if before.transit <= limit / 2 && transit > limit / 2 {
            warn!(me = %self.me, ?transit, ?limit, "network delay exceeds half of the ring's limit: use a faster link");
        }
    }

    /// The nodes of the current or forming ring, in ascending order.
    pub(super) fn concerned(&self) -> Vec<NodeId> {
        match &self.state {
            State::Gather(_) => self.proc_list.iter().copied().collect(),
            State::Commit(commit) => commit.members().to_vec(),
            _ => self.ring_members().iter().copied().collect(),
        }
    }
}

fn percent(timer: Duration, percent: u32) -> Duration {
    milliseconds(timer * percent / 100)
}

/// Truncates to milliseconds, the resolution of the configured timers.
fn milliseconds(timer: Duration) -> Duration {
    Duration::from_millis(u64::try_from(timer.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::srp::TotemSettings;

    /// As `pvecm create` writes it.
    fn created(nodes: usize) -> Params {
        let settings =
            TotemSettings { token: Some(1000), token_coefficient: Some(125), ..TotemSettings::default() };
        Params::derive(&settings, nodes).unwrap()
    }

    fn in_ms(pace: Pace) -> [u128; 5] {
        [pace.token, pace.consensus, pace.token_retransmit, pace.hold, pace.join]
            .map(|timer| timer.as_millis())
    }

    #[test]
    fn a_created_cluster_notices_a_loss_within_a_second_at_3_nodes_and_three_at_32() {
        assert_eq!(in_ms(Pace::fast(&created(3))), [337, 202, 64, 41, 33]);
        assert_eq!(Pace::fast(&created(3)).detection_worst_case(), Duration::from_millis(636));
        assert_eq!(in_ms(Pace::fast(&created(32))), [1425, 855, 154, 113, 142]);
        assert_eq!(Pace::fast(&created(32)).detection_worst_case(), Duration::from_millis(2736));
    }

    #[test]
    fn delay_stretches_the_fast_timers_up_to_the_configured_ones() {
        let with = |ms| Pace::fast(&created(3)).stretched(&created(3), Duration::from_millis(ms));
        assert_eq!(with(0), Pace::fast(&created(3)));
        assert_eq!(in_ms(with(130)), [597, 332, 64, 41, 33]);
        assert!(with(130).detection_worst_case() <= Duration::from_secs(2), "the HA lease stays at 10 s");
        assert_eq!(in_ms(with(60_000)), [1125, 1327, 64, 41, 33]);
    }

    #[test]
    fn only_a_long_delay_stretches_the_timers_beyond_the_configured_ones() {
        let params = created(3).tolerating_slow_links();
        let with = |ms| Pace::fast(&params).stretched(&params, Duration::from_millis(ms));
        assert_eq!(with(0), Pace::fast(&created(3)));
        assert_eq!([562, 1000, 2500].map(|ms| with(ms).token.as_millis()), [1125, 2000, 3650]);
        assert_eq!(Pace::transit_max(&params).as_millis(), 2532);
    }

    #[test]
    fn the_detection_time_grows_with_the_delay() {
        let with = |ms| Pace::fast(&created(3)).stretched(&created(3), Duration::from_millis(ms));
        let times = [0, 130, 250, 500, 1000].map(|ms| with(ms).detection_worst_case().as_millis());
        assert_eq!(times, [636, 1950, 3750, 8212, 18_212]);
    }

    #[test]
    fn the_configured_pace_is_that_of_corosync() {
        let pace = Pace::configured(&created(3));
        assert_eq!(in_ms(pace), [1125, 1350, 267, 203, 50]);
        assert_eq!(pace.detection_worst_case(), Duration::from_millis(2792));
    }

    #[test]
    fn fast_timers_respect_their_lower_bounds() {
        let settings = TotemSettings { token: Some(300), ..TotemSettings::default() };
        let params = Params::derive(&settings, 2).unwrap();
        assert_eq!(in_ms(Pace::fast(&params)), [150, 200, 30, 14, 33]);
    }

    #[test]
    fn warning_and_heartbeat_follow_the_token() {
        let settings = TotemSettings { heartbeat_failures_allowed: Some(1), ..TotemSettings::default() };
        let params = Params::derive(&settings, 2).unwrap();
        let pace = Pace::fast(&params);
        assert_eq!(pace.token_warning, Some(pace.token * 3 / 4));
        assert_eq!((pace.heartbeat, params.heartbeat), (params.heartbeat, Some(Duration::from_millis(764))));
    }

    proptest! {
        #[test]
        fn no_fast_timer_is_longer_than_the_configured_one_and_the_token_outlasts_hold_and_retransmit(
            token in 30..20_000_u32,
            join in 30..500_u32,
            nodes in 1..384_usize,
        ) {
            let settings = TotemSettings { token: Some(token), join: Some(join), ..TotemSettings::default() };
            if let Ok(params) = Params::derive(&settings, nodes) {
                let (fast, slow) = (Pace::fast(&params), Pace::configured(&params));
                prop_assert!(fast.token <= slow.token && fast.consensus <= slow.consensus);
                prop_assert!(fast.token_retransmit <= slow.token_retransmit && fast.hold <= slow.hold);
                prop_assert!(fast.join <= slow.join && fast.join <= fast.consensus);
                prop_assert!(fast.hold < fast.token_retransmit && fast.token_retransmit < fast.token);
            }
        }
    }
}
