//! The timeouts of rounds, which grow with the rounds that have failed and with the ring's delivery time.

use std::time::{Duration, Instant};

use super::Settings;
use crate::message::RoundId;

/// Limit of the exponential backoff of the update timeout.
const UPDATE_DOUBLINGS_MAX: u32 = 4;
/// A step of a round may take this many times as long as the delivery of one message.
const DELIVERIES_PER_STEP: u32 = 3;
/// Upper bound of a timeout that is derived from the delivery time.
const STEP_TIMEOUT_MAX: Duration = Duration::from_secs(30);
/// After this many rounds have stalled, a far-behind member is no longer left out: it may be able to replace a hung one.
const STALLS_MAX: u32 = 2;
/// A member that stays silent for this many exchanges is not hung, or it would have been dropped. It may never respond.
const EXCHANGE_TIMEOUTS_MAX: u32 = 3;

/// Which members the rounds of a series have included.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Width {
    /// No round has left members out.
    #[default]
    Full,
    /// The last round has left members out.
    Narrow,
    /// Such a round was restarted with all members. That happens only once, because slow disks on all members would otherwise
    /// restart the round forever.
    Widened,
}

/// The record of past rounds. A *series* is the rounds since the last epoch or group change.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// The rounds that this process has started. It only rises, so that no round ID is reused.
    started: u64,
    /// Doublings of the update timeout since this replica last completed a round.
    update_doublings: u32,
    /// The exchanges of the series that this replica has restarted.
    exchange_timeouts: u32,
    width: Width,
    /// The start of the last round of all members, or else of the series.
    first_start: Option<Instant>,
    /// When this replica sent its oldest `SyncStart` or `State` message that has not been delivered yet.
    sent: Option<Instant>,
    /// The longest delivery time of such a message in the series.
    longest_delivery: Duration,
}

impl Pacing {
    pub(super) fn begin_series(&mut self) {
        *self = Self { started: self.started, update_doublings: self.update_doublings, ..Self::default() };
    }

    /// The ID of the next round that this replica starts.
    pub(super) fn next_round(&mut self, settings: &Settings) -> RoundId {
        self.started += 1;
        RoundId { starter: settings.node, incarnation: settings.incarnation, count: self.started }
    }

    /// Notes a delivered start. `has_stalled` means that it restarts a catch-up without leaving out further members.
    pub(super) fn note_start(&mut self, now: Instant, is_narrow: bool, has_stalled: bool) {
        self.update_doublings = (self.update_doublings + u32::from(has_stalled)).min(UPDATE_DOUBLINGS_MAX);
        self.width = match (self.width, is_narrow) {
            (Width::Full, true) => Width::Narrow,
            (Width::Narrow, false) => Width::Widened,
            (width, _) => width,
        };
        self.first_start = self.first_start.filter(|_| is_narrow).or(Some(now));
    }

    pub(super) fn note_exchange_timeout(&mut self) {
        self.exchange_timeouts = self.exchange_timeouts.saturating_add(1);
    }

    pub(super) fn note_completed_round(&mut self) {
        self.update_doublings = 0;
    }

    pub(super) fn note_sent(&mut self, now: Instant) {
        self.sent.get_or_insert(now);
    }

    pub(super) fn note_delivered(&mut self, now: Instant) {
        if let Some(sent) = self.sent.take() {
            self.longest_delivery = self.longest_delivery.max(now.saturating_duration_since(sent));
        }
    }

    pub(super) fn may_widen(&self) -> bool {
        self.width != Width::Widened
    }

    pub(super) fn may_leave_out_far_behind(&self) -> bool {
        self.update_doublings < STALLS_MAX
    }

    pub(super) fn may_await_silent_member(&self) -> bool {
        self.exchange_timeouts < EXCHANGE_TIMEOUTS_MAX
    }

    /// How long the current round and the wider ones that it replaced have taken.
    pub(super) fn elapsed(&self, now: Instant) -> Duration {
        self.first_start.map_or(Duration::ZERO, |first| now.saturating_duration_since(first))
    }

    /// The longest time without progress while members exchange their states.
    pub(super) fn exchange_timeout(&self, settings: &Settings) -> Duration {
        self.extend(settings.exchange_timeout)
    }

    /// The longest time without progress while members catch up.
    pub(super) fn update_timeout(&self, settings: &Settings) -> Duration {
        self.extend(settings.update_timeout) * 2_u32.pow(self.update_doublings)
    }

    /// Raises a timeout so that a slow ring does not restart every round.
    fn extend(&self, timeout: Duration) -> Duration {
        timeout.max((self.longest_delivery * DELIVERIES_PER_STEP).min(STEP_TIMEOUT_MAX))
    }
}
