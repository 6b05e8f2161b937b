//! Proving who calls: the user behind the Unix socket, the session, the certificate or the token of a remote call.

use std::time::SystemTime;

use http::{HeaderMap, header, request::Parts};
use quorate_daemon::status;
use quorate_pki::token::{JoinToken, RecordError, TokenRecord};
use quorate_types::Reason;
use tonic::{
    Code, Status,
    transport::server::{TcpConnectInfo, TlsConnectInfo, UdsConnectInfo},
};

use crate::{
    auth::Caller,
    remote,
    roster::Roster,
    tree::Tree,
    web::{
        old_nodes,
        origin::{self, Origin},
        sessions::Sessions,
        ticket::Purpose,
    },
};

const ROOT_UID: u32 = 0;

/// Finds out who calls.
#[derive(Clone)]
pub struct Identifier {
    socket_owner: u32,
    roster: Roster,
    tree: Tree,
    sessions: Sessions,
}

impl Identifier {
    /// Local callers must be `socket_owner` or root.
    #[must_use]
    pub fn new(socket_owner: u32, roster: Roster, tree: Tree, sessions: Sessions) -> Self {
        Self { socket_owner, roster, tree, sessions }
    }

    /// Who makes this call. A call that shows nothing is anonymous; one that shows something wrong fails.
    ///
    /// # Errors
    /// PERMISSION_DENIED for a foreign user, a worthless certificate or a page of somebody else, UNAUTHENTICATED for a token that
    /// is none, UNAVAILABLE if token or session cannot be checked at present.
    pub async fn identify(&self, call: &Parts) -> Result<Caller, Status> {
        if let Some(socket) = call.extensions.get::<UdsConnectInfo>() {
            let local = self.local(socket)?;
            return match bearer(&call.headers) {
                Some(token) => self.joiner(token).await,
                None => Ok(local),
            };
        }
        match origin::of(call) {
            Origin::Program => {}
            Origin::Page => return self.user(&call.headers).await,
            Origin::Elsewhere => return Err(foreign_page()),
        }
        if let Some(token) = bearer(&call.headers) {
            return self.joiner(token).await;
        }
        let tls = call.extensions.get::<TlsConnectInfo<TcpConnectInfo>>();
        match tls.and_then(TlsConnectInfo::peer_certs).and_then(|chain| chain.first().cloned()) {
            Some(certificate) => {
                let name = self.roster.node_of(&certificate).await?;
                let Some(mut user) = remote::on_behalf(&call.headers) else {
                    return Ok(Caller::Node { name });
                };
                old_nodes::check_forwarded_user(&self.sessions, &mut user).await?;
                Ok(user)
            }
            None => Ok(Caller::Anonymous),
        }
    }

    /// Whether the certificate of this call was replaced by a renewal, not by that of another node of the same name.
    pub async fn has_renewed_certificate(&self, call: &Parts) -> bool {
        let tls = call.extensions.get::<TlsConnectInfo<TcpConnectInfo>>();
        match tls.and_then(TlsConnectInfo::peer_certs).and_then(|chain| chain.first().cloned()) {
            Some(certificate) => self.roster.is_renewed(&certificate).await,
            None => false,
        }
    }

    /// Who has the session in the cookie. One that has ended is none: its page may log in again.
    async fn user(&self, headers: &HeaderMap) -> Result<Caller, Status> {
        let Some(text) = origin::ticket(headers) else { return Ok(Caller::Anonymous) };
        let session = self.sessions.of(text, Purpose::Session).await?;
        Ok(session.map_or(Caller::Anonymous, |(ticket, role)| Caller::User {
            name: ticket.user.clone(),
            role,
            session: Some(ticket),
        }))
    }

    fn local(&self, socket: &UdsConnectInfo) -> Result<Caller, Status> {
        local_user(socket.peer_cred.map(|peer| peer.uid()), self.socket_owner)
    }

    async fn joiner(&self, text: Result<&str, Status>) -> Result<Caller, Status> {
        let token: JoinToken =
            text?.parse().map_err(|error| refused("TOKEN_MALFORMED", format!("{error}"), ""))?;
        let id = token.id.to_string();
        let file = self.tree.read(&token.id.path()).await?;
        let Some(file) = file else { return Err(self.unknown(&token, &id).await) };
        let record = TokenRecord::from_json(&file.content).map_err(|error| {
            let (code, reason) = match error {
                RecordError::Invalid(_) => (Code::DataLoss, Reason::TokenRecordDamaged),
                RecordError::Newer(_) => (Code::FailedPrecondition, Reason::StateFormatNewer),
            };
            status::error(code, reason, error.to_string(), [("token_id", &id)])
        })?;
        let is_foreign =
            self.roster.conf().await.is_some_and(|conf| conf.totem.cluster_name != token.cluster);
        if is_foreign || !record.belongs_to(&token) {
            return Err(self.unknown(&token, &id).await);
        }
        if record.is_expired(SystemTime::now()) {
            let message = format!("join token {id} has expired; issue a new one on a member");
            return Err(refused("TOKEN_EXPIRED", message, &id));
        }
        Ok(Caller::Joiner(token.id))
    }

    async fn unknown(&self, token: &JoinToken, id: &str) -> Status {
        let ours = self.roster.conf().await.map(|conf| conf.totem.cluster_name);
        match ours {
            Some(ours) if ours != token.cluster => {
                let message = format!(
                    "the join token is for cluster '{}', this node is in cluster '{ours}'",
                    token.cluster
                );
                refused("TOKEN_FOREIGN_CLUSTER", message, id)
            }
            _ => {
                let message = format!(
                    "join token {id} is not known here: it was used, revoked or never issued; issue a new \
                     one on a member"
                );
                refused("TOKEN_UNKNOWN", message, id)
            }
        }
    }
}

/// The operator is whoever owns the socket, and root.
fn local_user(uid: Option<u32>, owner: u32) -> Result<Caller, Status> {
    match uid {
        Some(uid) if uid == owner || uid == ROOT_UID => Ok(Caller::Local { uid }),
        uid => {
            let uid = uid.map_or_else(|| "unknown".to_owned(), |uid| uid.to_string());
            let message = format!("this socket is for user {owner} and root; the call comes from user {uid}");
            Err(status::error(Code::PermissionDenied, "FOREIGN_USER", message, [("uid", uid)]))
        }
    }
}

fn foreign_page() -> Status {
    let message = "a browser may call this node from its own page alone";
    status::error(Code::PermissionDenied, "FOREIGN_ORIGIN", message, [("", ""); 0])
}

fn refused(reason: &'static str, message: String, id: &str) -> Status {
    status::error(Code::Unauthenticated, reason, message, [("token_id", id)])
}

/// The token in `authorization: Bearer <token>`; `None` if there is no such header.
fn bearer(headers: &HeaderMap) -> Option<Result<&str, Status>> {
    let value = headers.get(header::AUTHORIZATION)?;
    let token = value.to_str().ok().and_then(|text| {
        let (scheme, token) = text.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())
    });
    Some(token.ok_or_else(|| {
        let message = "the authorization header is not 'Bearer <join token>'".to_owned();
        refused("TOKEN_MALFORMED", message, "")
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(value: &'static str) -> HeaderMap {
        HeaderMap::from_iter([(header::AUTHORIZATION, value.parse().unwrap())])
    }

    #[test]
    fn a_bearer_token_is_found_in_either_case_of_the_scheme() {
        assert_eq!(bearer(&headers("Bearer abc")).unwrap().unwrap(), "abc");
        assert_eq!(bearer(&headers("bearer abc")).unwrap().unwrap(), "abc");
        assert!(bearer(&HeaderMap::new()).is_none());
    }

    #[test]
    fn only_the_sockets_owner_and_root_are_the_operator() {
        assert_eq!(local_user(Some(1000), 1000).unwrap(), Caller::Local { uid: 1000 });
        assert_eq!(local_user(Some(0), 1000).unwrap(), Caller::Local { uid: 0 });
        for foreign in [Some(1001), None] {
            let status = local_user(foreign, 1000).unwrap_err();
            assert_eq!(status::reason(&status).unwrap().reason, "FOREIGN_USER");
        }
    }

    #[test]
    fn another_scheme_is_refused_by_name() {
        for other in ["Basic abc", "Bearer", ""] {
            let status = bearer(&headers(other)).unwrap().unwrap_err();
            assert_eq!(status::reason(&status).unwrap().reason, "TOKEN_MALFORMED", "{other}");
        }
    }
}
