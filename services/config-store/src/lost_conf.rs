//! A member that has lost its local corosync.conf is a member still: without the file it would take itself for a node of its
//! own, write to its tree without quorum, and start guests that run elsewhere.
//!
//! The local file follows the tree's, so it is written anew from there, before anything is opened.

use std::path::Path;

use bytes::Bytes;
use config_store_core::{ConfigPath, Tree};
use corosync_conf::RING_KEY_PATH;

use crate::{
    conf_guard::COROSYNC_CONF,
    identity::{Identity, IdentitySource},
    local_conf::{ConfFile, Unusable, install_credentials},
    opening,
};

/// Writes corosync.conf, and what the tree keeps beside it, if this node has none although its tree says that it is a member. True if it did:
/// then the daemons that read it must be told.
pub(crate) fn restore(identities: &IdentitySource, store: &Path) -> bool {
    if identities.is_local_mode() || identities.root().corosync_conf().exists() {
        return false;
    }
    let alone = Identity { node: None, cluster: String::new() };
    // No store, or one that cannot be read: whoever opens it in earnest says so.
    let Ok(opened) = opening::read(store, &alone) else { return false };
    let tree = opened.replica.tree();
    let Some(file) = membership(tree, identities) else { return false };
    let path = identities.root().corosync_conf();
    let path = path.display();
    let installed = install(identities, &file, tree);
    match &installed {
        Ok(()) => {
            tracing::warn!(%path, "the local corosync.conf was missing: restored it from the config store")
        }
        Err(error) => {
            let reason = quorate_daemon::telemetry::chain(error);
            tracing::error!(%path, reason, "the local corosync.conf is missing and cannot be restored from the config store");
        }
    }
    installed.is_ok()
}

/// The tree's corosync.conf, if it gives this node votes. One without them is joining, or its join is being taken back: gatewayd ends that.
fn membership(tree: &Tree, identities: &IdentitySource) -> Option<ConfFile> {
    let file = ConfFile::parse(&content(tree, COROSYNC_CONF)?).ok()?;
    let has_votes = file.conf.node_named(identities.name().as_str()).is_some_and(|node| node.votes > 0);
    has_votes.then_some(file)
}

fn content(tree: &Tree, path: &str) -> Option<Bytes> {
    let path: ConfigPath = path.parse().ok()?;
    tree.get(&path).map(|entry| entry.content().clone())
}

fn install(identities: &IdentitySource, file: &ConfFile, tree: &Tree) -> Result<(), Unusable> {
    let root = identities.root();
    install_credentials(root, content(tree, corosync_conf::DEVICE_CREDENTIALS_PATH).as_ref())?;
    file.store(root, content(tree, RING_KEY_PATH).as_ref())?;
    ConfFile::put_in_force(root)
}
