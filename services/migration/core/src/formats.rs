//! What a volume becomes on the storage that takes its copy.

use std::time::Duration;

use quorate_formats::{guest::volume::Format, storage::Storage};

/// The lowest speed, in bytes per second, at which a working storage writes zeroes.
const ZEROING_RATE: u64 = 20 << 20;

/// The format of the copy of a volume that has the format `source`. An unknown storage is reported by the target.
#[must_use]
pub fn of_copy<'a>(source: &'a str, target: Option<&Storage>) -> &'a str {
    let Some(can) = target.map(Storage::capabilities) else { return source };
    let is_subvolume = source == Format::Subvol.name();
    if is_subvolume && can.has_subvolumes || !is_subvolume && can.has_files {
        source
    } else {
        Format::Raw.name()
    }
}

/// How long a copy of `bytes` may transfer nothing, because its target is being zeroed. Only thick LVM needs that.
#[must_use]
pub fn zeroing_time(bytes: u64, target: Option<&Storage>) -> Duration {
    let is_thick = target.is_some_and(|storage| storage.kind().is_thick());
    Duration::from_secs(if is_thick { bytes / ZEROING_RATE } else { 0 })
}

#[cfg(test)]
mod tests {
    use quorate_formats::storage::StorageConfig;

    use super::*;

    #[test]
    fn a_copy_keeps_its_format_where_the_storage_has_it_and_is_raw_elsewhere() {
        let config = StorageConfig::parse(b"nfs: nfs\n\nlvm: lvm\n\nzfspool: zfs\n").unwrap();
        let on = |name| ["raw", "qcow2", "subvol"].map(|format| of_copy(format, config.get(name)));
        assert_eq!(on("nfs"), ["raw", "qcow2", "raw"]);
        assert_eq!(on("lvm"), ["raw", "raw", "raw"]);
        assert_eq!(on("zfs"), ["raw", "raw", "subvol"]);
        let seconds = ["lvm", "zfs"].map(|name| zeroing_time(20 << 30, config.get(name)).as_secs());
        assert_eq!(seconds, [1024, 0]);
    }
}
