//! `ha/manager_status` and `nodes/NODE/lrm_status`: JSON with the keys of Proxmox VE and some of Quorate's own. Unknown keys
//! survive a rewrite.
//!
//! The manager's file has its containers under a key of their own. An agent's file has them as bare VMIDs in the usual keys.

use std::{
    borrow::Cow,
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use serde::{Deserialize, Serialize, Serializer, de::DeserializeOwned};
use serde_json::{Map, Value};

use super::Sid;
use crate::paths;

/// The path of the manager's status.
pub const MANAGER: &str = paths::HA_MANAGER_STATUS;

/// The key in the status store, and the file in the run directory, with a node's last renewal that a merge has discarded.
pub const DISCARDED_RENEWAL: &str = "discarded-ha-renewal";
/// The field that replaces the lists of guests in such a renewal if they are too long: any guest may run on the node.
pub const ANY_GUEST: &str = "any_guest";

/// The path of an agent's status.
#[must_use]
pub fn agent_path(node: &str) -> String {
    format!("nodes/{node}/lrm_status")
}

/// The state of a resource, as decided by the manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// Stopped.
    #[default]
    Stopped,
    /// Being stopped.
    RequestStop,
    /// Running or being started on its node.
    Started,
    /// Being migrated to `target`: live, unless it is [offline](Service::is_offline).
    Migrate,
    /// Being stopped, to start on `target`.
    Relocate,
    /// Its node is unresponsive, and it may still run there.
    Fence,
    /// Known to be stopped, and waiting for a new node.
    Recovery,
    /// Left unchanged while its node's agent restarts.
    Freeze,
    /// Not managed.
    Ignored,
    /// It failed to start on every node that was tried. Requesting `disabled` clears this.
    Error,
}

impl State {
    /// All states.
    pub const ALL: [Self; 10] = [
        Self::Stopped,
        Self::RequestStop,
        Self::Started,
        Self::Migrate,
        Self::Relocate,
        Self::Fence,
        Self::Recovery,
        Self::Freeze,
        Self::Ignored,
        Self::Error,
    ];

    /// The value in the file.
    #[must_use]
    pub fn word(self) -> &'static str {
        self.into()
    }
}

/// The manager's record of a resource.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// The node that owns it.
    pub node: String,
    /// The state.
    pub state: State,
    /// The ID of the last command to the node's agent, which the result refers to.
    pub uid: String,
    /// The target of a migration or relocation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The ID of a command that is an offline migration. Older managers would reject the whole file for an unknown [`State`],
    /// and would keep a flag for their next command.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub offline_uid: Option<String>,
    /// The node that it left for maintenance or a shutdown, and returns to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub maintenance_node: Option<String>,
    /// Nodes to which a container is not moved again, because it stopped for the move and then failed to start.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub avoided_nodes: Vec<String>,
    /// Nodes on which it could not be started.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failed_nodes: Vec<String>,
    /// It has run under HA and was not stopped on request since, so a start is a restart and tolerates rejected settings.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_run: bool,
    /// Why the requested state has not been reached; otherwise empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub reason: String,
    /// Unknown keys.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

/// An entry of [`ManagerStatus::fenced`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fence {
    /// The version of the agent's status whose lease expired.
    pub version: u64,
    /// The guest is a container with [`MountProtection::Enabled`], so the takeover must wait for its locks or blocklist it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub may_write: bool,
}

impl Service {
    /// Whether it is being migrated offline, to copy its local volumes: it is stopped, or is stopped for that.
    #[must_use]
    pub fn is_offline(&self) -> bool {
        self.state == State::Migrate && self.offline_uid.as_ref() == Some(&self.uid)
    }
}

/// The state of a node, as seen by the manager.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeState {
    /// Its agent is alive.
    Online,
    /// Its resources are moved away, and it receives none.
    Maintenance,
    /// Its agent is unresponsive, but its lease may still be valid.
    Unknown,
    /// It is fenced: its lease has expired and its resources are recovered.
    Fence,
}

/// The manager's file.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ManagerStatus {
    /// The node of the active manager.
    #[serde(default)]
    pub master_node: String,
    /// The last heartbeat, in Unix seconds by its clock. Informational.
    #[serde(default)]
    pub timestamp: u64,
    /// The ID of the last command.
    #[serde(default)]
    pub last_uid: u64,
    /// All nodes.
    #[serde(default)]
    pub node_status: BTreeMap<String, NodeState>,
    /// Nodes that an operator has put into maintenance.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub maintenance: BTreeSet<String>,
    /// All resources.
    #[serde(default)]
    pub service_status: BTreeMap<Sid, Service>,
    /// By VMID, the nodes that were fenced while they may have run the guest. Their own statuses show that only until they rejoin,
    /// and their cached writes can arrive later. An entry lasts until the guest's next start, even if it leaves HA.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub fenced: BTreeMap<u32, BTreeMap<String, Fence>>,
    /// Unknown keys.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

/// The state of an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum AgentState {
    /// Idle, without resources or a lease.
    #[default]
    WaitForAgentLock,
    /// It has a lease.
    Active,
    /// The manager has revoked its lease, and its guarded guests are suspended or dead.
    Fenced,
}

/// The operating mode of an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// Normal operation.
    #[default]
    Active,
    /// The agent is restarting, as in an upgrade. Its guests keep running.
    Restart,
    /// The host is shutting down. Its guests are recovered elsewhere.
    Shutdown,
    /// The host is rebooting. Its guests wait for it.
    Reboot,
}

/// The result of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcome {
    /// The guest.
    #[serde(serialize_with = "serialize_sid")]
    pub sid: Sid,
    /// 0 on success.
    pub exit_code: u8,
    /// The error message.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
}

/// Whether a lock or a blocklist protects a container's writable volumes against its writes after a takeover.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum MountProtection {
    /// All have it, or need none.
    Enabled,
    /// One lacks it.
    Missing,
    /// The takeover waits for [`AgentStatus::deferral_ms`]. This also lists VMs. It is no key of its own, because an agent that
    /// does not know a key copies it into its renewals, whereas every agent replaces this list.
    Deferred,
    /// They are being mounted without that protection. Also stands for a value of a later release.
    #[serde(other)]
    Unchecked,
}

/// An agent's status. Only the agent writes it, except that the manager sets [`AgentState::Fenced`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AgentStatus {
    /// The state.
    #[serde(default)]
    pub state: AgentState,
    /// The operating mode.
    #[serde(default)]
    pub mode: Mode,
    /// The host is shutting down under `shutdown_policy=migrate`, which the manager treats as maintenance. This is not a
    /// [`Mode`], because older managers reject the whole file for an unknown one.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub leaving: bool,
    /// When it was written, in Unix seconds by the node's clock. It orders renewals, and times no lease.
    #[serde(default)]
    pub timestamp: u64,
    /// How long the node may run its guests from when this was written, in milliseconds.
    #[serde(default)]
    pub lifetime_ms: u64,
    /// The last part of `lifetime_ms`, which applies only to the [deferred](MountProtection::Deferred) guests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub deferral_ms: Option<u64>,
    /// Deferred guests that a fence has taken out of `guarded`. A manager puts them back once the deferral has passed.
    #[serde(default, serialize_with = "serialize_sids", skip_serializing_if = "BTreeSet::is_empty")]
    pub unfenced: BTreeSet<Sid>,
    /// Guests that are suspended or killed when the lease expires, or are not running.
    #[serde(default, serialize_with = "serialize_sids")]
    pub guarded: BTreeSet<Sid>,
    /// Guests that outlive the lease. No manager takes them over because they are not `guarded`.
    #[serde(default, serialize_with = "serialize_sids", skip_serializing_if = "BTreeSet::is_empty")]
    pub exempt: BTreeSet<Sid>,
    /// HA is disarmed, and the node's guards know it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub disarmed: bool,
    /// The VMIDs of guests that an expiry would kill instead of suspending them, by cause. Informational.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unsuspendable: BTreeMap<String, BTreeSet<u32>>,
    /// The VMIDs of its guarded and exempt containers, except those that rely on a watchdog. One without a guard yet counts as
    /// protected, because a start without that protection waits for a renewal.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub protection: BTreeMap<MountProtection, BTreeSet<u32>>,
    /// Guests that the last expiry has killed although no node took them over. Informational.
    #[serde(default, serialize_with = "serialize_sids", skip_serializing_if = "BTreeSet::is_empty")]
    pub killed: BTreeSet<Sid>,
    /// The results of commands, by their IDs.
    #[serde(default)]
    pub results: BTreeMap<String, Outcome>,
    /// Why commands are being retried, by their IDs. Informational.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub waiting: BTreeMap<String, String>,
    /// Set while a container is an HA resource. A manager of release 0.2.1 gives no container to a node without it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub containers: bool,
    /// Unknown keys.
    #[serde(flatten)]
    pub other: Map<String, Value>,
}

impl AgentStatus {
    /// How long the node may run its guests from when this was written.
    #[must_use]
    pub fn lifetime(&self) -> Duration {
        Duration::from_millis(self.lifetime_ms)
    }

    /// Whether a guest's takeover waits for the [deferral](Self::deferral).
    #[must_use]
    pub fn is_deferred(&self, sid: Sid) -> bool {
        self.protection.get(&MountProtection::Deferred).is_some_and(|vmids| vmids.contains(&sid.vmid()))
    }

    /// Whether a fence has left a guest out until its deferral has passed.
    #[must_use]
    pub fn is_unfenced(&self, sid: Sid) -> bool {
        self.unfenced.contains(&sid) && self.is_deferred(sid)
    }

    /// The part of the [lifetime](Self::lifetime) that applies only to the deferred guests.
    #[must_use]
    pub fn deferral(&self) -> Duration {
        let millis = self.deferral_ms.filter(|_| self.protection.contains_key(&MountProtection::Deferred));
        Duration::from_millis(millis.unwrap_or(0))
    }

    /// The lifetime for the guests that are not deferred.
    #[must_use]
    pub fn base_lifetime(&self) -> Duration {
        self.lifetime().saturating_sub(self.deferral())
    }

    /// The lifetime after which the first of its guarded guests may be taken over.
    #[must_use]
    pub fn first_lifetime(&self) -> Duration {
        if self.guarded.iter().all(|sid| self.is_deferred(*sid)) {
            self.lifetime()
        } else {
            self.base_lifetime()
        }
    }
}

/// The key of the manager's file that holds the containers of [`ManagerStatus::service_status`].
const CONTAINER_STATUS: &str = "container_status";

/// One of the two status files.
pub trait StatusFile: Clone + Serialize + DeserializeOwned {
    /// The form in which it is stored.
    fn to_stored(&self) -> Cow<'_, Self> {
        Cow::Borrowed(self)
    }

    /// Reverses [`Self::to_stored`]; `None` if the file is invalid.
    fn from_stored(stored: Self) -> Option<Self> {
        Some(stored)
    }
}

impl ManagerStatus {
    /// Whether it has the record of a container.
    #[must_use]
    pub fn has_containers(&self) -> bool {
        self.service_status.keys().any(|sid| sid.is_container())
    }
}

impl StatusFile for ManagerStatus {
    fn to_stored(&self) -> Cow<'_, Self> {
        if !self.has_containers() {
            return Cow::Borrowed(self);
        }
        let mut stored = self.clone();
        let (containers, vms): (BTreeMap<_, _>, _) =
            std::mem::take(&mut stored.service_status).into_iter().partition(|(sid, _)| sid.is_container());
        stored.service_status = vms;
        stored.other.insert(CONTAINER_STATUS.to_owned(), serde_json::json!(containers));
        Cow::Owned(stored)
    }

    fn from_stored(mut stored: Self) -> Option<Self> {
        let Some(containers) = stored.other.remove(CONTAINER_STATUS) else { return Some(stored) };
        for (sid, service) in serde_json::from_value::<BTreeMap<Sid, Service>>(containers).ok()? {
            stored.service_status.entry(sid).or_insert(service);
        }
        Some(stored)
    }
}

impl StatusFile for AgentStatus {}

/// An ID as an agent's file has it: that of a container is its bare VMID.
fn in_agent_file(sid: Sid) -> String {
    if sid.is_container() { sid.vmid().to_string() } else { sid.to_string() }
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn serialize_sid<S: Serializer>(sid: &Sid, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&in_agent_file(*sid))
}

fn serialize_sids<S: Serializer>(sids: &BTreeSet<Sid>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(sids.iter().copied().map(in_agent_file))
}

/// The JSON of a file.
///
/// # Panics
/// Never: strings and numbers are JSON.
pub fn print(status: &impl StatusFile) -> String {
    serde_json::to_string(&*status.to_stored()).expect("strings and numbers are JSON")
}

/// Reads a file; `None` if it is invalid.
#[must_use]
pub fn parse<T: StatusFile>(text: &str) -> Option<T> {
    T::from_stored(serde_json::from_str(text).ok()?)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_file_of_proxmox_ve_is_read_and_its_other_keys_stay() {
        let text = r#"{"master_node":"hp1","node_status":{"hp1":"online","hp2":"maintenance"},"timestamp":7,
            "service_status":{"vm:100":{"node":"hp1","state":"request_stop","uid":"a","running":1}},"new":[1]}"#;
        let status: ManagerStatus = parse(text).unwrap();
        assert_eq!(status.service_status[&"vm:100".parse().unwrap()].state, State::RequestStop);
        let printed = print(&status);
        assert!(printed.contains(r#""running":1"#) && printed.contains(r#""new":[1]"#), "{printed}");
        assert_eq!(parse::<ManagerStatus>(&printed), Some(status));
    }

    #[test]
    fn a_deferral_counts_only_beside_the_list_of_its_guests() {
        let text = include_str!("../../tests/data/lrm-status-deferred.json");
        let mut agent: AgentStatus = parse(text).unwrap();
        assert_eq!([agent.first_lifetime(), agent.lifetime()].map(|time| time.as_secs()), [10, 80]);
        assert_eq!(parse(&print(&agent)), Some(agent.clone()));
        agent.protection.clear();
        assert_eq!(agent.first_lifetime(), agent.lifetime());
    }

    proptest! {
        #[test]
        fn no_text_makes_the_parsers_panic(text in "[\\[\\]{}\":,a-z0-9_ ]{0,80}") {
            let _ = parse::<ManagerStatus>(&text);
            let _ = parse::<AgentStatus>(&text);
        }
    }
}
