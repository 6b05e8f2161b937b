//! Who is a node of this cluster: what a certificate must match besides its signature.
//!
//! A certificate outlives its node's membership. So on every remote call its node must stand in the
//! nodelist of corosync.conf, and it must be the certificate that is published for that node: removing
//! a node, or admitting a new one of its name, makes the old certificate worthless at once.

use corosync_conf::ClusterConf;
use quorate_daemon::{Root, status};
use quorate_pki::{
    ca::{self, CertificateFacts},
    paths,
};
use quorate_types::NodeName;
use tonic::{Code, Status};

use crate::tree::{self, Tree};

/// Knows the nodes of the cluster.
#[derive(Clone)]
pub struct Roster {
    root: Root,
    tree: Tree,
}

impl Roster {
    /// Looks into this tree, and into this node's own corosync.conf while configd does not answer.
    #[must_use]
    pub fn new(root: Root, tree: Tree) -> Self {
        Self { root, tree }
    }

    /// The cluster's configuration; `None` if this node is in no cluster or its configuration is broken.
    pub async fn conf(&self) -> Option<ClusterConf> {
        let text = match self.tree.read(tree::COROSYNC_CONF).await {
            Ok(file) => file?.text(),
            Err(_) => local_conf(&self.root)?,
        };
        ClusterConf::parse(&text).ok()
    }

    /// The node that shows this certificate, which the cluster's CA has signed.
    ///
    /// # Errors
    /// PERMISSION_DENIED, reason `NODE_REMOVED` or `CERTIFICATE_SUPERSEDED`, with the `config_version` that this node judges
    /// by: 0 if it has none.
    pub async fn node_of(&self, certificate: &[u8]) -> Result<NodeName, Status> {
        let name = CertificateFacts::from_der(certificate)
            .ok()
            .and_then(|facts| facts.common_name.parse::<NodeName>().ok())
            .ok_or_else(|| {
                let message = "the client certificate names no node";
                status::error(Code::PermissionDenied, "CERTIFICATE_UNUSABLE", message, [("", ""); 0])
            })?;
        let conf = self.conf().await;
        let version = conf.as_ref().map_or(0, |conf| conf.totem.config_version);
        let metadata = [("node", name.to_string()), ("config_version", version.to_string())];
        let known = conf.is_some_and(|conf| conf.node_named(name.as_str()).is_some());
        if !known {
            let message = format!(
                "the certificate of node '{name}' is worthless: the node is not (or no longer) in this \
                 cluster's corosync.conf"
            );
            return Err(status::error(Code::PermissionDenied, "NODE_REMOVED", message, metadata));
        }
        if self.is_superseded(&name, certificate).await {
            let message = format!("node '{name}' has a newer certificate than the one shown");
            return Err(status::error(Code::PermissionDenied, "CERTIFICATE_SUPERSEDED", message, metadata));
        }
        Ok(name)
    }

    /// Whether the certificate that is published for the node has the same key as this one.
    pub async fn is_renewed(&self, certificate: &[u8]) -> bool {
        let Ok(shown) = CertificateFacts::from_der(certificate) else { return false };
        let Ok(Some(file)) = self.tree.read(&paths::certificate(&shown.common_name)).await else {
            return false;
        };
        let published =
            ca::certificates(&file.text()).and_then(|chain| CertificateFacts::from_der(&chain[0]));
        published.is_ok_and(|published| published.has_same_key(&shown))
    }

    /// Whether another certificate is published for the node. Not so while configd does not answer.
    async fn is_superseded(&self, name: &NodeName, certificate: &[u8]) -> bool {
        let Ok(Some(file)) = self.tree.read(&paths::certificate(name.as_str())).await else {
            return false;
        };
        ca::certificates(&file.text()).is_ok_and(|published| published[0].as_ref() != certificate)
    }
}

/// This node's own copy of corosync.conf, as text; `None` if there is none.
#[must_use]
pub fn local_conf(root: &Root) -> Option<String> {
    let content = std::fs::read(root.corosync_conf()).ok()?;
    Some(String::from_utf8_lossy(&content).into_owned())
}
