//! Test fixture: the guests of one node, backed by a fake configd on a real socket.

use std::sync::Arc;

use quorate_daemon::{Daemon, NodeConfig, Root};
use tempfile::TempDir;

use crate::registry::Guests;

pub(crate) use quorate_client::fake::FakeStore;

/// The guests of a node whose root is the returned directory.
pub(crate) fn guests(node: &str, configd: &FakeStore) -> (TempDir, Arc<Guests>) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let root = Root::new(directory.path());
    configd.serve(&root);
    let node = NodeConfig::named(node.parse().expect("a valid node name"));
    (directory, Guests::new(&Daemon::new(crate::NAME, root, node)))
}
