//! The error texts that clients of Proxmox VE match, in replies, in the exit status of a task and in the errors of commands.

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
    let call = Call {
        node: c.node(),
        is_container: pattern.contains("/lxc"),
        verb: match is_delete {
            true if pattern.ends_with("{vmid}") => Verb::Destroy,
            true => Verb::Delete,
            false if pattern.ends_with("/start") => Verb::Start,
            false => Verb::Other,
        },
    };
    match call.known_text(&error, |key| c.str(key)) {
        Some(text) => error.headline(text),
        None => error,
    }
}

/// The kinds of calls whose errors have texts of their own.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verb {
    /// Starts a guest.
    Start,
    /// Destroys a guest.
    Destroy,
    /// Deletes any other object.
    Delete,
    /// Any other call.
    Other,
}

/// A failed call or command.
#[derive(Debug, Clone, Copy)]
pub struct Call<'a> {
    /// The node that it was sent to.
    pub node: &'a str,
    /// Whether it is about a container.
    pub is_container: bool,
    /// Its kind.
    pub verb: Verb,
}

impl Call<'_> {
    /// The text of Proxmox VE for an error, if scripts are known to match one. `parameter` looks up a parameter of the call.
    pub fn known_text<'a>(
        self,
        error: &'a Error,
        parameter: impl Fn(&str) -> Option<&'a str>,
    ) -> Option<String> {
        let Self { node, is_container, verb } = self;
        let reason = error.reason().filter(|_| !error.has_headline())?;
        let named = |key: &str| error.metadata(key).or(parameter(key));
        match reason {
            Reason::SnapshotUnknown => named("snapname")
                .or(named("snapshot"))
                .map(|name| format!("snapshot '{name}' does not exist")),
            Reason::StorageUnknown => named("storage").map(|name| format!("storage '{name}' does not exist")),
            Reason::HaGroupUnknown => named("group").map(|name| format!("no such ha group '{name}'")),
            Reason::HaRuleUnknown => named("rule").map(|name| format!("no such ha rule '{name}'")),
            Reason::HaResourceUnknown => named("sid").map(|sid| {
                let sid = if sid.contains(':') { sid.to_owned() } else { format!("vm:{sid}") };
                if verb == Verb::Delete {
                    format!("cannot delete service '{sid}', not HA managed!")
                } else {
                    format!("no such resource '{sid}'")
                }
            }),
            Reason::GuestLocked => error
                .metadata("lock")
                .map(|lock| format!("{} is locked ({lock})", if is_container { "CT" } else { "VM" })),
            // Other operations that need a stopped guest must not look like a redundant start.
            Reason::GuestRunning if !matches!(verb, Verb::Start | Verb::Destroy) => None,
            _ => {
                let owner = error.metadata("node").filter(|_| reason == Reason::GuestExists);
                let (node, vmid) = (owner.unwrap_or(node), named("vmid").unwrap_or_default());
                of_guest(
                    reason,
                    error.message(),
                    &Subject { node, vmid, is_container, is_destroy: verb == Verb::Destroy },
                )
            }
        }
    }
}
