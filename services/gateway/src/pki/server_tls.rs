//! The TLS configuration of the gateway's port, which follows the node's identity and the certificate for browsers.

use std::sync::Arc;

use parking_lot::Mutex;
use quorate_daemon::telemetry::chain;
use quorate_pki::{
    identity::Identity,
    tls::{self, TlsError},
};
use rustls::{ServerConfig, sign::CertifiedKey};
use tokio_util::sync::CancellationToken;

use super::browser_certificate;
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
    for_browsers: Option<Arc<CertifiedKey>>,
}

impl ServerTls {
    /// Starts with the node's current identity.
    ///
    /// # Errors
    /// [`TlsError`] if rustls rejects it.
    pub fn new(node: Arc<LocalNode>) -> Result<Self, TlsError> {
        let identity = node.identity.current();
        let config = tls::server_config(&identity)?;
        Ok(Self { node, state: Mutex::new(State { identity, config, for_browsers: None }) })
    }

    /// The configuration for the identity that is on disk now, so clusterd need not notify the gateway of a change.
    #[must_use]
    pub fn current(&self) -> Arc<ServerConfig> {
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
        match &state.for_browsers {
            Some(key) => browser_certificate::with(&state.config, key.clone()),
            None => state.config.clone(),
        }
    }

    /// Reloads the certificate for browsers periodically and after a change of the identity. Each problem is logged once.
    pub async fn follow_browser_certificate(self: Arc<Self>, shutdown: CancellationToken) {
        let mut identity = self.node.identity.subscribe();
        let mut last_problem = None;
        loop {
            let current = self.state.lock().for_browsers.clone();
            let found = browser_certificate::find(&self.node.store, self.node.name.as_str(), current).await;
            let problem = found.as_ref().err().cloned();
            if problem.is_some() && problem != last_problem {
                tracing::warn!(
                    reason = problem.as_deref(),
                    "invalid custom certificate: serving the node certificate to browsers"
                );
            }
            last_problem = problem;
            self.state.lock().for_browsers = found.ok().flatten();
            tokio::select! {
                            changed = identity.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(browser_certificate::RELOAD_INTERVAL) => {}
                            () = shutdown.cancelled() => return,
                        }
        }
    }
}
