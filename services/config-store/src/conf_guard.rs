//! Validation of the cluster's corosync.conf, before every write of it through the API.
//!
//! An unusable file would have no effect on the nodes, and would be noticed only later; one with another cluster's name, or
//! without this node, would split the ring. If an invalid file reaches the tree anyway, `local_conf.rs` handles it: the
//! nodes keep their current configuration.
//!
//! The rules follow Proxmox VE and corosync: the version must increase, the cluster name never changes, and
//! the local node must be listed.

use bytes::Bytes;
pub(crate) use config_store_core::COROSYNC_CONF;
use config_store_core::{ConfigPath, Entry, Expect, Operation, Tree};
use corosync_conf::{ClusterConf, ConfErrors};
use quorate_types::{NodeId, NodeName};

use crate::identity::Identity;

/// Why a change of the cluster's corosync.conf is rejected.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConfRejection {
    /// It is not UTF-8 text.
    #[error("it is not UTF-8")]
    NotText,
    /// It has parse or validation errors.
    #[error("it is invalid: {}", one_line(.0))]
    Invalid(ConfErrors),
    /// It changes the cluster name.
    #[error("the cluster name cannot be changed from '{present}' to '{new}'")]
    OtherCluster {
        /// The cluster's name.
        present: String,
        /// The name in the new file.
        new: String,
    },
    /// Its version is not higher.
    #[error(
        "its config_version is {new}, but must be higher than the current {present}; set it to {}",
        present.saturating_add(1)
    )]
    VersionNotHigher {
        /// Version of the present file.
        present: u64,
        /// Version of the new one.
        new: u64,
    },
    /// It does not list this node.
    #[error("it does not list this node, '{0}'; to remove a node, run 'pvecm delnode' on another member")]
    NotListed(NodeName),
    /// It renames a member, whose certificate, directory and node.toml would keep the old name.
    #[error(
        "it renames the member '{old}'; run 'pvecm rename {new}' on that node, which also moves its guests"
    )]
    Renamed {
        /// The member's name.
        old: NodeName,
        /// Its name in the file.
        new: NodeName,
    },
    /// It would be removed or renamed.
    #[error("it lists the members of the cluster: it can be replaced, but not removed or renamed")]
    Removed,
}

fn one_line(errors: &ConfErrors) -> String {
    errors.0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

/// Validates an operation on a tree, as seen from the node `name`. On a node without a cluster, the file only has to parse.
///
/// # Errors
/// [`ConfRejection`]: the operation must not be performed.
pub(crate) fn check(
    operation: &Operation,
    tree: &Tree,
    identity: &Identity,
    name: &NodeName,
) -> Result<(), ConfRejection> {
    let is_conf = |path: &ConfigPath| path.as_str() == COROSYNC_CONF;
    let in_cluster = identity.node.is_some();
    let present = tree.lookup(COROSYNC_CONF);
    match operation {
        Operation::Transaction(_) => check_transaction(operation, tree, identity, name),
        Operation::Put { path, expect, content } if is_conf(path) => {
            // A write with a stale version gets the usual version conflict instead. A version that this node has not
            // reached may be the right one by the time the write is ordered.
            let stale = matches!(expect, Expect::Version(version)
                if *version <= tree.version() && present.is_none_or(|present| present.head().version != *version));
            if stale {
                return Ok(());
            }
            check_content(content, present, identity, name)
                .and_then(|()| check_node_names(content, present, tree))
        }
        Operation::Rename { from, .. } if is_conf(from) && in_cluster && present.is_some() => {
            Err(ConfRejection::Removed)
        }
        Operation::Rename { from, to, .. } if is_conf(to) => match tree.get(from) {
            Some(new) => check_content(new.content(), present, identity, name)
                .and_then(|()| check_node_names(new.content(), present, tree)),
            None => Ok(()),
        },
        Operation::Delete { path, .. } if is_conf(path) && in_cluster && present.is_some() => {
            Err(ConfRejection::Removed)
        }
        _ => Ok(()),
    }
}

/// Validates each operation against the result of the earlier ones. That takes a copy of the tree, which is made only if
/// the transaction touches corosync.conf. Errors that the tree itself detects are left to it.
fn check_transaction(
    operation: &Operation,
    tree: &Tree,
    identity: &Identity,
    name: &NodeName,
) -> Result<(), ConfRejection> {
    let touches = |one: &Operation| {
        let to = if let Operation::Rename { to, .. } = one { Some(to) } else { None };
        [Some(one.path()), to].into_iter().flatten().any(|path| path.as_str() == COROSYNC_CONF)
    };
    if !operation.each().iter().any(touches) {
        return Ok(());
    }
    let mut tree = tree.clone();
    for one in operation.each() {
        check(one, &tree, identity, name)?;
        if tree.apply(identity.node.map_or(0, NodeId::get), 0, one).is_err() {
            return Ok(());
        }
    }
    Ok(())
}

/// Whether `pvecm rename` is giving a node this name.
pub(crate) fn is_being_renamed_to(tree: &Tree, name: &str) -> bool {
    has_node_file(tree, name, "renaming")
}

fn has_node_file(tree: &Tree, node: &str, file: &str) -> bool {
    tree.lookup(&format!("nodes/{node}/{file}")).is_some()
}

/// A node that has a certificate gets another name only through `pvecm rename`.
fn check_node_names(content: &Bytes, present: Option<&Entry>, tree: &Tree) -> Result<(), ConfRejection> {
    let Some(present) = present.and_then(|present| read(present.content()).ok()) else { return Ok(()) };
    let conf = read(content)?;
    for old in present.nodes.iter().filter(|old| conf.node_named(old.name.as_str()).is_none()) {
        if let Some(new) = conf.node(old.id).filter(|new| present.node_named(new.name.as_str()).is_none())
            && has_node_file(tree, old.name.as_str(), "pve-ssl.pem")
            && !is_being_renamed_to(tree, new.name.as_str())
        {
            return Err(ConfRejection::Renamed { old: old.name.clone(), new: new.name.clone() });
        }
    }
    Ok(())
}

fn check_content(
    content: &Bytes,
    present: Option<&Entry>,
    identity: &Identity,
    name: &NodeName,
) -> Result<(), ConfRejection> {
    let new = read(content)?;
    if identity.node.is_none() || present.is_some_and(|present| present.content() == content) {
        return Ok(());
    }
    if new.totem.cluster_name != identity.cluster {
        let (present, new) = (identity.cluster.clone(), new.totem.cluster_name);
        return Err(ConfRejection::OtherCluster { present, new });
    }
    // An unparsable current file has no version to compare with: any valid file may replace it.
    let present = present.and_then(|present| read(present.content()).ok());
    if let Some(present) = present.map(|present| present.totem.config_version)
        && new.totem.config_version <= present
    {
        return Err(ConfRejection::VersionNotHigher { present, new: new.totem.config_version });
    }
    if new.node_named(name.as_str()).is_none() {
        return Err(ConfRejection::NotListed(name.clone()));
    }
    Ok(())
}

fn read(content: &[u8]) -> Result<ClusterConf, ConfRejection> {
    let text = std::str::from_utf8(content).map_err(|_| ConfRejection::NotText)?;
    ClusterConf::parse(text).map_err(ConfRejection::Invalid)
}

#[cfg(test)]
mod tests {
    use config_store_core::{Input, OperationRequest, Output, Replica, RequestId, Settings, Transaction};
    use std::time::{Duration, Instant};

    use super::*;

    fn text(cluster: &str, version: u64, node: &str) -> String {
        format!(
            "totem {{\n version: 2\n cluster_name: {cluster}\n config_version: {version}\n transport: udpu\n}}\n\
             nodelist {{\n node {{\n name: {node}\n nodeid: 1\n ring0_addr: 127.0.0.1\n }}\n}}\n\
             quorum {{\n provider: corosync_votequorum\n}}\n"
        )
    }

    fn put(path: &str, expect: Expect, content: &str) -> Operation {
        let path = path.parse().expect("a path");
        Operation::Put { path, expect, content: Bytes::copy_from_slice(content.as_bytes()) }
    }

    fn path(text: &str) -> ConfigPath {
        text.parse().expect("a path")
    }

    /// A replica that has performed these writes.
    fn replica(writes: &[Operation]) -> Replica {
        let id = NodeId::new(1).expect("not 0");
        let mut replica =
            Replica::load(Settings::new(id, 7), config_store_core::Loader::new().finish().expect("empty"));
        replica.handle_input(Instant::now(), Input::LocalMode(true));
        for (number, operation) in (1..).zip(writes) {
            let request = OperationRequest {
                sync_deadline: None,
                id: RequestId([number; 16]),
                mtime: 0,
                trace: None,
                extensions: config_store_core::Extensions::default(),
                operation: operation.clone(),
            };
            let deadline = Instant::now() + Duration::from_secs(5);
            replica.handle_input(Instant::now(), Input::Request { handle: 1, request, deadline });
            while let Some(output) = replica.poll_output() {
                if let Output::Store(batch) = output {
                    replica.handle_input(Instant::now(), Input::Stored { batch: batch.id });
                }
            }
        }
        replica
    }

    fn member() -> Identity {
        Identity { node: NodeId::new(1).ok(), cluster: "lab".to_owned() }
    }

    /// Validates an operation as member 'hp1' of 'lab', with version 3 in the tree.
    fn validate(operation: &Operation) -> Result<(), String> {
        let replica = replica(&[
            put("corosync.conf", Expect::Any, &text("lab", 3, "hp1")),
            put("other", Expect::Any, "x"),
        ]);
        let name = "hp1".parse().expect("a name");
        check(operation, replica.tree(), &member(), &name).map_err(|rejection| rejection.to_string())
    }

    #[test]
    fn a_newer_file_of_the_same_cluster_is_accepted_and_other_files_are_not_validated() {
        assert_eq!(validate(&put("corosync.conf", Expect::Any, &text("lab", 4, "hp1"))), Ok(()));
        assert_eq!(
            validate(&put("corosync.conf", Expect::Any, &text("lab", 3, "hp1"))),
            Ok(()),
            "the same again"
        );
        assert_eq!(validate(&put("other", Expect::Any, "totem {")), Ok(()));
    }

    #[test]
    fn errors_are_reported_with_line_and_key() {
        let bad = text("lab", 4, "hp1").replace("nodeid: 1", "nodeid: one");
        let why = validate(&put("corosync.conf", Expect::Any, &bad)).unwrap_err();
        assert!(why.contains("line 10: nodelist.node.nodeid: 'one' is not an integer"), "{why}");
        assert!(validate(&put("corosync.conf", Expect::Any, "hi")).unwrap_err().contains("line 1"));
    }

    #[test]
    fn another_name_an_old_version_and_a_list_without_this_node_are_rejected() {
        let rejected = |text: String| validate(&put("corosync.conf", Expect::Any, &text)).unwrap_err();
        assert!(rejected(text("evil", 4, "hp1")).contains("from 'lab' to 'evil'"));
        assert!(rejected(text("lab", 3, "hp1") + "\n").ends_with("set it to 4"));
        assert!(rejected(text("lab", 4, "hp2")).contains("does not list this node, 'hp1'"));
    }

    #[test]
    fn the_file_cannot_be_removed_and_a_rename_is_checked_like_a_write() {
        let removed = Err(ConfRejection::Removed.to_string());
        let rename = |from: &str, to: &str| Operation::Rename {
            from: path(from),
            to: path(to),
            expect: Expect::Any,
            no_replace: false,
        };
        assert_eq!(
            validate(&Operation::Delete { path: path("corosync.conf"), expect: Expect::Any }),
            removed
        );
        assert_eq!(validate(&rename("corosync.conf", "away")), removed);
        assert!(validate(&rename("other", "corosync.conf")).unwrap_err().contains("line 1"));
        assert_eq!(validate(&rename("none", "corosync.conf")), Ok(()), "the tree reports the missing source");
    }

    #[test]
    fn a_transaction_is_validated_step_by_step() {
        let together = |operations: &[Operation]| {
            validate(&Operation::Transaction(Transaction::new(operations.to_vec()).expect("a few")))
        };
        let rename = |from: &str, to: &str| Operation::Rename {
            from: path(from),
            to: path(to),
            expect: Expect::Any,
            no_replace: false,
        };
        let good = put("new", Expect::Any, &text("lab", 4, "hp1"));
        let bad = put("new", Expect::Any, &text("evil", 4, "hp1"));
        assert_eq!(together(&[good.clone(), rename("new", "corosync.conf")]), Ok(()));
        assert!(together(&[bad, rename("new", "corosync.conf")]).unwrap_err().contains("to 'evil'"));
        let removed = Err(ConfRejection::Removed.to_string());
        assert_eq!(together(&[rename("corosync.conf", "away"), rename("away", "corosync.conf")]), removed);
        let twice = put("corosync.conf", Expect::Any, &text("lab", 4, "hp1"));
        let again = put("corosync.conf", Expect::Any, &(text("lab", 4, "hp1") + "\n"));
        assert!(together(&[twice, again]).unwrap_err().ends_with("set it to 5"));
        assert_eq!(
            together(&[good, put("other", Expect::Any, "x")]),
            Ok(()),
            "other files are not validated"
        );
    }

    #[test]
    fn a_write_that_expects_another_version_is_left_to_the_tree() {
        assert_eq!(validate(&put("corosync.conf", Expect::Version(1), &text("lab", 3, "hp2"))), Ok(()));
    }

    #[test]
    fn a_file_in_the_tree_that_is_damaged_can_be_replaced() {
        let replica = replica(&[put("corosync.conf", Expect::Any, "junk")]);
        let name = "hp1".parse().expect("a name");
        let good = put("corosync.conf", Expect::Any, &text("lab", 1, "hp1"));
        assert_eq!(check(&good, replica.tree(), &member(), &name), Ok(()));
    }

    #[test]
    fn on_a_standalone_node_the_file_only_has_to_parse() {
        let replica = replica(&[put("corosync.conf", Expect::Any, &text("lab", 3, "hp1"))]);
        let (name, standalone) =
            ("hp9".parse().expect("a name"), Identity { node: None, cluster: String::new() });
        let validate_standalone =
            |operation: &Operation| check(operation, replica.tree(), &standalone, &name);
        assert_eq!(validate_standalone(&put("corosync.conf", Expect::Any, &text("new", 1, "hp9"))), Ok(()));
        assert_eq!(
            validate_standalone(&Operation::Delete { path: path("corosync.conf"), expect: Expect::Any }),
            Ok(())
        );
        assert!(validate_standalone(&put("corosync.conf", Expect::Any, "junk")).is_err());
    }

    #[test]
    fn a_write_that_expects_a_future_version_is_validated() {
        let why = validate(&put("corosync.conf", Expect::Version(4), &text("lab", 5, "hp2"))).unwrap_err();
        assert!(why.contains("does not list this node"), "{why}");
    }
}
