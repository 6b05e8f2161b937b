//! The format of RocksDB's files: the options that pin it, and the errors that mean "unreadable by this build", not "corrupt".
//!
//! RocksDB's defaults depend on its version and on the compression libraries that it was built with. The values here are those
//! that release 0.2.0 wrote. Changing one prevents a downgrade.

use rocksdb::{BlockBasedOptions, ChecksumType, DBCompressionType, ErrorKind, Options};

/// `format_version` of block-based tables.
const TABLE_FORMAT: i32 = 7;

/// Texts of `Corruption` errors for a record or block whose checksum is valid, but whose content RocksDB does not know.
const UNKNOWN_CONTENT: [&str; 8] = [
    "not supported",
    "Unsupported compression",
    "Unrecognized compression_name",
    "Unknown Footer version",
    "unknown tag",
    "unknown record type",
    "unknown WriteBatch tag",
    "could not decode SetCompressionType record",
];
/// Texts that precede a number from a table's footer, which RocksDB rejects before it verifies the footer's checksum.
const FOOTER_FIELDS: [&str; 2] = ["unsupported format_version", "unsupported checksum type"];
/// Numbers that another version of RocksDB could have written there. A bit flip within this range stops the daemon instead of
/// being repaired, which loses no data.
const FOOTER_VALUES: std::ops::Range<u32> = 1..32;

/// Options for the database and for each column family.
pub(super) fn options() -> Options {
    let mut table = BlockBasedOptions::default();
    table.set_format_version(TABLE_FORMAT);
    table.set_checksum_type(ChecksumType::XXH3);
    let mut options = Options::default();
    options.set_block_based_table_factory(&table);
    // Without overrides per level or for the bottommost one, this applies to all levels.
    options.set_compression_type(DBCompressionType::None);
    options.set_wal_compression_type(DBCompressionType::None);
    options
}

/// Whether a file uses a feature that the linked RocksDB lacks. Most such errors differ from corruption only in their text.
pub(super) fn is_unsupported(error: &rocksdb::Error) -> bool {
    let text = error.as_ref();
    let is_plausible = |field: &&str| number_after(text, field).is_some_and(|n| FOOTER_VALUES.contains(&n));
    match error.kind() {
        ErrorKind::NotSupported => true,
        ErrorKind::Corruption => {
            UNKNOWN_CONTENT.iter().any(|part| text.contains(part)) || FOOTER_FIELDS.iter().any(is_plausible)
        }
        _ => false,
    }
}

fn number_after(text: &str, label: &str) -> Option<u32> {
    let rest = text.split_once(label)?.1.trim_start_matches([':', ' ']);
    rest.split(|c: char| !c.is_ascii_digit()).next()?.parse().ok()
}

#[cfg(test)]
mod tests;
