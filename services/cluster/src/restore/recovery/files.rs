//! The files of a saved config store, adapted to the cluster that replaces it. No I/O.

use std::collections::BTreeSet;

use quorate_config_backup::{
    Snapshot,
    paths::{is_below, vmid},
};
use quorate_formats::{
    paths::{HA_GROUPS, HA_RULES, JOBS_CFG, REPLICATION_CFG, STORAGE_CFG},
    state_files,
    storage::{
        edit::{Change, edit},
        restic::{self, ACCESS_SECRET},
    },
    syntax::{
        section::{self, SectionConfig},
        text::list,
    },
};
use quorate_proto::cluster::v1::RecoverySource;
use quorate_types::Reason;

pub(super) use super::super::hold::put;
use super::super::{hold::text, identity};
use crate::error::{Error, Result};

/// The files of the storages' secrets are below these.
const SECRETS: [&str; 2] = ["priv/storage", "priv/ceph"];

/// The cluster that replaces the lost one.
pub(super) struct Successor<'a> {
    pub(super) store: &'a Snapshot,
    /// The names of its nodes.
    pub(super) members: &'a BTreeSet<String>,
}

fn sections(snapshot: &Snapshot, path: &str) -> Result<SectionConfig> {
    section::parse(&text(snapshot, path))
        .map_err(|error| Error::precondition(Reason::StorageUnusable, format!("{path}: {error}")))
}

impl Successor<'_> {
    /// Reduces a saved config store to the files that come back. `has_directory` tests a path on this node.
    pub(super) fn adapt(
        &self,
        mut saved: Snapshot,
        has_directory: impl Fn(&str) -> bool,
        warnings: &mut Vec<String>,
    ) -> Result<Snapshot> {
        // A job would need a node with the replica, and a restored guest starts without its jobs anyway.
        let jobs = sections(&saved, REPLICATION_CFG).unwrap_or_default();
        if !jobs.is_empty() {
            let names = Vec::from_iter(jobs.iter().map(|job| job.name.as_str())).join(", ");
            warnings.push(format!(
                "the guests have no replicas until you create their replication jobs again, with \
                 'ha-manager set vm:VMID --replica auto' or pvesr: {names}"
            ));
        }
        let mut dropped = Vec::new();
        saved.retain(|path, _| {
            let node = path.strip_prefix("nodes/").map(|rest| rest.split_once('/').unwrap_or((rest, "")));
            if let Some((_, name)) = node.filter(|(node, _)| !self.members.contains(*node)) {
                dropped.extend(matches!(name, "config" | "host.fw").then(|| path.clone()));
                return false;
            }
            let is_own_secret =
                SECRETS.iter().any(|base| is_below(path, base)) && self.store.contains_key(path);
            // A guest's configuration comes from its backup.
            !(vmid(path).is_some()
                || identity::contains(path)
                || (node.is_some() && state_files::find(path).is_some())
                || is_own_secret
                || path == REPLICATION_CFG)
        });
        if !dropped.is_empty() {
            warnings.push(format!("not restored, because no node has that name: {}", dropped.join(", ")));
        }
        // The administrator has defined this cluster's storages for the new hosts, so they stay.
        let mut storages = sections(self.store, STORAGE_CFG)?;
        for mut storage in sections(&saved, STORAGE_CFG)?.to_vec() {
            let name = storage.name.clone();
            if storages.iter().any(|own| own.name == name) {
                continue;
            }
            // The directory would be created on the root file system.
            let is_plain = matches!(&*storage.kind, "dir" | "btrfs") && name != "local";
            if let Some(path) = storage.get("path").filter(|path| is_plain && !has_directory(path)) {
                warnings.push(format!(
                    "storage '{name}' is disabled, because {path} does not exist; enable it with 'pvesm set {name} --disable 0'"
                ));
                storage.set("disable", "1");
            }
            storages.find_or_insert(|_| false, storage);
        }
        put(&mut saved, STORAGE_CFG, storages.to_string());
        Ok(saved)
    }

    /// Adds the storage of the backups to `files`, unless this cluster has one at that address, and returns its name.
    /// The lost cluster knew it as `name`.
    pub(super) fn add_storage(
        &self,
        files: &mut Snapshot,
        name: &str,
        source: &RecoverySource,
    ) -> Result<String> {
        let RecoverySource { repository, password, username, access_secret, .. } = source;
        let is_same = |found: Option<&str>| {
            found.is_some_and(|found| found.trim_end_matches('/') == repository.trim_end_matches('/'))
        };
        let own = sections(self.store, STORAGE_CFG)?;
        if let Some(storage) = own.iter().find(|one| one.kind == "restic" && is_same(one.get("repository"))) {
            return Ok(storage.name.clone());
        }
        let unusable = |cause: &dyn std::fmt::Display| {
            let message =
                format!("cannot add the repository as the storage '{}': {cause}", name.escape_debug());
            Error::precondition(Reason::StorageUnusable, message)
        };
        if own.iter().any(|one| one.name == name) {
            return Err(unusable(&"that name is in use; add it under another one with 'pvesm add restic'"));
        }
        let mut storages = if files.contains_key(STORAGE_CFG) { sections(files, STORAGE_CFG)? } else { own };
        let given = [
            ("repository", repository),
            ("password", password),
            ("username", username),
            (ACCESS_SECRET, access_secret),
        ];
        let given = given.into_iter().filter(|(_, value)| !value.is_empty());
        let mut settings = Vec::from_iter(given.map(|(key, value)| (key.to_owned(), value.clone())));
        if let Some(saved) = storages.iter().find(|one| one.name == name) {
            let of_place: &[&str] =
                if is_same(saved.get("repository")) { &["shared", "is_mountpoint"] } else { &[] };
            let kept = ["prune-backups", "bwlimit", "comment", "check-schedule"].iter().chain(of_place);
            settings.extend(kept.filter_map(|key| Some(((*key).to_owned(), saved.get(key)?.to_owned()))));
        }
        storages.remove_matching(|one| one.name == name);
        let added = edit(storages.to_string().as_bytes(), name, Change::Add("restic", &settings));
        let added = added.map_err(|error| unusable(&error))?;
        put(files, STORAGE_CFG, added.text);
        files.remove(&restic::access_secret_path(name));
        for (path, secret) in added.secrets {
            put(files, &path, secret.unwrap_or_default());
        }
        Ok(name.to_owned())
    }

    /// One sentence for each section of `files` that names a node which this cluster lacks.
    pub(super) fn unknown_nodes(&self, files: &Snapshot) -> Vec<String> {
        let mut warnings = Vec::new();
        for (path, key) in
            [(STORAGE_CFG, "nodes"), (HA_GROUPS, "nodes"), (HA_RULES, "nodes"), (JOBS_CFG, "node")]
        {
            for section in sections(files, path).unwrap_or_default().iter() {
                let nodes = list(section.get(key).unwrap_or_default());
                let names = nodes.map(|node| node.split(':').next().unwrap_or(node));
                let unknown = Vec::from_iter(names.filter(|name| !self.members.contains(*name))).join(", ");
                if !unknown.is_empty() {
                    let name = &section.name;
                    warnings.push(format!(
                        "'{name}' in {path} names nodes that do not exist: {unknown}; correct its '{key}'"
                    ));
                }
            }
        }
        warnings
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn store(files: &[(&str, &str)]) -> Snapshot {
        let mut store = Snapshot::new();
        files.iter().for_each(|(path, text)| put(&mut store, path, (*text).to_owned()));
        store
    }

    #[test]
    fn neither_guests_nor_replication_nor_the_lost_nodes_and_their_identity_come_back() {
        let paths = [
            "nodes/a/host.fw",
            "nodes/a/lxc/100.conf",
            "nodes/a/pve-ssl.key",
            "nodes/a/renaming",
            "nodes/gone/host.fw",
            "priv/pve-root-ca.key",
            "priv/quorate/replication/sync/100.json",
            "user.cfg",
        ];
        let mut saved = store(&paths.map(|path| (path, "")));
        put(&mut saved, REPLICATION_CFG, "local: 100-0\n\ttarget gone\n".to_owned());
        let (own, members, mut warnings) = (Snapshot::new(), BTreeSet::from(["a".to_owned()]), Vec::new());
        let files =
            Successor { store: &own, members: &members }.adapt(saved, |_| true, &mut warnings).unwrap();
        assert_eq!(Vec::from_iter(files.keys()), ["nodes/a/host.fw", STORAGE_CFG, "user.cfg"]);
        assert!(
            warnings[0].ends_with("100-0") && warnings[1].ends_with("nodes/gone/host.fw"),
            "{warnings:?}"
        );
    }

    #[test]
    fn the_own_storages_stay_and_that_of_the_backups_gets_its_new_address() {
        let saved = "dir: a\n\tpath /old\n\ndir: b\n\tpath /b\n\tnodes gone\n\n\
            restic: vault\n\trepository /old\n\tshared 1\n\tnodes gone\n\tprune-backups keep-last=2\n";
        let saved =
            store(&[(STORAGE_CFG, saved), ("priv/storage/a.pw", "old"), ("priv/storage/vault.pw", "old")]);
        let own = store(&[(STORAGE_CFG, "dir: a\n\tpath /new\n"), ("priv/storage/a.pw", "new")]);
        let members = BTreeSet::new();
        let successor = Successor { store: &own, members: &members };
        let mut files = successor.adapt(saved, |_| false, &mut Vec::new()).unwrap();
        let source = RecoverySource {
            repository: "rest:https://nas".into(),
            password: "new".into(),
            ..Default::default()
        };
        assert!(successor.add_storage(&mut files, "a", &source).is_err());
        assert_eq!(successor.add_storage(&mut files, "vault", &source).unwrap(), "vault");
        let storages = "dir: a\n\tpath /new\n\ndir: b\n\tpath /b\n\tnodes gone\n\tdisable 1\n\n\
            restic: vault\n\trepository rest:https://nas\n\tprune-backups keep-last=2\n";
        assert_eq!(files, store(&[(STORAGE_CFG, storages), ("priv/storage/vault.pw", "password=new\n")]));
        assert_eq!(successor.unknown_nodes(&files).len(), 1);
    }
}
