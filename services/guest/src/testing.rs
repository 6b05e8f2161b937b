//! Test fixture: the guests of one node, backed by a fake configd on a real socket.

use std::sync::Arc;

use tempfile::TempDir;

use crate::guests::Guests;

pub(crate) use quorate_client::fake::FakeStore;

/// The guests of a node whose root is the returned directory.
pub(crate) fn guests(node: &str, configd: &FakeStore) -> (TempDir, Arc<Guests>) {
    let (directory, daemon) = guestd_registry::testing::daemon(node, configd);
    (directory, Guests::new(&daemon))
}
