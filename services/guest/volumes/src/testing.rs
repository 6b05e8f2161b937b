//! Test fixture: one node, backed by a fake configd on a real socket.

use std::sync::{Arc, Weak};

pub(crate) use quorate_client::fake::FakeStore;
use quorate_daemon::{Daemon, NodeConfig, Root};
use quorate_types::Vmid;
use tempfile::TempDir;
use tokio::sync::Mutex;

use crate::{Node, Owners, Storages, Volumes};

/// The storages of a node whose root is the returned directory.
pub(crate) fn storages(node: &str, configd: &FakeStore) -> (TempDir, Arc<Storages>) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let root = Root::new(directory.path());
    configd.serve(&root);
    let node = NodeConfig::named(node.parse().expect("a valid node name"));
    (directory, Storages::new(Node::new(&Daemon::new("guestd", root, node))))
}

/// The volumes of such a node.
pub(crate) fn volumes(node: &str, configd: &FakeStore, owners: Weak<Running>) -> (TempDir, Arc<Volumes>) {
    let (directory, storages) = storages(node, configd);
    let volumes = Volumes::new(storages, directory.path(), owners);
    (directory, volumes)
}

/// One guest that runs, and on which no operation works.
pub(crate) struct Running(pub(crate) Vmid);

impl Owners for Running {
    fn running_vmids(&self) -> Vec<Vmid> {
        vec![self.0]
    }

    fn is_incoming(&self, _: Vmid) -> bool {
        false
    }

    fn has_task(&self, _: Vmid) -> bool {
        false
    }

    fn guest_mutex(&self, _: Vmid) -> Arc<Mutex<()>> {
        Arc::default()
    }
}
