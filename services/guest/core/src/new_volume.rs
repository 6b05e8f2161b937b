//! Recognizes a repeated request for a new volume, such as `scsi1: local:32`.
//!
//! A client that has lost the response sends the request again. That would detach the volume that the first request has added,
//! which the guest may already use, and allocate a second one. As with the VMID of a new guest, the taken name rejects it.

use quorate_formats::{
    guest::{
        Drive, VmConfig, VolumeId,
        container::{Mount, Source},
        drive::{Medium, Slot},
        keys::KeyError,
    },
    syntax::property,
};

/// LVM rounds a size up to whole extents of this many bytes.
const EXTENT: u64 = 4 << 20;

/// The size in bytes of a volume of so many thousandths of a GiB, rounded up to whole MiB.
#[must_use]
pub fn bytes_of(size: u64) -> u64 {
    (size * ((1 << 30) / 1000)).next_multiple_of(1 << 20)
}

/// The storage and the size in bytes that a drive or a mount point asks for.
fn requested(key: &str, value: &str) -> Option<(String, u64)> {
    if let Some(slot) = Slot::of(key) {
        let Medium::New { storage, size } = Drive::parse(slot, value).ok()?.medium else { return None };
        return Some((storage, bytes_of(size)));
    }
    let Source::New { storage, size } = Mount::parse(key, value).ok()?.source else { return None };
    Some((storage, bytes_of(size)))
}

fn volume(key: &str, line: &str) -> Option<VolumeId> {
    match Slot::of(key) {
        Some(slot) => Drive::parse(slot, line).ok()?.volume().cloned(),
        None => Mount::parse(key, line).ok()?.volume().cloned(),
    }
}

/// Rejects a new volume for a key that has, or is to get, a volume of that size on that storage. A request with a digest needs no
/// such check, because its sender has seen that volume.
///
/// # Errors
/// [`KeyError`].
pub fn check_not_repeated(config: &VmConfig, key: &str, value: &str) -> Result<(), KeyError> {
    let next = crate::live::applied(config, key);
    let repeated = || {
        let line = next.get(key).filter(|_| Slot::of(key).is_some() || Mount::is_key(key))?;
        let ((storage, bytes), volume) = (requested(key, value)?, volume(key, line)?);
        let size = property::size(property::find(line, "size")?)?;
        (volume.storage() == storage && (bytes..=bytes.next_multiple_of(EXTENT)).contains(&size))
            .then_some(volume)
    };
    let Some(volume) = repeated() else { return Ok(()) };
    let reason = format!(
        "it already has {volume} of that size, perhaps from an earlier attempt; to replace that with an empty volume, delete \
         {key} first, or pass the configuration's digest"
    );
    Err(KeyError::new(key, reason))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_request_for_the_volume_that_a_key_already_has_is_a_repetition() {
        let disk = "scsi1: local:100/vm-100-disk-1.raw,size=2M\n";
        for (text, key, value, is_repeated) in [
            (disk, "scsi1", "local:0.001,ssd=1", true),
            (&format!("[PENDING]\n{disk}"), "scsi1", "local:0.001", true),
            (&format!("{disk}[PENDING]\ndelete: scsi1\n"), "scsi1", "local:0.001", false),
            (disk, "scsi1", "local:1", false),
            (disk, "scsi1", "nas:0.001", false),
            (disk, "scsi2", "local:0.001", false),
            (disk, "scsi1", "local:100/vm-100-disk-1.raw,ssd=1", false),
            ("mp0: local:100/vm-100-disk-1.raw,mp=/a,size=2M\n", "mp0", "local:0.001,mp=/a", true),
        ] {
            let config = VmConfig::parse(text.as_bytes()).unwrap();
            assert_eq!(check_not_repeated(&config, key, value).is_err(), is_repeated, "{text}{key}: {value}");
        }
    }
}
