//! Slow and hung disks: a preloaded library (`slow_sync.c`) delays the syncs of a node's configd.

use std::{collections::BTreeMap, fs, process::Command, time::Duration};

use playground::Node;
use tempfile::TempDir;

/// In a node's root: the delay in milliseconds.
const DELAY_FILE: &str = "sync-delay";
/// In a node's root: one byte per delayed sync.
const COUNT_FILE: &str = "sync-count";

/// The compiled library. It must outlive the nodes.
pub(crate) struct SyncShim(TempDir);

impl SyncShim {
    pub(crate) fn build() -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory");
        fs::write(dir.path().join("slow_sync.c"), include_str!("slow_sync.c")).expect("it is writable");
        let mut cc = Command::new("cc");
        cc.args(["-shared", "-fPIC", "-o", "slow_sync.so", "slow_sync.c"]).current_dir(dir.path());
        let output = cc.output().expect("the build needs cc, too");
        assert!(output.status.success(), "cc: {}", String::from_utf8_lossy(&output.stderr));
        Self(dir)
    }

    /// The environment that loads the library into a playground's nodes.
    pub(crate) fn environment(&self) -> BTreeMap<String, String> {
        BTreeMap::from([
            ("LD_PRELOAD".to_owned(), self.0.path().join("slow_sync.so").display().to_string()),
            ("SYNC_DELAY_FILE".to_owned(), format!("{{root}}/{DELAY_FILE}")),
            ("SYNC_COUNT_FILE".to_owned(), format!("{{root}}/{COUNT_FILE}")),
        ])
    }
}

/// Delays each sync of a node while `during` runs, and asserts that at least one was delayed.
pub(super) async fn with_sync_delay(node: &Node, delay: Duration, during: impl Future<Output = ()>) {
    let root = node.root().as_path();
    fs::write(root.join(DELAY_FILE), delay.as_millis().to_string()).expect("the root is writable");
    during.await;
    fs::remove_file(root.join(DELAY_FILE)).expect("it was just written");
    assert!(fs::remove_file(root.join(COUNT_FILE)).is_ok(), "no sync of {} was delayed", node.name());
}
