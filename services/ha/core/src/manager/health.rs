//! A node's health, derived from its agent's status file and that file's age.

use super::{ClusterView, Manager, Round};
use crate::{
    files::Files,
    status::{AgentState, Mode},
    times::{GRACE, IDLE_TIMEOUT, Moment, RESTART, takeover},
};

/// The manager's assessment of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// The agent renews its lease and accepts commands.
    Online,
    /// The agent announced a restart or reboot; its guests are left alone.
    Frozen,
    /// The config store only just became writable. No decision is made until the agent had time to renew.
    GracePeriod,
    /// The agent does not renew; its guests may still be running.
    Unresponsive,
    /// The lease has expired but the node is not fenced yet. Its guests are dead, unless a renewal is in flight.
    Expired,
    /// The fence is committed. Its guests are dead and stay so until the node has a new lease.
    Fenced,
}

impl Round<'_> {
    pub(super) fn health(&self, node: &str) -> Health {
        self.health.get(node).copied().unwrap_or(Health::Unresponsive)
    }
}

impl Manager {
    pub(super) fn health(&self, now: Moment, files: &Files, cluster: &ClusterView, node: &str) -> Health {
        let is_member = cluster.members.contains(node);
        // All leases expire together during a loss of quorum, and none exist before the first resource. Members get time to
        // renew.
        let writable = now.saturating_sub(self.writable_since.unwrap_or(now));
        let unresponsive =
            if is_member && writable < GRACE { Health::GracePeriod } else { Health::Unresponsive };
        let (Some((agent, _)), Some(seen)) = (files.agent(node), self.agents.get(node)) else {
            return unresponsive;
        };
        if agent.state == AgentState::Fenced {
            return Health::Fenced;
        }
        let age = now.saturating_sub(seen.since);
        if agent.mode == Mode::Reboot && age < RESTART {
            return Health::Frozen;
        }
        if agent.state != AgentState::Active {
            let is_responsive = is_member && age < IDLE_TIMEOUT && agent.mode == Mode::Active;
            return if is_responsive { Health::Online } else { unresponsive };
        }
        if age >= agent.lifetime() && unresponsive == Health::GracePeriod {
            return unresponsive;
        }
        if age >= takeover(agent.lifetime()) {
            return Health::Expired;
        }
        match agent.mode {
            Mode::Restart => Health::Frozen,
            _ if is_member && age < agent.lifetime() => Health::Online,
            _ => Health::Unresponsive,
        }
    }
}
