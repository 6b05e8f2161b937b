//! Logging in and out.

use std::{
    net::IpAddr,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant, SystemTime},
};

use quorate_daemon::status;
use quorate_pki::fingerprint::Fingerprint;
use quorate_pki::token::unix_seconds;
use quorate_proto::gateway::v1::{
    CreateLoginLinkRequest, CreateLoginLinkResponse, Role as WireRole, Session, log_in_request::Proof,
};
use tonic::{Code, Status};

use super::{
    accounts::Denial,
    attempts::Attempts,
    hashing::HashQueue,
    links::{self, Links},
    passwords::{self, SHADOW_CFG},
    sessions::Sessions,
    ticket::{HANDOVER, Purpose, Ticket},
    users::{REALM, ROOT, full_name},
};
use crate::{auth::Role, node::LocalNode, refusal::prefixed, roster::Roster};

/// Who may log in at this node, and how.
pub struct Logins {
    pub(super) node: Arc<LocalNode>,
    pub(super) sessions: Sessions,
    roster: Roster,
    links: Links,
    attempts: Mutex<Attempts>,
    pub(super) hashes: HashQueue,
}

/// A session that has begun or goes on: what is told of it, and its cookie.
pub struct Opened {
    /// What the caller learns.
    pub session: Session,
    /// The ticket for the cookie.
    pub cookie: String,
    /// How long the browser keeps it, in seconds.
    pub keep: u64,
}

/// The role in the API's words.
#[must_use]
pub fn wire(role: Option<Role>) -> WireRole {
    match role {
        None => WireRole::Unspecified,
        Some(Role::Auditor) => WireRole::Auditor,
        Some(Role::Administrator) => WireRole::Administrator,
    }
}

/// The role that the API's words mean.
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

/// One answer for every reason: it does not tell which users there are.
fn refused() -> Status {
    let message = "user and password do not fit, or this user may not log in here";
    status::error(Code::Unauthenticated, "LOGIN_REFUSED", message, [("", ""); 0])
}

/// The answer to a user who has proved its password.
pub(super) fn denied(user: &str, denial: &Denial) -> Status {
    let message = format!("{user} cannot log in: {denial}");
    status::error(Code::Unauthenticated, "LOGIN_REFUSED", message, [("user", user)])
}

fn link_refused() -> Status {
    let message = "this link is worthless: it was used, has expired, or the node was restarted; 'pvecm web' makes a new one";
    status::error(Code::Unauthenticated, "LOGIN_REFUSED", message, [("", ""); 0])
}

impl Logins {
    /// Logins at this node.
    #[must_use]
    pub fn new(node: Arc<LocalNode>, roster: Roster, sessions: Sessions) -> Self {
        let hashes = HashQueue::default();
        Self { node, sessions, roster, links: Links::default(), attempts: Mutex::default(), hashes }
    }

    /// Begins a session for who proves to be somebody.
    ///
    /// # Errors
    /// UNAUTHENTICATED, reason `LOGIN_REFUSED`; RESOURCE_EXHAUSTED, reason `TOO_MANY_ATTEMPTS`; UNAVAILABLE while the tree cannot be read.
    pub async fn log_in(&self, proof: Option<Proof>, from: Option<IpAddr>) -> Result<Opened, Status> {
        let (user, role) = match proof {
            Some(Proof::Password(given)) => {
                let Ok(user) = full_name(given.user.trim()) else { return Err(refused()) };
                self.by_password(user, given.password, from).await?
            }
            Some(Proof::Link(secret)) => {
                let role = self.links.take(&secret, Instant::now()).ok_or_else(link_refused)?;
                (ROOT.to_owned(), role)
            }
            Some(Proof::Handover(text)) => {
                let (ticket, role) = self.sessions.of(&text, Purpose::Handover).await?.ok_or_else(refused)?;
                return self.open(&ticket.renewed(now()), role).await;
            }
            None => return Err(status::invalid_field("proof", "says who logs in")),
        };
        // The operator has the role of the link; what others may do is looked up at each call.
        let most = if user == ROOT { role } else { Role::Administrator };
        let ticket = self.sessions.begin(&user, most).await?;
        tracing::info!(user, ?from, "logged in");
        let from = from.map(|from| format!(" from {from}")).unwrap_or_default();
        self.node.log(&user, &format!("logged in at {}{from}", self.node.name)).await;
        self.open(&ticket, role).await
    }

    async fn by_password(
        &self,
        user: String,
        password: String,
        from: Option<IpAddr>,
    ) -> Result<(String, Role), Status> {
        let attempts = || self.attempts.lock().unwrap_or_else(PoisonError::into_inner);
        attempts().begin(from, &user, Instant::now()).map_err(too_many)?;
        let hash = self.node.tree.read(SHADOW_CFG).await?.and_then(|shadow| {
            let name = user.strip_suffix(&format!("@{REALM}"))?;
            passwords::hash_of(&shadow.text(), name).map(str::to_owned)
        });
        let right = self.hashes.run(move || passwords::is_right(&password, hash.as_deref()));
        let right = right.await.unwrap_or(false);
        let role = match self.sessions.accounts().await?.role(&user, now()) {
            Ok(role) if right && user != ROOT => role,
            verdict => {
                // Without the right password every account looks the same.
                let denial = verdict.err().filter(|_| right);
                tracing::warn!(user, ?from, ?denial, "login refused");
                let from = from.map_or_else(|| "somewhere".to_owned(), |from| from.to_string());
                self.node.log(&user, &format!("authentication failure; rhost={from}")).await;
                return Err(denial.map_or_else(refused, |denial| denied(&user, &denial)));
            }
        };
        attempts().succeeded(from, &user);
        Ok((user, role))
    }

    /// A session with a new end, and all that its page needs.
    ///
    /// # Errors
    /// UNAVAILABLE while the tree cannot be read.
    pub async fn open(&self, ticket: &Ticket, role: Role) -> Result<Opened, Status> {
        let key = self.sessions.key().await?;
        let cluster = self.roster.conf().await.map(|conf| conf.totem.cluster_name).unwrap_or_default();
        let handover = Ticket { expires: ticket.expires.min(now() + HANDOVER.as_secs()), ..ticket.clone() };
        let session = Session {
            user: ticket.user.clone(),
            role: wire(Some(role)).into(),
            expires: Some(timestamp(ticket.expires)),
            handover: handover.sign(&key, Purpose::Handover),
            node: self.node.name.to_string(),
            cluster,
        };
        let keep = ticket.expires.saturating_sub(now());
        Ok(Opened { session, cookie: ticket.sign(&key, Purpose::Session), keep })
    }

    /// The session goes on.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub async fn renew(&self, ticket: &Ticket, role: Role) -> Result<Opened, Status> {
        self.open(&ticket.renewed(now()), role).await
    }

    /// Ends a session; says whether all nodes know.
    pub async fn end(&self, ticket: &Ticket) -> bool {
        self.node.log(&ticket.user, &format!("logged out at {}", self.node.name)).await;
        self.sessions.end(ticket).await
    }

    /// Ends all sessions of a user, or everybody's if there is no name, for `caller`.
    ///
    /// # Errors
    /// What configd says, such as that there is no quorum.
    pub async fn end_sessions(&self, caller: &str, user: &str) -> Result<(), Status> {
        let user = match user {
            "" => String::new(),
            user => full_name(user).map_err(|error| status::invalid_field("user", error.to_string()))?,
        };
        let ended = self.sessions.end_all(&user).await;
        ended.map_err(|status| prefixed("cannot end the sessions", &status))?;
        let whose = if user.is_empty() { "everybody" } else { &user };
        self.node.log(caller, &format!("all sessions of {whose} were ended")).await;
        Ok(())
    }

    /// Makes a link with which one browser logs in here as the operator.
    ///
    /// # Errors
    /// INVALID_ARGUMENT for a lifetime that cannot be; what configd says if there is no key yet and none can be made.
    pub async fn link(&self, asked: &CreateLoginLinkRequest) -> Result<CreateLoginLinkResponse, Status> {
        let lifetime = match asked.lifetime {
            None => links::LIFETIME_DEFAULT,
            Some(asked) => Duration::try_from(asked).unwrap_or_default(),
        };
        if lifetime < Duration::from_secs(1) || lifetime > links::LIFETIME_MAX {
            let minutes = links::LIFETIME_MAX.as_secs() / 60;
            return Err(status::invalid_field(
                "lifetime",
                format!("must be from 1 second to {minutes} minutes"),
            ));
        }
        // What would fail at the login fails here, where the operator reads it.
        self.sessions.key().await?;
        let secret =
            self.links.make(role(asked.role()).unwrap_or(Role::Administrator), lifetime, Instant::now());
        let certificate = Fingerprint::of(&self.node.identity.current().chain[0]);
        Ok(CreateLoginLinkResponse {
            // Behind the #: browsers keep this part to themselves, so that no log has it.
            url: format!("https://{}/#login={secret}", self.node.address),
            expires: Some((SystemTime::now() + lifetime).into()),
            certificate_fingerprint: certificate.to_string(),
        })
    }
}

fn too_many(wait: Duration) -> Status {
    let seconds = wait.as_secs() + 1;
    let message =
        format!("too many attempts; try again in {seconds} s, or log in with the link of 'pvecm web'");
    status::error(Code::ResourceExhausted, "TOO_MANY_ATTEMPTS", message, [("seconds", seconds)])
}

fn now() -> u64 {
    unix_seconds(SystemTime::now())
}
