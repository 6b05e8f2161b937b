//! The replica's node ID and cluster name, from corosync.conf.

use std::io;

use corosync_conf::ClusterConf;
use quorate_daemon::{Daemon, NodeConfig, Root};
use quorate_types::{NodeId, NodeName};

use crate::error::Error;

/// The replica's identity.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    /// Node id in the cluster; `None` while this node is in no cluster.
    pub(crate) node: Option<NodeId>,
    /// Name of the cluster; empty while in none.
    pub(crate) cluster: String,
}

/// Reads the identity from the local corosync.conf.
#[derive(Debug, Clone)]
pub(crate) struct IdentitySource {
    root: Root,
    node: NodeConfig,
    /// Whether corosync.conf is ignored.
    local_mode: bool,
}

impl IdentitySource {
    /// In local mode the node is standalone, regardless of corosync.conf.
    pub(crate) fn new(daemon: &Daemon, local_mode: bool) -> Self {
        Self { root: daemon.root.clone(), node: daemon.node.clone(), local_mode }
    }

    /// For tests without a daemon.
    #[cfg(test)]
    pub(crate) fn of(root: Root, name: &str) -> Self {
        Self { root, node: NodeConfig::named(name.parse().expect("a name of a node")), local_mode: false }
    }

    /// The root of all paths.
    pub(crate) fn root(&self) -> &Root {
        &self.root
    }

    /// Name of this node.
    pub(crate) fn name(&self) -> &NodeName {
        &self.node.name
    }

    /// Whether this is local mode: the node may still be in a cluster.
    pub(crate) fn is_local_mode(&self) -> bool {
        self.local_mode
    }

    /// Whether corosync.conf lists this node and others, which have copies of the tree.
    pub(crate) fn has_peers(&self) -> Result<bool, Error> {
        Ok(self.conf()?.is_some_and(|conf| conf.nodes.len() > 1 && self.id_in(&conf).is_some()))
    }

    fn id_in(&self, conf: &ClusterConf) -> Option<NodeId> {
        conf.local_node(self.node.name.as_str(), |address| self.node.has_address(address)).map(|node| node.id)
    }

    /// Reads corosync.conf. A node that is not listed in it any more is in no ring; its tree stays a
    /// read-only replica of the cluster it was in, so it keeps an id.
    pub(crate) fn read(&self) -> Result<Identity, Error> {
        let Some(conf) = self.conf()? else { return Ok(Identity { node: None, cluster: String::new() }) };
        let node = self.id_in(&conf).or_else(|| conf.free_node_id());
        Ok(Identity { node, cluster: conf.totem.cluster_name })
    }

    /// `None` in local mode, or if there is no corosync.conf.
    fn conf(&self) -> Result<Option<ClusterConf>, Error> {
        if self.local_mode {
            return Ok(None);
        }
        let path = self.root.corosync_conf();
        let text = match std::fs::read(&path) {
            Ok(content) => String::from_utf8_lossy(&content).into_owned(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(Error::ReadConf { path, source }),
        };
        ClusterConf::parse(&text).map(Some).map_err(|source| Error::Conf { path, source })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_corosync_conf_means_no_peers() {
        let directory = tempfile::tempdir().unwrap();
        let source = IdentitySource::of(Root::new(directory.path()), "hp1");
        assert!(!source.has_peers().unwrap());

        std::fs::create_dir_all(source.root().corosync_conf()).unwrap();
        assert!(matches!(source.has_peers(), Err(Error::ReadConf { .. })));
    }
}
