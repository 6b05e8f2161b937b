//! Issues, lists, revokes and consumes join tokens.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use quorate_client::ConfigStore;
use quorate_daemon::telemetry::chain;
use quorate_pki::token::{
    ADDRESSES_MAX, JoinToken, LIFETIME_DEFAULT, LIFETIME_MAX, Secret, TOKEN_DIRECTORY, TokenId, TokenRecord,
};
use quorate_proto::gateway::v1::{
    CreateTokenRequest, CreateTokenResponse, ListTokensResponse, RevokeTokenRequest, Token,
};
use quorate_types::{NodeName, Reason};
use tonic::Code;

use crate::{
    LocalNode,
    caller::Caller,
    corosync,
    error::{Context as _, Error, Result},
};

/// A token that the gateway has authenticated, with its record in the config store.
#[derive(Debug, Clone)]
pub struct PresentedToken {
    /// The token's ID.
    pub id: TokenId,
    /// The stored record.
    pub record: TokenRecord,
    /// Version of the record. Deleting that version consumes the token.
    pub version: u64,
}

/// Reads the record of a token that the gateway has authenticated. The secret itself never reaches clusterd.
///
/// # Errors
/// `TOKEN_UNKNOWN` if the token was consumed or revoked since; `TOKEN_RECORD_DAMAGED`; a config store error.
pub async fn load(store: &ConfigStore, id: TokenId) -> Result<PresentedToken> {
    let file = store.get(&id.path()).await?.ok_or_else(|| {
        let message = format!("join token {id} was used or revoked; issue a new one on a member");
        Error::new(Code::Unauthenticated, Reason::TokenUnknown, message).with("token_id", id)
    })?;
    let record = TokenRecord::from_json(&file.content).map_err(|error| {
        Error::new(Code::DataLoss, Reason::TokenRecordDamaged, chain(&error)).with("token_id", id)
    })?;
    Ok(PresentedToken { id, record, version: file.version })
}

fn already_used(id: TokenId) -> Error {
    let message = format!("join token {id} has already been used; issue a new one on a member");
    Error::precondition(Reason::TokenUsed, message).with("token_id", id)
}

/// Issues a single-use token, and deletes expired ones.
///
/// # Errors
/// INVALID_ARGUMENT for an invalid lifetime or node name; FAILED_PRECONDITION, reason
/// `NOT_IN_CLUSTER` or `NOT_QUORATE`.
pub async fn create(node: &LocalNode, request: CreateTokenRequest) -> Result<CreateTokenResponse> {
    let what = "cannot issue a join token";
    let lifetime = lifetime(request.lifetime)?;
    if !request.node_name.is_empty() {
        let checked = request.node_name.parse::<NodeName>();
        checked.map_err(|why| Error::invalid_field("node_name", why.to_string()))?;
    }
    let current = corosync::read(node, what).await?;
    let Some(fingerprint) = node.identity.current().ca_fingerprint() else {
        return Err(corosync::not_in_cluster(&node.root, what));
    };
    node.require_address(what)?;
    node.require_quorum(what).await?;
    clear_expired(&node.store).await;
    let expires = SystemTime::now() + lifetime;
    let token = JoinToken {
        cluster: current.conf.totem.cluster_name.clone(),
        addresses: gateways(node, &current.conf).await,
        fingerprint,
        id: TokenId::random(),
        secret: Secret::random(),
        expires: quorate_daemon::clock::unix_seconds(expires),
    };
    let record = TokenRecord::of(&token, &request.node_name, node.name.as_str());
    let stored = node.store.put(&token.id.path(), record.to_json(), Some(0)).await;
    stored.context(what)?;
    tracing::info!(token_id = %token.id, expires = token.expires, node = request.node_name, "join token issued");
    Ok(CreateTokenResponse {
        token: token.to_string(),
        token_id: token.id.to_string(),
        expires: Some(timestamp(token.expires)),
    })
}

fn lifetime(asked: Option<prost_types::Duration>) -> Result<Duration> {
    let Some(asked) = asked else { return Ok(LIFETIME_DEFAULT) };
    let asked = Duration::try_from(asked).unwrap_or_default();
    if asked < Duration::from_secs(1) || asked > LIFETIME_MAX {
        let hours = LIFETIME_MAX.as_secs() / 3600;
        return Err(Error::invalid_field("lifetime", format!("must be from 1 second to {hours} hours")));
    }
    Ok(asked)
}

/// The cluster's gateway addresses, this node's first.
pub(super) async fn gateways(node: &LocalNode, conf: &corosync_conf::ClusterConf) -> Vec<String> {
    let mut addresses = vec![node.gateway()];
    for other in conf.nodes.iter().filter(|other| other.name != node.name) {
        if addresses.len() == ADDRESSES_MAX {
            break;
        }
        addresses.extend(node.gateway_of(other.name.as_str()).await);
    }
    addresses
}

async fn stored(store: &ConfigStore) -> Result<Vec<PresentedToken>> {
    let mut found = Vec::new();
    for entry in store.list_recursive(TOKEN_DIRECTORY).await? {
        let Some(id) = entry.path.rsplit('/').next().and_then(|name| name.parse().ok()) else { continue };
        let Some(file) = store.get(&entry.path).await? else { continue };
        match TokenRecord::from_json(&file.content) {
            Ok(record) => found.push(PresentedToken { id, record, version: file.version }),
            Err(error) => {
                tracing::warn!(path = entry.path, error = chain(&error), "invalid join token record");
            }
        }
    }
    Ok(found)
}

/// Best effort; the next call retries.
async fn clear_expired(store: &ConfigStore) {
    let now = SystemTime::now();
    for token in stored(store).await.unwrap_or_default().into_iter().filter(|t| t.record.is_expired(now)) {
        if let Err(error) = store.delete(&token.id.path(), Some(token.version)).await {
            tracing::debug!(token_id = %token.id, code = ?error.status().code(), "cannot delete an expired token");
        }
    }
}

/// The valid tokens, sorted by expiry.
///
/// # Errors
/// A config store error.
pub async fn list(node: &LocalNode) -> Result<ListTokensResponse> {
    let now = SystemTime::now();
    let mut tokens = stored(&node.store).await.context("cannot list the join tokens")?;
    tokens.retain(|token| !token.record.is_expired(now));
    tokens.sort_by_key(|token| (token.record.expires, token.id));
    let tokens = tokens
        .into_iter()
        .map(|PresentedToken { id, record, .. }| Token {
            token_id: id.to_string(),
            expires: Some(timestamp(record.expires)),
            node_name: record.node_name,
            issued_by: record.issued_by,
        })
        .collect();
    Ok(ListTokensResponse { tokens })
}

/// Revokes a token.
///
/// # Errors
/// INVALID_ARGUMENT for a malformed ID; `PERMISSION_DENIED`; `TOKEN_UNKNOWN`; a config store error.
pub async fn revoke(node: &LocalNode, caller: &Caller, request: &RevokeTokenRequest) -> Result<()> {
    let id = request.token_id.parse::<TokenId>();
    let id = id.map_err(|_| Error::invalid_field("token_id", "invalid token ID: expected 16 hex digits"))?;
    let what = format!("cannot revoke join token {id}");
    check_revoker(caller, id).context(&what)?;
    if node.store.delete(&id.path(), None).await.context(&what)? {
        tracing::info!(token_id = %id, "join token revoked");
        return Ok(());
    }
    let message = format!("{what}: there is no such token; 'pvecm token list' shows the valid ones");
    Err(Error::new(Code::NotFound, Reason::TokenUnknown, message).with("token_id", id))
}

/// The gateway also admits the holder of any token.
fn check_revoker(caller: &Caller, id: TokenId) -> Result<()> {
    if matches!(caller, Caller::Token(own) if *own != id) {
        let message = "a join token can revoke only itself; run 'pvecm token revoke' on a member";
        return Err(Error::new(Code::PermissionDenied, Reason::PermissionDenied, message));
    }
    Ok(())
}

/// Consumes a token by compare-and-delete, so that only one of two concurrent callers succeeds.
///
/// # Errors
/// `TOKEN_USED`; a config store error.
pub async fn consume(store: &ConfigStore, what: &str, presented: &PresentedToken) -> Result<()> {
    match store.delete(&presented.id.path(), Some(presented.version)).await {
        Ok(true) => Ok(()),
        Err(error) if !error.is_conflict() => Err(error).context(what),
        Ok(false) | Err(_) => Err(already_used(presented.id).context(what)),
    }
}

/// Restores a consumed token after a failed admission. Returns whether that succeeded.
pub async fn restore(store: &ConfigStore, presented: &PresentedToken) -> bool {
    store.put(&presented.id.path(), presented.record.to_json(), Some(0)).await.is_ok()
}

/// Converts Unix seconds to a protobuf timestamp.
#[must_use]
pub fn timestamp(seconds: u64) -> prost_types::Timestamp {
    prost_types::Timestamp::from(UNIX_EPOCH + Duration::from_secs(seconds.min(u64::from(u32::MAX) * 2)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn duration(seconds: i64) -> Option<prost_types::Duration> {
        Some(prost_types::Duration { seconds, nanos: 0 })
    }

    #[test]
    fn a_token_revokes_only_itself() {
        let (own, other) = (TokenId([1; 8]), TokenId([2; 8]));
        assert!(check_revoker(&Caller::Token(own), own).is_ok());
        assert_eq!(check_revoker(&Caller::Token(own), other).unwrap_err().code(), Code::PermissionDenied);
        assert!(check_revoker(&Caller::Local { uid: Some(0) }, other).is_ok());
    }

    #[test]
    fn a_lifetime_is_an_hour_by_default_and_a_day_at_most() {
        assert_eq!(lifetime(None).unwrap(), LIFETIME_DEFAULT);
        assert_eq!(lifetime(duration(86_400)).unwrap(), LIFETIME_MAX);
        for bad in [0, -1, 86_401, i64::MAX] {
            assert_eq!(lifetime(duration(bad)).unwrap_err().code(), Code::InvalidArgument, "{bad}");
        }
    }
}
