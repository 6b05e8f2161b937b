//! The encoding of indexes, snapshots and locks: JSON that is compressed and then encrypted.

use std::io::Read as _;

use crate::{Fault, crypto::Key};

/// The first byte of a compressed document. An uncompressed one begins with `{` or `[`.
const COMPRESSED: u8 = 2;

/// The file for a JSON text.
#[must_use]
pub fn encode(key: &Key, json: &[u8]) -> Vec<u8> {
    let compressed = zstd::bulk::compress(json, 1).expect("zstd can compress any data");
    key.seal(&[&[COMPRESSED], &compressed[..]].concat())
}

/// The JSON text of a file.
///
/// # Errors
/// If the file is damaged, or the text is longer than `limit`.
pub fn decode(key: &Key, file: &[u8], limit: u64) -> Result<Vec<u8>, Fault> {
    let plain = key.open(file)?;
    let json = match plain.split_first() {
        Some((b'{' | b'[', _)) => plain,
        Some((&COMPRESSED, frame)) => {
            let mut json = Vec::new();
            let decoder = zstd::Decoder::with_buffer(frame).map_err(Fault::invalid)?;
            decoder.take(limit + 1).read_to_end(&mut json).map_err(Fault::invalid)?;
            json
        }
        _ => return Err(Fault::invalid("its encoding is unknown")),
    };
    if json.len() as u64 > limit {
        Err(Fault::invalid(format!("it has over {limit} bytes")))
    } else {
        Ok(json)
    }
}
