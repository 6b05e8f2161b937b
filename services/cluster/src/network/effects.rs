//! The traffic that a change can interrupt: that of a guest's bridge, and the host's own.

use std::{collections::BTreeSet, fs, io::ErrorKind, net::IpAddr};

use network_core::{Change, Interface, IpNet, Kind};
use quorate_daemon::Root;

use super::{
    below,
    kernel::Snapshot,
    pending::Configs,
    trial::repair::{ports, setting},
};

/// The interfaces that a reload changes.
#[derive(Default)]
pub(super) struct Effects {
    /// Without `pending` if only the kernel differs from the file, as after an edit that was never applied.
    changed: Vec<Interface>,
    /// The links with an address, and those below them.
    host_links: BTreeSet<String>,
    /// The next hops of the host's routes.
    gateways: Vec<IpAddr>,
    /// The NICs that may have SR-IOV functions.
    shared_nics: BTreeSet<String>,
}

impl Effects {
    /// `kernel` has the active configuration.
    pub(super) fn of(root: &Root, configs: &Configs, kernel: &Snapshot) -> Self {
        let mut changed = network_core::changes(&configs.active, &configs.pending);
        let mut drifted = configs.pending.interfaces();
        drifted.retain(|it| changed.iter().all(|other| other.name != it.name) && has_drifted(it, kernel));
        changed.extend(drifted);
        let addressed = kernel.links.iter().filter(|(_, link)| link.addresses().next().is_some());
        let has_functions = |name: &&String| match fs::read_to_string(below(
            root,
            &format!("/sys/class/net/{name}/device/sriov_numvfs"),
        )) {
            Ok(count) => count.trim() != "0",
            Err(error) => error.kind() != ErrorKind::NotFound,
        };
        let nics = kernel.links.iter().filter(|(_, link)| link.is_nic()).map(|(name, _)| name);
        Self {
            changed,
            host_links: addressed.flat_map(|(name, _)| kernel.lower(name)).map(str::to_owned).collect(),
            gateways: kernel.routes.iter().filter_map(|route| route.gateway).collect(),
            shared_nics: nics.filter(has_functions).cloned().collect(),
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<&Interface> {
        self.changed.iter().find(|it| it.name == name)
    }

    /// The changes that can interrupt a NIC on `bridge`. One without a `tag` can use any VLAN of the bridge's ports.
    pub(super) fn on_bridge(&self, bridge: &str, tag: Option<&str>, kernel: &Snapshot) -> Vec<&Interface> {
        let tagged = tag.map(|tag| format!("{bridge}v{tag}"));
        let mut links = kernel.lower(bridge);
        links.extend(tagged.iter().flat_map(|tagged| kernel.lower(tagged)));
        // A new VLAN interface on a port receives the frames of its VLAN before the bridge does.
        let is_port =
            |name: &str| kernel.links.get(name).is_some_and(|it| it.master.as_deref() == Some(bridge));
        let takes_vlan = |it: &Interface| {
            let implied = ports(it).filter_map(|port| Some((port, port.rsplit_once('.')?.0)));
            let mut vlans = implied.chain([(it.name.as_str(), setting(it, "vlan-raw-device"))]);
            tag.is_none() && vlans.any(|(name, parent)| is_port(parent) && !kernel.links.contains_key(name))
        };
        self.changed.iter().filter(|it| touches(it, |name| links.contains(name)) || takes_vlan(it)).collect()
    }

    /// The changes that can interrupt a NIC's virtual function, which depends on the state of that NIC.
    pub(super) fn on_functions(&self) -> impl Iterator<Item = &Interface> {
        self.changed.iter().filter(|it| touches(it, |name| self.shared_nics.contains(name)))
    }

    /// A change that can interrupt the host's traffic to an unknown destination, which any new network may contain.
    pub(super) fn on_host(&self) -> Option<&Interface> {
        self.changed.iter().find(|it| self.diverts(it, None))
    }

    /// The change that is the most dangerous for the host's storage, and whether it only adds an interface beside the way to
    /// the `servers`, which are `None` if unknown.
    pub(super) fn on_storage(&self, servers: Option<&[IpAddr]>) -> Option<(&Interface, bool)> {
        let is_harmless = |it: &Interface| it.pending == Some(Change::Added) && !self.diverts(it, servers);
        self.changed.iter().map(|it| (it, is_harmless(it))).min_by_key(|(_, is_harmless)| *is_harmless)
    }

    /// Whether a change can take the host's way to one of the `destinations` away, or with `None` to any.
    fn diverts(&self, interface: &Interface, destinations: Option<&[IpAddr]>) -> bool {
        let sets_route = ["gateway", "gateway6"].iter().any(|key| !setting(interface, key).is_empty())
            || ["method", "method6"].iter().any(|key| setting(interface, key) == "dhcp");
        let covers = |network: IpNet| {
            destinations.is_none_or(|all| all.iter().chain(&self.gateways).any(|ip| network.contains(ip)))
        };
        sets_route
            || touches(interface, |name| self.host_links.contains(name))
            || networks(interface).any(covers)
    }
}

/// Whether an interface is, or takes as a port, a link that `is_used`.
fn touches(interface: &Interface, is_used: impl Fn(&str) -> bool) -> bool {
    // An alias is named `DEVICE:LABEL`.
    interface.name.split(':').take(1).chain(ports(interface)).any(is_used)
}

fn networks(interface: &Interface) -> impl Iterator<Item = IpNet> {
    let further = interface.other_options.iter().filter_map(|option| option.strip_prefix("address "));
    [setting(interface, "cidr"), setting(interface, "cidr6")]
        .into_iter()
        .chain(further)
        .filter_map(|it| it.parse().ok())
}

/// Whether a reload would change a link whose definition stays the same.
fn has_drifted(interface: &Interface, kernel: &Snapshot) -> bool {
    let value = |key: &str| setting(interface, key);
    let Some(link) = kernel.links.get(&interface.name) else { return false };
    let is_detached =
        |port: &str| kernel.links.get(port).is_some_and(|it| it.master.as_ref() != Some(&interface.name));
    let is_missing = |gateway: IpAddr| kernel.default_routes().all(|route| route.gateway != Some(gateway));
    (value("autostart") == "1" || link.is_up())
        && (ports(interface).any(is_detached)
            || value("mtu").parse::<u32>().is_ok_and(|mtu| mtu != link.mtu)
            || (interface.kind == Kind::Bridge
                && (value("bridge_vlan_aware") == "1") != link.is_vlan_aware())
            || networks(interface).any(|network| {
                let cidr = network.to_string();
                link.addr_info.iter().all(|address| address.cidr() != cidr)
            })
            || ["gateway", "gateway6"].iter().filter_map(|key| value(key).parse().ok()).any(is_missing))
}
