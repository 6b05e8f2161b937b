//! `qm resize` and `pct resize`.

mod container;
pub(crate) mod vm;

use guestd_volumes::ALIGNMENT;
use quorate_formats::{
    guest::{Drive, VmConfig, container::Mount, references},
    syntax::property,
};
use quorate_proto::guest::v1::ResizeDiskRequest;
use quorate_types::{GuestKind, Vmid};

use super::templates;
use crate::{
    admit::{Caller, Intent, admit},
    error::Error,
    guests::Guests,
    ops::kind_of,
};

/// The parsed line of the disk.
enum Line {
    Drive(Drive),
    Mount(Mount),
}

/// Grows a disk, and returns its new size in bytes. If a container's file system cannot grow, repeating the call with `+0`
/// retries that.
pub(crate) async fn resize(guests: &Guests, vmid: Vmid, request: &ResizeDiskRequest) -> Result<u64, Error> {
    let (kind, key) = (kind_of(request.r#type()), request.disk.as_str());
    let mut guest = admit(guests, (vmid, kind), Intent::WriteDisks, Caller::user(request.skip_lock)).await?;
    guest.check_digest(&request.digest)?;
    let line = match kind {
        GuestKind::Vm => Line::Drive(vm::find(&guest.config, key)?),
        GuestKind::Container => Line::Mount(container::find(vmid, &guest.config, key)?),
    };
    let volume = match &line {
        Line::Drive(drive) => drive.volume().filter(|_| !drive.is_read_only).cloned(),
        Line::Mount(mount) => mount.volume().filter(|_| !mount.is_read_only).cloned(),
    };
    let volume = volume.ok_or_else(|| invalid_disk(format!("{key} is read-only or has no volume")))?;
    templates::check_writable(guests, vmid, &volume).await?;
    let image = match kind {
        GuestKind::Vm => guests.volumes.check_volume(&volume).await?,
        GuestKind::Container => guests.volumes.map_volume(&volume, None).await?,
    };
    let bytes = grown_size(image.virtual_bytes, &request.size).ok_or_else(|| {
        let (size, present) = (&request.size, property::print_size(image.virtual_bytes));
        let reason = format!(
            "invalid size '{size}': expected at least the current {present}, as a total (40G) or an increment (+8G)"
        );
        Error::invalid("size", reason)
    })?;
    let (bytes, resized, mounted_by) = match &line {
        Line::Drive(drive) => {
            let bytes = vm::grow_drive(guests, vmid, (key, drive), &volume, bytes).await?;
            (bytes, drive.clone().with_volume(volume, Some(&property::print_size(bytes))).to_string(), None)
        }
        Line::Mount(mount) => {
            let mounted_by = container::check_file_system(guests, vmid, mount, &image.path).await?;
            let bytes = guests.volumes.grow_volume(&volume, bytes).await?;
            (bytes, mount.on(volume, bytes).to_string(), mounted_by)
        }
    };
    set_resized(&mut guest.config, key, &resized);
    guest.save().await?;
    if let Line::Mount(mount) = &line {
        container::grow_file_system(guests, vmid, mount, &image.path, mounted_by.as_deref()).await?;
    }
    Ok(bytes)
}

fn invalid_disk(reason: String) -> Error {
    Error::invalid("disk", reason)
}

/// Replaces the line of a disk that has grown. A pending change stays, and gets the size if it has the same volume.
fn set_resized(config: &mut VmConfig, key: &str, line: &str) {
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
fn grown_size(present: u64, size: &str) -> Option<u64> {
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
