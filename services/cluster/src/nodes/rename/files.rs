//! Moves a node's files in the config store to its new name. Both passes are idempotent.
//!
//! Guest configs are moved, since a VMID exists only once. Other files are copied, so that the node has its firewall rules and
//! its certificate for browsers under either name, and are deleted in the second pass.

use quorate_client::Transaction;
use quorate_formats::{
    guest::lease,
    paths::{GuestPath, HA_GROUPS, HA_RULES, REPLICATION_CFG, STORAGE_CFG},
    ssh_keys::{self, KEY_FILES},
    syntax::section,
};
use quorate_pki::paths;
use quorate_proto::config::v1::{Entry, EntryKind};
use quorate_types::Reason;

use super::checks;
use crate::{LocalNode, checks::Checks, error::Result, nodes::replication, procedure::Store};

/// Section configs with `nodes` lists.
const NODE_LISTS: [&str; 4] = [STORAGE_CFG, HA_GROUPS, HA_RULES, quorate_formats::acme::PLUGINS_CFG];
/// Retries of the change of the replication records.
const RECORD_CONFLICTS_MAX: u32 = 16;
/// Files that are valid only for the name under which they were written.
const NOT_COPIED: [&str; 4] = ["pve-ssl.pem", "lrm_status", "joining", "renaming"];

/// The first pass, under the old name: marks the new name, and moves everything to it.
pub(super) async fn hand_over(node: &LocalNode, store: &Store, old: &str, new: &str) -> Result<()> {
    let mut checks = Checks::default();
    checks::no_guest_runs(node, old, &mut checks).await?;
    let marker = store.read(&paths::renaming(new)).await?;
    if marker.as_ref().is_some_and(|marker| marker.text().trim() != old) {
        checks.fail(Reason::NodeNameTaken, new, format!("another node is being renamed to '{new}'"));
    }
    checks.finish("cannot move the node's guests")?;
    if marker.is_none() {
        node.store.create(&paths::renaming(new), format!("{old}\n")).await?;
    }
    transfer(node, store, (old, new), true).await?;
    rename_replicas(node, store, old, new).await?;
    rename_references(store, old, new).await
}

/// The second pass, under the new name: moves what was written in the meantime, and deletes the old directory and the marker.
pub(super) async fn clean_up(node: &LocalNode, store: &Store, old: &str, new: &str) -> Result<()> {
    let mut left = transfer(node, store, (old, new), false).await?;
    left.retain(|entry| GuestPath::parse(&entry.path).is_none());
    // Children before their directory.
    left.sort_by(|a, b| b.path.cmp(&a.path));
    for entry in left {
        node.store.delete(&entry.path, None).await?;
    }
    node.store.delete(&format!("nodes/{old}"), None).await?;
    rename_replicas(node, store, old, new).await?;
    rename_references(store, old, new).await?;
    Ok(node.store.delete(&paths::renaming(new), None).await.map(drop)?)
}

/// Moves the guests and copies the other files; returns the entries that the old directory had.
async fn transfer(
    node: &LocalNode,
    store: &Store,
    (old, new): (&str, &str),
    overwrite: bool,
) -> Result<Vec<Entry>> {
    let prefix = format!("nodes/{old}");
    let entries = node.store.list_recursive(&prefix).await?;
    let mut moves = Transaction::default();
    for entry in &entries {
        let Some(relative) = entry.path.strip_prefix(&prefix).and_then(|rest| rest.strip_prefix('/')) else {
            continue;
        };
        let target = format!("nodes/{new}/{relative}");
        if entry.kind() == EntryKind::Directory {
            node.store.create_dir_all(&target).await?;
        } else if let Some(guest) = GuestPath::parse(&entry.path) {
            // Fails the move if the guest has started since the check.
            let path = lease::path(guest.vmid);
            let held = node.store.get(&path).await?;
            let of_other_node =
                held.filter(|file| !lease::Lease::parse(&file.content).is_ok_and(|lease| lease.node == old));
            moves.check(path, of_other_node.map_or(0, |file| file.version));
            moves.rename(entry.path.as_str(), target);
        } else if !NOT_COPIED.contains(&relative)
            && (overwrite || node.store.get(&target).await?.is_none())
            && let Some(file) = node.store.get(&entry.path).await?
        {
            node.store.put(&target, file.content, None).await?;
        }
    }
    while !moves.is_empty() {
        // An even number, so that each check stays with its move.
        store.transact(moves.take(Transaction::MAX_OPERATIONS / 2 * 2)).await?;
    }
    Ok(entries)
}

/// The other nodes change the records meanwhile, so a conflict is retried.
async fn rename_replicas(node: &LocalNode, store: &Store, old: &str, new: &str) -> Result<()> {
    let mut conflicts = 0..RECORD_CONFLICTS_MAX;
    loop {
        // A read barrier.
        store.read(REPLICATION_CFG).await?;
        let mut writes = replication::rename(&node.store, old, new).await?;
        if writes.is_empty() {
            return Ok(());
        }
        match store.transact(writes.take(Transaction::MAX_OPERATIONS)).await {
            Err(error) if error.is(Reason::VersionMismatch) && conflicts.next().is_some() => {}
            result => drop(result?),
        }
    }
}

/// An invalid file is left as it is; the procedure reports the files that still mention the old name.
async fn rename_references(store: &Store, old: &str, new: &str) -> Result<()> {
    for path in NODE_LISTS {
        let Some(file) = store.read(path).await? else { continue };
        if let Ok(mut config) = section::parse(&file.text())
            && section::rename_node(&mut config, old, new)
        {
            store.put(path, config.to_string(), file.version).await?;
        }
    }
    for path in KEY_FILES {
        let Some(file) = store.read(path).await? else { continue };
        let renamed = ssh_keys::renamed(&file.text(), old, new);
        if renamed != file.text() {
            store.put(path, renamed, file.version).await?;
        }
    }
    Ok(())
}
