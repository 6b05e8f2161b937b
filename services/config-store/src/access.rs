//! What a caller may touch: users who have logged in with a browser neither read nor write what is private, whatever their role, and
//! open no way to it: no guest reaches into its node, and the ring stays as closed as it is.
//!
//! A stolen session then has no key of the cluster, of a node or of the sessions themselves. The gateway says who such a caller is.

use config_store_core::{ConfigPath, Entry, LIMITS_PATH, Operation, Tree};
use corosync_conf::{ClusterConf, Protection};
use guest_core::{VmConfig, keys};
use quorate_daemon::caller;
use tonic::Request;

use crate::{
    conf_guard::COROSYNC_CONF,
    error::Error,
    mount::{is_private, is_shadowed},
};

/// What one caller may touch.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Everything.
    Full,
    /// What is not private.
    Public,
}

/// Keys lie beside what is public, too: `nodes/hp1/pve-ssl.key`, `pve-www.key`.
fn is_secret(path: &ConfigPath) -> bool {
    is_private(path) || path.name().is_some_and(|name| name.ends_with(".key"))
}

/// Where machines' configurations lie.
const MACHINES: &str = "qemu-server";
/// Where those of containers lie.
const CONTAINERS: &str = "lxc";

/// Which of these folders a path is in, whatever its name.
fn folder_of_guests(path: &ConfigPath) -> Option<&str> {
    let mut names = path.names();
    let is_of_node = names.next() == Some("nodes");
    let folder = names.nth(1).filter(|name| is_of_node && [MACHINES, CONTAINERS].contains(name))?;
    names.next().map(|_| folder)
}

/// Whether a container's root is that of its node: now, from the next start on, or back at a snapshot.
fn is_privileged(container: &[u8]) -> bool {
    let Ok(now) = VmConfig::parse(container) else { return true };
    let mut next = now.clone();
    next.apply_pending();
    let snapshots = now.snapshots().map(|(_, then)| then);
    snapshots.chain([now.clone(), next]).any(|config| !config.flag("unprivileged"))
}

/// The key by which a new configuration reaches further into its node than the one before.
fn new_of_the_host(new: &[u8], before: &[u8]) -> Option<String> {
    let (new, before) = (String::from_utf8_lossy(new), String::from_utf8_lossy(before));
    let before = keys::of_the_host(&before);
    keys::of_the_host(&new).into_iter().find(|line| !before.contains(line)).map(|(key, _)| key.to_owned())
}

impl Access {
    /// That of who makes this call.
    pub(crate) fn of<T>(request: &Request<T>) -> Self {
        if caller::sees_private(request) { Self::Full } else { Self::Public }
    }

    /// The path that a text names, if it may be touched.
    pub(crate) fn path(self, text: &str) -> Result<ConfigPath, Error> {
        let path =
            text.parse::<ConfigPath>().map_err(|source| Error::Path { path: text.to_owned(), source })?;
        self.check(&path)?;
        Ok(path)
    }

    /// Whether this path may be touched.
    pub(crate) fn check(self, path: &ConfigPath) -> Result<(), Error> {
        match self {
            Self::Public if is_secret(path) => Err(Error::Private { path: path.clone() }),
            _ => Ok(()),
        }
    }

    /// Whether an operation may be performed on this tree.
    pub(crate) fn check_all(self, operation: &Operation, tree: &Tree) -> Result<(), Error> {
        operation.each().iter().try_for_each(|one| {
            self.check(one.path())?;
            if let Operation::Rename { to, .. } = one {
                self.check(to)?;
            }
            check_visible(one)?;
            if self == Self::Full { Ok(()) } else { check_reach(one, tree) }
        })
    }
}

/// Nobody makes what no mount would show. What is there already can be moved away or removed.
fn check_visible(operation: &Operation) -> Result<(), Error> {
    let path = match operation {
        Operation::Check { .. } | Operation::Delete { .. } => return Ok(()),
        Operation::Rename { to, .. } => to,
        other => other.path(),
    };
    if is_shadowed(path) { Err(Error::Shadowed { path: path.clone() }) } else { Ok(()) }
}

/// Refuses what would open more to a session than it may see: what QEMU may open, its guest can read; and who may join a ring without
/// a key gets all of the tree.
fn check_reach(operation: &Operation, tree: &Tree) -> Result<(), Error> {
    let refused = |path: &ConfigPath, what: String| Err(Error::OperatorOnly { path: path.clone(), what });
    // A directory of that name would be in its way.
    let is_limits = |path: &ConfigPath| path.names().next() == Some(LIMITS_PATH);
    let limits = |path: &ConfigPath| {
        refused(path, "it says how much of each node's memory the tree may take".to_owned())
    };
    match operation {
        Operation::Check { .. } => Ok(()),
        Operation::Rename { to, .. } if is_limits(to) => limits(to),
        _ if is_limits(operation.path()) => limits(operation.path()),
        Operation::Put { path, content, .. } => {
            let there = tree.get(path).map(Entry::content);
            let before = there.map(|content| &content[..]).unwrap_or_default();
            let folder = folder_of_guests(path);
            if folder.is_some()
                && let Some(key) = new_of_the_host(content, before)
            {
                return refused(path, format!("'{key}' reaches files and programs of the node"));
            }
            let was_privileged = there.is_some() && is_privileged(before);
            if folder == Some(CONTAINERS) && !was_privileged && is_privileged(content) {
                return refused(
                    path,
                    "without 'unprivileged: 1' the container's root is that of the node".to_owned(),
                );
            }
            if path.as_str() == COROSYNC_CONF
                && protection(before).is_some_and(|now| protection(content) != Some(now))
            {
                return refused(path, "how the ring's packets are protected would change".to_owned());
            }
            Ok(())
        }
        // What is there now may be another content when it comes to its new name.
        Operation::Rename { from, to, .. }
            if to.as_str() == COROSYNC_CONF
                || folder_of_guests(to).is_some_and(|folder| folder_of_guests(from) != Some(folder)) =>
        {
            refused(to, format!("'{from}' would take its place"))
        }
        _ => Ok(()),
    }
}

/// How a corosync.conf has the ring's packets protected; `None` if it makes no sense, which others refuse in better words.
fn protection(conf: &[u8]) -> Option<Protection> {
    Some(ClusterConf::parse(std::str::from_utf8(conf).ok()?).ok()?.totem.protection)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use config_store_core::{Expect, Transaction};

    use super::*;

    #[test]
    fn what_is_private_is_closed_to_the_public_and_open_to_others() {
        for path in
            ["priv", "priv/quorate/sessions", "priv/shadow.cfg", "nodes/hp1/priv/x", "nodes/hp1/pve-ssl.key"]
        {
            assert!(matches!(Access::Public.path(path), Err(Error::Private { .. })), "{path}");
            assert!(Access::Full.path(path).is_ok(), "{path}");
        }
        for path in ["", "datacenter.cfg", "nodes/hp1/pve-ssl.pem", "private"] {
            assert!(Access::Public.path(path).is_ok(), "{path}");
        }
    }

    fn path(text: &str) -> ConfigPath {
        text.parse().expect("a path")
    }

    fn put(to: &str, content: &str) -> Operation {
        Operation::Put {
            path: path(to),
            expect: Expect::Any,
            content: Bytes::copy_from_slice(content.as_bytes()),
        }
    }

    fn rename(from: &str, to: &str) -> Operation {
        Operation::Rename { from: path(from), to: path(to), expect: Expect::Any, no_replace: false }
    }

    #[test]
    fn a_secret_can_neither_be_renamed_into_the_open_nor_hidden_in_a_transaction() {
        let allowed = |operation: &Operation| Access::Public.check_all(operation, &Tree::new()).is_ok();
        for operation in [rename("priv/a", "b"), rename("b", "priv/a")] {
            assert!(!allowed(&operation));
            let all = Transaction::new(vec![put("a", ""), operation]).expect("a transaction");
            assert!(!allowed(&Operation::Transaction(all)));
        }
        assert!(allowed(&put("a", "")));
    }

    fn conf(protection: &str) -> String {
        format!(
            "totem {{\n version: 2\n cluster_name: lab\n config_version: 4\n {protection}\n}}\n\
             nodelist {{\n node {{\n name: hp1\n nodeid: 1\n ring0_addr: 127.0.0.1\n }}\n}}\n\
             quorum {{\n provider: corosync_votequorum\n}}\n"
        )
    }

    #[test]
    fn a_session_opens_neither_a_node_to_its_guests_nor_the_ring_to_others() {
        const CONF: &str = "nodes/hp1/qemu-server/100.conf";
        const CONTAINER: &str = "nodes/hp1/lxc/102.conf";
        let mut tree = Tree::new();
        let directories = ["nodes", "nodes/hp1", "nodes/hp1/qemu-server", "nodes/hp1/lxc"];
        let directories = directories.map(|directory| Operation::Mkdir { path: path(directory) });
        let files = [
            put(CONF, "args: -device a\nmemory: 16\n"),
            put(COROSYNC_CONF, &conf("secauth: on")),
            put(CONTAINER, "unprivileged: 1\n"),
        ];
        for operation in directories.iter().chain(&files) {
            tree.apply(0, 0, operation).expect("it can be made");
        }
        for (operation, is_allowed) in [
            (put(CONF, "args: -device a\nmemory: 32\n"), true),
            (put(CONF, "memory: 32\n"), true),
            (put("notes/100.conf", "args: -drive file=/dev/sda\n"), true),
            (rename(CONF, "nodes/hp2/qemu-server/100.conf"), true),
            (put(CONF, "args: -drive file=/dev/sda\n"), false),
            (put(CONF, "args: -device a\n\n[PENDING]\nhookscript: local:snippets/x\n"), false),
            (put("nodes/hp1/qemu-server/101.conf", "args: -device a\n"), false),
            (put(CONTAINER, "memory: 64\nunprivileged: 1\n"), true),
            (put(CONTAINER, "lxc.mount.entry: / mnt none bind 0 0\nunprivileged: 1\n"), false),
            (put(CONTAINER, "memory: 64\n"), false),
            (put(CONTAINER, "unprivileged: 1\n\n[PENDING]\ndelete: unprivileged\n"), false),
            (put(CONTAINER, "unprivileged: 1\n\n[old]\nmemory: 64\n"), false),
            (put("nodes/hp1/lxc/103.conf", "memory: 64\n"), false),
            (rename(CONF, "nodes/hp1/lxc/100.conf"), false),
            (put(LIMITS_PATH, "total: 99G\n"), false),
            (put("notes/limits.cfg", "total: 99G\n"), true),
            (rename("notes/limits.cfg", LIMITS_PATH), false),
            (Operation::Delete { path: path(LIMITS_PATH), expect: Expect::Any }, false),
            (rename("notes/100.conf", CONF), false),
            (put(COROSYNC_CONF, &conf("secauth: on\n token: 2000")), true),
            (put(COROSYNC_CONF, &conf("secauth: off")), false),
            (rename("notes/corosync.conf", COROSYNC_CONF), false),
        ] {
            let refused = Access::Public.check_all(&operation, &tree);
            assert_eq!(refused.is_ok(), is_allowed, "{operation:?}: {refused:?}");
            assert!(is_allowed || matches!(refused, Err(Error::OperatorOnly { .. })));
            assert!(Access::Full.check_all(&operation, &tree).is_ok());
        }
    }

    #[test]
    fn nothing_is_made_where_the_mount_would_hide_it() {
        let judged = |operation: &Operation| Access::Full.check_all(operation, &Tree::new());
        let together = Transaction::new(vec![put("a", "x"), rename("a", ".members")]).expect("a few");
        for hidden in [
            put("qemu-server/100.conf", "x"),
            Operation::Mkdir { path: path("local") },
            Operation::Transaction(together),
        ] {
            assert!(matches!(judged(&hidden), Err(Error::Shadowed { .. })), "{hidden:?}");
        }
        for fine in [
            put("nodes/hp1/qemu-server/100.conf", "x"),
            rename("local", "found"),
            Operation::Delete { path: path("lxc"), expect: Expect::Any },
        ] {
            assert!(judged(&fine).is_ok(), "{fine:?}");
        }
    }
}
