//! The agent's split-brain recovery, after two histories of the config store have merged.
//!
//! A merge discards the writes of one side, even if that side has recovered guests after an override. The agent of that side
//! lists those guests as revoked in its local lease, so that their guards kill them. With `two_node`, such a
//! merge follows any split, so no agent starts or migrates a guest for the takeover time after the nodes have met.

use std::collections::{BTreeMap, BTreeSet};

use quorate_formats::guest::{VmConfig, references};

use crate::{
    files::{Files, config_path},
    sid::Sid,
    status::agent_path,
    times::Moment,
};

/// This node's quorum.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Quorum {
    /// It has none, or that is unknown.
    None,
    /// Both nodes of a cluster with `two_node` are members, and their replicas have synchronized.
    WholePair,
    /// Both are members, but a replica is not known to be in the config store's group, so its history may differ.
    UnsyncedPair,
    /// Nodes or their replicas are absent, and may have continued under an override.
    Partial,
    /// Nodes are absent, and an operator has overridden the expected votes.
    Overridden {
        /// The absent nodes suffice for a quorum, so this config store may have missed a takeover.
        may_be_stale: bool,
    },
    /// Any other quorum.
    #[default]
    Other,
}

impl Quorum {
    /// Whether two histories of a pair may meet with this change. The ring's merge counts too, because the replicas can meet
    /// before the agent learns of it. A replica that only leaves the group has no history of its own.
    pub(super) fn may_merge_after(self, before: Self) -> bool {
        matches!(self, Self::WholePair | Self::UnsyncedPair) && before != self && before != Self::WholePair
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Merge {
    quorum: Quorum,
    /// Until then, the other node may still run guests that a merge has returned to this one.
    hold_end: Moment,
    /// The guests that this node owned in a discarded history, with their [`identity`] there.
    owned: BTreeMap<Sid, Option<BTreeSet<String>>>,
    /// They are watched until then: the snapshot that shows the loss may not have all configs yet.
    watch_end: Moment,
}

impl Merge {
    /// `end` is the takeover time from now.
    pub(super) fn set_quorum(&mut self, end: Moment, quorum: Quorum) {
        let before = std::mem::replace(&mut self.quorum, quorum);
        if quorum.may_merge_after(before) {
            self.hold_end = end;
        }
    }

    /// Within one history, the version of a node's file never falls. An empty store is no history.
    pub(super) fn compare(&mut self, end: Moment, node: &str, before: &Files, after: &Files) {
        let path = agent_path(node);
        if (1..before.version(&path)).contains(&after.version(&path)) {
            let owned = before.resources().keys().filter(|sid| before.owner(**sid) == Some(node));
            self.owned.extend(owned.map(|sid| (*sid, identity(before, *sid))));
            self.watch_end = end;
        }
    }

    /// Whether a merge has given a guest of this node to another. If only the VMID is the same, because each side has created a
    /// guest with it, guestd reports that guest as a stray.
    pub(super) fn has_lost(&self, node: &str, sid: Sid, files: &Files) -> bool {
        let Some(ours) = self.owned.get(&sid) else { return false };
        files.owner(sid).is_some_and(|owner| owner != node)
            && ours.as_ref().zip(identity(files, sid)).is_none_or(|(ours, theirs)| !ours.is_disjoint(&theirs))
    }

    /// Ends the watch for lost guests when it is due.
    pub(super) fn expire(&mut self, now: Moment) {
        if now >= self.watch_end {
            self.owned.clear();
        }
    }

    /// Whether a guest may be started or migrated.
    pub(super) fn may_launch(&self, now: Moment) -> bool {
        self.quorum != Quorum::None && now >= self.hold_end
    }

    pub(super) fn quorum(&self) -> Quorum {
        self.quorum
    }

    pub(super) fn hold_end(&self) -> Moment {
        self.hold_end
    }
}

/// The identifiers that two different guests never share: a VM's UUID or a container's MAC addresses, and the writable disks. `None` if
/// the config has no such ID.
fn identity(files: &Files, sid: Sid) -> Option<BTreeSet<String>> {
    let config = VmConfig::parse(files.text(&config_path(files.owner(sid)?, sid)).as_bytes()).ok()?;
    let options = config
        .values()
        .filter(|(key, _)| *key == "smbios1" || key.starts_with("net"))
        .flat_map(|(_, value)| value.split(','));
    let ids = options.filter(|option| option.starts_with("uuid=") || option.starts_with("hwaddr="));
    let ids: Vec<String> = ids.map(str::to_ascii_lowercase).collect();
    let disks = references::active(&config).into_iter().filter(|one| !one.is_read_only);
    (!ids.is_empty()).then(|| disks.map(|one| one.text).chain(ids).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_guest_is_lost_unless_it_has_only_the_vmid_in_common_with_the_winner() {
        const VM: &str = "smbios1: uuid=aa\nscsi0: nas:vm-100-disk-0\n";
        const CT: &str = "net0: name=eth0,hwaddr=02:00:00:00:00:01\nrootfs: nas:vm-100-disk-0\n";
        for (sid, ours, theirs, is_lost) in [
            ("vm:100", VM, "smbios1: uuid=AA\nscsi0: nas:vm-100-disk-1\n", true),
            ("vm:100", VM, "smbios1: uuid=bb\nscsi0: nas:vm-100-disk-0,size=1G\n", true),
            ("vm:100", VM, "scsi0: nas:vm-100-disk-1\n", true),
            ("vm:100", VM, "smbios1: uuid=bb\nscsi0: nas:vm-100-disk-1\n", false),
            ("ct:100", CT, CT, true),
            ("ct:100", CT, "net0: name=eth0,hwaddr=02:00:00:00:00:02\nrootfs: nas:vm-100-disk-1\n", false),
        ] {
            let sid: Sid = sid.parse().unwrap();
            let (mut before, mut after) = (Files::default(), Files::default());
            before.write(&config_path("hp1", sid), ours);
            after.write(&config_path("hp2", sid), theirs);
            let merge = Merge { owned: [(sid, identity(&before, sid))].into(), ..Merge::default() };
            assert_eq!(merge.has_lost("hp1", sid, &after), is_lost, "{theirs}");
        }
    }
}
