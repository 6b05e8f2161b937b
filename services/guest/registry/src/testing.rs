//! Test fixture: the registry of one node, backed by a fake configd on a real socket.

use std::sync::Arc;

use quorate_daemon::{Daemon, NodeConfig, Root};
use tempfile::TempDir;

use crate::Registry;

pub use quorate_client::fake::FakeStore;

/// The daemon of a node whose root is the returned directory.
pub fn daemon(node: &str, configd: &FakeStore) -> (TempDir, Daemon) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let root = Root::new(directory.path());
    configd.serve(&root);
    let node = NodeConfig::named(node.parse().expect("a valid node name"));
    (directory, Daemon::new(crate::NAME, root, node))
}

/// The registry of a node whose root is the returned directory.
pub fn registry(node: &str, configd: &FakeStore) -> (TempDir, Arc<Registry>) {
    let (directory, daemon) = daemon(node, configd);
    (directory, Registry::new(&daemon))
}
