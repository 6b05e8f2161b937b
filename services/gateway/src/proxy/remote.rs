//! Forwarding to another node's gateway, selected by the header `quorate-node`, so that any node manages the whole cluster.
//!
//! Both gateways check the method's rule. The second authenticates the first by its certificate and learns the user from
//! [`BEHALF_HEADER`], which it accepts from cluster members only.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, Instant},
};

use http::{HeaderMap, HeaderValue, Request, Response};
use parking_lot::Mutex;
use quorate_daemon::{client::DaemonChannel, rpc::client::NODE_HEADER};
use quorate_formats::access::Privileges;
use quorate_pki::{nodes, peer, validity};
use quorate_types::NodeName;
use tonic::{Code, Status, body::Body};
use tower::ServiceExt as _;

use super::local;
use crate::{
    auth::{Caller, elevation::Elevated, members::Members},
    authz::Rule,
    error::Error,
    node::LocalNode,
};

/// The header that names the user or API token of a forwarded call: `user alice@pve`.
pub const BEHALF_HEADER: &str = "quorate-behalf";
/// The role in that header for a user who gave the root password. Every release overwrites the header, so a client
/// cannot make a gateway send this role. A release that does not know it treats the user as an auditor.
const ELEVATED: &str = "elevated";

/// How long a channel is reused before the address and certificate are looked up again.
const CHANNEL_TTL: Duration = Duration::from_secs(30);
/// Timeout for connecting to another node, including the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Channels to the other nodes' gateways. Cheap to clone.
#[derive(Clone)]
pub struct Peers {
    node: Arc<LocalNode>,
    members: Members,
    channels: Arc<Mutex<BTreeMap<String, (Instant, DaemonChannel)>>>,
}

/// The node that a call's `quorate-node` header names.
///
/// # Errors
/// INVALID_ARGUMENT for an invalid name; PERMISSION_DENIED for a call that cannot be forwarded.
pub fn requested_node(
    headers: &HeaderMap,
    own: &NodeName,
    rule: Rule,
    caller: &Caller,
) -> Result<Option<NodeName>, Error> {
    let Some(value) = headers.get(NODE_HEADER) else { return Ok(None) };
    let name = value.to_str().unwrap_or_default().parse::<NodeName>();
    let name = name.map_err(|error| Error::invalid_field(NODE_HEADER, error.to_string()))?;
    let is_forwardable = matches!(
        rule,
        Rule::Read
            | Rule::Manage
            | Rule::ManageOrJoinToken
            | Rule::LocalOrNodeCertificate
            | Rule::AnyAuthenticated
    );
    if name == *own || (caller.originates_here() && is_forwardable) {
        return Ok(Some(name));
    }
    Err(Error::NotForwardable(name))
}

/// The user or API token on whose behalf another gateway calls, and whether its session is read-only.
#[must_use]
pub fn on_behalf(headers: &HeaderMap) -> Option<(String, bool)> {
    let (role, name) = str::from_utf8(headers.get(BEHALF_HEADER)?.as_bytes()).ok()?.split_once(' ')?;
    // An unknown role gets the least privilege.
    Some((name.to_owned(), !matches!(role, "administrator" | "user" | ELEVATED)))
}

/// Whether these headers indicate that another gateway has verified the user's root password.
pub(crate) fn is_elevated(headers: &HeaderMap) -> bool {
    let behalf =
        headers.get(BEHALF_HEADER).and_then(|value| str::from_utf8(value.as_bytes()).ok()?.split_once(' '));
    behalf.is_some_and(|(role, _)| role == ELEVATED)
}

/// The value of [`BEHALF_HEADER`] for a user.
fn behalf(caller: &Caller, is_elevated: bool) -> Option<HeaderValue> {
    let Caller::User { name, permissions, .. } = caller else { return None };
    let role = match (permissions.is_capped(), permissions.everywhere() == Privileges::ALL) {
        (true, _) => "auditor",
        (false, _) if is_elevated => ELEVATED,
        (false, true) => "administrator",
        (false, false) => "user",
    };
    HeaderValue::from_bytes(format!("{role} {name}").as_bytes()).ok()
}

impl Peers {
    /// The nodes of this node's cluster.
    #[must_use]
    pub fn new(node: Arc<LocalNode>, members: Members) -> Self {
        Self { node, members, channels: Arc::default() }
    }

    /// Forwards a call to another node's gateway. A failure is returned as a gRPC response.
    pub async fn forward(&self, node: &NodeName, request: Request<Body>, caller: &Caller) -> Response<Body> {
        match self.try_forward(node, request, caller).await {
            Ok(response) => response,
            Err(error) => Status::from(self.diagnose(node, error).await).into_http(),
        }
    }

    /// Replaces the cause of a failed connection if that is a wrong clock.
    async fn diagnose(&self, node: &NodeName, error: Error) -> Error {
        if !matches!(error, Error::NodeUnreachable { .. }) {
            return error;
        }
        let Some(address) = nodes::gateway_address(&self.node.store, node.as_str()).await else {
            return error;
        };
        let fault = validity::diagnose_member(&self.node.identity.current(), &address).await;
        fault.map_or(error, |fault| unreachable(node, &fault.to_string()))
    }

    async fn try_forward(
        &self,
        node: &NodeName,
        request: Request<Body>,
        caller: &Caller,
    ) -> Result<Response<Body>, Error> {
        let is_elevated = request.extensions().get::<Elevated>().is_some();
        let mut request = local::prepare(request, "");
        let headers = request.headers_mut();
        // The other gateway must see a call from a member, not from a browser.
        for name in [NODE_HEADER, BEHALF_HEADER, "origin", "sec-fetch-site"] {
            headers.remove(name);
        }
        if matches!(caller, Caller::User { .. }) {
            // Without the header the other gateway would grant the call this node's own, higher privileges.
            let behalf = behalf(caller, is_elevated)
                .ok_or_else(|| Error::Internal("the user name is not a valid header value".into()))?;
            headers.insert(BEHALF_HEADER, behalf);
        }
        let channel = self.channel(node).await?;
        channel.oneshot(request).await.map_err(|error| {
            self.channels.lock().remove(node.as_str());
            let cause = Status::from_error(error);
            match cause.code() {
                Code::DeadlineExceeded => Error::Upstream(cause),
                _ => unreachable(node, cause.message()),
            }
        })
    }

    async fn channel(&self, node: &NodeName) -> Result<DaemonChannel, Error> {
        let channels = || self.channels.lock();
        channels().retain(|_, (since, _)| since.elapsed() < CHANNEL_TTL);
        if let Some((_, channel)) = channels().get(node.as_str()) {
            return Ok(channel.clone());
        }
        let channel = self.connect(node).await?;
        channels().insert(node.to_string(), (Instant::now(), channel.clone()));
        Ok(channel)
    }

    async fn connect(&self, node: &NodeName) -> Result<DaemonChannel, Error> {
        let conf = self.members.conf().await;
        let listed = conf
            .as_ref()
            .and_then(|conf| conf.node_named(node.as_str()))
            .ok_or_else(|| Error::NodeUnknown(node.clone()))?;
        let published = nodes::gateway_address(&self.node.store, node.as_str()).await;
        let link = listed.addresses.values().next().map(String::as_str);
        let certificate = nodes::certificate(&self.node.store, node.as_str()).await;
        let identity = self.node.identity.current();
        let connected =
            peer::connect_to_member(&identity, published, link, certificate, CONNECT_TIMEOUT).await;
        connected.map_err(|cause| unreachable(node, &cause))
    }
}

fn unreachable(node: &NodeName, cause: &str) -> Error {
    Error::NodeUnreachable {
        node: node.clone(),
        cause: quorate_client::unavailable::readable(cause).to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderName;
    use quorate_formats::access::Permissions;
    use quorate_types::Reason;

    use super::*;

    fn user(permissions: Permissions) -> Caller {
        Caller::User { name: "alice@pve".into(), permissions, session: None, forwarded: false }
    }

    fn requested_by(caller: &Caller, rule: Rule, node: &'static str) -> Result<Option<NodeName>, Error> {
        let headers = HeaderMap::from_iter([(HeaderName::from_static(NODE_HEADER), node.parse().unwrap())]);
        requested_node(&headers, &"hp1".parse().unwrap(), rule, caller)
    }

    #[test]
    fn calls_of_users_are_forwarded_and_calls_of_nodes_are_not() {
        let (operator, node) = (Caller::Local { uid: 0 }, Caller::Node { name: "hp3".parse().unwrap() });
        assert_eq!(requested_by(&operator, Rule::Read, "hp2").unwrap(), Some("hp2".parse().unwrap()));
        assert_eq!(requested_by(&operator, Rule::Local, "hp1").unwrap(), Some("hp1".parse().unwrap()));
        assert!(requested_by(&user(Permissions::none()), Rule::Read, "hp2").is_ok());
        assert!(requested_by(&operator, Rule::ManageOrJoinToken, "hp2").is_ok());
        for (caller, rule) in
            [(&node, Rule::Read), (&operator, Rule::Local), (&user(Permissions::none()), Rule::Session)]
        {
            assert_eq!(requested_by(caller, rule, "hp2").unwrap_err().reason(), Some(Reason::NotPassedOn));
        }
        assert_eq!(
            requested_by(&operator, Rule::Read, "no name!").unwrap_err().code(),
            Code::InvalidArgument
        );
    }

    #[test]
    fn the_behalf_header_carries_the_user_and_the_role() {
        let parse = |text: &str| {
            let name = HeaderName::from_static(BEHALF_HEADER);
            on_behalf(&HeaderMap::from_iter([(name, text.parse().unwrap())]))
        };
        let alice = |is_capped| Some(("alice@pve".to_owned(), is_capped));
        for (permissions, header, is_capped) in [
            (Permissions::unrestricted(), "administrator alice@pve", false),
            (Permissions::unrestricted().capped(), "auditor alice@pve", true),
            (Permissions::none(), "user alice@pve", false),
        ] {
            assert_eq!(behalf(&user(permissions), false).unwrap(), header);
            assert_eq!(parse(header), alice(is_capped));
        }
        assert_eq!(parse("emperor alice@pve"), alice(true), "an unknown role is read-only");
        assert_eq!(on_behalf(&HeaderMap::new()), None);
    }
}
