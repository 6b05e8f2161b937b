//! Logging in and out.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};
use quorate_daemon::{Daemon, client::deadline};
use quorate_formats::{
    access::Permissions,
    users::{REALM, ROOT},
};
use quorate_pki::{
    custom::{Custom, Slot},
    fingerprint::Fingerprint,
};
use quorate_proto::gateway::v1::{
    CreateLoginLinkRequest, CreateLoginLinkResponse, CreateTokenRequest, RequestJoinTokenRequest,
    RequestJoinTokenResponse, Role as WireRole, Session, cluster_service_client::ClusterServiceClient,
    log_in_request::Proof,
};
use quorate_task::Recorder;
use quorate_types::NodeName;

use super::{
    Role,
    accounts::{Accounts, Denial, Restriction},
    hashing::HashQueue,
    links::{self, LoginLinks},
    members::Members,
    now, passwords, root_password,
    second_factor::Failures,
    sessions::Sessions,
    standing::Verdicts,
    throttle::LoginThrottle,
    ticket::{HANDOVER, Purpose, Ticket},
};
use crate::{
    error::Error,
    node::LocalNode,
    realms::{Providers, realm_of},
};

/// Lifetime of a join token that was issued for the root password. The joining node uses it at once.
const JOIN_TOKEN_LIFETIME: Duration = Duration::from_secs(300);
/// Lifetime of one that a web session requested. A person takes it to the joining node.
const WEB_JOIN_TOKEN_LIFETIME: Duration = Duration::from_secs(30 * 60);
/// Deadline of `CreateToken`, which is a replicated write.
const JOIN_TOKEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Logins on this node, by password, link or handover ticket.
pub struct Logins {
    pub(crate) node: Arc<LocalNode>,
    pub(crate) sessions: Sessions,
    pub(super) members: Members,
    links: LoginLinks,
    /// By realm, so that the failures of a provider block no other login. What the cluster verifies itself, and root, count for `pve`.
    attempts: Mutex<BTreeMap<String, LoginThrottle>>,
    pub(crate) providers: Providers,
    pub(super) verdicts: Verdicts,
    /// Records the synchronizations of realms.
    pub(crate) recorder: Recorder,
    pub(crate) hashes: HashQueue,
    /// Wrong second factors. Held while one is verified.
    pub(crate) failures: tokio::sync::Mutex<Failures>,
    /// Held while the accounts are edited, so that this node's edits do not conflict.
    pub(crate) editing: tokio::sync::Mutex<()>,
}

/// A new or renewed session, with its cookie.
pub struct IssuedSession {
    /// The session as the API reports it.
    pub session: Session,
    /// The ticket for the cookie.
    pub cookie: String,
    /// `Max-Age` of the cookie, in seconds.
    pub max_age: u64,
}

/// Converts a role to its protobuf value.
#[must_use]
pub fn wire(role: Option<Role>) -> WireRole {
    match role {
        None => WireRole::Unspecified,
        Some(Role::Auditor) => WireRole::Auditor,
        Some(Role::Administrator) => WireRole::Administrator,
    }
}

/// Converts a protobuf value to a role.
#[must_use]
pub fn role(wire: WireRole) -> Option<Role> {
    match wire {
        WireRole::Unspecified => None,
        WireRole::Auditor => Some(Role::Auditor),
        WireRole::Administrator => Some(Role::Administrator),
    }
}

/// Converts Unix seconds.
pub(crate) fn timestamp(unix_seconds: u64) -> prost_types::Timestamp {
    prost_types::Timestamp { seconds: unix_seconds.min(u64::from(u32::MAX) * 2).cast_signed(), nanos: 0 }
}

/// A client's address for the cluster log.
fn rhost(from: Option<IpAddr>) -> String {
    from.map_or_else(|| "somewhere".to_owned(), |from| from.to_string())
}

impl Logins {
    /// Logins at this node.
    #[must_use]
    pub fn new(daemon: &Daemon, node: Arc<LocalNode>, members: Members, sessions: Sessions) -> Self {
        let hashes = HashQueue::default();
        let recorder = Recorder::new(&daemon.root, node.name.as_str(), crate::NAME);
        drop(recorder.recover());
        Self {
            providers: Providers::new(daemon, node.store.clone()),
            verdicts: Verdicts::default(),
            recorder,
            node,
            sessions,
            members,
            links: LoginLinks::default(),
            attempts: Mutex::default(),
            hashes,
            failures: Default::default(),
            editing: Default::default(),
        }
    }

    /// Verifies a proof of identity and issues a session.
    ///
    /// # Errors
    /// UNAUTHENTICATED, reason `LOGIN_REFUSED`; RESOURCE_EXHAUSTED, reason `TOO_MANY_ATTEMPTS`; UNAVAILABLE while the config
    /// store cannot be read.
    pub async fn log_in(
        &self,
        proof: Option<Proof>,
        second_factor: &str,
        from: Option<IpAddr>,
    ) -> Result<IssuedSession, Error> {
        let (user, permissions, bound) = match proof {
            Some(Proof::Password(given)) => {
                let (user, permissions) =
                    self.by_password(&given.user, given.password, from, Accounts::admit_to_web).await?;
                if self.needs_second_factor(&user).await? {
                    self.by_second_factor(&user, second_factor, from).await?;
                }
                (user, permissions, Role::Administrator)
            }
            Some(Proof::Link(secret)) => {
                let role = self.links.redeem(&secret, Instant::now()).ok_or(Error::LoginLinkInvalid)?;
                (ROOT.to_owned(), role.bound(Permissions::unrestricted()), role)
            }
            Some(Proof::Handover(text)) => {
                let (ticket, permissions) =
                    self.sessions.verify(&text, Purpose::Handover).await?.ok_or(Error::LoginFailed)?;
                return self.renew(&ticket, &permissions).await;
            }
            None => {
                let message = "a password, login link or handover ticket is required";
                return Err(Error::invalid_field("proof", message));
            }
        };
        let ticket = self.begin(&user, bound, from).await?;
        self.issue(&ticket, &permissions).await
    }

    /// Creates and logs the ticket of a new login. The permissions are looked up on every call, up to `bound`.
    pub(super) async fn begin(&self, user: &str, bound: Role, from: Option<IpAddr>) -> Result<Ticket, Error> {
        let ticket = self.sessions.create(user, bound).await?;
        tracing::info!(user, ?from, "logged in");
        let from = from.map(|from| format!(" from {from}")).unwrap_or_default();
        self.node.log(user, &format!("logged in at {}{from}", self.node.name)).await;
        Ok(ticket)
    }

    fn throttle(&self, realm: &str) -> MappedMutexGuard<'_, LoginThrottle> {
        MutexGuard::map(self.attempts.lock(), |all| all.entry(realm.to_owned()).or_default())
    }

    /// Counts an attempt in an existing realm as failed, until [`Self::succeeded`].
    pub(super) fn attempt(&self, realm: &str, user: &str, from: Option<IpAddr>) -> Result<(), Error> {
        let begun = self.throttle(realm).begin(from, user, Instant::now());
        begun.map_err(|wait| Error::TooManyAttempts { seconds: wait.as_secs() + 1 })
    }

    pub(super) fn succeeded(&self, realm: &str, user: &str, from: Option<IpAddr>) {
        self.throttle(realm).succeeded(from, user);
    }

    pub(super) async fn log_failure(&self, user: &str, from: Option<IpAddr>) {
        self.node.log(user, &format!("authentication failure; rhost={}", rhost(from))).await;
    }

    /// Verifies a password, and returns the full user name with what `admit` grants.
    pub(crate) async fn by_password(
        &self,
        name: &str,
        password: String,
        from: Option<IpAddr>,
        admit: fn(&Accounts, &str, u64) -> Result<Permissions, Denial>,
    ) -> Result<(String, Permissions), Error> {
        let accounts = self.sessions.accounts().await?;
        let user = accounts.login_name(name).ok_or(Error::LoginFailed)?;
        let provider = self.provider_of(&accounts, &user);
        let realm = provider.filter(|_| user != ROOT).map_or(REALM, |realm| realm.name.as_str());
        self.attempt(realm, &user, from)?;
        let is_valid = if let Some(provider) = provider {
            self.by_provider(&accounts, provider, &user, password, from).await?
        } else {
            let hash = accounts.hash(&user).map(str::to_owned);
            self.hashes.run(move || passwords::verify(&password, hash.as_deref())).await.unwrap_or(false)
        };
        // The password or the realm may have changed meanwhile.
        let current = self.sessions.accounts().await?;
        let is_valid = is_valid
            && current.hash(&user) == accounts.hash(&user)
            && self.provider_of(&current, &user) == provider;
        let lacks_factor = provider.is_some_and(|realm| current.factors.strict_realms.contains(&realm.name))
            && !current.factors.of(&user).is_usable();
        let verdict = if lacks_factor {
            Err(Restriction::RealmSecondFactor.into())
        } else {
            admit(&current, &user, now())
        };
        match verdict {
            Ok(permissions) if is_valid => {
                self.succeeded(realm, &user, from);
                self.verdicts.logged_in(&user);
                Ok((user, permissions))
            }
            verdict => {
                // Without the right password every account looks the same.
                let denial = verdict.err().filter(|_| is_valid);
                tracing::warn!(user, ?from, ?denial, "login rejected");
                self.log_failure(&user, from).await;
                Err(denial.map_or(Error::LoginFailed, |denial| Error::LoginDenied { user, denial }))
            }
        }
    }

    /// Verifies the host's root password, which `user` gives for `purpose`. It counts only where a login of `root@pam` would: with an
    /// enabled account, and with its second factor. Failures count like failed logins of root, and their messages name what works
    /// `instead`.
    async fn by_root_password(
        &self,
        (password, second_factor): (String, &str),
        from: Option<IpAddr>,
        user: &str,
        purpose: &str,
        instead: &'static str,
    ) -> Result<(), Error> {
        let begun = self.throttle(REALM).begin(from, ROOT, Instant::now());
        begun.map_err(|wait| Error::TooManyRootPasswords { seconds: wait.as_secs() + 1, instead })?;
        let root = self.node.daemons.root().clone();
        let verdict = self.hashes.run(move || root_password::verify(&root, &password, now())).await;
        if let Err(cause) = verdict.unwrap_or_else(|error| Err(error.to_string())) {
            tracing::warn!(purpose, user, ?from, cause, "root password rejected");
            let host = rhost(from);
            self.node.log(user, &format!("authentication failure for {purpose}; rhost={host}")).await;
            return Err(Error::RootPasswordRejected { instead });
        }
        self.succeeded(REALM, ROOT, from);
        let accounts = self.sessions.accounts().await?;
        let denied = |denial| Error::LoginDenied { user: ROOT.to_owned(), denial };
        accounts.admit(ROOT, now()).map_err(denied)?;
        if accounts.factors.strict_realms.contains(realm_of(ROOT)) && !accounts.factors.of(ROOT).is_usable() {
            return Err(denied(Restriction::RealmSecondFactor.into()));
        }
        if !self.needs_second_factor(ROOT).await? {
            return Ok(());
        }
        self.by_second_factor(ROOT, second_factor, from).await.map_err(|error| match error {
            Error::SecondFactorRequired => {
                Error::RootSecondFactor { cause: "enter a TOTP code or a recovery key", instead }
            }
            Error::SecondFactorRejected(cause) => Error::RootSecondFactor { cause, instead },
            other => other,
        })
    }

    /// Verifies and logs the host's root password and second factor, with which the web session of `user` calls `method`.
    ///
    /// # Errors
    /// UNAUTHENTICATED, reason `LOGIN_REFUSED` or `SECOND_FACTOR_REQUIRED`; RESOURCE_EXHAUSTED, reason `TOO_MANY_ATTEMPTS`.
    pub async fn elevate(
        &self,
        proof: (String, &str),
        from: Option<IpAddr>,
        user: &str,
        method: &str,
    ) -> Result<(), Error> {
        if !self.node.password_join {
            return Err(Error::RootPasswordDisabled);
        }
        self.by_root_password(proof, from, user, method, "the command line on a node").await?;
        self.node.log(user, &format!("root password accepted for {method}; rhost={}", rhost(from))).await;
        Ok(())
    }

    /// Verifies the host's root password and has clusterd issue a join token. Failures count like failed logins.
    /// `user` is the requesting web session, if any.
    ///
    /// # Errors
    /// UNAUTHENTICATED, reason `LOGIN_REFUSED`; RESOURCE_EXHAUSTED, reason `TOO_MANY_ATTEMPTS`; the error of clusterd.
    pub async fn join_token(
        &self,
        request: RequestJoinTokenRequest,
        from: Option<IpAddr>,
        user: Option<&str>,
    ) -> Result<RequestJoinTokenResponse, Error> {
        if !self.node.password_join {
            return Err(Error::PasswordJoinDisabled);
        }
        let name = if user.is_some() && request.node_name.is_empty() {
            String::new()
        } else {
            let name = request.node_name.parse::<NodeName>();
            name.map_err(|error| Error::invalid_field("node_name", error.to_string()))?.to_string()
        };
        let lifetime = if user.is_some() { WEB_JOIN_TOKEN_LIFETIME } else { JOIN_TOKEN_LIFETIME };
        let user = user.unwrap_or(ROOT);
        let instead = "a token from 'pvecm token create'";
        let proof = (request.root_password, request.second_factor.as_str());
        self.by_root_password(proof, from, user, "a join", instead).await?;
        let host = rhost(from);
        let holder = if name.is_empty() { "any node".to_owned() } else { format!("'{name}'") };
        let message = CreateTokenRequest { lifetime: lifetime.try_into().ok(), node_name: name };
        let mut clusterd = ClusterServiceClient::new(self.node.daemons.channel("clusterd"));
        let created = clusterd.create_token(deadline(message, JOIN_TOKEN_TIMEOUT)).await;
        let created = created.map_err(Error::Upstream)?.into_inner();
        self.node
            .log(user, &format!("join token for {holder} issued for the root password; rhost={host}"))
            .await;
        Ok(RequestJoinTokenResponse {
            token: created.token,
            token_id: created.token_id,
            expires: created.expires,
        })
    }

    /// Signs the cookie and the handover ticket of a session.
    ///
    /// # Errors
    /// UNAVAILABLE while the config store cannot be read.
    pub async fn issue(&self, ticket: &Ticket, permissions: &Permissions) -> Result<IssuedSession, Error> {
        let key = self.sessions.key().await?;
        let cluster = self.members.conf().await.map(|conf| conf.totem.cluster_name).unwrap_or_default();
        let handover = Ticket { expires: ticket.expires.min(now() + HANDOVER.as_secs()), ..ticket.clone() };
        let session = Session {
            user: ticket.user.clone(),
            role: wire(Role::of(permissions)).into(),
            expires: Some(timestamp(ticket.expires)),
            handover: handover.sign(&key, Purpose::Handover),
            node: self.node.name.to_string(),
            cluster,
        };
        let max_age = ticket.expires.saturating_sub(now());
        Ok(IssuedSession { session, cookie: ticket.sign(&key, Purpose::Session), max_age })
    }

    /// Extends a session.
    ///
    /// # Errors
    /// As [`Self::issue`].
    pub async fn renew(&self, ticket: &Ticket, permissions: &Permissions) -> Result<IssuedSession, Error> {
        self.issue(&ticket.renewed(now()), permissions).await
    }

    /// Revokes a session, and returns whether the revocation was replicated.
    pub async fn log_out(&self, ticket: &Ticket) -> bool {
        self.node.log(&ticket.user, &format!("logged out at {}", self.node.name)).await;
        self.sessions.revoke(ticket).await
    }

    /// Creates a single-use link that logs a browser in as `root@pam`.
    ///
    /// # Errors
    /// INVALID_ARGUMENT for a lifetime out of range; the config store's error if the signing key is missing and cannot be
    /// created.
    pub async fn create_link(
        &self,
        request: &CreateLoginLinkRequest,
    ) -> Result<CreateLoginLinkResponse, Error> {
        let lifetime = match request.lifetime {
            None => links::LIFETIME_DEFAULT,
            Some(request) => Duration::try_from(request).unwrap_or_default(),
        };
        if lifetime < Duration::from_secs(1) || lifetime > links::LIFETIME_MAX {
            let minutes = links::LIFETIME_MAX.as_secs() / 60;
            let message = format!("must be from 1 second to {minutes} minutes");
            return Err(Error::invalid_field("lifetime", message));
        }
        // Fail now rather than at the login if there is no signing key.
        self.sessions.key().await?;
        let secret =
            self.links.create(role(request.role()).unwrap_or(Role::Administrator), lifetime, Instant::now());
        // The certificate that a browser gets.
        let custom = Slot::Node.read(&self.node.store, self.node.name.as_str()).await.ok().flatten();
        let certificate = match custom.and_then(|[chain, key]| Custom::parse(&chain, &key).ok()) {
            Some(custom) => Fingerprint::of(&custom.certified.cert[0]),
            None => Fingerprint::of(&self.node.identity.current().chain[0]),
        };
        Ok(CreateLoginLinkResponse {
            // Browsers do not send the fragment, so the secret appears in no access log.
            url: format!("https://{}/#login={secret}", self.node.address),
            expires: Some((SystemTime::now() + lifetime).into()),
            certificate_fingerprint: certificate.to_string(),
        })
    }
}
