//! Detects a descriptor that its storage has revoked.
//!
//! An NFS 4 server drops the locks of a client that it cannot reach, and CephFS evicts such a client. All I/O through the affected
//! descriptors fails from then on, although the storage works again. Only opening the image again helps.

use std::{fs::File, io, num::NonZeroU64, os::unix::fs::FileExt as _, path::Path};

use rustix::fs::{Advice, fadvise};

/// The size and alignment of a read that is valid with `O_DIRECT`.
const BLOCK: usize = 4096;

/// Whether an image is readable, but not through `held`, which is a guest's descriptor of it or its loop device. This waits for
/// the storage.
#[must_use]
pub fn is_stale(held: &File, image: &Path) -> bool {
    // The repetition rules out a storage that has returned between the first two reads.
    read_block(held).is_err()
        && File::open(image).and_then(|fresh| read_block(&fresh)).is_ok()
        && read_block(held).is_err()
}

/// Reads the first block from the storage, and not from the page cache.
fn read_block(file: &File) -> io::Result<usize> {
    // Linux keeps a large folio that extends beyond the range.
    let _ = fadvise(file, 0, NonZeroU64::new(2 << 20), Advice::DontNeed);
    let mut buffer = vec![0_u8; 2 * BLOCK];
    let start = buffer.as_ptr().align_offset(BLOCK);
    file.read_at(&mut buffer[start..start + BLOCK], 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_descriptor_is_stale_only_if_a_new_one_works() {
        let (image, missing) = (Path::new("/dev/zero"), Path::new("/dev/zero/missing"));
        let unreadable = File::options().write(true).open(image).unwrap();
        assert!(is_stale(&unreadable, image));
        assert!(!is_stale(&unreadable, missing), "a restart would fail");
        assert!(!is_stale(&File::open(image).unwrap(), image));
    }
}
