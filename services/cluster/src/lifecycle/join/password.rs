//! Joining side of a join by password: fetches a member's fingerprint, and exchanges its root password for a join token.

use quorate_daemon::{
    client::{DaemonChannel, deadline},
    telemetry::chain,
};
use quorate_pki::{
    fingerprint::Fingerprint,
    peer::{self, DialError},
    tls,
    token::JoinToken,
};
use quorate_proto::gateway::v1::{
    JoinClusterRequest, RequestJoinTokenRequest, RevokeTokenRequest,
    access_service_client::AccessServiceClient, cluster_service_client::ClusterServiceClient,
};
use quorate_types::Reason;

use crate::{
    LocalNode,
    error::{Error, Result},
};

const WHAT: &str = "cannot join";

/// The fingerprint of the certificate at `address`, unverified.
///
/// # Errors
/// UNAVAILABLE if there is no gateway.
pub async fn fingerprint(node: &LocalNode, address: &str) -> Result<Fingerprint> {
    // No certificate has this fingerprint, so the handshake is aborted once the server has presented its own.
    let config = tls::client_config(Fingerprint([0; 32]), None);
    let config = config.map_err(|error| Error::internal(chain(&error)))?;
    match peer::connect(&peer::with_port(address), config, node.timeouts.dial).await {
        Err(DialError::OtherCluster { mismatch, .. }) => Ok(mismatch.server),
        Err(error) => Err(Error::from_dial_errors(WHAT, &[error])),
        Ok(_) => Err(Error::internal("a certificate matched the empty fingerprint")),
    }
}

/// A token that was issued for a password, with the connection to its issuer.
pub(super) struct IssuedToken {
    token: JoinToken,
    member: DaemonChannel,
}

impl IssuedToken {
    /// Best effort: the token may have been consumed, and expires within minutes.
    pub(super) async fn revoke(self, node: &LocalNode) {
        let message = RevokeTokenRequest { token_id: self.token.id.to_string() };
        let request = super::with_token(&self.token, message, node.timeouts.dial);
        if let Err(status) = ClusterServiceClient::new(self.member).revoke_token(request).await {
            tracing::info!(token_id = %self.token.id, reason = status.message(), "the join token was not revoked");
        }
    }
}

/// Replaces the request's root password, if it has one, with a token.
///
/// # Errors
/// INVALID_ARGUMENT without a fingerprint; `FINGERPRINT_MISMATCH` or the member's error.
pub(super) async fn exchange(
    node: &LocalNode,
    request: &mut JoinClusterRequest,
) -> Result<Option<IssuedToken>> {
    let root_password = std::mem::take(&mut request.root_password);
    if root_password.is_empty() {
        return Ok(None);
    }
    if !request.token.is_empty() {
        return Err(Error::invalid_field("root_password", "cannot be combined with a token"));
    }
    let trusted = request.fingerprint.parse::<Fingerprint>();
    let trusted = trusted.map_err(|why| Error::invalid_field("fingerprint", why.to_string()))?;
    let config = tls::client_config(trusted, None).map_err(|error| Error::internal(chain(&error)))?;
    let address = peer::with_port(&request.address);
    let channel = peer::connect(&address, config, node.timeouts.dial).await.map_err(not_connected)?;
    let second_factor = std::mem::take(&mut request.second_factor);
    let message = RequestJoinTokenRequest { root_password, node_name: node.name.to_string(), second_factor };
    let mut member = AccessServiceClient::new(channel.clone());
    request.token = match member.request_join_token(deadline(message, node.timeouts.member)).await {
        Ok(response) => response.into_inner().token,
        Err(status) => return Err(Error::from(status).context(format!("{WHAT} through {address}"))),
    };
    Ok(request.token.parse().ok().map(|token| IssuedToken { token, member: channel }))
}

fn not_connected(error: DialError) -> Error {
    let DialError::OtherCluster { address, mismatch } = &error else {
        return Error::from_dial_errors(WHAT, &[error]);
    };
    let message = format!(
        "{WHAT}: the certificate of {address} has the fingerprint {}, expected {}; check the address and the \
         fingerprint; the password was not sent",
        mismatch.server, mismatch.expected
    );
    Error::precondition(Reason::FingerprintMismatch, message)
        .with("expected", mismatch.expected)
        .with("found", mismatch.server)
}
