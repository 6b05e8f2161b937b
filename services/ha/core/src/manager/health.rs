//! What the manager thinks of a node, from its agent's file and since when that has been there.

use super::Round;
use crate::{
    status::{AgentState, Mode},
    times::{GRACE, IDLE_SILENT, RESTART, takeover},
};

/// What an agent's file says, together with its age.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// It renews, and takes orders.
    Online,
    /// It said that it will be back: its guests stay as they are.
    Frozen,
    /// Nobody could write until a moment ago: it is about to renew, and nothing is decided before.
    Waking,
    /// It does not answer; its guests may run.
    Silent,
    /// Its lease has ended, and nobody has written that down: its guests do not run any more, unless it is renewing just now.
    Expired,
    /// It was written down: its guests do not run, and will not, before it has a new lease.
    Fenced,
}

impl Round<'_> {
    /// Judges a node.
    pub(super) fn health(&self, node: &str) -> Health {
        let is_member = self.around.members.contains(node);
        // After a time without quorum all leases have ended at once, and before the first guest there were none: who is there gets
        // time to renew.
        let writable = self.manager.writable_since.map_or(self.now, |since| self.now.saturating_sub(since));
        let silent = if is_member && writable < GRACE { Health::Waking } else { Health::Silent };
        let (Some((agent, _)), Some(seen)) = (self.files.agent(node), self.manager.agents.get(node)) else {
            return silent;
        };
        if agent.state == AgentState::Fenced {
            return Health::Fenced;
        }
        let age = self.now.saturating_sub(seen.since);
        if agent.mode == Mode::Reboot && age < RESTART {
            return Health::Frozen;
        }
        if agent.state != AgentState::Active {
            let answers = is_member && age < IDLE_SILENT && agent.mode == Mode::Active;
            return if answers { Health::Online } else { silent };
        }
        if age >= agent.lifetime() && silent == Health::Waking {
            return silent;
        }
        if age >= takeover(agent.lifetime()) {
            return Health::Expired;
        }
        match agent.mode {
            Mode::Restart => Health::Frozen,
            _ if is_member && age < agent.lifetime() => Health::Online,
            _ => Health::Silent,
        }
    }
}
