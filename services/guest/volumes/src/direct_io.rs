//! Decides whether an image is opened with `O_DIRECT`.

use std::{
    fs::{self, OpenOptions},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use quorate_formats::guest::volume::Format;

/// The largest sector size. QEMU also assumes it for a file that begins with a hole.
pub const ALIGNMENT: u64 = 4096;

/// Whether a file can be opened with `O_DIRECT`.
pub fn supports_direct_io(path: &Path) -> bool {
    OpenOptions::new().read(true).custom_flags(nix::libc::O_DIRECT).open(path).is_ok()
}

/// Whether QEMU can use `O_DIRECT` for a file or a device. Blocks while its file system hangs.
///
/// It would refuse to write to a raw file that ends within a sector. Such a file is not padded instead, because the guest sees
/// its size, and so do the other side of a migration and a replica.
pub fn suits_direct_io(path: &Path, format: Format) -> bool {
    // The length of a device is 0.
    let is_aligned = || fs::metadata(path).is_ok_and(|file| file.len().is_multiple_of(ALIGNMENT));
    supports_direct_io(path) && (format != Format::Raw || is_aligned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_raw_file_that_ends_within_a_sector_gets_no_direct_io() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let is_supported = supports_direct_io(file.path());
        for (bytes, format, expected) in [
            (ALIGNMENT, Format::Raw, is_supported),
            (ALIGNMENT + 512, Format::Raw, false),
            (ALIGNMENT + 512, Format::Qcow2, is_supported),
        ] {
            file.as_file().set_len(bytes).unwrap();
            assert_eq!(suits_direct_io(file.path(), format), expected, "{bytes} bytes, {format:?}");
        }
    }
}
