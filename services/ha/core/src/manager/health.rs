//! A node's health, derived from its agent's status file and that file's age.

use std::time::Duration;

use super::{ClusterView, Manager, Round};
use crate::{
    agent::Quorum,
    files::Files,
    status::{AgentState, Mode, agent_path},
    times::{GRACE, IDLE_TIMEOUT, Moment, RENEW, RESTART, deferred_takeover, takeover},
};

/// The least growth of [`Timing::recovery`] that counts as a slower ring. A delay that postpones a readmission adds over 2 s.
const SLOWDOWN_MIN: Duration = Duration::from_secs(1);
/// The longest quarantine of a node whose delay is tolerated.
const QUARANTINE_MAX: Duration = Duration::from_secs(10);
/// A ring formation and a renewal take up to 45 round trips, and [`Timing::recovery`] grows by at least 15.
const SLOWDOWNS_PER_READMISSION: u32 = 3;

/// The manager's assessment of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// The agent renews its lease and accepts commands.
    Online,
    /// The agent announced a restart or reboot, or only keeps its lease alive; its guests are left alone.
    Frozen,
    /// The config store only just became writable. No decision is made until the agent had time to renew.
    GracePeriod,
    /// The agent does not renew; its guests may still be running.
    Unresponsive,
    /// The agent does not renew here, but may do so in its own copy of the config store. Its lease proves nothing.
    Contested,
    /// The lease, or that of its deferred guests, has expired but is not fenced yet. Its guarded guests do not run, unless a renewal is in flight.
    Expired,
    /// The fence is committed. Its guarded guests do not run until the node has a new lease.
    Fenced,
}

/// Whether the nodes outside this quorate partition can be quorate too (split brain).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Absent {
    /// They have no quorum, so their leases expire.
    #[default]
    Inquorate,
    /// They may be quorate too, as with `two_node`, but not after a reboot: `wait_for_all`.
    QuorateUntilReboot,
    /// They may be quorate too.
    Quorate,
}

/// Whether a node may have renewed its lease on the other side of a split, since its file was last written here.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Split {
    None,
    /// It is absent, but has stopped its guests for a shutdown of its host, and will wait for quorum.
    ShutDown,
    /// It or its replica is absent, and it may be quorate.
    Open,
    /// It is a member again, but the merge may have discarded its renewals.
    Healed,
}

impl Split {
    pub(super) fn next(self, files: &Files, cluster: &ClusterView, node: &str) -> Self {
        let has_shut_down = || {
            files.agent(node).is_some_and(|(agent, _)| {
                agent.state != AgentState::Active && matches!(agent.mode, Mode::Shutdown | Mode::Reboot)
            })
        };
        match self {
            // During a shutdown, the replica leaves before the node does.
            Self::None if cluster.is_unsynced(node) && has_shut_down() => self,
            _ if cluster.is_unsynced(node) => Self::Open,
            Self::ShutDown | Self::Open if cluster.members.contains(node) => Self::Healed,
            _ if !cluster.may_be_quorate(node) => self,
            Self::None | Self::ShutDown
                if cluster.absent == Absent::QuorateUntilReboot && has_shut_down() =>
            {
                Self::ShutDown
            }
            _ => Self::Open,
        }
    }
}

/// The times that distinguish an outage from the failure of one node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timing {
    /// The longest time without quorum that the failure of one node causes.
    pub recovery: Duration,
    /// The lifetime of a lease.
    pub lease: Duration,
}

/// Defers the takeover of a node that was excluded because its delay rose faster than the ring's timers.
///
/// The ring counts a quarantined node's delay in its recovery time only while that node responds, and is near enough to return.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Readmission {
    /// The recovery time at the node's last write; zero if it was unknown.
    at_write: Duration,
    /// The lower one of its last two writes, because the last may have arrived after the delay rose.
    usual: Duration,
    /// Additional takeover delay. Zero unless the node was quarantined and the recovery time has stayed elevated since.
    pub(super) deferral: Duration,
}

impl Readmission {
    pub(super) const fn new(recovery: Duration) -> Self {
        Self { at_write: recovery, usual: recovery, deferral: Duration::ZERO }
    }

    pub(super) fn after_write(self, recovery: Duration) -> Self {
        Self { usual: recovery.min(self.at_write), ..Self::new(recovery) }
    }

    pub(super) fn update(&mut self, recovery: Duration, is_quarantined: bool) {
        let slowdown = recovery.saturating_sub(self.usual);
        let is_slower = !self.usual.is_zero() && slowdown >= SLOWDOWN_MIN;
        // The quarantine ends before the new ring forms.
        self.deferral = if is_slower && (is_quarantined || !self.deferral.is_zero()) {
            QUARANTINE_MAX + slowdown * SLOWDOWNS_PER_READMISSION
        } else {
            Duration::ZERO
        };
    }
}

/// The grace period after an outage: switch ports and hosts return seconds apart.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Outage {
    /// Since when the config store has not been writable.
    since: Option<Moment>,
    has_been_writable: bool,
    /// The shortest lifetime that an active agent has published.
    shortest_lease: Option<Duration>,
    pub(super) grace_end: Moment,
}

impl Outage {
    pub(super) fn observe(&mut self, files: &Files) {
        let agents = files.agents().filter_map(|node| files.agent(node));
        let active = agents.filter(|(agent, _)| agent.state == AgentState::Active);
        self.shortest_lease = active.map(|(agent, _)| agent.base_lifetime()).filter(|it| !it.is_zero()).min();
    }

    /// The recovery time by the node with the shortest lease. This node's is longer if it alone allows for the delay of an absent one.
    /// A [lease](crate::times::lease) grows twice as fast as the ring's recovery time.
    fn shortest_recovery(&self, timing: Timing) -> Duration {
        let excess = timing.lease.saturating_sub(self.shortest_lease.unwrap_or(timing.lease));
        timing.recovery.saturating_sub(excess / 2)
    }
}

impl ClusterView {
    /// Whether a node was never a member, as after an import of another cluster's configuration. A removed member has left a
    /// status file with a lease's lifetime, which that of Proxmox VE lacks.
    pub(super) fn is_foreign(&self, files: &Files, node: &str) -> bool {
        !self.nodes.is_empty()
            && !self.nodes.contains(node)
            && !files.text(&agent_path(node)).contains("\"lifetime_ms\"")
    }

    /// Whether a node is the [`Self::unsynced_peer`].
    pub(super) fn is_unsynced(&self, node: &str) -> bool {
        self.unsynced_peer.as_deref() == Some(node)
    }

    /// Whether a node may be quorate with another history of the config store.
    fn may_be_quorate(&self, node: &str) -> bool {
        self.is_unsynced(node) || (self.absent != Absent::Inquorate && !self.members.contains(node))
    }
}

impl Round<'_> {
    pub(super) fn health(&self, node: &str) -> Health {
        self.health.get(node).copied().unwrap_or_else(|| match self.cluster.may_be_quorate(node) {
            true => Health::Contested,
            false => Health::Unresponsive,
        })
    }
}

impl Manager {
    /// Reports the quorum, which counts as none while the config store is read-only. After an outage or a start, all nodes get a
    /// full lease to renew, unless an operator has declared the absent ones dead.
    pub fn set_quorum(&mut self, now: Moment, quorum: Quorum, timing: Timing) {
        self.is_whole_pair = matches!(quorum, Quorum::WholePair | Quorum::UnsyncedPair);
        self.recovery = timing.recovery;
        let outage = &mut self.outage;
        if quorum == Quorum::None {
            outage.since.get_or_insert(now);
            return;
        }
        let recovery = outage.shortest_recovery(timing);
        let was_long = outage.since.take().is_some_and(|since| now > since + recovery + RENEW);
        let is_first = !std::mem::replace(&mut outage.has_been_writable, true);
        if matches!(quorum, Quorum::Overridden { .. }) {
            outage.grace_end = Moment::ZERO;
        } else if was_long || is_first {
            outage.grace_end = now + timing.lease;
        }
    }

    pub(super) fn health(&self, now: Moment, files: &Files, cluster: &ClusterView, node: &str) -> Health {
        let is_contested = match self.agents.get(node).map(|seen| (seen.split, seen.since)) {
            Some((Split::None | Split::ShutDown, _)) => false,
            // Until its agent writes again, it may have a lease of any length, or exempt guests.
            Some((Split::Healed, since)) => {
                cluster.members.contains(node) || now.saturating_sub(since) < takeover(RESTART)
            }
            Some((Split::Open, _)) | None => cluster.may_be_quorate(node),
        };
        match self.lease_health(now, files, cluster, node) {
            Health::Unresponsive | Health::Expired | Health::Fenced if is_contested => Health::Contested,
            Health::Expired if files.disarm().is_some() || cluster.is_foreign(files, node) => {
                Health::Unresponsive
            }
            Health::Unresponsive | Health::Expired if now < self.outage.grace_end => Health::GracePeriod,
            health => health,
        }
    }

    /// The health if the config store has a single history.
    fn lease_health(&self, now: Moment, files: &Files, cluster: &ClusterView, node: &str) -> Health {
        let is_member = cluster.members.contains(node);
        // All leases expire together during a loss of quorum, and none exist before the first resource. Members get time to
        // renew.
        let writable = now.saturating_sub(self.writable_since.unwrap_or(now));
        let unresponsive =
            if is_member && writable < GRACE { Health::GracePeriod } else { Health::Unresponsive };
        let (Some((agent, _)), Some(seen)) = (files.agent(node), self.agents.get(node)) else {
            return unresponsive;
        };
        let (age, lifetime) = (now.saturating_sub(seen.since), agent.first_lifetime());
        if agent.state == AgentState::Fenced {
            let has_deferred = !agent.unfenced.is_empty() && !agent.deferral().is_zero();
            let is_due = has_deferred && age >= deferred_takeover(agent.deferral());
            return if is_due { Health::Expired } else { Health::Fenced };
        }
        if agent.mode == Mode::Reboot && age < RESTART {
            return Health::Frozen;
        }
        if agent.state != AgentState::Active {
            let is_responsive = is_member && age < IDLE_TIMEOUT && agent.mode == Mode::Active;
            return if is_responsive { Health::Online } else { unresponsive };
        }
        if age >= lifetime && unresponsive == Health::GracePeriod {
            return unresponsive;
        }
        // A member whose agent was stopped has nothing to fence.
        if is_member && agent.mode == Mode::Restart && agent.guarded.is_empty() {
            return Health::Frozen;
        }
        if age >= takeover(lifetime) + seen.readmission.deferral {
            return Health::Expired;
        }
        match agent.mode {
            Mode::Restart => Health::Frozen,
            _ if !is_member || age >= lifetime => Health::Unresponsive,
            // Its file is only touched, as by a learner, which sees no commands.
            _ if seen.timestamp_age >= lifetime => Health::Frozen,
            _ => Health::Online,
        }
    }
}
