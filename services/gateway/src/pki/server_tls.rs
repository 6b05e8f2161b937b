//! The TLS configuration of the gateway's port, which follows the node's identity and the custom certificates.

use std::{net::IpAddr, sync::Arc};

use parking_lot::Mutex;
use quorate_client::Event;
use quorate_daemon::{backoff::Backoff, telemetry::chain};
use quorate_pki::{
    custom::{Custom, Slot},
    identity::Identity,
    tls::{self, TlsError},
};
use rustls::ServerConfig;
use tokio_util::sync::CancellationToken;

use super::selection::{CustomCertificates, Selection};
use crate::node::LocalNode;

/// Provides the configuration for each handshake.
pub struct ServerTls {
    node: Arc<LocalNode>,
    state: Mutex<State>,
}

struct State {
    /// The identity that `config` was last built for.
    identity: Arc<Identity>,
    config: Arc<ServerConfig>,
    certificates: Arc<CustomCertificates>,
}

impl ServerTls {
    /// Starts with the node's current identity.
    ///
    /// # Errors
    /// [`TlsError`] if rustls rejects it.
    pub fn new(node: Arc<LocalNode>) -> Result<Self, TlsError> {
        let identity = node.identity.current();
        let config = tls::server_config(&identity)?;
        Ok(Self { node, state: Mutex::new(State { identity, config, certificates: Arc::default() }) })
    }

    /// The configuration for the identity that is on disk now, so clusterd need not notify the gateway of a change.
    /// `address` is the local address of the connection.
    #[must_use]
    pub fn current(&self, address: Option<IpAddr>) -> Arc<ServerConfig> {
        let identity = self.node.identity.current();
        let mut state = self.state.lock();
        if !Arc::ptr_eq(&identity, &state.identity) {
            match tls::server_config(&identity) {
                Ok(config) => state.config = config,
                Err(error) => {
                    tracing::error!(
                        error = chain(&error),
                        "cannot use the new certificate for TLS; keeping the previous one"
                    )
                }
            }
            state.identity = identity;
        }
        if state.certificates.node.is_none() && state.certificates.floating.is_none() {
            return state.config.clone();
        }
        let mut config = ServerConfig::clone(&state.config);
        let (certificates, identity, fallback) =
            (state.certificates.clone(), state.identity.clone(), config.cert_resolver.clone());
        config.cert_resolver = Arc::new(Selection { certificates, identity, address, fallback });
        Arc::new(config)
    }

    /// Reloads the custom certificates whenever their files change. While configd is unavailable, they stay in use.
    pub async fn follow_custom_certificates(self: Arc<Self>, shutdown: CancellationToken) {
        let paths = [Slot::Node, Slot::Floating].map(|slot| slot.paths(self.node.name.as_str())).concat();
        let mut watch = self.node.store.watch(paths);
        while let Some(event) = shutdown.run_until_cancelled(watch.next()).await {
            if matches!(event, Event::Message(it) if it.resync || !it.changes.is_empty()) {
                shutdown.run_until_cancelled(self.reload()).await;
            }
        }
    }

    async fn reload(&self) {
        let previous = CustomCertificates::clone(&self.state.lock().certificates);
        let node = self.load(Slot::Node, previous.node).await;
        let floating = self.load(Slot::Floating, previous.floating).await;
        self.state.lock().certificates = Arc::new(CustomCertificates { node, floating });
    }

    /// An unusable pair leaves `previous` in use, since an operator replaces the two files one after the other.
    async fn load(&self, slot: Slot, previous: Option<Custom>) -> Option<Custom> {
        let (name, mut backoff) = (self.node.name.as_str(), Backoff::new());
        let [certificates, key] = loop {
            match slot.read(&self.node.store, name).await {
                Ok(files) => break files?,
                Err(_) => backoff.sleep().await,
            }
        };
        let [path, _] = slot.paths(name);
        let parsed = Custom::parse(&certificates, &key);
        parsed
            .inspect_err(|error| tracing::warn!(path, %error, "cannot load a custom certificate"))
            .ok()
            .or(previous)
    }
}
