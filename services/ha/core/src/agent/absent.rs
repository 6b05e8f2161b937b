//! Holds suspended guests back while a node is absent, if one of them is a VM whose disks can carry no takeover mark.
//!
//! That node may have run the VM under an override, and neither this replica nor the storage could tell. Its return is no proof
//! either: a user's change on this side can make its history lose, with the record of the takeover. So after a long wait, such a
//! VM is restarted instead of resumed.

use std::{collections::BTreeSet, time::Duration};

use quorate_formats::guest::{
    VmConfig, VolumeId,
    references::{self, Reference},
    state_disk::TPM,
};

use crate::{
    files::{Files, config_path},
    sid::Sid,
    status::AgentStatus,
    times::Moment,
};

/// The key in `lrm_status` that records the wait. A restarted agent counts it as a long one.
const AWAITS_NODES: &str = "awaits_nodes";
/// How long the config store may be writable during a wait after which an unmarked VM resumes.
const WRITABLE_MAX: Duration = Duration::from_secs(120);
/// Ends the cause for which a guest waits for absent nodes.
pub const ABSENT_REMEDY: &str = "bring all nodes back, or end such VMs with 'qm stop'; 'pvecm expected' also ends the wait, but is safe only if the absent nodes are off and have had no override";

#[derive(Debug, Clone, Default)]
pub(super) struct AbsentNodes {
    /// The nodes that are not in the ring.
    names: BTreeSet<String>,
    /// The VMs of this node whose disks can carry no takeover mark. Only known while the lease is expired.
    unmarked: BTreeSet<Sid>,
    /// When the last renewal that left one of them suspended was sent.
    last_wait: Option<Moment>,
    /// How long the config store has been writable while they waited.
    writable: Duration,
    /// The status that the previous agent left has been read.
    has_resumed: bool,
}

impl AbsentNodes {
    pub(super) fn set_names(&mut self, names: BTreeSet<String>) {
        self.names = names;
    }

    /// Continues the wait of the previous agent.
    pub(super) fn resume(&mut self, now: Moment, node: &str, files: &Files) {
        if !std::mem::replace(&mut self.has_resumed, true)
            && files.agent(node).is_some_and(|(own, _)| own.other.contains_key(AWAITS_NODES))
        {
            (self.last_wait, self.writable) = (Some(now), WRITABLE_MAX);
        }
    }

    /// Reads the configs of the guests that have a process under an expired lease.
    pub(super) fn observe(&mut self, node: &str, files: &Files, guests: impl Iterator<Item = Sid>) {
        let vms = guests.filter(|sid| !sid.is_container());
        self.unmarked = vms.filter(|sid| is_unmarked(files.text(&config_path(node, *sid)))).collect();
    }

    pub(super) fn is_unmarked(&self, sid: Sid) -> bool {
        self.unmarked.contains(&sid)
    }

    pub(super) fn has_any(&self) -> bool {
        !self.names.is_empty()
    }

    /// Counts an acknowledged renewal that leaves an unmarked VM suspended. A gap of more than `lifetime` was another outage.
    pub(super) fn count_wait(&mut self, sent: Moment, lifetime: Duration) {
        let gap = self.last_wait.replace(sent).map_or(Duration::ZERO, |last| sent.saturating_sub(last));
        self.writable += gap.min(lifetime);
    }

    pub(super) fn end_wait(&mut self) {
        (self.last_wait, self.writable) = (None, Duration::ZERO);
    }

    /// Whether the wait was too long for the history of a returned node to be trusted to win.
    pub(super) fn is_overdue(&self) -> bool {
        self.writable >= WRITABLE_MAX
    }

    pub(super) fn waits(&self) -> bool {
        self.last_wait.is_some() && self.has_any()
    }

    /// Why no guest may resume or start.
    pub(super) fn objection(&self) -> Option<String> {
        self.waits().then(|| {
            let nodes: Vec<String> = self.names.iter().map(|node| format!("'{node}'")).collect();
            format!(
                "an override on {} may have moved a suspended VM that has no image file to show a takeover; {ABSENT_REMEDY}",
                nodes.join(", ")
            )
        })
    }

    /// Records the wait in a renewal.
    pub(super) fn publish(&self, status: &mut AgentStatus) {
        status.other.remove(AWAITS_NODES);
        if self.last_wait.is_some() {
            status.other.insert(AWAITS_NODES.to_owned(), true.into());
        }
    }
}

/// Omits the record from a renewal that must not grow.
pub(super) fn shrink(status: &mut AgentStatus, stored: &AgentStatus) {
    if !stored.other.contains_key(AWAITS_NODES) {
        status.other.remove(AWAITS_NODES);
    }
}

/// Whether a VM has writable disks, but none beside which its guard reads a mark. The guard sees only QEMU's files, not swtpm's.
fn is_unmarked(config: &str) -> bool {
    let Ok(config) = VmConfig::parse(config.as_bytes()) else { return true };
    let mut disks = references::active(&config);
    disks.retain(|one| one.is_attached() && !one.is_read_only);
    let has_mark = |one: &Reference| one.key != TPM && one.volume().is_some_and(VolumeId::is_file);
    !disks.is_empty() && !disks.iter().any(has_mark)
}
