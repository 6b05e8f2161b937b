//! Bridges, VLANs and MTUs that differ between nodes, where a guest, a link or migration depends on them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::IpAddr,
    path::Path,
};

use clusterd_base::{
    NodeAccess,
    error::{Error, Result},
};
use network_core::{IpNet, Vlans};
use quorate_daemon::{Root, findings::warning, interfaces};
use quorate_formats::{
    guest::{VmConfig, network},
    syntax::property,
};
use quorate_proto::gateway::v1::{Finding, InterfaceFacts};
use quorate_types::{Reason, Vmid};

use super::{
    check::under,
    evaluate::{COMPARISON, NodeReport, groups},
};

const SYSFS: &str = "/sys/class/net";
/// The most guests or VLANs that one finding names.
const NAMED_MAX: usize = 5;
const SAME_MTU: &str = "set the same MTU on all nodes, with 'pvenode network set'";
const SAME_VLANS: &str =
    "use the same VLANs on all nodes, with 'pvenode network set'; mute this if the switch makes up for it";

/// This node's bridges, and its interfaces with addresses. The VLANs come from the configuration, the rest from the kernel.
pub(super) async fn facts(node: &NodeAccess) -> Result<Vec<InterfaceFacts>> {
    let root = node.root.clone();
    let result =
        tokio::task::spawn_blocking(move || read(&root)).await.unwrap_or_else(|error| Err(error.into()));
    result.map_err(|error| Error::internal(format!("cannot read the network interfaces: {error}")))
}

fn read(root: &Root) -> std::io::Result<Vec<InterfaceFacts>> {
    // Without a readable file, the VLANs are unknown, as under another network manager.
    let uplinks = clusterd_network::active_config(root).map(|config| config.uplinks()).unwrap_or_default();
    let mut configured = interfaces::configured()?;
    configured.retain(|it| !matches!(it.address, IpAddr::V6(v6) if v6.is_unicast_link_local()));
    let names: BTreeSet<_> =
        fs::read_dir(SYSFS)?.filter_map(|entry| entry.ok()?.file_name().into_string().ok()).collect();
    let of_name = |name: String| {
        let directory = Path::new(SYSFS).join(&name);
        let number = |file: &str| fs::read_to_string(directory.join(file)).ok()?.trim().parse::<u32>().ok();
        let own = configured.iter().filter(|it| it.interface.split(':').next() == Some(&name));
        let addresses: Vec<_> = own.map(|it| format!("{}/{}", it.address, it.prefix)).collect();
        let bridge = directory.join("bridge").exists();
        if !bridge && addresses.is_empty() {
            return None;
        }
        let uplink = uplinks.get(&name);
        Some(InterfaceFacts {
            mtu: number("mtu")?,
            vlan_aware: bridge && number("bridge/vlan_filtering") == Some(1),
            trunk_vlans: uplink.and_then(|it| it.trunk.as_ref()).map(Vlans::to_string).unwrap_or_default(),
            vlan: uplink.map(|it| it.tag.map_or(0, u32::from)),
            name,
            addresses,
            bridge,
        })
    };
    Ok(names.into_iter().filter_map(of_name).collect())
}

/// A guest's NIC on a bridge.
#[derive(Debug, Clone)]
pub(super) struct Nic {
    vmid: Vmid,
    bridge: String,
    tag: Option<u16>,
    trunks: Option<Vlans>,
}

impl Nic {
    pub(super) fn all(vmid: Vmid, config: &VmConfig) -> Box<[Self]> {
        let nics = config.values().filter(|(key, _)| network::number_of(key).is_some());
        let nic = |(_, value)| {
            Some(Self {
                vmid,
                bridge: property::find(value, "bridge")?.to_owned(),
                tag: property::find(value, "tag").and_then(|tag| tag.parse().ok()),
                trunks: property::find(value, "trunks").and_then(Vlans::parse),
            })
        };
        nics.filter_map(nic).collect()
    }
}

/// The networks that guests and migrations use.
#[derive(Debug, Default)]
pub(super) struct Uses {
    bridges: BTreeMap<String, Vec<Nic>>,
    pub(super) migration: Option<IpNet>,
}

/// The interfaces of each node that has reported any.
type Nodes<'a> = [(&'a str, &'a [InterfaceFacts])];
/// Corresponding interfaces, with their nodes.
type Peers<'a> = Vec<(&'a str, &'a InterfaceFacts)>;

impl Uses {
    pub(super) fn add(&mut self, nics: &[Nic]) {
        nics.iter().for_each(|nic| self.bridges.entry(nic.bridge.clone()).or_default().push(nic.clone()));
    }

    pub(super) fn warnings(&self, reports: &[NodeReport]) -> Vec<Finding> {
        let nodes = reports.iter().filter_map(|it| Some((&*it.name, &*it.facts()?.interfaces)));
        let nodes: Vec<_> = nodes.filter(|(_, interfaces)| !interfaces.is_empty()).collect();
        let own = reports.iter().filter_map(|it| Some(&it.facts()?.address));
        let addresses = reports.iter().flat_map(|it| &it.addresses).chain(own);
        under(COMPARISON, self.compare(&nodes, &addresses.filter_map(|it| it.parse().ok()).collect()))
    }

    fn compare(&self, nodes: &Nodes<'_>, ring: &BTreeSet<IpAddr>) -> Vec<Finding> {
        let all = nodes.iter().flat_map(|(_, interfaces)| *interfaces).flat_map(addresses);
        let links = all.filter(|net| ring.contains(&net.addr())).map(|net| (net.trunc(), "cluster"));
        let networks: BTreeMap<_, _> =
            self.migration.map(|net| (net.trunc(), "migration")).into_iter().chain(links).collect();
        let of_networks = networks.into_iter().flat_map(|(net, purpose)| of_network(nodes, net, purpose));
        self.bridges.iter().flat_map(|(name, nics)| of_bridge(nodes, name, nics)).chain(of_networks).collect()
    }
}

fn addresses(interface: &InterfaceFacts) -> impl Iterator<Item = IpNet> {
    interface.addresses.iter().filter_map(|address| address.parse().ok())
}

fn peers<'a>(nodes: &Nodes<'a>, selects: impl Fn(&InterfaceFacts) -> bool) -> Peers<'a> {
    nodes
        .iter()
        .filter_map(|(node, interfaces)| Some((*node, interfaces.iter().find(|it| selects(it))?)))
        .collect()
}

/// Each known value with its nodes, unless all are equal.
fn difference(peers: &Peers<'_>, value: impl Fn(&InterfaceFacts) -> Option<String>) -> Option<String> {
    let groups = groups(peers.iter().filter_map(|(node, it)| Some((value(it)?, *node))));
    let each: Vec<_> =
        groups.iter().map(|(value, nodes)| format!("{value} on {}", nodes.join(", "))).collect();
    (each.len() > 1).then(|| each.join("; "))
}

fn mtu(interface: &InterfaceFacts) -> Option<String> {
    (interface.mtu > 0).then(|| format!("MTU {}", interface.mtu))
}

fn vlan(interface: &InterfaceFacts) -> Option<String> {
    interface.vlan.map(|id| if id == 0 { "untagged".to_owned() } else { format!("VLAN {id}") })
}

fn abridged<T: Ord + ToString>(items: impl Iterator<Item = T>) -> String {
    clusterd_base::abridged(BTreeSet::from_iter(items).into_iter(), NAMED_MAX)
}

fn of_network(nodes: &Nodes<'_>, net: IpNet, purpose: &str) -> Vec<Finding> {
    let peers = peers(nodes, |it| addresses(it).any(|own| net.contains(&own.addr())));
    // An untagged node usually has an access port.
    let tags = difference(&peers, |it| vlan(it).filter(|_| it.vlan != Some(0)));
    let finding = |(id, values, remedy): (_, Option<String>, _)| {
        Some(warning(
            id,
            "",
            &format!("network:{net}"),
            format!("the {purpose} network {net} differs: {}", values?),
            remedy,
        ))
    };
    let aspects =
        [(Reason::MtuDiffers, difference(&peers, mtu), SAME_MTU), (Reason::VlanDiffers, tags, SAME_VLANS)];
    aspects.into_iter().filter_map(finding).collect()
}

fn of_bridge(nodes: &Nodes<'_>, name: &str, nics: &[Nic]) -> Vec<Finding> {
    let peers = peers(nodes, |it| it.bridge && it.name == name);
    let subject = || format!("bridge {name} of guest {}", abridged(nics.iter().map(|nic| nic.vmid)));
    let mut found = Vec::new();
    for (node, _) in
        nodes.iter().filter(|(node, _)| !peers.is_empty() && peers.iter().all(|it| it.0 != *node))
    {
        let remedy =
            "create the bridge with 'pvenode network create', or mute this if those guests never run there";
        found.push(warning(
            Reason::BridgeMissing,
            node,
            &format!("bridge:{name}"),
            format!("node {node} lacks {}", subject()),
            remedy,
        ));
    }
    // A tag works on both kinds of bridge, a trunk only on a VLAN-aware one.
    let is_mixed = peers.iter().any(|(_, it)| it.vlan_aware != peers[0].1.vlan_aware);
    let breaks_trunks = is_mixed && nics.iter().any(|nic| nic.trunks.is_some());
    let awareness = |it: &InterfaceFacts| {
        breaks_trunks.then(|| if it.vlan_aware { "VLAN-aware" } else { "not VLAN-aware" }.to_owned())
    };
    let trunks = peers.iter().any(|(_, it)| it.trunk_vlans != peers[0].1.trunk_vlans).then(|| {
        let used: BTreeSet<_> =
            nics.iter().flat_map(|nic| nic.trunks.iter().flat_map(Vlans::ids).chain(nic.tag)).collect();
        difference(&peers, |it| {
            let carried = Vlans::parse(&it.trunk_vlans);
            let missing =
                abridged(used.iter().filter(|id| carried.as_ref().is_some_and(|all| !all.contains(**id))));
            Some(if missing.is_empty() { "all their VLANs".to_owned() } else { format!("no VLAN {missing}") })
        })
    });
    for (id, aspect, values, remedy) in [
        (Reason::BridgeDiffers, "mtu", difference(&peers, mtu), SAME_MTU),
        (
            Reason::BridgeDiffers,
            "vlan-aware",
            difference(&peers, awareness),
            "make it VLAN-aware on all nodes, with 'pvenode network set'",
        ),
        (Reason::VlanDiffers, "port", difference(&peers, vlan), SAME_VLANS),
        (Reason::VlanDiffers, "vids", trunks.flatten(), SAME_VLANS),
    ] {
        let reason = values.map(|values| format!("{} differs: {values}", subject()));
        found
            .extend(reason.map(|reason| warning(id, "", &format!("bridge:{name}:{aspect}"), reason, remedy)));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The reasons after a change of the second node's bridge.
    fn after(nic: &str, ring: &str, change: fn(&mut InterfaceFacts)) -> String {
        let first = InterfaceFacts {
            name: "vmbr0".into(),
            mtu: 1500,
            addresses: vec!["10.0.0.1/24".into()],
            bridge: true,
            vlan_aware: true,
            trunk_vlans: "1 2-4094".into(),
            vlan: Some(5),
        };
        let mut second = first.clone();
        change(&mut second);
        let config = VmConfig::parse(format!("net0: virtio,bridge={nic}\n").as_bytes()).unwrap();
        let mut uses = Uses::default();
        uses.add(&Nic::all("100".parse().unwrap(), &config));
        let found = uses.compare(&[("a", &[first]), ("b", &[second])], &ring.parse().into_iter().collect());
        found.iter().map(|it| it.reason.replace("bridge vmbr0 of guest 100", "it")).collect()
    }

    #[test]
    fn a_difference_is_reported_only_where_something_depends_on_it() {
        assert_eq!(after("vmbr0", "", |it| it.bridge = false), "node b lacks it");
        assert_eq!(after("vmbr0", "", |it| it.mtu = 9000), "it differs: MTU 1500 on a; MTU 9000 on b");
        assert_eq!(after("vmbr1", "", |it| it.mtu = 9000), "");
        assert_eq!(after("vmbr0", "", |it| it.vlan = Some(0)), "it differs: VLAN 5 on a; untagged on b");
        assert_eq!(after("vmbr0", "", |it| it.vlan = None), "");
        assert_eq!(after("vmbr0,tag=20", "", |it| it.vlan_aware = false), "");
        assert!(after("vmbr0,trunks=20", "", |it| it.vlan_aware = false).ends_with("not VLAN-aware on b"));
        assert_eq!(after("vmbr0,tag=20", "", |it| it.trunk_vlans = "20".into()), "");
        assert!(
            after("vmbr0,tag=20,trunks=7;8", "", |it| it.trunk_vlans = "8".into())
                .ends_with("no VLAN 7, 20 on b")
        );
        assert_eq!(
            after("vmbr1", "10.0.0.1", |it| it.vlan = Some(6)),
            "the cluster network 10.0.0.0/24 differs: VLAN 5 on a; VLAN 6 on b"
        );
        assert_eq!(after("vmbr1", "10.0.0.1", |it| it.vlan = Some(0)), "");
    }
}
