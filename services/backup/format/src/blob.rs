//! Blobs, and the header that lists them at the end of a pack.

use serde::{Deserialize, Serialize};
use zstd::bulk::{Compressor, Decompressor};

use crate::{
    Fault, Id,
    crypto::{Key, OVERHEAD},
};

/// The two types of blobs, which never share a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BlobKind {
    /// A chunk of a file.
    Data,
    /// A directory.
    Tree,
}

impl BlobKind {
    /// The largest plaintext. restic's own chunks have up to 8 MiB, and the tree of the largest disk has 536 MiB.
    #[must_use]
    pub const fn bytes_max(self) -> u32 {
        match self {
            Self::Data => 16 << 20,
            Self::Tree => 600 << 20,
        }
    }
}

/// The place of a blob in its pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob {
    /// The hash of its plaintext.
    pub id: Id,
    /// Its type.
    #[serde(rename = "type")]
    pub kind: BlobKind,
    /// Its first byte.
    pub offset: u32,
    /// Its stored size.
    pub length: u32,
    /// The size of its plaintext, or zero if it is not compressed.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub uncompressed_length: u32,
}

fn is_zero(number: &u32) -> bool {
    *number == 0
}

impl Blob {
    /// Whether its sizes are within the limit of its type.
    #[must_use]
    pub fn is_bounded(&self) -> bool {
        // Compression can add a little.
        self.length.max(self.uncompressed_length) <= self.kind.bytes_max() + (1 << 20)
    }

    /// The offset after it.
    #[must_use]
    pub fn end(&self) -> u64 {
        u64::from(self.offset) + u64::from(self.length)
    }
}

/// The bytes that follow these blobs in their pack.
#[must_use]
pub fn pack_trailer(key: &Key, blobs: &[Blob]) -> Vec<u8> {
    let mut header = Vec::new();
    for blob in blobs {
        let is_compressed = blob.uncompressed_length != 0;
        header.push(u8::from(blob.kind == BlobKind::Tree) | u8::from(is_compressed) << 1);
        header.extend(blob.length.to_le_bytes());
        if is_compressed {
            header.extend(blob.uncompressed_length.to_le_bytes());
        }
        header.extend(blob.id.0);
    }
    let mut trailer = key.seal(&header);
    trailer.extend((trailer.len() as u32).to_le_bytes());
    trailer
}

/// The size of the pack that holds exactly these blobs.
#[must_use]
pub fn pack_bytes(blobs: &[Blob]) -> u64 {
    let with_entry =
        |blob: &Blob| u64::from(blob.length) + if blob.uncompressed_length == 0 { 37 } else { 41 };
    blobs.iter().map(with_entry).sum::<u64>() + OVERHEAD as u64 + 4
}

/// Compresses and encrypts blobs, and reverses that. It keeps its buffers, so each thread has one.
pub struct Codec<'a> {
    key: &'a Key,
    compressor: Compressor<'static>,
    decompressor: Decompressor<'static>,
    compressed: Vec<u8>,
    output: Vec<u8>,
}

impl<'a> Codec<'a> {
    /// A codec with the master key.
    #[must_use]
    pub fn new(key: &'a Key) -> Self {
        let compressor = Compressor::new(1).expect("the level is valid");
        Self {
            key,
            compressor,
            decompressor: Decompressor::default(),
            compressed: Vec::new(),
            output: Vec::new(),
        }
    }

    /// The stored form of a blob, with its entry at offset zero.
    pub fn encode(&mut self, kind: BlobKind, id: Id, plain: &[u8]) -> (Blob, &[u8]) {
        assert!(plain.len() <= kind.bytes_max() as usize, "no reader would accept the blob");
        self.compressed.clear();
        self.compressed.reserve(zstd::zstd_safe::compress_bound(plain.len()));
        let result = self.compressor.compress_to_buffer(plain, &mut self.compressed);
        let is_smaller = result.is_ok_and(|length| length < plain.len());
        self.key.seal_into(if is_smaller { &self.compressed } else { plain }, &mut self.output);
        let uncompressed_length = if is_smaller { plain.len() as u32 } else { 0 };
        (Blob { id, kind, offset: 0, length: self.output.len() as u32, uncompressed_length }, &self.output)
    }

    /// The plaintext of a blob, after verifying its authentication code and its hash.
    ///
    /// # Errors
    /// If it is damaged.
    pub fn decode(&mut self, blob: &Blob, stored: &[u8]) -> Result<&mut Vec<u8>, Fault> {
        if !blob.is_bounded() {
            return Err(Fault::invalid("it is too large"));
        }
        if blob.uncompressed_length == 0 {
            self.key.open_into(stored, &mut self.output)?;
        } else {
            self.key.open_into(stored, &mut self.compressed)?;
            self.output.clear();
            self.output.reserve(blob.uncompressed_length as usize);
            self.decompressor
                .decompress_to_buffer(&self.compressed, &mut self.output)
                .map_err(Fault::invalid)?;
        }
        if Id::of(&self.output) == blob.id { Ok(&mut self.output) } else { Err(Fault::Hash) }
    }
}
