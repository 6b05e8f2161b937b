//! Logging in and out.

use std::{
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant, SystemTime},
};

use quorate_daemon::client::deadline;
use quorate_formats::{
    credentials::shadow,
    paths::SHADOW_CFG,
    users::{REALM, ROOT, full_name},
};
use quorate_pki::fingerprint::Fingerprint;
use quorate_pki::token::unix_seconds;
use quorate_proto::gateway::v1::{
    CreateLoginLinkRequest, CreateLoginLinkResponse, CreateTokenRequest, RequestJoinTokenRequest,
    Role as WireRole, Session, cluster_service_client::ClusterServiceClient, log_in_request::Proof,
};
use quorate_types::NodeName;

use super::{
    Role,
    hashing::HashQueue,
    links::{self, LoginLinks},
    members::Members,
    passwords, root_password,
    sessions::Sessions,
    throttle::LoginThrottle,
    ticket::{HANDOVER, Purpose, Ticket},
};
use crate::{error::Error, node::LocalNode};

/// Lifetime of a join token that was issued for the root password. The joining node uses it at once.
const JOIN_TOKEN_LIFETIME: Duration = Duration::from_secs(300);
/// Deadline of `CreateToken`, which is a replicated write.
const JOIN_TOKEN_TIMEOUT: Duration = Duration::from_secs(30);

/// Logins on this node, by password, link or handover ticket.
pub struct Logins {
    pub(super) node: Arc<LocalNode>,
    pub(super) sessions: Sessions,
    members: Members,
    links: LoginLinks,
    attempts: Mutex<LoginThrottle>,
    pub(super) hashes: HashQueue,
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

fn timestamp(unix_seconds: u64) -> prost_types::Timestamp {
    prost_types::Timestamp { seconds: unix_seconds.min(u64::from(u32::MAX) * 2).cast_signed(), nanos: 0 }
}

impl Logins {
    /// Logins at this node.
    #[must_use]
    pub fn new(node: Arc<LocalNode>, members: Members, sessions: Sessions) -> Self {
        let hashes = HashQueue::default();
        Self { node, sessions, members, links: LoginLinks::default(), attempts: Mutex::default(), hashes }
    }

    /// Verifies a proof of identity and issues a session.
    ///
    /// # Errors
    /// UNAUTHENTICATED, reason `LOGIN_REFUSED`; RESOURCE_EXHAUSTED, reason `TOO_MANY_ATTEMPTS`; UNAVAILABLE while the config
    /// store cannot be read.
    pub async fn log_in(&self, proof: Option<Proof>, from: Option<IpAddr>) -> Result<IssuedSession, Error> {
        let (user, role) = match proof {
            Some(Proof::Password(given)) => {
                let Ok(user) = full_name(given.user.trim()) else { return Err(Error::LoginFailed) };
                self.by_password(user, given.password, from).await?
            }
            Some(Proof::Link(secret)) => {
                let role = self.links.redeem(&secret, Instant::now()).ok_or(Error::LoginLinkInvalid)?;
                (ROOT.to_owned(), role)
            }
            Some(Proof::Handover(text)) => {
                let (ticket, role) =
                    self.sessions.verify(&text, Purpose::Handover).await?.ok_or(Error::LoginFailed)?;
                return self.issue(&ticket.renewed(now()), role).await;
            }
            None => {
                return Err(Error::invalid_field(
                    "proof",
                    "a password, login link or handover ticket is required",
                ));
            }
        };
        // A link fixes the role. For other users the ticket holds only an upper bound; the role is looked up on every call.
        let max_role = if user == ROOT { role } else { Role::Administrator };
        let ticket = self.sessions.create(&user, max_role).await?;
        tracing::info!(user, ?from, "logged in");
        let from = from.map(|from| format!(" from {from}")).unwrap_or_default();
        self.node.log(&user, &format!("logged in at {}{from}", self.node.name)).await;
        self.issue(&ticket, role).await
    }

    async fn by_password(
        &self,
        user: String,
        password: String,
        from: Option<IpAddr>,
    ) -> Result<(String, Role), Error> {
        let attempts = || self.attempts.lock().unwrap_or_else(PoisonError::into_inner);
        attempts()
            .begin(from, &user, Instant::now())
            .map_err(|wait| Error::TooManyAttempts { seconds: wait.as_secs() + 1 })?;
        let hash = self.node.store.get(SHADOW_CFG).await?.and_then(|shadow| {
            let name = user.strip_suffix(&format!("@{REALM}"))?;
            shadow::hash_of(&shadow.text(), name).map(str::to_owned)
        });
        let is_valid = self.hashes.run(move || passwords::verify(&password, hash.as_deref()));
        let is_valid = is_valid.await.unwrap_or(false);
        let role = match self.sessions.accounts().await?.role(&user, now()) {
            Ok(role) if is_valid && user != ROOT => role,
            verdict => {
                // Without the right password every account looks the same.
                let denial = verdict.err().filter(|_| is_valid);
                tracing::warn!(user, ?from, ?denial, "login rejected");
                let from = from.map_or_else(|| "somewhere".to_owned(), |from| from.to_string());
                self.node.log(&user, &format!("authentication failure; rhost={from}")).await;
                return Err(denial.map_or(Error::LoginFailed, |denial| Error::LoginDenied { user, denial }));
            }
        };
        attempts().succeeded(from, &user);
        Ok((user, role))
    }

    /// Verifies the host's root password and has clusterd issue a join token. Failures count like failed logins.
    ///
    /// # Errors
    /// UNAUTHENTICATED, reason `LOGIN_REFUSED`; RESOURCE_EXHAUSTED, reason `TOO_MANY_ATTEMPTS`; the error of clusterd.
    pub async fn join_token(
        &self,
        request: RequestJoinTokenRequest,
        from: Option<IpAddr>,
    ) -> Result<String, Error> {
        if !self.node.password_join {
            return Err(Error::PasswordJoinDisabled);
        }
        let name = request.node_name.parse::<NodeName>();
        let name = name.map_err(|error| Error::invalid_field("node_name", error.to_string()))?;
        let attempts = || self.attempts.lock().unwrap_or_else(PoisonError::into_inner);
        attempts()
            .begin(from, ROOT, Instant::now())
            .map_err(|wait| Error::TooManyJoinAttempts { seconds: wait.as_secs() + 1 })?;
        let root = self.node.daemons.root().clone();
        let verdict =
            self.hashes.run(move || root_password::verify(&root, &request.root_password, now())).await;
        let host = from.map_or_else(|| "somewhere".to_owned(), |from| from.to_string());
        if let Err(cause) = verdict.unwrap_or_else(|error| Err(error.to_string())) {
            tracing::warn!(node = %name, ?from, cause, "join by password rejected");
            self.node.log(ROOT, &format!("authentication failure for a join; rhost={host}")).await;
            return Err(Error::RootPasswordRejected);
        }
        attempts().succeeded(from, ROOT);
        let message =
            CreateTokenRequest { lifetime: JOIN_TOKEN_LIFETIME.try_into().ok(), node_name: name.to_string() };
        let mut clusterd = ClusterServiceClient::new(self.node.daemons.channel("clusterd"));
        let created = clusterd.create_token(deadline(message, JOIN_TOKEN_TIMEOUT)).await;
        let token = created.map_err(Error::Upstream)?.into_inner().token;
        self.node
            .log(ROOT, &format!("join token for '{name}' issued for the root password; rhost={host}"))
            .await;
        Ok(token)
    }

    /// Signs the cookie and the handover ticket of a session.
    ///
    /// # Errors
    /// UNAVAILABLE while the config store cannot be read.
    pub async fn issue(&self, ticket: &Ticket, role: Role) -> Result<IssuedSession, Error> {
        let key = self.sessions.key().await?;
        let cluster = self.members.conf().await.map(|conf| conf.totem.cluster_name).unwrap_or_default();
        let handover = Ticket { expires: ticket.expires.min(now() + HANDOVER.as_secs()), ..ticket.clone() };
        let session = Session {
            user: ticket.user.clone(),
            role: wire(Some(role)).into(),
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
    pub async fn renew(&self, ticket: &Ticket, role: Role) -> Result<IssuedSession, Error> {
        self.issue(&ticket.renewed(now()), role).await
    }

    /// Revokes a session, and returns whether the revocation was replicated.
    pub async fn log_out(&self, ticket: &Ticket) -> bool {
        self.node.log(&ticket.user, &format!("logged out at {}", self.node.name)).await;
        self.sessions.revoke(ticket).await
    }

    /// Revokes all sessions of a user, or of all users if `user` is empty. `caller` is logged.
    ///
    /// # Errors
    /// The config store's error, for example without quorum.
    pub async fn end_sessions(&self, caller: &str, user: &str) -> Result<(), Error> {
        let user = match user {
            "" => String::new(),
            user => full_name(user).map_err(|error| Error::invalid_field("user", error.to_string()))?,
        };
        self.sessions.revoke_all(&user).await.map_err(|error| error.context("cannot revoke the sessions"))?;
        let users = if user.is_empty() { "all users" } else { &user };
        self.node.log(caller, &format!("revoked all sessions of {users}")).await;
        Ok(())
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
            return Err(Error::invalid_field(
                "lifetime",
                format!("must be from 1 second to {minutes} minutes"),
            ));
        }
        // Fail now rather than at the login if there is no signing key.
        self.sessions.key().await?;
        let secret =
            self.links.create(role(request.role()).unwrap_or(Role::Administrator), lifetime, Instant::now());
        let certificate = Fingerprint::of(&self.node.identity.current().chain[0]);
        Ok(CreateLoginLinkResponse {
            // Browsers do not send the fragment, so the secret appears in no access log.
            url: format!("https://{}/#login={secret}", self.node.address),
            expires: Some((SystemTime::now() + lifetime).into()),
            certificate_fingerprint: certificate.to_string(),
        })
    }
}

fn now() -> u64 {
    unix_seconds(SystemTime::now())
}
