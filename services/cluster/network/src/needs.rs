//! Collects the network requirements of the cluster and the guests, and checks the pending file against them.

use std::{net::IpAddr, time::Duration};

use clusterd_base::{NodeAccess, addresses, error::Result, floating_address, read_cache};
use futures_util::future::join_all;
use network_core::{Config, IpNet, Needs, PATH, PENDING_PATH, Port, Problem};
use quorate_client::ConfigStore;
use quorate_formats::{
    datacenter::DatacenterConfig,
    paths,
    syntax::{key_value, property},
};
use quorate_proto::{
    cluster::v1::{GetHostNetworkRequest, network_service_client::NetworkServiceClient},
    quorum::v1::quorum_node::State,
};
use tokio::time::timeout;

use super::{
    kernel::Snapshot, managers, not_ready, pending::Configs, risks::Acceptance, running::Running, shares,
};

const TIMEOUT: Duration = Duration::from_secs(5);
/// The MTU of a link without an `mtu` option.
pub(super) const DEFAULT_MTU: u32 = 1500;

/// An address of another member.
pub(super) struct PeerAddress {
    pub(super) node: String,
    pub(super) ip: IpAddr,
    pub(super) mtu: u32,
}

/// The problems of the pending file.
pub(super) async fn problems(
    node: &NodeAccess,
    configs: &Configs,
    kernel: &Snapshot,
    peers: &[PeerAddress],
    acceptance: &Acceptance,
) -> Vec<Problem> {
    let error = |line, interface, message| Problem {
        file: PENDING_PATH.to_owned(),
        line,
        interface,
        message,
        ..Problem::default()
    };
    if !configs.has_changes() {
        return Vec::new();
    }
    if configs.is_outdated {
        return vec![error(1, String::new(), outdated())];
    }
    let unknown = |cause| error(1, String::new(), format!("cannot check the changes: {cause}"));
    let (needs, floating) = match tokio::try_join!(needs(node, kernel, peers), floating_address(node)) {
        Ok(found) => found,
        Err(cause) => return vec![unknown(cause)],
    };
    let mut problems = network_core::check(&configs.active, &configs.pending, &kernel.host(), &needs);
    let risks = async { shares::risks(node, configs, kernel, &Running::list(node, kernel).await?).await };
    match risks.await {
        Ok(risks) => problems.extend(risks.problems(acceptance)),
        Err(cause) => problems.push(unknown(cause)),
    }
    if let Some(name) = floating.and_then(|setting| setting.interface) {
        let with_address = |config: &Config| {
            let has_address =
                |(key, value): (&String, &String)| key.starts_with("method") && value != "manual";
            config.interfaces().into_iter().find(|it| it.name == name && it.settings.iter().any(has_address))
        };
        if let (Some(old), None) = (with_address(&configs.active), with_address(&configs.pending)) {
            let message = format!(
                "the floating address is bound to '{name}', which would lose its address; set it without an interface first"
            );
            problems.push(Problem { file: old.file, ..error(old.line, old.name, message) });
        }
    }
    for interface in configs.pending.interfaces() {
        let setting = |key: &str| interface.settings.get(key).map_or("", String::as_str);
        let cause = match (setting("autostart"), setting("method"), setting("method6")) {
            ("1", "dhcp", "auto" | "manual") => {
                "so ifupdown2 would wait for DHCPv6 at boot; delete 'method6'"
            }
            ("1", "dhcp", _) | ("1", _, "dhcp") if managers::program(&node.root, "dhclient").is_none() => {
                "for which ifupdown2 needs the package isc-dhcp-client"
            }
            _ => continue,
        };
        let message = format!("'{}' uses DHCP, {cause}", interface.name);
        problems.push(Problem { file: interface.file, ..error(interface.line, interface.name, message) });
    }
    problems
}

pub(super) fn outdated() -> String {
    format!("{PATH} was edited after the pending changes were made; revert and repeat them")
}

async fn needs(node: &NodeAccess, kernel: &Snapshot, peers: &[PeerAddress]) -> Result<Needs> {
    let mut needs = Needs { ports: ports(node, kernel).await?, ..Needs::default() };
    for (name, link, ip) in ring_addresses(node).await? {
        // The trial warns of a name that does not resolve. The change may be the repair.
        let Some(ip) = ip else { continue };
        if name == node.name.as_str() {
            needs.addresses.push((ip, format!("link {link} of the cluster")));
        } else {
            needs.foreign.push((ip, format!("node {name}")));
        }
    }
    if needs.addresses.iter().all(|(ip, _)| *ip != node.address) {
        needs.addresses.push((node.address, "the node's API".to_owned()));
    }
    needs.foreign.extend(peers.iter().map(|peer| (peer.ip, format!("node {}", peer.node))));
    needs.networks.extend(
        migration_network(&node.store).await?.map(|network| (network, "the migration network".to_owned())),
    );
    for address in floating_address(node).await?.into_iter().flat_map(|setting| setting.addresses) {
        let purpose = "the floating address".to_owned();
        needs
            .networks
            .extend(address.subnet().parse::<IpNet>().ok().map(|network| (network, purpose.clone())));
        needs.foreign.push((address.ip(), purpose));
    }
    needs.foreign.sort();
    needs.foreign.dedup();
    Ok(needs)
}

/// The NICs of this node's guests, once for each VLAN.
async fn ports(node: &NodeAccess, kernel: &Snapshot) -> Result<Vec<Port>> {
    let mut ports = Vec::new();
    for guest in node.store.guests().await? {
        if guest.node != node.name.as_str() {
            continue;
        }
        let (noun, prefix) = if guest.r#type == "lxc" { ("CT", "veth") } else { ("VM", "tap") };
        let text = shares::config(node, &guest).await?;
        // Snapshots and pending values follow in sections.
        let lines = text.lines().take_while(|line| !line.trim_start().starts_with('['));
        for (key, value) in lines.filter_map(|line| key_value::Line::parse(line).entry()) {
            let Some((number, bridge)) = key.strip_prefix("net").zip(property::find(value, "bridge")) else {
                continue;
            };
            let running = kernel.links.contains_key(&format!("{prefix}{}i{number}", guest.vmid));
            let trunks = property::find(value, "trunks").into_iter().flat_map(|list| list.split([';', '-']));
            ports.extend(trunks.map(Some).chain([property::find(value, "tag")]).map(|tag| Port {
                guest: format!("{noun} {}", guest.vmid),
                bridge: bridge.to_owned(),
                tag: tag.and_then(|tag| tag.parse().ok()),
                running,
            }));
        }
    }
    Ok(ports)
}

/// The network for migrations in `datacenter.cfg`. An invalid setting counts as none.
///
/// # Errors
/// A config store error.
pub async fn migration_network(store: &ConfigStore) -> Result<Option<IpNet>> {
    let text =
        read_cache::get(store, paths::DATACENTER_CFG).await?.map(|file| file.text()).unwrap_or_default();
    Ok(DatacenterConfig::parse(&text).migration().ok().and_then(|it| Some(it.network?.0)))
}

/// The node, the link and, if it resolves, the address of each entry in corosync.conf.
pub(super) async fn ring_addresses(node: &NodeAccess) -> Result<Vec<(String, String, Option<IpAddr>)>> {
    let members = match node.cluster_conf().await {
        None if is_clustered(node)? => return Err(not_ready("corosync.conf is invalid")),
        conf => conf.map(|conf| conf.nodes).unwrap_or_default(),
    };
    let mut lookups = Vec::new();
    for member in members {
        for (link, address) in member.addresses {
            let name = member.name.to_string();
            lookups.push(async move { (name, link.to_string(), resolve(&address).await) });
        }
    }
    Ok(join_all(lookups).await)
}

/// Whether the node has a corosync.conf.
pub(super) fn is_clustered(node: &NodeAccess) -> Result<bool> {
    Ok(clusterd_base::files::read(&node.root.corosync_conf())?.is_some())
}

pub(super) async fn resolve(host: &str) -> Option<IpAddr> {
    addresses::of_name(host.trim_matches(['[', ']'])).await.first().copied()
}

/// Like [`peers`], but fails if a member of a cluster cannot name them.
pub(super) async fn known_peers(node: &NodeAccess) -> Result<Vec<String>> {
    let nodes = match node.daemons.quorum_status().await {
        Err(error) if is_clustered(node)? => {
            return Err(not_ready(format!("its peers are unknown: {error}")));
        }
        status => status.unwrap_or_default().nodes,
    };
    let members =
        nodes.into_iter().filter(|member| member.state() == State::Member).map(|member| member.name);
    Ok(members.filter(|name| !name.is_empty() && name != node.name.as_str()).collect())
}

/// The addresses of the `peers` that respond, and the names of the others. A bridge without ports is private to its node.
pub(super) async fn peer_addresses(node: &NodeAccess, peers: &[String]) -> (Vec<PeerAddress>, Vec<String>) {
    let query = |name: String| async move {
        let mut client = NetworkServiceClient::new(node.peer(&name).await.ok()?);
        let response =
            timeout(TIMEOUT, client.get_host_network(GetHostNetworkRequest {})).await.ok()?.ok()?;
        Some(response.into_inner().interfaces)
    };
    let (mut addresses, mut silent) = (Vec::new(), Vec::new());
    for (name, interfaces) in peers.iter().zip(join_all(peers.iter().cloned().map(query)).await) {
        let Some(interfaces) = interfaces else {
            silent.push(name.clone());
            continue;
        };
        for interface in interfaces {
            let setting = |key: &str| interface.settings.get(key).map_or("", String::as_str);
            if interface.r#type == "bridge" && matches!(setting("bridge_ports"), "" | "none") {
                continue;
            }
            let mtu =
                setting("mtu").parse().ok().filter(|_| interface.pending.is_empty()).unwrap_or(DEFAULT_MTU);
            let networks = interface.active_addresses.iter().filter_map(|cidr| cidr.parse::<IpNet>().ok());
            addresses.extend(networks.map(|network| PeerAddress {
                node: name.clone(),
                ip: network.addr(),
                mtu,
            }));
        }
    }
    (addresses, silent)
}
