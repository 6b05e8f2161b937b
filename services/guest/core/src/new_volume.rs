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
        state_disk::{self, EFI, StateDisk, TPM},
    },
    settings::VM,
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
    if !Mount::is_key(key) {
        return None;
    }
    let Source::New { storage, size } = Mount::parse(key, value).ok()?.source else { return None };
    Some((storage, bytes_of(size)))
}

/// The line that a key has or is to get, and its volume.
fn present(config: &VmConfig, key: &str) -> Option<(String, VolumeId)> {
    let line = crate::live::applied(config, key).get(key)?.to_owned();
    let volume = match Slot::of(key) {
        Some(slot) => Drive::parse(slot, &line).ok()?.volume()?.clone(),
        None if matches!(key, EFI | TPM) => StateDisk::parse(&line).ok()?.volume()?.clone(),
        None if Mount::is_key(key) => Mount::parse(key, &line).ok()?.volume()?.clone(),
        None => return None,
    };
    Some((line, volume))
}

/// Whether a key has, or is to get, a volume on this storage.
#[must_use]
pub fn has_volume_on(config: &VmConfig, key: &str, storage: &str) -> bool {
    present(config, key).is_some_and(|(_, volume)| volume.storage() == storage)
}

/// Rejects a new volume for a key that has, or is to get, such a volume on that storage. A request with a digest needs no such
/// check, because its sender has seen that volume.
///
/// # Errors
/// [`KeyError`].
pub fn check_not_repeated(config: &VmConfig, key: &str, value: &str) -> Result<(), KeyError> {
    if matches!(key, EFI | TPM) {
        return same_state_disk(config, key, value)
            .map_or(Ok(()), |volume| Err(repetition(key, &volume, "with those options")));
    }
    requested(key, value).map_or(Ok(()), |(storage, bytes)| check_size_is_new(config, key, &storage, bytes))
}

/// Like [`check_not_repeated`], for a volume of so many bytes. That of an import has the size of its image.
///
/// # Errors
/// [`KeyError`].
pub fn check_size_is_new(config: &VmConfig, key: &str, storage: &str, bytes: u64) -> Result<(), KeyError> {
    let Some((line, volume)) = present(config, key) else { return Ok(()) };
    let size = property::find(&line, "size").and_then(property::size);
    let is_same = |size: u64| size >= bytes && size <= bytes.next_multiple_of(EXTENT);
    if volume.storage() == storage && size.is_some_and(is_same) {
        return Err(repetition(key, &volume, "of that size"));
    }
    Ok(())
}

/// The volume of a state disk that this request would have created. Its size follows from its options, so those are compared.
fn same_state_disk(config: &VmConfig, key: &str, value: &str) -> Option<VolumeId> {
    let StateDisk { source: state_disk::Source::New(storage), options: mut wanted } =
        StateDisk::parse(value).ok()?
    else {
        return None;
    };
    let (line, volume) = present(config, key)?;
    for (option, initial) in VM.initial_options(key) {
        if wanted.get(option).is_none() {
            wanted.set(option, initial);
        }
    }
    let stored = StateDisk::parse(&line).ok()?.options;
    let is_stored = |(option, value): (&str, &str)| match option {
        "size" => true,
        "format" => volume.format().name() == value,
        _ => stored.get(option) == Some(value),
    };
    let is_wanted =
        |(option, _): (&str, &str)| matches!(option, "size" | "format") || wanted.get(option).is_some();
    let is_same = volume.storage() == storage && wanted.iter().all(is_stored) && stored.iter().all(is_wanted);
    is_same.then_some(volume)
}

fn repetition(key: &str, volume: &VolumeId, likeness: &str) -> KeyError {
    let reason = format!(
        "it already has {volume} {likeness}, perhaps from an earlier attempt; to replace that with a new volume, delete {key} \
         first, or pass the configuration's digest"
    );
    KeyError::new(key, reason)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_request_for_the_volume_that_a_key_already_has_is_a_repetition() {
        let disk = "scsi1: local:100/vm-100-disk-1.raw,size=2M\n";
        let efi = "efidisk0: local:100/vm-100-disk-1.raw,efitype=4m,size=528K\n";
        let tpm = "tpmstate0: local:100/vm-100-disk-1.raw,size=4M,version=v2.0\n";
        for (text, key, value, is_repeated) in [
            (disk, "scsi1", "local:0.001,ssd=1", true),
            (&format!("[PENDING]\n{disk}"), "scsi1", "local:0.001", true),
            (&format!("{disk}[PENDING]\ndelete: scsi1\n"), "scsi1", "local:0.001", false),
            (disk, "scsi1", "local:1", false),
            (disk, "scsi1", "nas:0.001", false),
            (disk, "scsi2", "local:0.001", false),
            (disk, "scsi1", "local:100/vm-100-disk-1.raw,ssd=1", false),
            ("mp0: local:100/vm-100-disk-1.raw,mp=/a,size=2M\n", "mp0", "local:0.001,mp=/a", true),
            (efi, "efidisk0", "local:1", true),
            (efi, "efidisk0", "local:0,efitype=4m,format=raw", true),
            (efi, "efidisk0", "local:1,format=qcow2", false),
            (efi, "efidisk0", "local:1,pre-enrolled-keys=1", false),
            (efi, "efidisk0", "nas:1", false),
            (&efi.replace("efitype=4m,", ""), "efidisk0", "local:1", false),
            (tpm, "tpmstate0", "local:1", true),
            (tpm, "tpmstate0", "local:1,version=v1.2", false),
        ] {
            let config = VmConfig::parse(text.as_bytes()).unwrap();
            assert_eq!(check_not_repeated(&config, key, value).is_err(), is_repeated, "{text}{key}: {value}");
        }
    }
}
