//! Validates a client certificate against the current cluster membership.
//!
//! A certificate outlives its node's membership. Every remote call therefore checks that the node is in the nodelist of
//! corosync.conf and that the certificate has the key of the one published for it. Removing a node, or admitting another under its
//! name, revokes the old certificate immediately; for a busy caller, within 0.1 s (`busy_callers.rs`).
//!
//! A renewal keeps the key and revokes nothing: open connections still present the old certificate, and new ones may present
//! the new one before it is published.

use std::{collections::HashMap, sync::Arc, time::Instant};

use corosync_conf::ClusterConf;
use parking_lot::Mutex;
use quorate_client::{ConfigStore, File};
use quorate_daemon::Root;
use quorate_pki::{ca::CertificateFacts, nodes, paths, tls};
use quorate_types::NodeName;

use super::busy_callers::BusyCallers;
use crate::error::Error;

/// The members of the cluster.
#[derive(Clone)]
pub struct Members {
    root: Root,
    store: ConfigStore,
    busy: Arc<Mutex<BusyCallers>>,
    /// The last successful check of each member. While its inputs are unchanged, the files are not parsed again.
    verified: Arc<Mutex<HashMap<NodeName, Inputs>>>,
}

/// Everything that a check depends on.
#[derive(PartialEq, Eq)]
struct Inputs {
    certificate: Vec<u8>,
    conf: Option<String>,
    /// The node's published certificate; while configd is unavailable, the last one that was read.
    published: Option<String>,
}

impl Members {
    /// Reads from the config store, and from the local corosync.conf while configd is unavailable.
    #[must_use]
    pub fn new(root: Root, store: ConfigStore) -> Self {
        Self { root, store, busy: Arc::default(), verified: Arc::default() }
    }

    /// The cluster's configuration; `None` if this node is in no cluster or its configuration is broken.
    pub async fn conf(&self) -> Option<ClusterConf> {
        nodes::cluster_conf(&self.store, &self.root).await
    }

    /// The member that presents this certificate. The TLS handshake has already verified the CA's signature.
    ///
    /// # Errors
    /// [`Error::CertificateUnusable`], [`Error::NodeRemoved`] or [`Error::CertificateSuperseded`].
    pub async fn verify_certificate(&self, certificate: &[u8]) -> Result<NodeName, Error> {
        let began = Instant::now();
        if let Some(name) = self.busy.lock().get(certificate, began) {
            return Ok(name);
        }
        let checked = self.check_certificate(certificate).await;
        match &checked {
            Ok(name) => self.busy.lock().accepted(certificate, name, began),
            Err(_) => self.busy.lock().rejected(certificate),
        }
        checked
    }

    async fn check_certificate(&self, certificate: &[u8]) -> Result<NodeName, Error> {
        let facts = CertificateFacts::from_der(certificate).map_err(|_| Error::CertificateUnusable)?;
        let name: NodeName = facts.common_name.parse().map_err(|_| Error::CertificateUnusable)?;
        let path = paths::certificate(name.as_str());
        // Concurrent reads share one round trip to configd.
        let (conf, published) =
            tokio::join!(nodes::cluster_conf_text(&self.store, &self.root), self.store.get(&path));
        // A former member has the CA's key, so a certificate is compared with the last known one even while configd is down.
        let last_known = || self.verified.lock().get(&name).and_then(|inputs| inputs.published.clone());
        let published = published.map_or_else(|_| last_known(), |file| file.as_ref().map(File::text));
        let inputs = Inputs { certificate: certificate.to_vec(), conf, published };
        if self.verified.lock().get(&name) == Some(&inputs) {
            return Ok(name);
        }
        let conf = inputs.conf.as_deref().and_then(|text| ClusterConf::parse(text).ok());
        let config_version = conf.as_ref().map_or(0, |conf| conf.totem.config_version);
        let known = conf.is_some_and(|conf| conf.node_named(name.as_str()).is_some());
        if !known {
            return Err(Error::NodeRemoved { node: name, config_version });
        }
        if inputs.published.as_deref().is_some_and(|published| tls::is_superseded(certificate, published)) {
            return Err(Error::CertificateSuperseded { node: name, config_version });
        }
        self.verified.lock().insert(name.clone(), inputs);
        Ok(name)
    }
}
