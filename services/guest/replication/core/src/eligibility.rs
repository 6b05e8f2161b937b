//! Selects the disks of a guest to replicate, or names everything that prevents its protection.

use quorate_formats::{
    guest::{
        Drive, VolumeId,
        drive::{Bus, Slot},
    },
    replication::Selection,
};
use quorate_types::GuestKind;

use crate::promotion::{Cluster, Obstacle};

/// The class of a local storage.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Storage {
    /// A directory, LVM, LVM-thin or ZFS storage that the primary and the replica each have.
    LocalOnBoth,
    /// A local storage that the replica lacks.
    PrimaryOnly,
}

/// A reason for which synchronous replication cannot protect a guest.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Ineligible {
    /// The cluster cannot protect any guest.
    #[error(transparent)]
    Cluster(#[from] Obstacle),
    /// The guest is a container.
    #[error(
        "containers cannot be replicated synchronously, because their writes do not pass through QEMU; use a VM"
    )]
    Container,
    /// No disk needs replication.
    #[error("the VM has no local disk to replicate; add one, or remove replicate=0")]
    NoDisk,
    /// A disk is on the IDE bus.
    #[error("{0}: an IDE disk can report a failed write as complete; attach it as SCSI, VirtIO or SATA")]
    Ide(Slot),
    /// A disk has a base image.
    #[error("{0}: a linked clone depends on its base image; move the disk to make it a full copy")]
    LinkedClone(Slot),
    /// A disk has `cache=unsafe`.
    #[error(
        "{0}: cache=unsafe ignores flushes, so no write is known to be durable; choose another cache mode"
    )]
    UnsafeCache(Slot),
    /// A disk has `snapshot=1`.
    #[error("{0}: snapshot=1 sends writes to a temporary overlay; remove it, or set replicate=0")]
    Transient(Slot),
    /// A disk's `werror` or `rerror` is not `stop`.
    #[error("{0}: {1} must be 'stop', so that the VM pauses when a copy fails; remove that option")]
    ErrorPolicy(Slot, &'static str),
    /// A disk is a device or file of the host, or another guest's volume.
    #[error(
        "{0}: only the VM's own volumes can be replicated; move the disk to a storage, or set replicate=0"
    )]
    NotVolume(Slot),
    /// The replica lacks a disk's storage.
    #[error("{0}: storage '{1}' is not available on the replica's node; enable it there, or move the disk")]
    MissingStorage(Slot, String),
}

/// The drives among the `selection`. Its UEFI variables and TPM state are not drives.
///
/// `storage` classifies a storage by its name. Check again before each start, and before each change of a disk.
///
/// # Errors
/// All reasons that apply, those of the cluster first.
pub fn replicated_disks(
    cluster: Cluster,
    kind: GuestKind,
    drives: &[Drive],
    selection: &Selection,
    storage: impl Fn(&str) -> Storage,
) -> Result<Vec<Slot>, Vec<Ineligible>> {
    let mut reasons = Vec::from_iter(cluster.obstacle().map(Ineligible::Cluster));
    let mut disks = Vec::new();
    if kind == GuestKind::Container {
        reasons.push(Ineligible::Container);
        return Err(reasons);
    }
    for drive in drives {
        let key = drive.slot.to_string();
        if selection.unsupported.iter().any(|reference| reference.label() == key) {
            disks.push(drive.slot);
            reasons.push(Ineligible::NotVolume(drive.slot));
        } else if let Some(selected) = selection.volumes.iter().find(|selected| selected.key == key) {
            disks.push(drive.slot);
            reasons.extend(obstacles(drive, &selected.volume, storage(selected.volume.storage())));
        }
    }
    if disks.is_empty() {
        reasons.push(Ineligible::NoDisk);
    }
    if reasons.is_empty() { Ok(disks) } else { Err(reasons) }
}

fn obstacles(drive: &Drive, volume: &VolumeId, class: Storage) -> Vec<Ineligible> {
    let slot = drive.slot;
    let continues_after = |option| drive.options.get(option).is_some_and(|policy| policy != "stop");
    let checks = [
        (slot.bus == Bus::Ide, Ineligible::Ide(slot)),
        (volume.base().is_some(), Ineligible::LinkedClone(slot)),
        (drive.options.get("cache") == Some("unsafe"), Ineligible::UnsafeCache(slot)),
        (drive.is_transient(), Ineligible::Transient(slot)),
        (continues_after("werror"), Ineligible::ErrorPolicy(slot, "werror")),
        (continues_after("rerror"), Ineligible::ErrorPolicy(slot, "rerror")),
        (class == Storage::PrimaryOnly, Ineligible::MissingStorage(slot, volume.storage().to_owned())),
    ];
    checks.into_iter().filter_map(|(applies, reason)| applies.then_some(reason)).collect()
}

#[cfg(test)]
mod tests {
    use quorate_formats::guest::{VmConfig, drive};

    use super::*;
    use crate::promotion::QuorumRule;

    const CLUSTER: Cluster = Cluster { rule: QuorumRule::Majority, is_overridden: false };

    fn check(config: &str) -> Result<Vec<Slot>, Vec<Ineligible>> {
        let config = VmConfig::parse(config.as_bytes()).unwrap();
        let selection = Selection::of("100".parse().unwrap(), &config, |storage| storage == "nfs");
        let drives = drive::drives(&config).unwrap();
        replicated_disks(CLUSTER, GuestKind::Vm, &drives, &selection, |storage| match storage {
            "scratch" => Storage::PrimaryOnly,
            _ => Storage::LocalOnBoth,
        })
    }

    fn slot(key: &str) -> Slot {
        Slot::of(key).unwrap()
    }

    #[test]
    fn local_disks_are_replicated_and_other_drives_are_ignored() {
        let config = "ide0: local:100/vm-100-disk-3.qcow2,replicate=0\n\
                      ide1: nfs:100/vm-100-disk-4.qcow2\n\
                      ide2: local:iso/debian.iso,media=cdrom\n\
                      sata0: local:100/vm-100-disk-0.qcow2,werror=stop\n\
                      scsi0: lvm:vm-100-disk-1,cache=writeback\n\
                      scsi1: /dev/sdb,shared=1\n\
                      virtio0: zfs:vm-100-disk-2,ro=1\n";
        assert_eq!(check(config), Ok(["sata0", "scsi0", "virtio0"].map(slot).to_vec()));
    }

    #[test]
    fn each_obstacle_is_named_with_its_disk() {
        let disk = slot("scsi0");
        for (value, expected) in [
            ("zfs:base-900-disk-0/vm-100-disk-0", Ineligible::LinkedClone(disk)),
            ("lvm:vm-100-disk-0,cache=unsafe", Ineligible::UnsafeCache(disk)),
            ("lvm:vm-100-disk-0,snapshot=1", Ineligible::Transient(disk)),
            ("lvm:vm-100-disk-0,werror=report", Ineligible::ErrorPolicy(disk, "werror")),
            ("lvm:vm-100-disk-0,rerror=ignore", Ineligible::ErrorPolicy(disk, "rerror")),
            ("/dev/sdb", Ineligible::NotVolume(disk)),
            ("lvm:vm-101-disk-0", Ineligible::NotVolume(disk)),
            ("scratch:vm-100-disk-0", Ineligible::MissingStorage(disk, "scratch".into())),
        ] {
            assert!(expected.to_string().starts_with("scsi0: "), "{expected}");
            assert_eq!(check(&format!("scsi0: {value}\n")), Err(vec![expected]));
        }
        assert_eq!(check("scsi0: nfs:100/vm-100-disk-0.raw\n"), Err(vec![Ineligible::NoDisk]));
    }

    #[test]
    fn all_obstacles_are_reported_together() {
        let expected = vec![Ineligible::Ide(slot("ide0")), Ineligible::UnsafeCache(slot("ide0"))];
        assert_eq!(check("ide0: local:100/vm-100-disk-0.qcow2,cache=unsafe\n"), Err(expected));
        let pair = Cluster { rule: QuorumRule::TwoNode, ..CLUSTER };
        let result = replicated_disks(pair, GuestKind::Container, &[], &Selection::default(), |_| {
            Storage::LocalOnBoth
        });
        assert_eq!(result, Err(vec![Obstacle::TwoNode.into(), Ineligible::Container]));
    }
}
