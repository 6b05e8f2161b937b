//! The realms of `domains.cfg`, and the clients of the providers that authenticate their users.
//!
//! Each realm has its own limits, so a provider that hangs delays only its own users.
//!
//! | file | holds |
//! |---|---|
//! | `config.rs` | the realms, their validation, and the users and groups that each one owns |
//! | `worker.rs`, `pam.rs` | the process that calls PAM or a directory; its PAM transaction |
//! | `ldap.rs`, `directory.rs` | connections and logins; the listing of users and groups |
//! | `account.rs` | the state of an account in a directory |
//! | `openid.rs`, `id_token.rs`, `signatures.rs` | the authorization code flow; the verification of its ID token |

mod account;
mod config;
pub(crate) mod directory;
mod id_token;
mod ldap;
pub(crate) mod openid;
mod pam;
mod signatures;
pub(crate) mod worker;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

pub(crate) use config::{Kind, Realm, Realms, SECRETS, realm_of};
use parking_lot::Mutex;
use quorate_client::ConfigStore;
use quorate_daemon::Daemon;
use quorate_formats::{datacenter::DatacenterConfig, paths::DATACENTER_CFG};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use crate::{auth::sessions::content, error::Error};

/// Maximum number of concurrent requests per queue.
const CONCURRENCY: usize = 8;
/// Deadline of a login's requests to its provider, including their time in the queue.
pub(crate) const LOGIN_TIMEOUT: Duration = Duration::from_secs(12);

/// By the name of a realm, the cause for which none of its users can log in.
pub(crate) type Faults = BTreeMap<String, String>;

/// The cause of a failed request to a provider.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub(crate) enum Failure {
    /// The user's credentials are wrong.
    #[error("{0}")]
    Rejected(String),
    /// The provider is unreachable or misconfigured.
    #[error("{0}")]
    Unavailable(String),
}

/// What a provider reports about an account, without its password.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Standing {
    /// It can log in.
    Active,
    /// The provider is down, or cannot be queried without the user.
    Unverified,
    /// It cannot log in, but is not locked: its password has expired, which API tokens do not need.
    NoLogin,
    /// It is locked or has expired, or its directory or this host lacks it.
    Locked,
}

impl Failure {
    fn unavailable(cause: impl ToString) -> Self {
        Self::Unavailable(cause.to_string())
    }

    /// The error for an administrator of the realm.
    pub(crate) fn of(self, realm: &Realm) -> Error {
        Error::RealmUnavailable {
            realm: realm.name.clone(),
            cause: quorate_task::log_line(&self.to_string()),
        }
    }

    /// The error for a client that has not logged in. Only the log has the cause.
    pub(crate) fn redacted(self, realm: &Realm) -> Error {
        tracing::warn!(realm = realm.name, cause = ?self, "cannot use the realm's provider");
        Self::unavailable(
            "its provider is unreachable or misconfigured; this node's gatewayd log has the cause",
        )
        .of(realm)
    }
}

/// This node's access to the providers.
pub(crate) struct Providers {
    store: ConfigStore,
    pub(crate) workers: worker::Launcher,
    queues: Mutex<BTreeMap<String, Arc<Semaphore>>>,
}

impl Providers {
    pub(crate) fn new(daemon: &Daemon, store: ConfigStore) -> Self {
        let workers =
            worker::Launcher { root: daemon.root.clone(), has_systemd: daemon.manager.is_present() };
        Self { store, workers, queues: Mutex::default() }
    }

    /// Runs a request when the named queue has a free slot, and cancels it after `timeout`.
    pub(crate) async fn limit<T>(
        &self,
        queue: &str,
        timeout: Duration,
        request: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        let queue = {
            let mut queues = self.queues.lock();
            queues.retain(|_, queue| Arc::strong_count(queue) > 1);
            queues.entry(queue.to_owned()).or_insert_with(|| Arc::new(Semaphore::new(CONCURRENCY))).clone()
        };
        let queued = Box::pin(async {
            let _turn = queue.acquire().await;
            request.await
        });
        let late = |_| Failure::Unavailable(format!("no response within {} s", timeout.as_secs()));
        tokio::time::timeout(timeout, queued).await.map_err(late)?
    }

    async fn read(&self, path: &str) -> Result<String, Error> {
        Ok(String::from_utf8_lossy(&content(self.store.get(path).await?)).into_owned())
    }

    /// The realm with the secret from its file, unless `domains.cfg` has one.
    pub(crate) async fn with_secret(&self, realm: &Realm) -> Result<Realm, Error> {
        let mut realm = realm.clone();
        for path in realm.secret_paths() {
            let text = self.read(&path).await?;
            if let Some(secret) =
                text.trim_start_matches('\u{feff}').lines().next().filter(|line| !line.is_empty())
            {
                realm.settings.entry(realm.kind.secret_key().to_owned()).or_insert_with(|| secret.to_owned());
                break;
            }
        }
        Ok(realm)
    }

    /// The realms whose settings fail every login, with the cause. No provider is contacted.
    pub(crate) async fn faults(&self, realms: &Realms) -> Faults {
        let mut faults = Faults::new();
        for realm in realms.iter().filter(|realm| !realm.kind.is_built_in()) {
            if let Err(cause) = realm.check_login() {
                faults.insert(realm.name.clone(), format!("{cause}; correct that with 'pveum realm modify'"));
            } else if realm.kind == Kind::Ldap
                && realm.get("bind_dn").is_some()
                && self.with_secret(realm).await.is_ok_and(|realm| realm.get("password").is_none())
            {
                faults.insert(realm.name.clone(), ldap::NO_BIND_PASSWORD.to_owned());
            }
        }
        faults
    }

    /// The client for OpenID providers.
    pub(crate) async fn http(&self, realm: &Realm) -> Result<quorate_http::Client, Error> {
        let text = self.read(DATACENTER_CFG).await?;
        let client = quorate_http::Client::new(DatacenterConfig::parse(&text).get("http_proxy"));
        client.map_err(|error| Failure::unavailable(error).of(realm))
    }

    /// Verifies that a realm's server responds, and that a directory accepts the bind password.
    pub(crate) async fn check(&self, realm: &Realm) -> Result<(), Error> {
        let checked = match realm.kind {
            Kind::Pam | Kind::Pve => {
                return Err(Error::invalid_field("check_connection", "a built-in realm has no server"));
            }
            Kind::Ldap | Kind::Ad => {
                self.limit(&realm.name, LOGIN_TIMEOUT, self.workers.run(worker::Job::Check(realm.clone())))
                    .await
            }
            Kind::OpenId => {
                let discovery = openid::Provider::discover(self.http(realm).await?, realm);
                self.limit(&realm.name, LOGIN_TIMEOUT, discovery).await.map(drop)
            }
        };
        checked.map_err(|failure| failure.of(realm))
    }
}
