//! Authentication by Unix socket credentials, session cookie, client certificate or join token.

use std::time::SystemTime;

use http::{HeaderMap, header, request::Parts};
use quorate_client::ConfigStore;
use quorate_pki::token::{JoinToken, TokenRecord};
use tonic::transport::server::{TcpConnectInfo, TlsConnectInfo, UdsConnectInfo};

use super::{Caller, compat, members::Members, sessions::Sessions, ticket::Purpose};
use crate::{
    error::Error,
    proxy::remote,
    web::origin::{self, Origin},
};

const ROOT_UID: u32 = 0;

/// Determines the caller of a request.
#[derive(Clone)]
pub struct Authenticator {
    socket_owner: u32,
    members: Members,
    store: ConfigStore,
    sessions: Sessions,
}

impl Authenticator {
    /// Local callers must be `socket_owner` or root.
    #[must_use]
    pub fn new(socket_owner: u32, members: Members, store: ConfigStore, sessions: Sessions) -> Self {
        Self { socket_owner, members, store, sessions }
    }

    /// The caller of a request. A request without credentials is anonymous; one with invalid credentials fails.
    ///
    /// # Errors
    /// PERMISSION_DENIED for another local user, a revoked certificate or a cross-origin request; UNAUTHENTICATED for an
    /// invalid token; UNAVAILABLE if a token or session cannot be checked now.
    pub async fn authenticate(&self, call: &Parts) -> Result<Caller, Error> {
        if let Some(socket) = call.extensions.get::<UdsConnectInfo>() {
            let local = self.local(socket)?;
            return match bearer(&call.headers) {
                Some(token) => self.token_holder(token).await,
                None => Ok(local),
            };
        }
        match origin::of(call) {
            Origin::NonBrowser => {}
            Origin::SameOrigin => return self.user(&call.headers).await,
            Origin::CrossOrigin => return Err(Error::ForeignOrigin),
        }
        if let Some(token) = bearer(&call.headers) {
            return self.token_holder(token).await;
        }
        let tls = call.extensions.get::<TlsConnectInfo<TcpConnectInfo>>();
        match tls.and_then(TlsConnectInfo::peer_certs).and_then(|chain| chain.first().cloned()) {
            Some(certificate) => {
                let name = self.members.verify_certificate(&certificate).await?;
                let Some(mut user) = remote::on_behalf(&call.headers) else {
                    return Ok(Caller::Node { name });
                };
                compat::check_forwarded_user(&self.sessions, &mut user).await?;
                Ok(user)
            }
            None => Ok(Caller::Anonymous),
        }
    }

    /// Whether the certificate of this call was replaced by a renewal, not by that of another node of the same name.
    pub async fn has_renewed_certificate(&self, call: &Parts) -> bool {
        let tls = call.extensions.get::<TlsConnectInfo<TcpConnectInfo>>();
        match tls.and_then(TlsConnectInfo::peer_certs).and_then(|chain| chain.first().cloned()) {
            Some(certificate) => self.members.is_renewed(&certificate).await,
            None => false,
        }
    }

    /// The user of the session cookie. An expired or revoked session counts as anonymous, so that the browser can log in
    /// again.
    async fn user(&self, headers: &HeaderMap) -> Result<Caller, Error> {
        let Some(text) = origin::ticket(headers) else { return Ok(Caller::Anonymous) };
        let session = self.sessions.verify(text, Purpose::Session).await?;
        Ok(session.map_or(Caller::Anonymous, |(ticket, role)| Caller::User {
            name: ticket.user.clone(),
            role,
            session: Some(ticket),
        }))
    }

    fn local(&self, socket: &UdsConnectInfo) -> Result<Caller, Error> {
        local_user(socket.peer_cred.map(|peer| peer.uid()), self.socket_owner)
    }

    async fn token_holder(&self, text: Result<&str, Error>) -> Result<Caller, Error> {
        let token = text?.parse::<JoinToken>().map_err(|error| Error::TokenMalformed(error.to_string()))?;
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

/// The token in `authorization: Bearer <token>`; `None` if there is no such header.
fn bearer(headers: &HeaderMap) -> Option<Result<&str, Error>> {
    let value = headers.get(header::AUTHORIZATION)?;
    let token = value.to_str().ok().and_then(|text| {
        let (scheme, token) = text.split_once(' ')?;
        scheme.eq_ignore_ascii_case("bearer").then_some(token.trim())
    });
    Some(token.ok_or_else(|| {
        Error::TokenMalformed("invalid authorization header: expected 'Bearer <join token>'".to_owned())
    }))
}

#[cfg(test)]
mod tests {
    use quorate_types::Reason;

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
            assert_eq!(local_user(foreign, 1000).unwrap_err().reason(), Some(Reason::ForeignUser));
        }
    }

    #[test]
    fn another_scheme_is_refused_by_name() {
        for other in ["Basic abc", "Bearer", ""] {
            let error = bearer(&headers(other)).unwrap().unwrap_err();
            assert_eq!(error.reason(), Some(Reason::TokenMalformed), "{other}");
        }
    }
}
