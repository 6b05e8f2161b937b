//! Authentication by Unix socket credentials, session cookie, API token, API ticket, client certificate or join token.

use std::time::SystemTime;

use http::{HeaderMap, header, request::Parts};
use quorate_client::ConfigStore;
use quorate_formats::{
    access::Permissions,
    users::{ROOT, USER_CFG},
};
use quorate_pki::token::{JoinToken, TokenRecord};
use tonic::transport::server::{TcpConnectInfo, TlsConnectInfo, UdsConnectInfo};

use super::{
    Caller,
    accounts::Denial,
    login::Logins,
    members::Members,
    now,
    sessions::Sessions,
    ticket::{Purpose, Ticket},
};
use crate::{
    error::Error,
    proxy::remote,
    web::origin::{self, Origin},
};

const ROOT_UID: u32 = 0;
/// Accompanies an API ticket. The REST API always sends it with a change, empty if its client did not.
const CSRF_HEADER: &str = "csrfpreventiontoken";

/// The value of an `authorization` header. Never printed.
#[derive(PartialEq, Eq)]
enum Credential<'a> {
    /// `USER!NAME=SECRET`.
    ApiToken(&'a str),
    Ticket(&'a str),
    JoinToken(&'a str),
}

/// Determines the caller of a request.
#[derive(Clone)]
pub struct Authenticator {
    socket_owner: u32,
    members: Members,
    store: ConfigStore,
    sessions: Sessions,
}

impl Authenticator {
    /// Accepts the credentials that `logins` issues. Local callers must be this process's user or root.
    #[must_use]
    pub fn new(logins: &Logins) -> Self {
        let (members, sessions) = (logins.members.clone(), logins.sessions.clone());
        let socket_owner = nix::unistd::geteuid().as_raw();
        Self { socket_owner, members, store: logins.node.store.clone(), sessions }
    }

    /// The caller of a request. A request without credentials is anonymous; one with invalid credentials fails.
    ///
    /// # Errors
    /// PERMISSION_DENIED for another local user, a revoked certificate or a cross-origin request; UNAUTHENTICATED for an
    /// invalid token; UNAVAILABLE if a token or session cannot be checked now.
    pub async fn authenticate(&self, call: &Parts) -> Result<Caller, Error> {
        if let Some(socket) = call.extensions.get::<UdsConnectInfo>() {
            let local = local_user(socket.peer_cred.map(|peer| peer.uid()), self.socket_owner)?;
            return match credential(&call.headers) {
                Some(credential) => self.holder(credential?, &call.headers).await,
                None => Ok(local),
            };
        }
        match (origin::of(call), credential(&call.headers)) {
            (Origin::CrossOrigin, _) => return Err(Error::ForeignOrigin),
            (Origin::SameOrigin, None | Some(Err(_) | Ok(Credential::JoinToken(_)))) => {
                return self.user(&call.headers).await;
            }
            (_, Some(credential)) => return self.holder(credential?, &call.headers).await,
            (Origin::NonBrowser, None) => {}
        }
        let tls = call.extensions.get::<TlsConnectInfo<TcpConnectInfo>>();
        match tls.and_then(TlsConnectInfo::peer_certs).and_then(|chain| chain.first().cloned()) {
            Some(certificate) => {
                let name = self.members.verify_certificate(&certificate).await?;
                if !call.headers.contains_key(remote::BEHALF_HEADER) {
                    return Ok(Caller::Node { name });
                }
                let malformed = || Error::invalid_field(remote::BEHALF_HEADER, "expected 'ROLE NAME'");
                let (name, is_capped) = remote::on_behalf(&call.headers).ok_or_else(malformed)?;
                let permissions = self.forwarded(&name).await?;
                let permissions = if is_capped { permissions.capped() } else { permissions };
                Ok(Caller::User { name, permissions, session: None, forwarded: true })
            }
            None => Ok(Caller::Anonymous),
        }
    }

    /// The user of the session cookie. An expired or revoked session counts as anonymous, so that the browser can log in
    /// again.
    async fn user(&self, headers: &HeaderMap) -> Result<Caller, Error> {
        let Some(text) = origin::ticket(headers) else { return Ok(Caller::Anonymous) };
        let session = self.sessions.verify(text, Purpose::Session).await?;
        Ok(session.map_or(Caller::Anonymous, ticket_holder))
    }

    /// The permissions, according to this node, of a user or API token that another node has authenticated.
    async fn forwarded(&self, name: &str) -> Result<Permissions, Error> {
        // It may come from a login link.
        if name == ROOT {
            return Ok(Permissions::unrestricted());
        }
        let mut admitted = self.sessions.accounts().await?.admit(name, now());
        // This replica may lag behind the one that knows the user.
        if admitted == Err(Denial::Unknown) && self.store.get_linearizable(USER_CFG).await.is_ok() {
            admitted = self.sessions.accounts().await?.admit(name, now());
        }
        admitted.map_err(|denial| Error::LoginDenied { user: name.to_owned(), denial })
    }

    async fn holder(&self, credential: Credential<'_>, headers: &HeaderMap) -> Result<Caller, Error> {
        match credential {
            Credential::JoinToken(text) => self.token_holder(text).await,
            Credential::ApiToken(text) => {
                let (id, secret) = text.rsplit_once('=').ok_or(Error::ApiTokenInvalid)?;
                let accounts = self.sessions.accounts().await?;
                if !accounts.is_secret(id, secret) {
                    return Err(Error::ApiTokenInvalid);
                }
                let name = id.to_owned();
                let denied = |denial| Error::LoginDenied { user: name.clone(), denial };
                let permissions = accounts.admit(id, now()).map_err(denied)?;
                Ok(Caller::User { name, permissions, session: None, forwarded: false })
            }
            Credential::Ticket(text) => {
                let (ticket, permissions) =
                    self.sessions.verify(text, Purpose::Api).await?.ok_or(Error::TicketInvalid)?;
                if let Some(token) = headers.get(CSRF_HEADER) {
                    let key = self.sessions.key().await?;
                    if !key.is_csrf_token(token.to_str().unwrap_or_default(), &ticket.user, now()) {
                        return Err(Error::CsrfTokenInvalid);
                    }
                }
                Ok(ticket_holder((ticket, permissions)))
            }
        }
    }

    async fn token_holder(&self, text: &str) -> Result<Caller, Error> {
        let token = text.parse::<JoinToken>().map_err(|error| Error::TokenMalformed(error.to_string()))?;
        let id = token.id;
        let file = self.store.get(&id.path()).await?;
        let record = file.map(|file| TokenRecord::from_json(&file.content)).transpose();
        let record = record.map_err(|error| Error::TokenRecord { id, error })?;
        let record = record.filter(|record| record.belongs_to(&token));
        if record.as_ref().is_some_and(|record| record.is_expired(SystemTime::now())) {
            return Err(Error::TokenExpired(id));
        }
        let is_authentic = record.is_some();
        let local = self.members.conf().await.map(|conf| conf.totem.cluster_name);
        if let Some(local) = local.filter(|local| *local != token.cluster) {
            return Err(Error::TokenForeignCluster { id, issued_for: token.cluster, local, is_authentic });
        }
        if !is_authentic {
            return Err(Error::TokenUnknown(id));
        }
        Ok(Caller::Token(id))
    }
}

/// The caller that has presented a verified ticket.
fn ticket_holder((ticket, permissions): (Ticket, Permissions)) -> Caller {
    Caller::User { name: ticket.user.clone(), permissions, session: Some(ticket), forwarded: false }
}

/// Accepts the owner of the socket and root.
fn local_user(uid: Option<u32>, owner: u32) -> Result<Caller, Error> {
    match uid {
        Some(uid) if uid == owner || uid == ROOT_UID => Ok(Caller::Local { uid }),
        uid => Err(Error::ForeignUser {
            owner,
            uid: uid.map_or_else(|| "unknown".to_owned(), |uid| uid.to_string()),
        }),
    }
}

/// The content of the `authorization` header; `None` if there is no such header.
fn credential(headers: &HeaderMap) -> Option<Result<Credential<'_>, Error>> {
    let value = headers.get(header::AUTHORIZATION)?;
    let credential = str::from_utf8(value.as_bytes()).ok().and_then(|text| {
        let (scheme, rest) = text.split_once([' ', '='])?;
        let rest = rest.trim();
        Some(match scheme.to_ascii_lowercase().as_str() {
            "pveapitoken" => Credential::ApiToken(rest),
            "pveauthcookie" => Credential::Ticket(rest),
            "bearer" if rest.starts_with("PVE:") => Credential::Ticket(rest),
            "bearer" if rest.contains('!') => Credential::ApiToken(rest.trim_start_matches("PVEAPIToken=")),
            "bearer" => Credential::JoinToken(rest),
            _ => return None,
        })
    });
    let expected = "'PVEAPIToken=USER@REALM!NAME=SECRET', 'PVEAuthCookie=<ticket>' or 'Bearer <join token>'";
    let malformed = || Error::TokenMalformed(format!("invalid authorization header: expected {expected}"));
    Some(credential.ok_or_else(malformed))
}

#[cfg(test)]
mod tests {
    use quorate_types::Reason;

    use super::*;

    fn headers(value: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())])
    }

    #[test]
    fn every_spelling_of_a_credential_is_found() {
        for (value, expected) in [
            ("Bearer abc", Credential::JoinToken("abc")),
            ("bearer abc", Credential::JoinToken("abc")),
            ("PVEAPIToken=a@pve!b=c", Credential::ApiToken("a@pve!b=c")),
            ("PVEAPIToken a@pve!b=c", Credential::ApiToken("a@pve!b=c")),
            ("Bearer a@pve!b=c", Credential::ApiToken("a@pve!b=c")),
            ("Bearer PVEAPIToken=a@pve!b=c", Credential::ApiToken("a@pve!b=c")),
            ("PVEAuthCookie=PVE:a@pve:1::b=", Credential::Ticket("PVE:a@pve:1::b=")),
            ("Bearer PVE:a@pve:1::b=", Credential::Ticket("PVE:a@pve:1::b=")),
        ] {
            assert!(credential(&headers(value)).unwrap().unwrap() == expected, "{value}");
        }
        assert!(credential(&HeaderMap::new()).is_none());
    }

    #[test]
    fn only_the_sockets_owner_and_root_are_the_operator() {
        assert_eq!(local_user(Some(1000), 1000).unwrap(), Caller::Local { uid: 1000 });
        assert_eq!(local_user(Some(0), 1000).unwrap(), Caller::Local { uid: 0 });
        for foreign in [Some(1001), None] {
            assert_eq!(local_user(foreign, 1000).unwrap_err().reason(), Some(Reason::ForeignUser));
        }
    }

    #[test]
    fn another_scheme_is_rejected_by_name() {
        for other in ["Basic abc", "Bearer", ""] {
            let error = credential(&headers(other)).unwrap().err().unwrap();
            assert_eq!(error.reason(), Some(Reason::TokenMalformed), "{other}");
        }
    }
}
