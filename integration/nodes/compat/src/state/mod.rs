//! Fixtures of stored data: what a release wrote, and what it then reported about it.
//!
//! | module | holds |
//! |---|---|
//! | [`record`] | creates the fixtures with a release's programs |
//! | [`replication`] | a replicated VM with known data |
//! | [`transcript`] | queries and their recorded results |
//! | [`usage`] | the usage history |

pub mod record;
pub mod replication;
pub mod transcript;
pub mod usage;

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use crate::nodes::host;

/// Three cluster members after a power failure, and `transcript.json`.
pub const CLUSTER: &str = "cluster.tar.zst";
/// A node that was never in a cluster, and `transcript.json`.
pub const STANDALONE: &str = "standalone.tar.zst";
/// Three members with two synchronous replicas, a mute, notification targets, a realm and disarmed HA; and `transcript.json`.
pub const REPLICATED: &str = "replicated.tar.zst";
/// The output of `pvecm cfg backup` in that cluster, compressed.
pub const CONFIG_BACKUP: &str = "config-backup.tar.zst";
/// The output of `vzdump` for a running VM.
pub const VM_ARCHIVE: &str = "vzdump-qemu-101.vma.zst";
/// That VM's `config`, and the SHA-256 of its `disks`.
pub const VM_FACTS: &str = "vzdump-qemu-101.json";

/// The users of the cluster: name, role and password.
pub const USERS: [(&str, &str, &str); 2] =
    [("alice@pve", "administrator", "fixture-alice"), ("bob@pve", "auditor", "fixture-bob")];
/// A port that only the last valid version of `nodes/hp1/host.fw` opens; the current version has a syntax error.
pub const HOST_FIREWALL_PORT: &str = "18443";
/// A port that `firewall/cluster.fw` opens.
pub const CLUSTER_FIREWALL_PORT: &str = "18080";

/// Stands for the playground's directory in a fixture's text files.
const PLAYGROUND: &str = "{playground}";

/// Replaces a directory in the files that hold absolute paths: task logs, the daemons' records and the transcript.
fn relocate(files: &[PathBuf], from: &str, to: &str) {
    for file in files {
        if [
            "/tasks/",
            "/transfers/",
            "/operations/",
            "/receipts/",
            "/findings.json",
            "/notifications/",
            "/transcript.json",
        ]
        .iter()
        .any(|part| file.to_string_lossy().contains(part))
        {
            let text = fs::read_to_string(file).expect("a text file");
            fs::write(file, text.replace(from, to)).expect("a writable file");
        }
    }
}

/// Unpacks a fixture into a directory. Its files get the current time, because old tasks are pruned.
pub fn unpack(fixture: &Path, dir: &Path) {
    host(
        Command::new("tar")
            .current_dir(dir)
            .args(["--zstd", "--no-same-owner", "--touch", "-xf"])
            .arg(fixture),
    );
    relocate(&files_in(dir), PLAYGROUND, &dir.to_string_lossy());
}

/// The SHA-256 of a file, in hex.
#[must_use]
pub fn sha256(file: &Path) -> String {
    host(Command::new("sha256sum").arg(file))[..64].to_owned()
}

/// The VM archive in a directory.
#[must_use]
pub fn archive_in(dir: &Path) -> PathBuf {
    files_in(dir).into_iter().find(|path| path.to_string_lossy().ends_with(".vma.zst")).expect("an archive")
}

/// All regular files below a directory, sorted.
#[must_use]
pub fn files_in(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap_or_else(|error| panic!("{}: {error}", dir.display())) {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            files.extend(files_in(&path));
        } else if path.is_file() {
            files.push(path);
        }
    }
    files.sort();
    files
}

/// The format of a stopped node's config store: the first byte of the last value of the key `replica` in its write-ahead log.
#[must_use]
pub fn store_format(root: &Path) -> u8 {
    // In a RocksDB write batch, a key and its value are each preceded by their length as a varint.
    const KEY: &[u8] = b"\x07replica";
    let files = files_in(&root.join("var/lib/quorate/configd/tree"));
    let log = files.iter().rfind(|path| path.extension().is_some_and(|extension| extension == "log"));
    let log = fs::read(log.expect("a write-ahead log")).expect("a readable log");
    let value =
        &log[log.windows(KEY.len()).rposition(|bytes| bytes == KEY).expect("a meta record") + KEY.len()..];
    value[value.iter().position(|byte| byte & 0x80 == 0).expect("a length") + 1]
}
