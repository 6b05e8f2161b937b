//! How fencing appears in the log and in the status of a resource.

use std::collections::{BTreeMap, BTreeSet};

use ha_core::{
    Sid,
    agent::{Fencing, REPLICA_REMEDY},
    status::{Mode, State},
};
use quorate_formats::ha::Disarm;
use quorate_proto::ha::v1::Service;

use crate::{cluster::Cluster, mirror::Snapshot, processes::Guest};

/// The most guests that one line of the log names.
const NAMES_MAX: usize = 20;

/// The VMIDs of the guests that an expiry would kill, by cause.
pub(crate) fn unsuspendable(guests: &BTreeMap<Sid, Guest>) -> BTreeMap<String, BTreeSet<u32>> {
    let mut causes: BTreeMap<String, BTreeSet<u32>> = BTreeMap::new();
    for (sid, guest) in guests.iter().filter(|(_, guest)| !guest.kill_reason.is_empty()) {
        causes.entry(guest.kill_reason.clone()).or_default().insert(sid.vmid());
    }
    causes
}

/// Why a lease that has just expired was not renewed.
pub(crate) fn expiry_cause(cluster: &Cluster) -> &'static str {
    match (cluster.quorate, cluster.writable) {
        (false, _) => "the node had no quorum",
        (true, false) => "the config store was not writable",
        (true, true) => "had was down or could not renew it in time",
    }
}

/// The log entry for a step in the fencing of some guests. `cause` is that of the last expiry.
pub(crate) fn log_line(node: &str, event: Fencing, sids: &BTreeSet<Sid>, cause: &str) -> String {
    let mut names: Vec<String> = sids.iter().take(NAMES_MAX).map(Sid::to_string).collect();
    names.extend((sids.len() > NAMES_MAX).then(|| format!("and {} more", sids.len() - NAMES_MAX)));
    let what = match event {
        Fencing::Fenced => format!("fenced; the HA lease expired because {cause}"),
        Fencing::Continued => format!("not taken over, and may resume; fenced because {cause}"),
        Fencing::TakenOver => "taken over by another node; fencing kills the copy on this one".to_owned(),
        Fencing::Unproven => {
            "killed by fencing; the nodes that an override gave up may have run the guest".to_owned()
        }
        Fencing::Killed => format!("killed, as suspension was not possible; fenced because {cause}"),
    };
    format!("{} on {node}: {what}", names.join(", "))
}

/// The state of one of the responding node's own guests, which is available without quorum.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Local<'a> {
    /// `None` if it has no process.
    pub(crate) guest: Option<&'a Guest>,
    pub(crate) lease_has_expired: bool,
}

/// Adds to the status of a resource whether and how it is fenced.
pub(crate) fn describe(snapshot: &Snapshot, sid: Sid, local: Option<Local<'_>>, service: &mut Service) {
    let (files, is_started) = (&snapshot.files, service.state == State::Started.word());
    let (agent, runs) =
        (files.agent(&service.node).map(|(agent, _)| agent), files.lease_holder(sid).is_some());
    let (fencing, cause) = match agent.filter(|_| runs) {
        Some(agent) if agent.guarded.contains(&sid) => {
            let found = agent.unsuspendable.iter().find(|(_, vmids)| vmids.contains(&sid.vmid()));
            found.map_or(("suspend", String::new()), |(cause, _)| ("kill", cause.clone()))
        }
        Some(agent) if agent.exempt.contains(&sid) => {
            let other = if agent.mode == Mode::Restart {
                "had is stopped on its node"
            } else {
                "HA is not armed on its node"
            };
            ("exempt", snapshot.inventory.pin(sid.vmid()).unwrap_or_else(|| other.to_owned()))
        }
        _ => ("", String::new()),
    };
    (service.fencing, service.fencing_cause) = (fencing.to_owned(), cause);
    service.was_killed = agent.is_some_and(|agent| agent.killed.contains(&sid));
    let is_fenced = is_started && matches!(fencing, "suspend" | "kill");
    let (state, reason) = match local {
        Some(Local { guest: Some(guest), .. })
            if guest.is_suspended && service.reason.ends_with(REPLICA_REMEDY) =>
        {
            "suspended".clone_into(&mut service.state);
            return;
        }
        Some(Local { guest: Some(guest), lease_has_expired: false }) if guest.is_suspended => (
            "suspended",
            "the guest resumes once guestd and its storages respond and show no takeover; see the log of guestd",
        ),
        Some(Local { guest: Some(guest), .. }) if guest.is_suspended => (
            "suspended",
            "this node's HA lease has expired; the guest resumes with quorum, unless another node has taken it over",
        ),
        Some(Local { guest: None, lease_has_expired: true }) if is_fenced => {
            service.was_killed = fencing == "kill";
            ("fence", "this node's HA lease has expired, and the guest no longer runs here")
        }
        _ if files.disarm() == Some(Disarm::Freeze) && is_started => ("freeze", ""),
        _ if is_started && runs && fencing.is_empty() => {
            ("queued", "the guest runs, but its node's lease does not protect it yet")
        }
        _ => return,
    };
    (service.state, service.reason) = (state.to_owned(), reason.to_owned());
}
