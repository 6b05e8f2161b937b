//! Rotates the ring key after a node is removed.
//!
//! The new key is committed together with the corosync.conf version that activates it. membershipd accepts both keys until
//! all members have the new one. An offline member could not receive the key over a ring that it can no longer decrypt, so
//! the rotation is deferred, with a flag in the removal record, until all members are online.

use std::{collections::BTreeSet, path::Path};

use bytes::Bytes;
use corosync_conf::{ClusterConf, RING_KEY_PATH, RingKey};
use quorate_client::{ConfigStore, Transaction};
use quorate_proto::quorum::v1::QuorumStatus;
use rand::Rng as _;

use super::{
    online,
    remove::record::{self, RemovalRecord},
};
use crate::{
    LocalNode,
    corosync::{self, CurrentConf},
    error::Result,
};

/// Bytes of a new ring key. Source: `corosync-keygen` 3.1 and `pvecm keygen`.
pub const KEY_BYTES: usize = 256;

/// Generates a key.
#[must_use]
pub fn random() -> [u8; KEY_BYTES] {
    let mut key = [0; KEY_BYTES];
    rand::rng().fill_bytes(&mut key);
    key
}

/// Why the key cannot be rotated now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RotationBlocker {
    /// The transport uses no key.
    Unprotected,
    /// `totem.keyfile` names a file that the cluster does not manage.
    ForeignFile(String),
    /// These members are offline.
    Offline(Vec<String>),
    /// The node to be removed is in the ring and would receive the new key.
    TargetOnline,
}

impl RotationBlocker {
    /// The explanation for the operator.
    #[must_use]
    pub fn describe(&self) -> String {
        match self {
            Self::Unprotected => "the ring has no key; its packets are not encrypted".to_owned(),
            Self::ForeignFile(path) => {
                format!("the ring key is in {path} (totem.keyfile); replace that file on all nodes")
            }
            Self::TargetOnline => {
                "the ring key is rotated once the node has left the ring, because it would receive the new key"
                    .to_owned()
            }
            Self::Offline(names) => format!(
                "the ring key is not rotated while {} is offline and cannot receive it; it is rotated once all members are online",
                names.join(", ")
            ),
        }
    }

    /// Whether the rotation is only deferred.
    #[must_use]
    pub fn is_temporary(&self) -> bool {
        matches!(self, Self::Offline(_) | Self::TargetOnline)
    }
}

/// Checks that the key can be rotated now. The member `except` may be offline.
///
/// # Errors
/// [`RotationBlocker`].
pub fn is_possible(
    conf: &ClusterConf,
    votes: &QuorumStatus,
    except: Option<&str>,
) -> Result<(), RotationBlocker> {
    if !conf.totem.is_protected() {
        return Err(RotationBlocker::Unprotected);
    }
    if let Some(path) = &conf.totem.keyfile {
        return Err(RotationBlocker::ForeignFile(Path::new(path).display().to_string()));
    }
    let online: BTreeSet<u32> = online(votes);
    let off = conf
        .nodes
        .iter()
        .filter(|node| Some(node.name.as_str()) != except && !online.contains(&node.id.get()));
    let off: Vec<String> = off.map(|node| node.name.to_string()).collect();
    if off.is_empty() { Ok(()) } else { Err(RotationBlocker::Offline(off)) }
}

/// Adds a new key to the transaction that writes the next version of corosync.conf.
pub fn add(transaction: &mut Transaction, current: &CurrentConf) {
    let key = RingKey { config_version: current.next_version(), key: random().to_vec() };
    transaction.put(RING_KEY_PATH, key.print(), None);
}

/// The key for a node that starts with `version`, if the store has one that this node has not activated yet.
///
/// # Errors
/// A config store error.
pub async fn newer(store: &ConfigStore, local_version: u64, version: u64) -> Result<Option<Bytes>> {
    let Some(file) = store.get(RING_KEY_PATH).await? else { return Ok(None) };
    let key = RingKey::parse(&file.text()).ok();
    Ok(key.filter(|key| key.is_due(local_version, version)).map(|key| key.key.into()))
}

/// Performs a deferred rotation if all members are online. Returns whether none is pending any more.
///
/// # Errors
/// An error of configd or quorumd.
pub async fn catch_up(node: &LocalNode) -> Result<bool> {
    let what = "cannot rotate the ring key";
    // Every member attempts the rotation, so a conflict usually means that another one has just performed it.
    for _ in 0..corosync::TRIES {
        if let Some(is_done) = try_catch_up(node, what).await? {
            return Ok(is_done);
        }
    }
    Err(corosync::contended(what))
}

/// One attempt of [`catch_up`]. Returns `None` on a conflict.
async fn try_catch_up(node: &LocalNode, what: &str) -> Result<Option<bool>> {
    let due: Vec<_> =
        record::all(&node.store).await?.into_iter().filter(|(_, _, removed)| removed.key_due).collect();
    if due.is_empty() {
        return Ok(Some(true));
    }
    let votes = node.require_quorum(what).await?;
    let mut current = corosync::read(node, what).await?;
    if is_possible(&current.conf, &votes, None).is_err() {
        return Ok(Some(false));
    }
    // The ring cannot tell a replaced node's two installations apart, so the new one rotates the key, which proves it is online.
    let replaced = due.iter().map(|(_, _, record)| record).filter(|record| record.is_replacement());
    let listed = |record: &RemovalRecord| current.conf.nodes.iter().find(|it| it.id.get() == record.node_id);
    if replaced
        .max_by_key(|record| record.config_version)
        .and_then(listed)
        .is_some_and(|it| it.name != node.name)
    {
        return Ok(Some(false));
    }
    // A member with a newer local file would not take the key.
    crate::copies::require_same(&node.store, &node.root, what, None).await?;
    let mut transaction = Transaction::default();
    add(&mut transaction, &current);
    // Until now, the former member could enter the ring and read that key.
    super::session_key::replace(&node.store, &mut transaction).await?;
    for (path, version, removed) in due {
        transaction.put(path, RemovalRecord { key_due: false, ..removed }.to_json(), Some(version));
    }
    let written = corosync::commit(node, what, &mut current, transaction).await?;
    if let Some(written) = &written {
        tracing::info!(config_version = written.config_version, "ring key rotated");
    }
    Ok(written.map(|_| true))
}

#[cfg(test)]
mod tests {
    use quorate_proto::quorum::v1::{QuorumNode, quorum_node::State};

    use super::*;

    fn conf(totem: &str) -> ClusterConf {
        let node =
            |id: u32| format!("node {{\n name: n{id}\n nodeid: {id}\n ring0_addr: 10.0.0.{id}\n }}\n ");
        let text = format!(
            "totem {{\n version: 2\n cluster_name: demo\n config_version: 2\n {totem}\n}}\nnodelist {{\n {}{}}}\nquorum {{\n \
             provider: corosync_votequorum\n}}\n",
            node(1),
            node(2)
        );
        ClusterConf::parse(&text).unwrap()
    }

    fn votes(online: &[u32]) -> QuorumStatus {
        let member = |&node_id| QuorumNode { node_id, state: State::Member.into(), ..QuorumNode::default() };
        QuorumStatus { nodes: online.iter().map(member).collect(), ..QuorumStatus::default() }
    }

    #[test]
    fn a_key_changes_only_while_all_members_that_stay_are_there() {
        let protected = conf("secauth: on");
        assert_eq!(is_possible(&protected, &votes(&[1, 2]), None), Ok(()));
        assert_eq!(is_possible(&protected, &votes(&[1]), Some("n2")), Ok(()));
        assert_eq!(
            is_possible(&protected, &votes(&[1]), None),
            Err(RotationBlocker::Offline(vec!["n2".into()]))
        );
    }

    #[test]
    fn a_ring_without_a_key_of_the_clusters_own_gets_none() {
        let both = votes(&[1, 2]);
        assert_eq!(is_possible(&conf("transport: udpu"), &both, None), Err(RotationBlocker::Unprotected));
        let foreign = conf("secauth: on\n keyfile: /etc/key");
        assert_eq!(is_possible(&foreign, &both, None), Err(RotationBlocker::ForeignFile("/etc/key".into())));
        assert!(!RotationBlocker::Unprotected.is_temporary());
    }
}
