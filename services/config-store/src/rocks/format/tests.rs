//! The pinned format, and a cluster member's start with files that are foreign, inaccessible or corrupt.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use config_store_core::{Batch, Space, Write, conflict_key};
use quorate_types::NodeId;
use rocksdb::{DB, DBCompressionType, Options};
use tempfile::TempDir;

use crate::{
    driver::is_permanent_error,
    error::Error,
    identity::Identity,
    opening::{self, Opened, StoreLocation},
    rocks::{Store, StoreError},
};

/// A value that any compression would shrink.
const VALUE: [u8; 2000] = [7; 2000];
/// Distances of a footer's fields from the end of its table.
const FORMAT_FROM_END: usize = 12;
const CHECKSUM_TYPE_FROM_END: usize = 53;

/// A state directory whose store has one table file, and one batch in its write-ahead log.
fn state() -> TempDir {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(&dir.path().join("tree")).unwrap();
    let write = |index| {
        let value = Some(VALUE.to_vec().into());
        let writes = vec![Write { space: Space::Conflict, key: conflict_key(0, index), value }];
        store.write(&Batch { id: 1, writes }).unwrap();
    };
    write(1);
    store.db.flush_cf(store.family(Space::Conflict)).unwrap();
    write(2);
    dir
}

fn contents(dir: &Path) -> BTreeMap<PathBuf, Option<Vec<u8>>> {
    let below = |path: PathBuf| match path.is_dir() {
        true => contents(&path),
        false => [(path.clone(), fs::read(path).ok())].into(),
    };
    fs::read_dir(dir).unwrap().flat_map(|entry| below(entry.unwrap().path())).collect()
}

/// The newest file whose name contains `part`.
fn file(dir: &TempDir, part: &str) -> PathBuf {
    let matches = |path: &PathBuf| path.file_name().unwrap().to_string_lossy().contains(part);
    contents(dir.path()).into_keys().rfind(matches).unwrap()
}

fn edit(dir: &TempDir, part: &str, change: impl FnOnce(&mut Vec<u8>)) {
    let path = file(dir, part);
    let mut bytes = fs::read(&path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

fn set_footer_byte(dir: &TempDir, from_end: usize, value: u8) {
    edit(dir, ".sst", |table| *table.iter_mut().nth_back(from_end - 1).unwrap() = value);
}

/// A record of a manifest or write-ahead log, with a valid masked CRC-32C.
fn record(kind: u8, payload: &[u8]) -> Vec<u8> {
    let body = [&[kind], payload].concat();
    let crc = !body.iter().fold(u32::MAX, |crc, byte| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| (crc >> 1) ^ ((crc & 1) * 0x82f6_3b78))
    });
    let masked = crc.rotate_right(15).wrapping_add(0xa282_ead8);
    [&masked.to_le_bytes()[..], &u16::try_from(payload.len()).unwrap().to_le_bytes(), &body].concat()
}

/// Opens the store as a member with peers, which replaces a corrupt one.
fn start(dir: &TempDir) -> Result<Opened, Error> {
    let member = Identity { node: NodeId::new(1).ok(), cluster: "lab".to_owned() };
    let location = StoreLocation { path: &dir.path().join("tree"), repair: true };
    opening::open_or_read(location, &member).map(|(opened, _)| opened)
}

fn rejected_unchanged(dir: &TempDir, cause: &str) -> Error {
    let before = contents(dir.path());
    let error = start(dir).map(drop).expect_err(cause);
    let text = quorate_daemon::telemetry::chain(&error);
    assert!(text.contains(cause), "{cause}: {text}");
    assert!(before == contents(dir.path()), "files changed: {text}");
    error
}

fn assert_unsupported(dir: &TempDir, cause: &str) {
    let error = rejected_unchanged(dir, cause);
    assert!(matches!(error, Error::Store(StoreError::Unsupported { .. })), "{error:?}");
    assert!(is_permanent_error(&error));
}

#[test]
fn files_have_the_format_of_release_0_2_0() {
    let dir = state();
    let options = fs::read_to_string(file(&dir, "OPTIONS-")).unwrap();
    for (key, released) in [
        ("compression", "kNoCompression"),
        ("compression_per_level", ""),
        ("bottommost_compression", "kDisableCompressionOption"),
        ("wal_compression", "kNoCompression"),
        ("enable_blob_files", "false"),
        ("table_factory", "BlockBasedTable"),
        ("format_version", "7"),
        ("checksum", "kXXH3"),
    ] {
        let values = options.lines().filter_map(|line| line.trim().strip_prefix(key)?.strip_prefix('='));
        // An empty list may be omitted.
        let values: BTreeSet<&str> = values.chain(released.is_empty().then_some("")).collect();
        assert_eq!(values, BTreeSet::from([released]), "{key}");
    }
    let [table, log] = [".sst", ".log"].map(|part| fs::read(file(&dir, part)).unwrap());
    assert_eq!([FORMAT_FROM_END, CHECKSUM_TYPE_FROM_END].map(|back| table[table.len() - back]), [7, 4]);
    for bytes in [table, log] {
        assert!(bytes.windows(VALUE.len()).any(|window| window == VALUE), "the value is compressed");
    }
}

#[test]
fn a_store_with_lz4_tables_is_read_or_left_unchanged_depending_on_the_library() {
    let dir = tempfile::tempdir().unwrap();
    let fixture = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/data/store-lz4.tar.gz");
    assert!(Command::new("tar").current_dir(&dir).args(["-xzf", fixture]).status().unwrap().success());
    let (probe, mut lz4) = (tempfile::tempdir().unwrap(), Options::default());
    lz4.create_if_missing(true);
    lz4.set_compression_type(DBCompressionType::Lz4);

    if DB::open(&lz4, probe.path()).is_ok() {
        let opened = start(&dir).unwrap();
        assert!(opened.damaged.is_none() && opened.replica.tree().version() > 13);
    } else {
        assert_unsupported(&dir, "LZ4");
    }
}

#[test]
fn a_newer_table_is_left_unchanged() {
    for (from_end, cause) in [(FORMAT_FROM_END, "format_version"), (CHECKSUM_TYPE_FROM_END, "checksum type")]
    {
        let dir = state();
        set_footer_byte(&dir, from_end, 20);
        assert_unsupported(&dir, cause);
    }
}

#[test]
fn a_newer_manifest_is_left_unchanged() {
    let dir = state();
    edit(&dir, "MANIFEST-", |manifest| manifest.extend(record(1, &[99, 0])));
    assert_unsupported(&dir, "unknown tag");
}

#[test]
fn a_compressed_or_newer_write_ahead_log_is_left_unchanged() {
    // Sequence number 2, one entry, and that entry's tag.
    let batch = [2, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 99];
    for (first, cause) in [
        (record(9, &[99, 0, 0, 0]), "SetCompressionType"),
        (record(99, &[0; 20]), "unknown record type"),
        (record(1, &batch), "unknown WriteBatch tag"),
    ] {
        let dir = state();
        edit(&dir, ".log", |log| *log = first);
        assert_unsupported(&dir, cause);
    }
}

#[test]
fn a_store_with_an_inaccessible_file_is_left_unchanged() {
    for part in [".sst", ".log", "MANIFEST-", "CURRENT"] {
        let dir = state();
        // Unlike permissions, a loop also stops root.
        let path = file(&dir, part);
        fs::remove_file(&path).unwrap();
        std::os::unix::fs::symlink(&path, &path).unwrap();
        rejected_unchanged(&dir, "Too many levels of symbolic links");
    }
}

#[test]
fn a_corrupt_store_is_replaced() {
    let faults: [fn(&TempDir); 8] = [
        |dir| set_footer_byte(dir, FORMAT_FROM_END, 0),
        |dir| set_footer_byte(dir, FORMAT_FROM_END - 1, 1),
        |dir| set_footer_byte(dir, CHECKSUM_TYPE_FROM_END, 0xfb),
        |dir| edit(dir, ".sst", |table| table[100] ^= 1),
        |dir| edit(dir, ".sst", |table| table.truncate(100)),
        |dir| fs::remove_file(file(dir, ".sst")).unwrap(),
        // The first tag and the first record type, without a matching checksum.
        |dir| edit(dir, "MANIFEST-", |manifest| manifest[7] = 99),
        |dir| edit(dir, ".log", |log| log[6] = 99),
    ];
    assert!(start(&state()).unwrap().damaged.is_none());
    for (index, fault) in faults.into_iter().enumerate() {
        let dir = state();
        fault(&dir);
        let opened = start(&dir).unwrap_or_else(|error| panic!("fault {index}: {error:?}"));
        assert!(opened.damaged.is_some(), "fault {index}");
    }
}

#[test]
fn a_footer_that_changes_while_the_store_is_open_is_damage() {
    let dir = state();
    let store = Store::open(&dir.path().join("tree")).unwrap();
    set_footer_byte(&dir, FORMAT_FROM_END, 20);
    assert!(store.scrub(|| true).unwrap_err().is_damage());
}
