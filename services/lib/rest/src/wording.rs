//! The error texts that clients of Proxmox VE match, in replies and in the exit status of a task.

use quorate_types::Reason;

use crate::{Context, Error};

/// gRPC fields, and the parameters that they come from.
const PARAMETERS: [(&str, &str); 12] = [
    ("user", "userid"),
    ("user", "username"),
    ("id", "groupid"),
    ("id", "poolid"),
    ("id", "roleid"),
    ("name", "tokenid"),
    ("name", "snapname"),
    ("privileges", "privs"),
    ("guests", "vms"),
    ("text", "data"),
    ("time_zone", "timezone"),
    ("volume_id", "volume"),
];

/// The guest that a failed call or task is about.
pub(crate) struct Subject<'a> {
    pub(crate) node: &'a str,
    pub(crate) vmid: &'a str,
    pub(crate) is_container: bool,
    pub(crate) is_destroy: bool,
}

/// The known text for an error about a guest. `message` is the daemon's own.
pub(crate) fn of_guest(reason: Reason, message: &str, subject: &Subject<'_>) -> Option<String> {
    let Subject { node, vmid, is_container, is_destroy } = *subject;
    if vmid.is_empty() {
        return None;
    }
    let (kind, directory) = if is_container { ("CT", "lxc") } else { ("VM", "qemu-server") };
    Some(match reason {
        Reason::GuestUnknown | Reason::GuestElsewhere | Reason::GuestType => {
            format!("Configuration file 'nodes/{node}/{directory}/{vmid}.conf' does not exist")
        }
        Reason::GuestExists => {
            format!("unable to create {kind} {vmid} - {kind} {vmid} already exists on node '{node}'")
        }
        Reason::GuestRunning if is_destroy && is_container => {
            format!("unable to destroy CT {vmid} - container is running")
        }
        Reason::GuestRunning if is_destroy => format!("VM {vmid} is running - destroy failed"),
        Reason::GuestRunning => format!("{kind} {vmid} already running"),
        Reason::GuestStopped if is_container => format!("CT {vmid} not running"),
        Reason::GuestStopped => format!("VM {vmid} is not running"),
        Reason::AgentFailed if message.contains("has no port") => "No QEMU guest agent configured".into(),
        Reason::AgentFailed if message.contains("does not respond") => {
            "QEMU guest agent is not running".into()
        }
        // Clients retry on these words.
        Reason::TaskRunning => format!("can't lock {kind} {vmid} - got timeout"),
        _ => return None,
    })
}

/// Puts the known text, if there is one, before the error of a call to the route with this path pattern.
pub(crate) fn apply(mut error: Error, c: &Context, pattern: &str, is_delete: bool) -> Error {
    for (field, name) in PARAMETERS.into_iter().filter(|(field, name)| c.has(name) && !c.has(field)) {
        error.rename(field, name);
    }
    let Some(reason) = error.reason().filter(|_| !error.has_headline()) else { return error };
    let named = |key: &str| error.metadata(key).or(c.str(key));
    let is_container = pattern.contains("/lxc");
    let text = match reason {
        Reason::SnapshotUnknown => {
            named("snapname").or(c.str("snapshot")).map(|name| format!("snapshot '{name}' does not exist"))
        }
        Reason::StorageUnknown => named("storage").map(|name| format!("storage '{name}' does not exist")),
        Reason::HaGroupUnknown => named("group").map(|name| format!("no such ha group '{name}'")),
        Reason::HaRuleUnknown => named("rule").map(|name| format!("no such ha rule '{name}'")),
        Reason::HaResourceUnknown => named("sid").map(|sid| {
            let sid = if sid.contains(':') { sid.to_owned() } else { format!("vm:{sid}") };
            if is_delete {
                format!("cannot delete service '{sid}', not HA managed!")
            } else {
                format!("no such resource '{sid}'")
            }
        }),
        Reason::GuestLocked => error
            .metadata("lock")
            .map(|lock| format!("{} is locked ({lock})", if is_container { "CT" } else { "VM" })),
        _ => {
            let owner = error.metadata("node").filter(|_| reason == Reason::GuestExists);
            let subject = Subject {
                node: owner.unwrap_or(c.node()),
                vmid: named("vmid").unwrap_or_default(),
                is_container,
                is_destroy: is_delete && pattern.ends_with("{vmid}"),
            };
            // Other operations that need a stopped guest must not look like a redundant start.
            let is_misleading =
                reason == Reason::GuestRunning && !subject.is_destroy && !pattern.ends_with("/start");
            of_guest(reason, error.message(), &subject).filter(|_| !is_misleading)
        }
    };
    match text {
        Some(text) => error.headline(text),
        None => error,
    }
}
