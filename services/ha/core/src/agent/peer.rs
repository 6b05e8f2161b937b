//! With `two_node`, keeps the agent from starting a guest that the other node has started in a discarded history.
//!
//! A merge also discards that guest's lease, and only the other node's daemons can kill the guest or take the lease again. They
//! may be down. So each renewal lists the node's guests, and after the nodes have met, a start waits for such a list.

use std::collections::BTreeSet;

use super::Quorum;
use crate::{
    files::Files,
    sid::Sid,
    status::{AgentState, AgentStatus, agent_path},
};

/// The key in `lrm_status` for the VMIDs of the guests that have a process, or a command in flight. A value that is not an array
/// means that the list did not fit. Release 0.2.0 writes none, which counts as an empty list.
const RUNNING: &str = "running";

/// The other node of a cluster with `two_node`.
#[derive(Debug, Clone, Default)]
pub(super) struct Peer {
    name: Option<String>,
    /// Its agent has not renewed since the nodes met, so it may run any guest.
    is_unknown: bool,
    /// The timestamp of its file when the nodes met. The version would not do: a manager and guestd write the file too.
    timestamp: Option<u64>,
    /// The guests that it has run without their lease since the nodes met.
    strays: BTreeSet<Sid>,
}

impl Peer {
    pub(super) fn set_name(&mut self, name: Option<String>) {
        if self.name != name {
            *self = Self { name, ..Self::default() };
        }
    }

    /// Takes a change of quorum. Another split ends no wait, unless an operator declares the other node off.
    pub(super) fn handle_quorum(&mut self, quorum: Quorum) {
        if !matches!(quorum, Quorum::None | Quorum::Partial) {
            *self =
                Self { name: self.name.take(), is_unknown: quorum == Quorum::WholePair, ..Self::default() };
        }
    }

    /// Reads the other node's last renewal.
    pub(super) fn observe(&mut self, files: &Files) {
        let Some(name) = &self.name else { return };
        // No agent renews while HA is not in use, and the other node may be off by the time it is.
        if files.resources().is_empty() && files.manager().service_status.is_empty() {
            self.is_unknown = false;
        }
        if self.is_unknown {
            let timestamp = files.timestamp(&agent_path(name));
            if *self.timestamp.get_or_insert(timestamp) == timestamp {
                return;
            }
        }
        let Some((agent, _)) = files.agent(name) else { return };
        if std::mem::take(&mut self.is_unknown) {
            self.strays = files.resources().keys().copied().collect();
        }
        self.strays.retain(|sid| {
            let is_fenced = agent.state == AgentState::Fenced && agent.guarded.contains(sid);
            // From then on, the guest lease excludes a second start.
            let has_lease = files.lease_holder(*sid) == Some(name.as_str());
            !is_fenced && !has_lease && may_run(agent, *sid)
        });
    }

    /// Why a guest must not start, if the other node may run it.
    pub(super) fn objection(&self, sid: Sid) -> Option<String> {
        let name = self.name.as_ref()?;
        let cause = if self.is_unknown {
            "has not reported its guests since the nodes met; start its had and guestd"
        } else if self.strays.contains(&sid) {
            "last reported an instance of the guest; stop that instance, and make sure that its had and guestd run"
        } else {
            return None;
        };
        Some(format!("with two_node, '{name}' {cause}, or power it off and run 'pvecm expected 1'"))
    }

    /// Adds this node's list to a renewal.
    pub(super) fn publish(&self, status: &mut AgentStatus, guests: impl Iterator<Item = Sid>) {
        status.other.remove(RUNNING);
        if self.name.is_some() {
            let vmids: BTreeSet<u32> = guests.map(Sid::vmid).collect();
            status.other.insert(RUNNING.to_owned(), vmids.into_iter().collect());
        }
    }
}

/// Replaces the list in a renewal that must not grow.
pub(super) fn omit_list(status: &mut AgentStatus) {
    if let Some(list) = status.other.get_mut(RUNNING) {
        *list = 0_u32.into();
    }
}

fn may_run(agent: &AgentStatus, sid: Sid) -> bool {
    let Some(list) = agent.other.get(RUNNING) else { return false };
    let vmid = Some(u64::from(sid.vmid()));
    list.as_array().is_none_or(|vmids| vmids.iter().any(|listed| listed.as_u64() == vmid))
}
