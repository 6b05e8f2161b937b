//! The restore planner: compares a backup with the store, and orders the changes so that configd accepts them all. No I/O.

use std::collections::BTreeMap;

use bytes::Bytes;
use corosync_conf::{ClusterConf, DEVICE_CREDENTIALS_PATH, RING_KEY_PATH};
use quorate_config_backup::{
    Entry, FILE_MAX, Node, Snapshot,
    paths::{IMPORT_HOLD, is_below, is_runtime_state, vmid},
};
use quorate_formats::{
    guest::creation,
    limits::Limits,
    paths::{HA_RESOURCES, LIMITS_CFG},
};
use quorate_proto::cluster::v1::RestoreChangeKind as ChangeKind;

use super::{capacity, identity};
use crate::corosync::COROSYNC_CONF;

/// Selects the paths to restore.
#[derive(Debug, Clone, Default)]
pub(super) struct Selection {
    /// Only this path and its descendants.
    pub(super) prefix: Option<String>,
    /// Include `corosync.conf` and the keys that belong to it.
    pub(super) corosync_conf: bool,
    /// The node is standalone or in local mode, where configd accepts any valid `corosync.conf`.
    pub(super) standalone: bool,
    /// Files that are included whatever the prefix is.
    pub(super) also: Vec<&'static str>,
}

impl Selection {
    pub(super) fn contains(&self, path: &str) -> bool {
        // Removed nodes may still have an earlier ring key.
        let belongs_to_ring = [COROSYNC_CONF, RING_KEY_PATH, DEVICE_CREDENTIALS_PATH].contains(&path);
        self.covers(path) && (self.corosync_conf || !belongs_to_ring) && !is_runtime_state(path)
    }

    fn covers(&self, path: &str) -> bool {
        self.also.contains(&path) || self.prefix.as_ref().is_none_or(|prefix| is_below(path, prefix))
    }
}

/// A change to one path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Change {
    pub(super) kind: ChangeKind,
    pub(super) path: String,
    /// The new content; empty for a directory.
    pub(super) content: Bytes,
    /// The version that the file must still have; 0 if it must not exist.
    pub(super) replaces: u64,
}

/// The difference between a backup and the store.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Plan {
    /// In the order in which they must be applied.
    pub(super) changes: Vec<Change>,
    /// Number of files that already have the backup's content.
    pub(super) unchanged: usize,
    /// Number of files that the backup lacks. They are kept.
    pub(super) only_in_store: usize,
    /// Files with another cluster's identity or superseded credentials, which are not restored.
    pub(super) skipped: Vec<String>,
    /// Conflicts that prevent the restore, one sentence each.
    pub(super) conflicts: Vec<String>,
}

impl Plan {
    /// Plans the restore of `backup` into a store whose content is `current`.
    pub(super) fn of(backup: &Snapshot, current: &Snapshot, selection: &Selection) -> Self {
        let mut plan = Self::default();
        let mut guests: BTreeMap<u32, &str> =
            current.keys().filter_map(|path| Some((vmid(path)?, &**path))).collect();
        let mut paths: BTreeMap<&str, &Node> = BTreeMap::new();
        let is_foreign = identity::differs(backup, current);
        // A creation record returns only to an unused VMID. An older one would give a guest the backups of its predecessor.
        let is_lost_record = |path: &str| {
            is_below(path, creation::DIRECTORY)
                && selection.covers(path)
                && !current.contains_key(path)
                && creation::vmid_of(path).is_some_and(|vmid| !guests.contains_key(&vmid))
        };
        for (path, entry) in
            backup.iter().filter(|(path, _)| selection.contains(path) || is_lost_record(path))
        {
            if (is_foreign && identity::contains(path))
                || identity::would_roll_back(path, &entry.node, current)
            {
                if matches!(entry.node, Node::File(_)) {
                    plan.skipped.push(path.clone());
                }
                continue;
            }
            // Parent directories are created even if the backup or the selection omits them.
            let parents = path.match_indices('/').map(|(at, _)| &path[..at]);
            for parent in parents {
                paths.entry(parent).or_insert(&Node::Directory);
            }
            paths.insert(path, &entry.node);
        }
        for (path, node) in paths {
            let existing = current.get(path).map(|entry| (&entry.node, entry.version));
            match (node, existing) {
                (Node::Directory, Some((Node::Directory, _))) => {}
                (Node::Directory, None) => plan.add(ChangeKind::Directory, path, &Bytes::new(), 0),
                (Node::Directory, Some(_)) => {
                    plan.conflict(path, "is a file in /etc/pve, but a directory in the backup");
                }
                (Node::File(_), Some((Node::Directory, _))) => {
                    plan.conflict(path, "is a directory in /etc/pve, but a file in the backup");
                }
                (Node::File(new), Some((Node::File(old), _))) if new == old => plan.unchanged += 1,
                (Node::File(new), _) if new.len() > FILE_MAX => plan.conflict(path, "exceeds 4 MiB"),
                (Node::File(new), Some((_, version))) => plan.add(ChangeKind::Changed, path, new, version),
                (Node::File(new), None) => {
                    let owner = vmid(path).and_then(|vmid| Some((vmid, guests.insert(vmid, path)?)));
                    match owner {
                        Some((vmid, owner)) => {
                            plan.conflict(path, &format!("has VMID {vmid}, which is in use by '{owner}'"));
                        }
                        None => plan.add(ChangeKind::New, path, new, 0),
                    }
                }
            }
        }
        plan.validate_corosync_conf(current, selection);
        plan.fit_into_limits(backup, current, selection);
        let is_only_in_store = |(path, entry): &(&String, &Entry)| {
            matches!(entry.node, Node::File(_)) && selection.contains(path) && !backup.contains_key(*path)
        };
        plan.only_in_store = current.iter().filter(is_only_in_store).count();
        plan
    }

    /// Reports a `corosync.conf` that configd would reject halfway through the restore.
    fn validate_corosync_conf(&mut self, current: &Snapshot, selection: &Selection) {
        let parse = |content: &[u8]| Some(ClusterConf::parse(str::from_utf8(content).ok()?).ok()?.totem);
        let Some(change) = self.changes.iter().find(|change| change.path == COROSYNC_CONF) else { return };
        let active = super::content(current, COROSYNC_CONF).filter(|_| !selection.standalone).and_then(parse);
        let problem = match (parse(&change.content), active) {
            (None, _) => "is invalid".to_owned(),
            (Some(new), Some(active)) if new.cluster_name != active.cluster_name => {
                format!("belongs to another cluster, '{}'", new.cluster_name)
            }
            (Some(new), Some(active)) if new.config_version <= active.config_version => {
                let (new, active) = (new.config_version, active.config_version);
                format!("has config_version {new}, which must be higher than {active}")
            }
            _ => return,
        };
        self.conflict(COROSYNC_CONF, &problem);
    }

    /// Orders the changes so that no limit stops them halfway: shrinking files first, the backup's `limits.cfg` last. If that is
    /// not enough, the limits are raised in between.
    fn fit_into_limits(&mut self, backup: &Snapshot, current: &Snapshot, selection: &Selection) {
        self.changes.sort_by_key(|change| {
            // A hold is recorded, and in effect, before any guest's config changes.
            let hold = [IMPORT_HOLD, "ha", HA_RESOURCES].iter().position(|path| *path == change.path);
            let rank = hold.filter(|_| selection.also.contains(&IMPORT_HOLD)).unwrap_or(usize::MAX);
            (rank, change.path == LIMITS_CFG, change.content.len() >= size(current, &change.path))
        });
        let (active, needed) = (capacity::limits(current), self.needed_limits(current));
        let shortfalls = capacity::shortfalls(active, needed);
        if shortfalls.is_empty() {
            return;
        }
        let limits = backup.get(LIMITS_CFG).filter(|_| selection.contains(LIMITS_CFG));
        let Some(Node::File(last)) = limits.map(|entry| &entry.node) else {
            self.conflicts.extend(shortfalls);
            return;
        };
        // A backup exceeds its own limits if they were lowered after the files were written.
        let allowed = capacity::max(active, capacity::max(capacity::limits(backup), capacity::usage(backup)));
        self.conflicts.extend(capacity::shortfalls(allowed, needed));
        let version = current.get(LIMITS_CFG).map_or(0, |entry| entry.version);
        if self.changes.last().is_none_or(|change| change.path != LIMITS_CFG) {
            self.unchanged = self.unchanged.saturating_sub(1);
            self.add(ChangeKind::Changed, LIMITS_CFG, last, version);
        }
        let interim = capacity::max(allowed, capacity::with_headroom(needed)).print();
        self.add(ChangeKind::Interim, LIMITS_CFG, &interim.into(), version);
        self.changes.rotate_right(1);
    }

    /// The lowest limits that admit the changes in their order. configd checks only growth, and never `limits.cfg` itself.
    fn needed_limits(&self, current: &Snapshot) -> Limits {
        let (mut used, mut needed) = (capacity::usage(current), capacity::ZERO);
        for change in self.changes.iter().filter(|change| change.path != LIMITS_CFG) {
            let (old, new) = (size(current, &change.path), change.content.len());
            used.total = used.total - old + new;
            if new > old {
                needed.file = needed.file.max(new);
                needed.total = needed.total.max(used.total);
            }
            if change.kind != ChangeKind::Changed {
                used.entries += 1;
                needed.entries = used.entries;
            }
        }
        needed
    }

    fn add(&mut self, kind: ChangeKind, path: &str, content: &Bytes, replaces: u64) {
        self.changes.push(Change { kind, path: path.to_owned(), content: content.clone(), replaces });
    }

    fn conflict(&mut self, path: &str, problem: &str) {
        self.conflicts.push(format!("'{path}' {problem}"));
    }
}

fn size(snapshot: &Snapshot, path: &str) -> usize {
    snapshot.get(path).map_or(0, |entry| entry.node.size())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn snapshot(entries: &[(&str, Option<&'static str>)]) -> Snapshot {
        let node = |content: &Option<&'static str>| match content {
            Some(content) => Node::File(Bytes::from_static(content.as_bytes())),
            None => Node::Directory,
        };
        let entry = |content| Entry { node: node(content), version: 7, modified: 0 };
        entries.iter().map(|(path, content)| ((*path).to_owned(), entry(content))).collect()
    }

    fn steps(plan: &Plan) -> Vec<(ChangeKind, &str)> {
        plan.changes.iter().map(|change| (change.kind, change.path.as_str())).collect()
    }

    #[test]
    fn only_what_differs_is_changed_and_directories_come_first() {
        let current = snapshot(&[("a", Some("1")), ("b", Some("2")), ("c", Some("3"))]);
        let backup = snapshot(&[("a", Some("1")), ("b", Some("new")), ("d/e/f", Some("4"))]);
        let plan = Plan::of(&backup, &current, &Selection::default());
        let expected = [
            (ChangeKind::Changed, "b"),
            (ChangeKind::Directory, "d"),
            (ChangeKind::Directory, "d/e"),
            (ChangeKind::New, "d/e/f"),
        ];
        assert_eq!(steps(&plan), expected);
        assert_eq!((plan.unchanged, plan.only_in_store, plan.conflicts.len()), (1, 1, 0));
        assert_eq!(plan.changes[0].replaces, 7, "nobody else's write is lost");
        assert_eq!(Plan::of(&current, &current, &Selection::default()).changes, []);
    }

    #[test]
    fn a_creation_record_returns_only_to_an_unused_vmid() {
        let [lost, newer, taken] = [100, 101, 102].map(|vmid| format!("{}/{vmid}.json", creation::DIRECTORY));
        let backup =
            snapshot(&[&*lost, &newer, &taken, "priv/quorate/jobs/100.json"].map(|path| (path, Some("1"))));
        let current = snapshot(&[(&newer, Some("2")), ("nodes/a/lxc/102.conf", Some(""))]);
        let plan = Plan::of(&backup, &current, &Selection::default());
        let mut files = steps(&plan);
        files.retain(|(kind, _)| *kind != ChangeKind::Directory);
        assert_eq!(files, [(ChangeKind::New, &*lost)]);
        let others = Selection { prefix: Some("nodes".to_owned()), ..Selection::default() };
        assert_eq!(Plan::of(&backup, &current, &others).changes, []);
    }

    #[test]
    fn one_limit_is_raised_before_and_another_lowered_after_the_files() {
        let backup = snapshot(&[("a", Some("much")), (LIMITS_CFG, Some("file: 4\nentries: 1"))]);
        let plan = Plan::of(&backup, &snapshot(&[(LIMITS_CFG, Some("file: 1"))]), &Selection::default());
        assert_eq!(
            steps(&plan),
            [(ChangeKind::Interim, LIMITS_CFG), (ChangeKind::New, "a"), (ChangeKind::Changed, LIMITS_CFG)]
        );
        assert_eq!(plan.changes[0].content, "file: 18\ntotal: 134217728\nentries: 262144\n");
        assert!(plan.conflicts.is_empty());
    }

    #[test]
    fn a_file_above_the_limit_of_its_own_backup_comes_back() {
        let limits = (LIMITS_CFG, Some("file: 1"));
        let plan =
            Plan::of(&snapshot(&[limits, ("z", Some("much"))]), &snapshot(&[limits]), &Selection::default());
        assert_eq!(
            steps(&plan),
            [(ChangeKind::Interim, LIMITS_CFG), (ChangeKind::New, "z"), (ChangeKind::Changed, LIMITS_CFG)]
        );
        assert_eq!(plan.changes[2].content, "file: 1");
        assert_eq!((plan.unchanged, plan.conflicts.len()), (0, 0));
    }

    #[test]
    fn files_shrink_before_others_grow_and_what_cannot_fit_is_not_begun() {
        let current = snapshot(&[(LIMITS_CFG, Some("total: 14")), ("z", Some("much"))]);
        let backup = snapshot(&[("a", Some("much")), (LIMITS_CFG, Some("total: 14")), ("z", Some("1"))]);
        let plan = Plan::of(&backup, &current, &Selection::default());
        assert_eq!(steps(&plan), [(ChangeKind::Changed, "z"), (ChangeKind::New, "a")]);
        assert!(plan.conflicts.is_empty());
        let plan =
            Plan::of(&backup, &current, &Selection { prefix: Some("a".to_owned()), ..Selection::default() });
        assert_eq!(plan.conflicts, ["'limits.cfg' must first allow 'total: 17' or more"]);
    }

    #[test]
    fn the_identity_of_another_cluster_is_skipped_and_the_own_restored() {
        let paths = [
            "nodes/a/pve-ssl.pem",
            "priv/corosync.key",
            "priv/pve-root-ca.key",
            "priv/qdevice.pem",
            "priv/removed/b/removed.json",
            "pve-root-ca.pem",
            "user.cfg",
        ];
        let backup = snapshot(&paths.map(|path| (path, Some("one"))));
        let current = |authority| snapshot(&[("pve-root-ca.pem", Some(authority))]);
        let plan = Plan::of(
            &backup,
            &current("other"),
            &Selection { corosync_conf: true, standalone: false, prefix: None, also: Vec::new() },
        );
        assert_eq!(steps(&plan), [(ChangeKind::New, "user.cfg")]);
        assert_eq!(plan.skipped, paths[..6]);
        for current in [current("one"), Snapshot::new()] {
            let plan = Plan::of(&backup, &current, &Selection::default());
            assert!(plan.skipped.is_empty());
            assert!(steps(&plan).contains(&(ChangeKind::New, "priv/pve-root-ca.key")));
            assert!(!steps(&plan).contains(&(ChangeKind::New, RING_KEY_PATH)), "only with corosync.conf");
        }
    }

    #[test]
    fn the_own_backup_fills_in_credentials_and_rolls_none_back() {
        let paths =
            ["nodes/a/pve-ssl.pem", "priv/authorized_keys", "priv/quorate/sessions", "priv/quorate/tokens/1"];
        let all = |content| snapshot(&paths.map(|path| (path, Some(content))));
        let plan = |current: &Snapshot| Plan::of(&all("old"), current, &Selection::default());
        assert_eq!(plan(&all("new")).skipped, paths);
        assert_eq!(plan(&all("new")).changes, []);
        assert_eq!(plan(&Snapshot::new()).skipped, paths[2..]);
        assert_eq!(plan(&all("old")).unchanged, 4);
    }

    #[test]
    fn another_clusters_certificate_for_browsers_is_skipped() {
        let paths = ["nodes/a/pveproxy-ssl.key", "nodes/a/pveproxy-ssl.pem"];
        let backup = snapshot(&paths.map(|path| (path, Some("theirs"))));
        let current = snapshot(&[("pve-root-ca.pem", Some("ours")), (paths[1], Some("ours"))]);
        assert_eq!(Plan::of(&backup, &current, &Selection::default()).skipped, paths);
    }

    #[test]
    fn runtime_state_is_never_restored() {
        let paths = [
            "ha/crm_commands",
            "ha/groups.cfg",
            "ha/manager_status",
            "local/config",
            "nodes/a/joining",
            "nodes/a/lrm_status",
            "priv/lease/100",
        ];
        let plan = Plan::of(
            &snapshot(&paths.map(|path| (path, Some("x")))),
            &Snapshot::new(),
            &Selection::default(),
        );
        assert_eq!(steps(&plan), [(ChangeKind::Directory, "ha"), (ChangeKind::New, "ha/groups.cfg")]);
    }

    #[test]
    fn a_corosync_conf_that_would_be_rejected_is_a_conflict() {
        let conf = |cluster: &str, version: u64, node: &str| {
            let text = format!(
                "totem {{\n version: 2\n cluster_name: {cluster}\n config_version: {version}\n transport: udpu\n}}\n\
                 nodelist {{\n node {{\n name: {node}\n nodeid: 1\n ring0_addr: 127.0.0.1\n }}\n}}\n\
                 quorum {{\n provider: corosync_votequorum\n}}\n"
            );
            let entry = Entry { node: Node::File(text.into()), version: 7, modified: 0 };
            Snapshot::from([(COROSYNC_CONF.to_owned(), entry)])
        };
        let current = conf("lab", 5, "a");
        let standalone = Selection { corosync_conf: true, standalone: true, prefix: None, also: Vec::new() };
        assert!(Plan::of(&conf("lab", 4, "a"), &current, &standalone).conflicts.is_empty());
        for (backup, conflicts) in [
            (conf("lab", 4, "a"), 1),
            (conf("lab", 5, "b"), 1),
            (conf("other", 6, "a"), 1),
            (snapshot(&[(COROSYNC_CONF, Some("x"))]), 1),
            (conf("lab", 5, "a"), 0),
            (conf("lab", 6, "a"), 0),
        ] {
            let plan = Plan::of(
                &backup,
                &current,
                &Selection { corosync_conf: true, standalone: false, prefix: None, also: Vec::new() },
            );
            assert_eq!(plan.conflicts.len(), conflicts, "{plan:?}");
            let elsewhere = Selection {
                corosync_conf: true,
                standalone: false,
                prefix: Some("priv".to_owned()),
                also: Vec::new(),
            };
            assert!(Plan::of(&backup, &current, &elsewhere).conflicts.is_empty());
        }
    }

    #[test]
    fn limits_that_are_lowered_come_last() {
        let backup = snapshot(&[("limits.cfg", Some("file: 2048K")), ("z", Some("much"))]);
        let plan = Plan::of(&backup, &snapshot(&[("limits.cfg", Some("file: 4M"))]), &Selection::default());
        assert_eq!(steps(&plan), [(ChangeKind::New, "z"), (ChangeKind::Changed, "limits.cfg")]);
    }

    #[test]
    fn corosync_conf_and_locks_are_left_alone_unless_asked_for() {
        let backup =
            snapshot(&[("corosync.conf", Some("x")), ("priv/lock/ha", None), ("priv/key", Some("k"))]);
        let plan = |selection: &Selection| Plan::of(&backup, &Snapshot::new(), selection);
        assert_eq!(
            steps(&plan(&Selection::default())),
            [(ChangeKind::Directory, "priv"), (ChangeKind::New, "priv/key")]
        );
        let with = Selection {
            corosync_conf: true,
            standalone: false,
            prefix: Some("corosync.conf".to_owned()),
            also: Vec::new(),
        };
        assert_eq!(steps(&plan(&with)), [(ChangeKind::New, "corosync.conf")]);
    }

    #[test]
    fn a_prefix_takes_whole_names_only() {
        let backup = snapshot(&[("nodes/hp1/config", Some("x")), ("nodes/hp11/config", Some("x"))]);
        let selection = Selection { prefix: Some("nodes/hp1".to_owned()), ..Selection::default() };
        let plan = Plan::of(&backup, &snapshot(&[("nodes", None)]), &selection);
        assert_eq!(
            steps(&plan),
            [(ChangeKind::Directory, "nodes/hp1"), (ChangeKind::New, "nodes/hp1/config")]
        );
    }

    #[test]
    fn conflicts_name_their_paths() {
        let current = snapshot(&[("d", None), ("f", Some("1")), ("nodes/a/lxc/100.conf", Some("x"))]);
        let backup = snapshot(&[
            ("d", Some("file")),
            ("f", None),
            ("nodes/b/lxc/100.conf", Some("x")),
            ("nodes/b/lxc/101.conf", Some("x")),
            ("nodes/c/lxc/101.conf", Some("x")),
        ]);
        let plan = Plan::of(&backup, &current, &Selection::default());
        let message = plan.conflicts.join("\n");
        assert_eq!(plan.conflicts.len(), 4, "{message}");
        assert!(
            message
                .contains("'nodes/b/lxc/100.conf' has VMID 100, which is in use by 'nodes/a/lxc/100.conf'")
        );
        assert!(
            message
                .contains("'nodes/c/lxc/101.conf' has VMID 101, which is in use by 'nodes/b/lxc/101.conf'")
        );
    }
}
