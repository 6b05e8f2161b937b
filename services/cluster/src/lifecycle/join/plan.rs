//! The local preconditions of a join: the token, this node's state and its addresses.

use std::time::SystemTime;

use quorate_daemon::scoped::ScopedIp;
use quorate_pki::{fingerprint::Fingerprint, peer, token::JoinToken};
use quorate_proto::gateway::v1::JoinClusterRequest;
use quorate_types::Reason;
use tonic::Code;

use crate::{
    LocalNode,
    checks::Checks,
    error::{Context as _, Error, Result},
    lifecycle::{address, create::check_standalone, disk_space, guests, readiness},
};

/// Guests that an error lists; the rest are counted.
const GUESTS_NAMED: usize = 10;

/// The validated request.
pub(super) struct Plan {
    /// The token.
    pub(super) token: JoinToken,
    /// Members to try, in order, as `host:port`.
    pub(super) members: Vec<String>,
    /// The pinned certificate.
    pub(super) trusted: Fingerprint,
    /// Requested node ID; 0 for the lowest free one.
    pub(super) node_id: u32,
    /// Requested votes.
    pub(super) votes: u32,
    /// This node's addresses, one per link.
    pub(super) addresses: Vec<ScopedIp>,
    /// The link number of each address.
    pub(super) links: Vec<u8>,
    /// Whether this node may replace an offline member of its name.
    pub(super) force: bool,
    /// Warnings for the final message.
    pub(super) warnings: Vec<String>,
}

/// Failed checks that make it impossible or pointless to contact a member.
const FATAL: [Reason; 6] = [
    Reason::AlreadyInCluster,
    Reason::DaemonUnavailable,
    Reason::TokenExpired,
    Reason::PeerAddressInvalid,
    Reason::NoMemberAddress,
    Reason::AddressUnresolvable,
];

/// Validates the request. Failed checks are returned, so that they are reported together with the member's.
///
/// # Errors
/// INVALID_ARGUMENT for a malformed token or fingerprint; FAILED_PRECONDITION with all failed checks if one is in [`FATAL`];
/// UNAVAILABLE if configd is down.
pub(super) async fn make(node: &LocalNode, request: JoinClusterRequest) -> Result<(Plan, Checks)> {
    let token = read_token(&request.token)?;
    let trusted = match request.fingerprint.as_str() {
        "" => token.fingerprint,
        text => text.parse().map_err(|why| Error::invalid_field("fingerprint", format!("{why}")))?,
    };
    let what = format!("cannot join cluster '{}'", token.cluster);
    let (mut checks, mut warnings) = (Checks::default(), Vec::new());
    check_expiry(&token, SystemTime::now(), &mut checks);
    check_standalone(node, &what, &mut checks).await?;
    readiness::check_daemons(&node.daemons, &mut checks).await;
    disk_space::check(&node.root, &mut checks);
    check_guests(node, &what, request.force, &mut checks, &mut warnings).await?;
    let links = address::link_numbers(&request.link_addresses);
    let addresses = address::resolve(&request.link_addresses, node.address, &mut checks, &mut warnings).await;
    let members = members(&request.address, &token);
    if let Some(port) = peer::impossible_port(&request.address) {
        let why = format!("'{}': invalid port {port}; expected 1 to 65535", request.address);
        checks.fail(Reason::PeerAddressInvalid, &request.address, why);
    }
    if members.is_empty() {
        checks.fail(
            Reason::NoMemberAddress,
            token.id,
            "the token lists no member; specify the address of one",
        );
    }
    if FATAL.iter().any(|reason| checks.has(*reason)) {
        std::mem::take(&mut checks).finish(&what)?;
    }
    if !node.timeouts.probe.is_zero() {
        address::check_name(node.name.as_str(), node.timeouts.probe, &mut warnings).await;
    }
    let votes = request.votes.unwrap_or(1);
    Ok((
        Plan {
            token,
            members,
            trusted,
            node_id: request.node_id,
            votes,
            addresses,
            links,
            force: request.force,
            warnings,
        },
        checks,
    ))
}

fn read_token(text: &str) -> Result<JoinToken> {
    text.parse().map_err(|why| {
        let message = format!("cannot join: {why}; nothing was changed");
        Error::new(Code::InvalidArgument, Reason::TokenMalformed, message)
    })
}

fn check_expiry(token: &JoinToken, now: SystemTime, checks: &mut Checks) {
    if token.is_expired(now) {
        let ago = quorate_daemon::clock::unix_seconds(now) - token.expires;
        let why = format!(
            "join token {} expired {} ago by this node's clock; issue a new one on a member",
            token.id,
            duration(ago)
        );
        checks.fail(Reason::TokenExpired, token.id, why);
    }
}

fn duration(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} minutes", seconds / 60),
        _ => format!("{} hours", seconds / 3600),
    }
}

/// The given address alone, so that a typo in it is reported; otherwise those in the token.
fn members(given: &str, token: &JoinToken) -> Vec<String> {
    if given.is_empty() { token.addresses.clone() } else { vec![peer::with_port(given)] }
}

async fn check_guests(
    node: &LocalNode,
    what: &str,
    force: bool,
    checks: &mut Checks,
    warnings: &mut Vec<String>,
) -> Result<()> {
    let entries = node.store.list_recursive("nodes").await;
    let entries = entries.context(format!("{what}: cannot read the config store"))?;
    let guests = guests::of(&entries);
    if guests.is_empty() {
        return Ok(());
    }
    let named = clusterd_base::abridged(guests.iter(), GUESTS_NAMED);
    if force {
        warnings.push(format!("the configs of guests {named} were archived with the previous config store"));
    } else {
        let why = format!(
            "this node has guests {named}; joining replaces its config store, and VMIDs may \
             collide: back them up and remove them, or use --force to archive their configs"
        );
        checks.fail(Reason::GuestsPresent, guests.len(), why);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_pki::token::{Secret, TokenId};

    use super::*;

    fn token() -> JoinToken {
        JoinToken {
            cluster: "demo".into(),
            addresses: vec!["10.0.0.1:8006".into(), "10.0.0.2:9006".into()],
            fingerprint: Fingerprint([0; 32]),
            id: TokenId([0; 8]),
            secret: Secret([0; 32]),
            expires: 1_000,
        }
    }

    #[test]
    fn the_given_address_is_tried_alone_else_the_tokens_in_order() {
        assert_eq!(members("", &token()), ["10.0.0.1:8006", "10.0.0.2:9006"]);
        assert_eq!(members("n7", &token()), ["n7:8006"]);
    }

    #[test]
    fn an_expired_token_says_since_when() {
        let mut checks = Checks::default();
        let now = SystemTime::UNIX_EPOCH + std::time::Duration::from_secs(1_600);
        check_expiry(&token(), now, &mut checks);
        let error = checks.finish("cannot join").unwrap_err();
        assert!(error.message().contains("expired 10 minutes ago"), "{}", error.message());
    }

    #[test]
    fn a_token_that_is_none_is_told_as_such() {
        let error = read_token("rubbish!").err().unwrap();
        assert!(error.is(Reason::TokenMalformed));
    }
}
