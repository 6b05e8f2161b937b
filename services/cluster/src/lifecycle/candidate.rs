//! Validates a node that asks to join: its token, protocol version, clock, name, ID and addresses.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::{Duration, SystemTime},
};

use corosync_conf::ClusterConf;
use quorate_daemon::scoped::{self, ScopedIp};
use quorate_pki::paths;
use quorate_proto::gateway::v1::{AdmitNodeRequest, ProtocolVersions};
use quorate_types::{NodeId, NodeName, Protocols, Reason};

use super::{online, replace, tokens::PresentedToken};
use crate::{
    LocalNode,
    checks::Checks,
    corosync::{self, CurrentConf},
    error::{Context as _, Error, Result},
};

/// Largest accepted clock skew. The request's transit time counts as skew.
const CLOCK_SKEW_MAX: Duration = Duration::from_secs(30);

/// A node that asks to join.
#[derive(Debug, Clone)]
pub struct Candidate {
    /// Node name.
    pub name: NodeName,
    /// Requested node ID; `None` for the lowest free one.
    pub node_id: Option<NodeId>,
    /// One address per link.
    pub addresses: Vec<ScopedIp>,
    /// Their link numbers, if the request skips any. Otherwise they belong to the cluster's links in ascending order.
    pub links: Option<Vec<u8>>,
    /// Listen address of its gateway.
    pub gateway: SocketAddr,
    /// Whether it may replace an offline member of its name.
    pub replace: bool,
}

/// Cluster state that corosync.conf does not contain.
pub struct ClusterView {
    /// IDs of the ring's members.
    pub online: BTreeSet<u32>,
    /// Gateway addresses by node name.
    pub gateways: BTreeMap<String, String>,
    /// IDs of nodes that were admitted but not yet promoted, by name.
    pub joining: BTreeMap<String, u32>,
}

/// A candidate that passed all checks, with the state that it was checked against.
pub(super) struct Validated {
    pub(super) candidate: Candidate,
    pub(super) current: CurrentConf,
    pub(super) view: ClusterView,
    /// The ID to assign; `None` if none is free.
    pub(super) node_id: Option<NodeId>,
}

/// Runs all admission checks.
///
/// # Errors
/// As [`admit`](super::admit::admit).
pub(super) async fn validate(
    node: &LocalNode,
    what: &str,
    presented: &PresentedToken,
    request: &AdmitNodeRequest,
    received: SystemTime,
) -> Result<Validated> {
    let candidate = Candidate::from_request(request)?;
    let current = corosync::read(node, what).await?;
    let votes = node.require_quorum(what).await?;
    crate::copies::require_same(&node.store, &node.root, what, Some(candidate.name.as_str())).await?;
    let view = ClusterView {
        online: online(&votes),
        gateways: gateways(node, &current.conf).await,
        joining: joining(node, &candidate.name).await.context(what)?,
    };
    let mut checks = Checks::default();
    check_token(presented, &candidate, &mut checks);
    check_versions(node, request, &mut checks);
    check_clock(request, received, &mut checks);
    let node_id = check(&current.conf, &candidate, &view, &mut checks);
    if let Some(known) = replace::target(&current.conf, &candidate, &view) {
        replace::check_gone(node, known, &candidate, &view, &mut checks).await;
    }
    let floating = crate::floating::stored(node).await.context(what)?.map(|it| it.ips()).unwrap_or_default();
    for address in floating
        .iter()
        .filter(|ip| candidate.addresses.contains(&(**ip).into()) || candidate.gateway.ip() == **ip)
    {
        let why = format!("address {address} is the cluster's floating address; give this node another one");
        checks.fail(Reason::AddressTaken, address, why);
    }
    let marker = node.store.get(&paths::renaming(candidate.name.as_str())).await?;
    if let Some(old) = marker.and_then(|marker| current.conf.node_named(marker.text().trim())) {
        let why = format!("the member '{}' is being renamed to '{}'", old.name, candidate.name);
        checks.fail(Reason::NodeNameTaken, &candidate.name, why);
    }
    checks.finish(what)?;
    Ok(Validated { candidate, current, view, node_id })
}

impl Candidate {
    /// Parses a request.
    ///
    /// # Errors
    /// INVALID_ARGUMENT, naming the field.
    pub fn from_request(request: &AdmitNodeRequest) -> Result<Self> {
        let name = request.node_name.parse::<NodeName>();
        let name = name.map_err(|why| Error::invalid_field("node_name", why.to_string()))?;
        let named = &request.link_addresses;
        let links = named.iter().any(String::is_empty).then(|| super::address::link_numbers(named));
        let addresses: Result<Vec<ScopedIp>, _> =
            named.iter().filter(|a| !a.is_empty()).map(|a| a.parse()).collect();
        let addresses =
            addresses.map_err(|_| Error::invalid_field("link_addresses", "must be IP addresses"))?;
        if addresses.is_empty() {
            return Err(Error::invalid_field("link_addresses", "at least one address is required"));
        }
        let gateway = request.gateway_address.parse();
        let gateway = gateway
            .map_err(|_| Error::invalid_field("gateway_address", "must be an IP address and a port"))?;
        Ok(Self {
            name,
            node_id: NodeId::new(request.node_id).ok(),
            addresses,
            links,
            gateway,
            replace: request.replace,
        })
    }
}

fn check_token(presented: &PresentedToken, candidate: &Candidate, checks: &mut Checks) {
    let PresentedToken { id, record, .. } = presented;
    if !record.node_name.is_empty() && record.node_name != candidate.name.as_str() {
        let why = format!(
            "join token {id} is for node '{}', not for '{}'; issue a token for this node or for any node",
            record.node_name, candidate.name
        );
        checks.fail(Reason::TokenForeignNode, id, why);
    }
}

/// Without a common protocol version the replicas could never synchronize.
fn check_versions(node: &LocalNode, request: &AdmitNodeRequest, checks: &mut Checks) {
    // These announce the same protocol, but their replicas are below the config store's lowest level.
    if let software @ ("0.1.0" | "0.2.0") = request.software_version.as_str() {
        let why = format!(
            "the node runs version {software}, with which this cluster cannot synchronize; install the cluster's \
                 version on the node"
        );
        checks.fail(Reason::NodeOutdated, &request.node_name, why);
        return;
    }
    let described = request.protocol.unwrap_or(ProtocolVersions { oldest: 1, newest: 1 });
    let theirs = Protocols::new(described.oldest, described.newest);
    if theirs.is_some_and(|theirs| node.protocols.common(theirs).is_some()) {
        return;
    }
    let (ours, software) = (node.protocols, &request.software_version);
    let theirs = theirs.map_or_else(|| "none".to_owned(), |theirs| theirs.to_string());
    let why = format!(
        "the node (version {software}) supports protocol {theirs}, this cluster ({}) protocol {ours}; install the \
             cluster's version on the node, or upgrade the cluster first",
        env!("CARGO_PKG_VERSION")
    );
    checks
        .fail(Reason::VersionIncompatible, &request.node_name, why)
        .with("protocol", theirs)
        .with("protocol_of_cluster", ours);
}

/// Certificates and tokens have validity periods, so a node with a large skew would join but fail every TLS handshake.
fn check_clock(request: &AdmitNodeRequest, now: SystemTime, checks: &mut Checks) {
    if let Some(skew) = skew(request, now).filter(|skew| *skew > CLOCK_SKEW_MAX) {
        let why = format!(
            "the node's clock differs from this member's by {:.0} s (limit {} s); synchronize both with an NTP server",
            skew.as_secs_f64(),
            CLOCK_SKEW_MAX.as_secs()
        );
        checks.fail(Reason::ClockSkew, &request.node_name, why);
    }
}

/// Checks the candidate against the cluster configuration and returns the node ID to assign.
pub fn check(
    conf: &ClusterConf,
    candidate: &Candidate,
    view: &ClusterView,
    checks: &mut Checks,
) -> Option<NodeId> {
    let known = conf.node_named(candidate.name.as_str());
    // A node that was admitted but never promoted may retry. A promoted node with zero votes is a member, even when offline.
    let unconfirmed = known.filter(|node| {
        let id = node.id.get();
        view.joining.get(node.name.as_str()) == Some(&id) && node.votes == 0 && !view.online.contains(&id)
    });
    let replaced = replace::target(conf, candidate, view);
    if let Some(known) = replaced {
        replace::check(known, candidate, view, checks);
    } else if let Some(known) = known.filter(|_| unconfirmed.is_none()) {
        let why = format!(
            "the cluster already has a node '{}' (ID {}); if this node is its new installation, --force takes \
                 its place with its guests ('pvecm delnode {}' would archive them); otherwise give this node another name \
                 with 'pvecm rename'",
            candidate.name, known.id, candidate.name
        );
        checks.fail(Reason::NodeNameTaken, &candidate.name, why).with("node_id", known.id);
    }
    check_addresses(conf, candidate, view, checks);
    for error in conf.check_for_join().errors {
        checks.fail(
            Reason::ConfigurationInvalid,
            &error.key,
            format!("the cluster's corosync.conf: {error}"),
        );
    }
    let wanted =
        candidate.node_id.or(replaced.or(unconfirmed).map(|node| node.id)).or_else(|| conf.free_node_id())?;
    if let Some(holder) = conf.node(wanted).filter(|holder| holder.name != candidate.name) {
        let why = format!(
            "node ID {wanted} is used by node '{}'; choose another with --nodeid, or omit the option to get a free one",
            holder.name
        );
        checks.fail(Reason::NodeIdTaken, wanted, why).with("node", &holder.name);
    }
    Some(wanted)
}

fn check_addresses(conf: &ClusterConf, candidate: &Candidate, view: &ClusterView, checks: &mut Checks) {
    let others = || conf.nodes.iter().filter(|node| node.name != candidate.name);
    let same = |text: &str, address: &ScopedIp| scoped::ip_of(text) == Some(address.ip);
    for (at, address) in candidate.addresses.iter().enumerate() {
        if candidate.addresses[..at].contains(address) {
            checks.fail(
                Reason::AddressRepeated,
                address,
                format!("address {address} was given for two links"),
            );
        }
        if let Some(holder) = others().find(|node| node.addresses.values().any(|a| same(a, address))) {
            let why = format!(
                "address {address} is used by node '{}'; specify this node's own address with --link0",
                holder.name
            );
            checks.fail(Reason::AddressTaken, address, why);
        }
    }
    let links = conf.nodes.first().map_or(1, |node| node.addresses.len());
    let given = candidate.addresses.len();
    if given != links {
        let why = format!(
            "the nodes of this cluster have {links} link(s), but {given} address(es) were given; specify {links}"
        );
        checks.fail(Reason::LinkCount, given, why);
    } else if candidate.links.as_ref().is_some_and(|numbers| *numbers != conf.links()) {
        let options: Vec<String> = conf.links().iter().map(|link| format!("--link{link}")).collect();
        let why = format!("the links of this cluster have other numbers; specify {}", options.join(" and "));
        checks.fail(Reason::LinkCount, given, why);
    }
    let gateway = candidate.gateway.to_string();
    let holder = view.gateways.iter().find(|(name, at)| **at == gateway && *name != candidate.name.as_str());
    if let Some((holder, _)) = holder {
        let why = format!("the gateway of node '{holder}' already listens on {gateway}");
        checks.fail(Reason::GatewayTaken, gateway, why);
    }
}

async fn gateways(node: &LocalNode, conf: &ClusterConf) -> BTreeMap<String, String> {
    let mut gateways = BTreeMap::new();
    for other in &conf.nodes {
        if let Some(address) = node.gateway_of(other.name.as_str()).await {
            gateways.insert(other.name.to_string(), address);
        }
    }
    gateways
}

/// The ID under which the node was admitted, unless it has been promoted since.
async fn joining(node: &LocalNode, name: &NodeName) -> Result<BTreeMap<String, u32>> {
    let file = node.store.get(&paths::joining(name.as_str())).await?;
    let id = file.and_then(|file| file.text().trim().parse().ok());
    Ok(id.map(|id| (name.to_string(), id)).into_iter().collect())
}

/// Absolute clock skew, including the request's transit time.
fn skew(request: &AdmitNodeRequest, now: SystemTime) -> Option<Duration> {
    let theirs = SystemTime::try_from(request.clock?).ok()?;
    Some(now.duration_since(theirs).unwrap_or_else(|ahead| ahead.duration()))
}

#[cfg(test)]
mod tests {
    use crate::lifecycle::tokens;

    use super::*;

    const CONF: &str = "totem {\n version: 2\n cluster_name: demo\n config_version: 2\n transport: udpu\n}\n\
        nodelist {\n node {\n name: n1\n nodeid: 1\n ring0_addr: 10.0.0.1\n }\n node {\n name: n2\n nodeid: 2\n \
        quorum_votes: 0\n ring0_addr: 10.0.0.2\n }\n}\nquorum {\n provider: corosync_votequorum\n}\n";

    fn candidate(name: &str, id: u32, address: &str) -> Candidate {
        Candidate {
            links: None,
            name: name.parse().unwrap(),
            node_id: NodeId::new(id).ok(),
            addresses: vec![address.parse().unwrap()],
            gateway: SocketAddr::new(address.parse().unwrap(), 8006),
            replace: false,
        }
    }

    fn view(online: &[u32]) -> ClusterView {
        let gateways = BTreeMap::from([("n1".to_owned(), "10.0.0.1:8006".to_owned())]);
        let joining = BTreeMap::from([("n2".to_owned(), 2)]);
        ClusterView { online: online.iter().copied().collect(), gateways, joining }
    }

    /// The assigned ID, or the reasons for rejection.
    fn evaluated(candidate: &Candidate, online: &[u32]) -> Result<u32, Vec<Reason>> {
        let conf = ClusterConf::parse(CONF).unwrap();
        let mut checks = Checks::default();
        let id = check(&conf, candidate, &view(online), &mut checks);
        let reasons = [
            Reason::NodeNameTaken,
            Reason::NodeIdTaken,
            Reason::AddressTaken,
            Reason::AddressRepeated,
            Reason::LinkCount,
            Reason::GatewayTaken,
            Reason::NodeOnline,
            Reason::NodeIdDiffers,
        ];
        let failed: Vec<_> = reasons.into_iter().filter(|reason| checks.has(*reason)).collect();
        if failed.is_empty() { Ok(id.unwrap().get()) } else { Err(failed) }
    }

    #[test]
    fn a_new_node_gets_the_lowest_free_id() {
        assert_eq!(evaluated(&candidate("n3", 0, "10.0.0.3"), &[1]), Ok(3));
        assert_eq!(evaluated(&candidate("n3", 9, "10.0.0.3"), &[1]), Ok(9));
    }

    #[test]
    fn a_node_that_was_admitted_and_never_came_may_try_again_and_keeps_its_id() {
        assert_eq!(evaluated(&candidate("n2", 0, "10.0.0.2"), &[1]), Ok(2));
        assert_eq!(evaluated(&candidate("n2", 0, "10.0.0.7"), &[1]), Ok(2));
    }

    #[test]
    fn a_known_name_is_refused_when_the_node_votes_or_is_online() {
        let taken = Err(vec![Reason::NodeNameTaken]);
        assert_eq!(evaluated(&candidate("n2", 0, "10.0.0.2"), &[1, 2]), taken);
        let mut known = candidate("n1", 0, "10.0.0.9");
        known.gateway = "10.0.0.9:8006".parse().unwrap();
        assert_eq!(evaluated(&known, &[]), taken);
    }

    #[test]
    fn a_reinstalled_node_takes_the_id_of_its_offline_member_only() {
        let reinstalled = |id| Candidate { replace: true, ..candidate("n1", id, "10.0.0.9") };
        assert_eq!(evaluated(&Candidate { replace: true, ..candidate("n1", 0, "10.0.0.1") }, &[2]), Ok(1));
        assert_eq!(evaluated(&reinstalled(0), &[2]), Err(vec![Reason::NodeNameTaken]));
        assert_eq!(evaluated(&reinstalled(1), &[2]), Ok(1));
        assert_eq!(evaluated(&reinstalled(7), &[2]), Err(vec![Reason::NodeIdDiffers]));
        assert_eq!(evaluated(&reinstalled(0), &[1, 2]), Err(vec![Reason::NodeOnline]));
    }

    #[test]
    fn a_node_without_votes_that_was_confirmed_is_a_member_even_while_it_is_off() {
        let conf = ClusterConf::parse(CONF).unwrap();
        for joining in [BTreeMap::new(), BTreeMap::from([("n2".to_owned(), 7)])] {
            let mut checks = Checks::default();
            let view = ClusterView { joining, ..view(&[1]) };
            check(&conf, &candidate("n2", 0, "10.0.0.2"), &view, &mut checks);
            assert!(checks.has(Reason::NodeNameTaken));
        }
    }

    #[test]
    fn every_conflict_has_its_own_reason_and_all_are_found_at_once() {
        let mut bad = candidate("n3", 1, "10.0.0.1");
        bad.addresses.push("10.0.0.1".parse().unwrap());
        assert_eq!(
            evaluated(&bad, &[1]),
            Err(vec![
                Reason::NodeIdTaken,
                Reason::AddressTaken,
                Reason::AddressRepeated,
                Reason::LinkCount,
                Reason::GatewayTaken
            ])
        );
    }

    #[test]
    fn a_difference_of_clocks_is_measured_in_both_directions() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(100);
        let at = |seconds| AdmitNodeRequest {
            clock: Some(tokens::timestamp(seconds)),
            ..AdmitNodeRequest::default()
        };
        assert_eq!(skew(&at(97), now), Some(Duration::from_secs(3)));
        assert_eq!(skew(&at(104), now), Some(Duration::from_secs(4)));
        assert_eq!(skew(&AdmitNodeRequest::default(), now), None);
    }

    #[test]
    fn a_node_whose_clock_is_far_off_is_not_admitted() {
        let now = SystemTime::UNIX_EPOCH + Duration::from_secs(1000);
        let rejected = |seconds| {
            let clock = Some(tokens::timestamp(seconds));
            let mut checks = Checks::default();
            check_clock(&AdmitNodeRequest { clock, ..AdmitNodeRequest::default() }, now, &mut checks);
            checks.has(Reason::ClockSkew)
        };
        assert_eq!([969, 970, 1030, 1031].map(rejected), [true, false, false, true]);
    }

    #[test]
    fn a_request_without_sense_names_the_field() {
        let good = AdmitNodeRequest {
            node_name: "n3".into(),
            link_addresses: vec!["10.0.0.3".into()],
            gateway_address: "10.0.0.3:8006".into(),
            ..AdmitNodeRequest::default()
        };
        assert!(Candidate::from_request(&good).is_ok());
        let cases: [(&str, AdmitNodeRequest); 4] = [
            ("node_name", AdmitNodeRequest { node_name: "../n3".into(), ..good.clone() }),
            ("link_addresses", AdmitNodeRequest { link_addresses: Vec::new(), ..good.clone() }),
            ("link_addresses", AdmitNodeRequest { link_addresses: vec!["n3".into()], ..good.clone() }),
            ("gateway_address", AdmitNodeRequest { gateway_address: "n3".into(), ..good.clone() }),
        ];
        for (field, bad) in cases {
            let error = Candidate::from_request(&bad).unwrap_err();
            assert!(error.message().starts_with(field), "{}", error.message());
        }
    }
}
