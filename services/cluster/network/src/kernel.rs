//! The host's links, addresses and routes, as `ip` reports them.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    time::Duration,
};

use network_core::{Host, IpNet};
use quorate_daemon::interfaces::FLOATING_LABEL;
use quorate_program::Program;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

const TIMEOUT: Duration = Duration::from_secs(10);

/// The network state at one time.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Snapshot {
    pub(super) links: BTreeMap<String, Link>,
    /// The routes of the main table.
    pub(super) routes: Vec<Route>,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Link {
    pub(super) ifname: String,
    pub(super) ifindex: u32,
    pub(super) mtu: u32,
    pub(super) master: Option<String>,
    /// The lower link of a VLAN.
    pub(super) link: Option<String>,
    /// The MAC address.
    pub(super) address: String,
    pub(super) addr_info: Vec<Address>,
    flags: Vec<String>,
    link_type: String,
    linkinfo: serde_json::Value,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Address {
    pub(super) local: String,
    pub(super) dynamic: bool,
    /// Set on an address from a router advertisement.
    pub(super) mngtmpaddr: bool,
    pub(super) valid_life_time: u32,
    prefixlen: u8,
    scope: String,
    label: String,
    nodad: bool,
    deprecated: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Route {
    pub(super) dst: String,
    pub(super) gateway: Option<IpAddr>,
    pub(super) dev: String,
    pub(super) metric: Option<u32>,
    pub(super) protocol: Option<String>,
    /// The paths of a multipath route, which has no `dev` itself.
    nexthops: Vec<NextHop>,
    /// The remaining lifetime in seconds.
    expires: Option<i64>,
    prefsrc: Option<String>,
    flags: Vec<String>,
    is_ipv6: bool,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct NextHop {
    dev: String,
}

impl Snapshot {
    pub(super) async fn take() -> Result<Self, String> {
        let (links, mut routes, routes6) = tokio::try_join!(
            query::<Link>("-details address"),
            query::<Route>("-4 route"),
            query::<Route>("-6 route")
        )?;
        routes.extend(routes6.into_iter().map(|route| Route { is_ipv6: true, ..route }));
        Ok(Self { links: links.into_iter().map(|link| (link.ifname.clone(), link)).collect(), routes })
    }

    pub(super) fn default_routes(&self) -> impl Iterator<Item = &Route> {
        self.routes.iter().filter(|route| route.dst == "default")
    }

    /// The links that have an address or a route of the host, and all links below them.
    pub(super) fn host_links(&self) -> BTreeSet<&str> {
        let addressed = self.links.iter().filter(|(_, link)| link.addresses().next().is_some());
        // The kernel's own routes follow from addresses, of which every link has a link-local one.
        let routes = self.routes.iter().filter(|route| route.protocol.as_deref() != Some("kernel"));
        let routed = routes.flat_map(|route| route.nexthops.iter().map(|hop| &hop.dev).chain([&route.dev]));
        addressed.map(|(name, _)| name).chain(routed).flat_map(|name| self.lower(name)).collect()
    }

    /// A link and all links below it, without the ports of guests.
    pub(super) fn lower<'a>(&'a self, name: &'a str) -> BTreeSet<&'a str> {
        let (mut found, mut next) = (BTreeSet::new(), vec![name]);
        while let Some(name) = next.pop() {
            if found.insert(name) {
                let ports = self.links.values().filter(|it| it.master.as_deref() == Some(name));
                next.extend(ports.filter(|it| !it.is_guest_port()).map(|it| it.ifname.as_str()));
                next.extend(self.links.get(name).and_then(|it| it.link.as_deref()));
            }
        }
        found
    }

    pub(super) fn host(&self) -> Host {
        let convert = |link: &Link| network_core::Link {
            is_nic: link.is_nic(),
            mac: link.address.clone(),
            addresses: link.networks().collect(),
        };
        Host {
            links: self.links.iter().map(|(name, link)| (name.clone(), convert(link))).collect(),
            default_route: self.default_routes().next().map(|route| route.dev.clone()),
        }
    }
}

impl Link {
    /// The type of a virtual link, such as `bridge`. It is empty for hardware.
    pub(super) fn kind(&self) -> &str {
        self.linkinfo["info_kind"].as_str().unwrap_or_default()
    }

    pub(super) fn is_up(&self) -> bool {
        self.flags.iter().any(|flag| flag == "UP")
    }

    pub(super) fn is_vlan_aware(&self) -> bool {
        self.linkinfo["info_data"]["vlan_filtering"] == 1
    }

    pub(super) fn vlan_id(&self) -> Option<u64> {
        self.linkinfo["info_data"]["id"].as_u64()
    }

    pub(super) fn is_guest_port(&self) -> bool {
        matches!(self.kind(), "tun" | "veth")
            && ["tap", "veth", "fwpr", "fwln"].iter().any(|prefix| self.ifname.starts_with(prefix))
    }

    pub(super) fn is_nic(&self) -> bool {
        self.link_type == "ether" && matches!(self.kind(), "" | "veth" | "dsa") && !self.is_guest_port()
    }

    /// The global addresses, without the floating one.
    pub(super) fn addresses(&self) -> impl Iterator<Item = &Address> {
        self.addr_info.iter().filter(|address| address.scope == "global" && !address.is_floating())
    }

    pub(super) fn networks(&self) -> impl Iterator<Item = IpNet> {
        self.addresses().filter_map(|address| address.cidr().parse().ok())
    }
}

impl Address {
    pub(super) fn cidr(&self) -> String {
        format!("{}/{}", self.local, self.prefixlen)
    }

    /// Whether this is the cluster's floating address, judged by the marks with which clusterd adds it.
    fn is_floating(&self) -> bool {
        self.dynamic && (self.label.ends_with(FLOATING_LABEL) || (self.nodad && self.deprecated))
    }
}

impl Route {
    pub(super) fn is_same(&self, other: &Self) -> bool {
        (&self.dst, self.gateway, &self.dev, self.metric)
            == (&other.dst, other.gateway, &other.dev, other.metric)
    }

    /// The arguments of `ip` that `add` or `delete` this route.
    pub(super) fn command(&self, verb: &str) -> String {
        let words = [
            Some(format!("-{} route {verb} {} dev {}", if self.is_ipv6 { 6 } else { 4 }, self.dst, self.dev)),
            self.gateway.map(|gateway| format!("via {gateway}")),
            self.metric.map(|metric| format!("metric {metric}")),
            self.protocol.as_ref().map(|protocol| format!("proto {protocol}")),
            self.prefsrc.as_ref().map(|source| format!("src {source}")),
            self.expires.map(|seconds| format!("expires {}", seconds.max(1))),
            self.flags.iter().find(|flag| *flag == "onlink").cloned(),
        ];
        words.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }
}

/// Runs `ip`, or `bridge` for the object `vlan`. No interface name contains a space.
pub(super) async fn ip(arguments: &str) -> Result<String, String> {
    let program = if arguments.starts_with("vlan ") { "bridge" } else { "ip" };
    let output = Program::new(program, "iproute2").args(arguments.split(' ')).deadline(TIMEOUT).run().await;
    output.map_err(|error| match error {
        quorate_program::Error::Failed(output) => {
            format!("'{program} {arguments}' failed: {}", output.stderr.trim())
        }
        other => format!("'{program} {arguments}' failed: {other}"),
    })
}

async fn query<T: DeserializeOwned>(arguments: &str) -> Result<Vec<T>, String> {
    serde_json::from_str(&ip(&format!("-json {arguments}")).await?)
        .map_err(|error| format!("'ip {arguments}' printed invalid JSON: {error}"))
}
