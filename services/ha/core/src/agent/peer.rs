//! With `two_node`, keeps the agent from starting a guest that the other node has started in a discarded history.
//!
//! A merge also discards that guest's lease, and only the other node's daemons can kill the guest or take the lease again. They
//! may be down. So each renewal lists the node's guests, and after the nodes have met, a start waits for such a list.
//!
//! The agent may have missed the meeting. Under `wait_for_all`, quorum alone proves that one has happened since the boot. A
//! renewal also records the wait, so that a restarted agent continues it.

use std::collections::BTreeSet;

use super::Quorum;
use crate::{
    files::Files,
    sid::Sid,
    status::{AgentState, AgentStatus, agent_path},
};

/// The key in `lrm_status` for the VMIDs of the guests that have a process, or a command in flight. A value that is not an array
/// means that the list did not fit.
const RUNNING: &str = "running";
/// The key in `lrm_status` for the VMIDs of the guests that must not start yet. A value that is not an array means all guests.
const AWAITED: &str = "awaited";
/// The key in `lrm_status` for the timestamp, in whole minutes, of the renewal that wrote both lists. Release 0.2.1 ignores
/// the lists unless it matches the file's timestamp. Seconds would turn every heartbeat into a change that all nodes must parse.
const LISTED_MINUTE: &str = "listed_minute";

/// The other node of a cluster with `two_node`.
#[derive(Debug, Clone, Default)]
pub(super) struct Peer {
    name: Option<String>,
    /// A node that has booted has no quorum until it has met the other.
    waits_for_all: bool,
    /// The status that the previous agent left has been read.
    has_resumed: bool,
    /// That status is from an earlier boot, and this agent has not seen quorum yet.
    is_after_boot: bool,
    /// Its agent has not renewed since the nodes met, so it may run any guest.
    is_unknown: bool,
    /// It has returned to the ring, but its replica has not. A merge may still replace its file with an older one.
    awaits_replica: bool,
    /// The timestamp of its file when the nodes met. The version would not do: a manager and guestd write the file too.
    timestamp: Option<u64>,
    /// The guests that it has run without their lease since the nodes met.
    strays: BTreeSet<Sid>,
}

impl Peer {
    pub(super) fn set_name(&mut self, name: Option<String>) {
        self.name = name;
    }

    /// Whether the cluster has `two_node`.
    pub(super) fn exists(&self) -> bool {
        self.name.is_some()
    }

    pub(super) fn set_waits_for_all(&mut self, waits_for_all: bool) {
        self.waits_for_all = waits_for_all;
    }

    /// Takes a change of quorum. Another split ends no wait, unless an operator declares the other node off.
    pub(super) fn handle_quorum(&mut self, before: Quorum, quorum: Quorum) {
        let may_merge = quorum.may_merge_after(before);
        self.awaits_replica = may_merge && quorum == Quorum::UnsyncedPair;
        if may_merge || matches!(quorum, Quorum::Overridden { .. } | Quorum::Other) {
            (self.is_unknown, self.timestamp) = (may_merge, None);
            (self.has_resumed, self.is_after_boot) = (true, false);
            self.strays.clear();
        }
    }

    /// Begins the wait for a meeting that preceded this agent. `has_renewed` covers all agents since the boot.
    pub(super) fn resume(&mut self, node: &str, files: &Files, has_renewed: bool, quorum: Quorum) {
        // A node without a status has never run an HA guest that the other could have recovered.
        if !std::mem::replace(&mut self.has_resumed, true)
            && let Some((own, _)) = files.agent(node)
        {
            self.is_after_boot = !has_renewed;
            if has_renewed {
                self.is_unknown = own.other.get(AWAITED).is_some_and(|list| !list.is_array());
                self.strays =
                    files.resources().keys().copied().filter(|sid| lists(own, AWAITED, *sid)).collect();
            }
        }
        if quorum == Quorum::Partial && std::mem::take(&mut self.is_after_boot) {
            self.is_unknown = self.waits_for_all;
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
            if self.awaits_replica || *self.timestamp.get_or_insert(timestamp) == timestamp {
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
            !is_fenced && !has_lease && lists(agent, RUNNING, *sid)
        });
    }

    /// Why a guest must not start, if the other node may run it.
    pub(super) fn objection(&self, sid: Sid) -> Option<String> {
        let name = self.name.as_ref()?;
        let cause = if self.is_unknown {
            "has not reported its guests since the nodes met; start its configd, had and guestd"
        } else if self.strays.contains(&sid) {
            "last reported an instance of the guest; stop that instance, and make sure that its had and guestd run"
        } else {
            return None;
        };
        Some(format!("with two_node, '{name}' {cause}, or power it off and run 'pvecm expected 1'"))
    }

    /// Adds this node's list and its wait to a renewal.
    pub(super) fn publish(
        &self,
        status: &mut AgentStatus,
        quorum: Quorum,
        guests: impl Iterator<Item = Sid>,
    ) {
        let had_peer = status.other.remove(RUNNING).is_some();
        status.other.remove(AWAITED);
        status.other.remove(LISTED_MINUTE);
        // A renewal can commit before quorumd's first status has named the other node.
        if self.name.is_some() || (had_peer && quorum == Quorum::None) {
            let vmids: BTreeSet<u32> = guests.map(Sid::vmid).collect();
            status.other.insert(RUNNING.to_owned(), vmids.into_iter().collect());
            if self.is_unknown || self.is_after_boot {
                status.other.insert(AWAITED.to_owned(), 0_u32.into());
            } else if !self.strays.is_empty() {
                status.other.insert(AWAITED.to_owned(), self.strays.iter().copied().map(Sid::vmid).collect());
            }
        }
    }
}

/// A renewal as it is stored, with its lists bound to its timestamp.
pub(super) fn stamped(mut status: AgentStatus) -> AgentStatus {
    if status.other.contains_key(RUNNING) {
        status.other.insert(LISTED_MINUTE.to_owned(), (status.timestamp / 60).into());
    }
    status
}

/// Shortens the lists in a renewal that must not grow, and omits those that `stored` does not have.
pub(super) fn shrink(status: &mut AgentStatus, stored: &AgentStatus) {
    for key in [RUNNING, AWAITED] {
        if status.other.remove(key).is_some() && stored.other.contains_key(key) {
            status.other.insert(key.to_owned(), 0_u32.into());
        }
    }
}

fn lists(agent: &AgentStatus, key: &str, sid: Sid) -> bool {
    let Some(list) = agent.other.get(key) else { return false };
    let vmid = Some(u64::from(sid.vmid()));
    list.as_array().is_none_or(|vmids| vmids.iter().any(|listed| listed.as_u64() == vmid))
}
