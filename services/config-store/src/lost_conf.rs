//! Replaces the local corosync.conf at startup, where the config store's copy wins and cannot wait for a ring.
//!
//! A member that has lost the file is still a member. Without the file it would act as a standalone node, write to its
//! store without quorum, and start guests that run elsewhere. A damaged file would keep the daemons from starting. An edit made
//! in local mode would become a conflict copy at the first synchronization.

use std::{collections::BTreeSet, path::Path};

use config_store_core::{
    Tree,
    conf_change::{Winner, winner},
};

use crate::{
    conf_change::journal::{Journal, Rollback},
    identity::{Identity, IdentitySource},
    local_conf::{ConfFile, LocalFile, StoredConf},
    opening,
    status::{LogEvent, Status},
};

/// Restores a missing or damaged file, before the replica is opened. True if it did: then the daemons that read it must reload.
pub(crate) fn restore(identities: &IdentitySource, store: &Path, status: &Status) -> bool {
    let local = LocalFile::read(identities.root());
    if identities.is_local_mode() || local.valid().is_some() {
        return false;
    }
    let standalone = Identity { node: None, cluster: String::new() };
    // A missing or unreadable store is handled when the driver opens it.
    let Ok(opened) = opening::read(store, &standalone) else { return false };
    let why = if local.text().is_none() { "was missing" } else { "was damaged" };
    StoredConf::read(opened.replica.tree())
        .is_some_and(|stored| replace(identities, &local, &stored, why, status))
}

/// Activates a newer file that was written in local mode, before the replica synchronizes. True if it did.
pub(crate) fn activate_local_mode_edit(identities: &IdentitySource, tree: &Tree, status: &Status) -> bool {
    let local = LocalFile::read(identities.root());
    if identities.is_local_mode() || local.valid().is_none() {
        return false;
    }
    let edited = StoredConf::read(tree).filter(|stored| stored.is_from_local_mode);
    edited.is_some_and(|stored| {
        replace(identities, &local, &stored, "was older than an edit in local mode", status)
    })
}

fn replace(
    identities: &IdentitySource,
    local: &LocalFile,
    stored: &StoredConf,
    why: &str,
    status: &Status,
) -> bool {
    let (root, name) = (identities.root(), identities.name());
    let has_lost = local.to_copy().is_none_or(|local| {
        winner(name.as_str(), &local, &stored.file.to_copy(), &BTreeSet::new()) == Winner::Store
    });
    // A node without votes is joining, or its join is being rolled back: clusterd ends that.
    if !has_lost || !stored.gives_votes_to(name) {
        return false;
    }
    let replaced = stored.prepare(root).and_then(|()| local.keep_if_edited(root, None, &stored.file));
    let replaced = replaced.and_then(|kept| ConfFile::activate_staged(root).map(|()| kept));
    let path = root.corosync_conf();
    let path = path.display();
    match &replaced {
        Ok(kept) => {
            tracing::warn!(%path, ?kept, "the local corosync.conf {why}: restored it from the config store");
            if let Some(kept) = kept.clone() {
                let (node, by, reason) = (name.to_string(), stored.file.id.version, format!("it {why}"));
                let note = LogEvent::LocalConfReplaced { node, by, reason, kept };
                status.log_event(&note);
                let rollback = Rollback { config_version: 0, restored: by, description: note.to_string() };
                Journal { rollback: Some(rollback), ..Journal::read(root) }.write(root);
            }
        }
        Err(error) => {
            let reason = quorate_daemon::telemetry::chain(error);
            tracing::error!(%path, reason, "the local corosync.conf {why} and cannot be restored from the config store");
        }
    }
    replaced.is_ok()
}
