//! The frames in which the source of a pull sends a disk: their ranges follow each other, and stay within the disk.

use pull_core::frame::{Content, Decoder};

const BLOCK: u64 = 1 << 20;

/// The first eight bytes are the disk's size, and the rest are headers.
///
/// # Panics
/// If a property is violated.
pub fn check(input: &[u8]) {
    let Some((size, headers)) = input.split_first_chunk() else { return };
    let bytes = u64::from_be_bytes(*size);
    let (mut decoder, mut end) = (Decoder::new(bytes, BLOCK), 0);
    for header in headers.as_chunks().0 {
        if let Ok((content, range)) = decoder.decode(*header) {
            assert!(range.start == end && range.start < range.end && range.end <= bytes);
            assert!(content != Content::Data || range.end - range.start <= BLOCK);
            end = range.end;
        }
        assert_eq!(decoder.is_complete(), end == bytes);
    }
}
