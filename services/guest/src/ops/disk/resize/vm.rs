//! `qm resize`.

use guestd_qemu::vm::Vm;
use quorate_formats::{
    guest::{Drive, ReadError, VmConfig, VolumeId, drive::Slot, keys::KeyError, references, volume::Access},
    syntax::property,
};
use quorate_types::Vmid;
use serde_json::json;

use crate::{
    error::Error,
    ops::{
        configure::change::digest,
        disk::{check_not_template, templates},
    },
    registry::{Guests, config::check_lock},
};

/// The largest sector size. With `O_DIRECT`, QEMU rejects a raw image that ends within a sector of the host's disk.
const ALIGNMENT: u64 = 4096;

/// Grows a disk, and returns its new size in bytes.
pub(crate) async fn resize(
    guests: &Guests,
    vmid: Vmid,
    disk: &str,
    size: &str,
    expected_digest: &str,
    skip_lock: bool,
) -> Result<u64, Error> {
    let _guest_lock = guests.lock_guest(vmid).await;
    let mut loaded = guests.load_latest_vm_config(vmid).await?;
    if !expected_digest.is_empty() && expected_digest != digest(&loaded.text) {
        return Err(Error::DigestMismatch(vmid.get()));
    }
    check_lock(vmid, &loaded.config, skip_lock)?;
    check_not_template(vmid, &loaded.config)?;
    let field = |field, reason: String| Error::InvalidField { field, reason };
    let slot = Slot::of(disk)
        .ok_or_else(|| field("disk", format!("invalid disk '{disk}': expected a key such as virtio0")))?;
    let line =
        loaded.config.get(disk).ok_or_else(|| field("disk", format!("the guest has no disk {disk}")))?;
    let drive = Drive::parse(slot, line).map_err(|source| ReadError::Drive { slot, source })?;
    let volume = drive.volume().filter(|_| !drive.is_read_only).cloned();
    let volume = volume.ok_or_else(|| field("disk", format!("{disk} is read-only or has no volume")))?;
    templates::check_writable(guests, vmid, &volume).await?;
    let present = guests.volumes.check_volume(&volume).await?.virtual_bytes;
    let bytes = grown_size(present, size).ok_or_else(|| {
        let reason = format!(
            "invalid size '{size}': expected at least the current {}, as a total (40G) or an increment (+8G)",
            property::print_size(present)
        );
        field("size", reason)
    })?;
    let vm = guests.vm(vmid);
    if vm.as_ref().is_some_and(|vm| vm.transient_drives().iter().any(|key| key == disk)) {
        let reason = "a disk with snapshot=1 grows only while the VM is stopped";
        return Err(KeyError::new(disk, reason).into());
    }
    let grown = grow_disk(guests, vm.as_deref(), &drive.block_node(), &volume, bytes).await;
    let bytes = grown.map_err(Error::about_key(disk))?;
    let line = drive.with_volume(volume, Some(&property::print_size(bytes))).to_string();
    set_resized(&mut loaded.config, disk, &line);
    let text = loaded.config.to_string();
    guests.save_config(vmid, &loaded, text).await?;
    Ok(bytes)
}

/// Grows a disk, which `vm` has open as the block node `node`. Returns its size, which the storage may have rounded up.
pub(crate) async fn grow_disk(
    guests: &Guests,
    vm: Option<&Vm>,
    node: &str,
    volume: &VolumeId,
    mut bytes: u64,
) -> Result<u64, Error> {
    let Some(vm) = vm else { return Ok(guests.volumes.grow_volume(volume, bytes).await?) };
    // QEMU grows files and RBD images itself. For a device, it only reads the new size.
    if guests.volumes.check_volume(volume).await?.access == Access::Device {
        bytes = guests.volumes.grow_volume(volume, bytes).await?;
    }
    vm.execute("block_resize", json!({ "node-name": node, "size": bytes })).await?;
    Ok(bytes)
}

/// Replaces the line of a disk that has grown. A pending change stays, and gets the size if it has the same volume.
pub(crate) fn set_resized(config: &mut VmConfig, key: &str, line: &str) {
    config.update(key, line);
    let mut lines = references::active(config);
    lines.retain(|one| one.key == key);
    if let ([present, next], Some(pending)) = (&lines[..], config.pending().get(key))
        && present.identity() == next.identity()
    {
        let size = property::find(line, "size");
        let resized = property::replace_values(pending, |part| {
            size.filter(|_| part.key == Some("size")).map(str::to_owned)
        });
        config.set_pending(key, &resized);
    }
}

/// The new size in bytes: a multiple of [`ALIGNMENT`], not below the present one, and a valid file offset.
pub(crate) fn grown_size(present: u64, size: &str) -> Option<u64> {
    let bytes = match size.strip_prefix('+') {
        Some(more) => present.checked_add(property::size(more)?)?,
        None => property::size(size)?,
    };
    let aligned = bytes.checked_next_multiple_of(ALIGNMENT)?;
    (aligned >= present && aligned > 0 && i64::try_from(aligned).is_ok()).then_some(aligned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_only_grow() {
        const GIB: u64 = 1 << 30;
        assert_eq!(grown_size(GIB, "+1G"), Some(2 * GIB));
        assert_eq!(grown_size(GIB, "3G"), Some(3 * GIB));
        assert_eq!(grown_size(GIB, "1G"), Some(GIB));
        assert_eq!(grown_size(GIB, "+10"), Some(GIB + 4096));
        assert_eq!(grown_size(GIB + 512, "+0"), Some(GIB + 4096));
        for bad in ["512M", "-1G", "+x", "", "+9999999T", "+99999999T"] {
            assert_eq!(grown_size(GIB, bad), None, "{bad}");
        }
    }
}
