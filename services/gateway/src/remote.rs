//! Calls for another node: with the header `quorate-node`, a call goes to that node's gateway, and any node manages the whole
//! cluster.
//!
//! Both gateways look at the rule. The second one knows the first by its certificate, and who makes the call by the
//! first one's word, which it takes from nodes alone.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use http::{HeaderMap, HeaderValue, Request, Response};
use quorate_daemon::{client::DaemonChannel, rpc::client::NODE_HEADER, status};
use quorate_pki::{paths, peer};
use quorate_types::NodeName;
use tonic::{Code, Status, body::Body};
use tower::ServiceExt as _;

use crate::{
    auth::{Caller, Role, Rule},
    node::LocalNode,
    roster::Roster,
    route,
    web::old_nodes,
};

/// Header in which a gateway tells another one for which user it calls: `administrator alice@pve`.
pub const BEHALF_HEADER: &str = "quorate-behalf";

/// How long a connection is used for further calls: then address and certificate are looked up again.
const KNOWN: Duration = Duration::from_secs(30);
/// Timeout for connecting to another node, including the TLS handshake.
const DIAL: Duration = Duration::from_secs(5);

/// The ways to the other nodes' gateways. Cheap to clone.
#[derive(Clone)]
pub struct Nodes {
    node: Arc<LocalNode>,
    roster: Roster,
    known: Arc<Mutex<BTreeMap<String, (Instant, DaemonChannel)>>>,
}

/// The node for which a call says that it is.
///
/// # Errors
/// INVALID_ARGUMENT for what is no name; PERMISSION_DENIED for a call that cannot be passed on.
pub fn wanted(
    headers: &HeaderMap,
    own: &NodeName,
    rule: Rule,
    caller: &Caller,
) -> Result<Option<NodeName>, Status> {
    let Some(value) = headers.get(NODE_HEADER) else { return Ok(None) };
    let name = value.to_str().unwrap_or_default().parse::<NodeName>();
    let name = name.map_err(|error| status::invalid_field(NODE_HEADER, error.to_string()))?;
    if name == *own {
        return Ok(Some(name));
    }
    let by_people = matches!(caller, Caller::Local { .. } | Caller::User { .. });
    let for_any_node =
        matches!(rule, Rule::Read | Rule::Manage | Rule::LocalOrNodeCertificate | Rule::AnyAuthenticated);
    if by_people && for_any_node {
        return Ok(Some(name));
    }
    let message = format!("this call is not passed on to another node; make it on '{name}' itself");
    Err(status::error(Code::PermissionDenied, "NOT_PASSED_ON", message, [("node", name)]))
}

/// The user for whom another node's gateway calls, if it says so.
#[must_use]
pub fn on_behalf(headers: &HeaderMap) -> Option<Caller> {
    let (role, name) = headers.get(BEHALF_HEADER)?.to_str().ok()?.split_once(' ')?;
    // Whatever is not understood may change nothing.
    let role = if role == "administrator" { Role::Administrator } else { Role::Auditor };
    Some(Caller::User { name: name.to_owned(), role, session: None })
}

fn behalf(caller: &Caller) -> Option<HeaderValue> {
    let Caller::User { name, role, .. } = caller else { return None };
    let role = if *role == Role::Administrator { "administrator" } else { "auditor" };
    HeaderValue::from_str(&format!("{role} {name}")).ok()
}

impl Nodes {
    /// The nodes of this node's cluster.
    #[must_use]
    pub fn new(node: Arc<LocalNode>, roster: Roster) -> Self {
        Self { node, roster, known: Arc::default() }
    }

    /// This node's name.
    #[must_use]
    pub fn own(&self) -> &NodeName {
        &self.node.name
    }

    /// Passes a call on to another node's gateway and its answer back. What fails becomes a gRPC status.
    pub async fn forward(&self, node: &NodeName, request: Request<Body>, caller: &Caller) -> Response<Body> {
        match self.try_forward(node, request, caller).await {
            Ok(answer) => answer,
            Err(status) => status.into_http(),
        }
    }

    async fn try_forward(
        &self,
        node: &NodeName,
        request: Request<Body>,
        caller: &Caller,
    ) -> Result<Response<Body>, Status> {
        let mut request = route::prepare(request, "");
        let headers = request.headers_mut();
        // A browser called this gateway; to the other one a gateway calls.
        for ours in [NODE_HEADER, BEHALF_HEADER, "origin", "sec-fetch-site"] {
            headers.remove(ours);
        }
        if matches!(caller, Caller::User { .. }) {
            // Without the user's name the other gateway would take the call for this node's own, which may do more.
            let behalf = behalf(caller).ok_or_else(|| Status::internal("the user's name is no header"))?;
            headers.insert(BEHALF_HEADER, behalf);
        }
        let channel = self.channel(node).await?;
        if old_nodes::needs_allow_list(caller, request.uri().path()) {
            old_nodes::check_target(node, channel.clone()).await.inspect_err(|_| self.forget(node))?;
        }
        channel.oneshot(request).await.map_err(|error| {
            self.forget(node);
            let why = Status::from_error(error);
            match why.code() {
                Code::DeadlineExceeded => why,
                _ => unreachable(node, why.message()),
            }
        })
    }

    async fn channel(&self, node: &NodeName) -> Result<DaemonChannel, Status> {
        let known = || self.known.lock().unwrap_or_else(PoisonError::into_inner);
        known().retain(|_, (since, _)| since.elapsed() < KNOWN);
        if let Some((_, channel)) = known().get(node.as_str()) {
            return Ok(channel.clone());
        }
        let channel = self.connect(node).await?;
        known().insert(node.to_string(), (Instant::now(), channel.clone()));
        Ok(channel)
    }

    fn forget(&self, node: &NodeName) {
        self.known.lock().unwrap_or_else(PoisonError::into_inner).remove(node.as_str());
    }

    async fn connect(&self, node: &NodeName) -> Result<DaemonChannel, Status> {
        let conf = self.roster.conf().await;
        let listed = conf.as_ref().and_then(|conf| conf.node_named(node.as_str())).ok_or_else(|| {
            let message = format!("the cluster has no node '{node}'; 'pvecm nodes' shows those that it has");
            status::error(Code::NotFound, "NODE_UNKNOWN", message, [("node", node)])
        })?;
        let published = self.node.tree.read(&paths::gateway(node.as_str())).await.ok().flatten();
        let published =
            published.map(|file| file.text().trim().to_owned()).filter(|address| !address.is_empty());
        let link = listed.addresses.values().next().map(String::as_str);
        let connected = peer::connect_to_member(&self.node.identity.current(), published, link, DIAL).await;
        connected.map_err(|why| unreachable(node, &why))
    }
}

fn unreachable(node: &NodeName, why: &str) -> Status {
    let message = format!("node '{node}' cannot be reached: {why}");
    status::error(Code::Unavailable, "NODE_UNREACHABLE", message, [("node", node)])
}

#[cfg(test)]
mod tests {
    use http::HeaderName;

    use super::*;

    fn user(role: Role) -> Caller {
        Caller::User { name: "alice@pve".into(), role, session: None }
    }

    fn wanted_by(caller: &Caller, rule: Rule, node: &'static str) -> Result<Option<NodeName>, Status> {
        let headers = HeaderMap::from_iter([(HeaderName::from_static(NODE_HEADER), node.parse().unwrap())]);
        wanted(&headers, &"hp1".parse().unwrap(), rule, caller)
    }

    #[test]
    fn people_reach_other_nodes_and_nodes_do_not_send_each_other_around() {
        let (operator, node) = (Caller::Local { uid: 0 }, Caller::Node { name: "hp3".parse().unwrap() });
        assert_eq!(wanted_by(&operator, Rule::Read, "hp2").unwrap(), Some("hp2".parse().unwrap()));
        assert_eq!(wanted_by(&operator, Rule::Local, "hp1").unwrap(), Some("hp1".parse().unwrap()));
        assert!(wanted_by(&user(Role::Auditor), Rule::Read, "hp2").is_ok());
        for (caller, rule) in
            [(&node, Rule::Read), (&operator, Rule::Local), (&user(Role::Auditor), Rule::Session)]
        {
            let refused = wanted_by(caller, rule, "hp2").unwrap_err();
            assert_eq!(status::reason(&refused).unwrap().reason, "NOT_PASSED_ON");
        }
        assert_eq!(wanted_by(&operator, Rule::Read, "no name!").unwrap_err().code(), Code::InvalidArgument);
    }

    #[test]
    fn the_other_gateway_learns_for_whom_a_call_is() {
        let told = |text: &str| {
            let name = HeaderName::from_static(BEHALF_HEADER);
            on_behalf(&HeaderMap::from_iter([(name, text.parse().unwrap())]))
        };
        for role in [Role::Auditor, Role::Administrator] {
            assert_eq!(told(behalf(&user(role)).unwrap().to_str().unwrap()), Some(user(role)));
        }
        assert_eq!(told("emperor alice@pve"), Some(user(Role::Auditor)), "what is not known may do least");
        assert_eq!(on_behalf(&HeaderMap::new()), None);
    }
}
