//! The traffic that a change can interrupt: that of a guest's bridge, and the host's own.

use std::{collections::BTreeSet, fs, io::ErrorKind, net::IpAddr};

use network_core::{Change, Interface, IpNet, Kind};
use quorate_daemon::Root;

use super::{
    below,
    kernel::{Link, Snapshot},
    needs::DEFAULT_MTU,
    pending::Configs,
    trial::repair::{ports, setting},
};

/// The interfaces that a reload changes.
#[derive(Default)]
pub(super) struct Effects {
    /// The affected interfaces. One has no `pending` change if only the kernel differs from the file, as after an edit that was
    /// never applied, or if only its hooks run.
    changed: Vec<Interface>,
    /// See [`Snapshot::host_links`].
    host_links: BTreeSet<String>,
    /// The links that are up.
    up_links: BTreeSet<String>,
    /// The next hops of the host's routes.
    gateways: Vec<IpAddr>,
    /// The NICs that may have SR-IOV functions.
    shared_nics: BTreeSet<String>,
}

impl Effects {
    /// Finds the effects of the pending file. `kernel` must show the active configuration, and `script` is the result of
    /// [`super::scripts::find_local`].
    pub(super) fn of(root: &Root, configs: &Configs, kernel: &Snapshot, script: Option<Interface>) -> Self {
        let mut changed = network_core::changes(&configs.active, &configs.pending);
        // A rollback runs the hooks that the change removes.
        for old in configs.active.interfaces().iter().filter(|it| it.has_hooks) {
            changed.iter_mut().filter(|it| it.name == old.name).for_each(|it| it.has_hooks = true);
        }
        let defined = configs.pending.interfaces();
        let is_drifted = |it: &&Interface| {
            changed.iter().all(|other| other.name != it.name) && has_drifted(it, &defined, kernel)
        };
        let drifted: Vec<Interface> = defined.iter().filter(is_drifted).cloned().collect();
        changed.extend(drifted);
        // A reload runs the hooks of every interface that it starts. One such interface is enough here, because a hook counts as
        // a change of every link.
        let starts = |it: &Interface| {
            setting(it, "autostart") == "1"
                || kernel.links.get(&it.name).is_some_and(Link::is_up)
                || defined.iter().any(|upper| is_above(upper, &it.name))
        };
        if !changed.iter().any(|it| it.has_hooks) {
            let hooked = defined.iter().find(|it| it.has_hooks && starts(it)).cloned();
            changed.extend(hooked.or(script));
        }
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
            host_links: kernel.host_links().into_iter().map(str::to_owned).collect(),
            up_links: kernel.links.values().filter(|it| it.is_up()).map(|it| it.ifname.clone()).collect(),
            gateways: kernel.routes.iter().filter_map(|route| route.gateway).collect(),
            shared_nics: nics.filter(has_functions).cloned().collect(),
        }
    }

    pub(super) fn get(&self, name: &str) -> Option<&Interface> {
        self.changed.iter().find(|it| it.name == name)
    }

    /// The changes that can interrupt a NIC on `bridge`. A NIC without a `tag` can use any VLAN of the bridge's ports.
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

    /// A change that can interrupt the host's traffic to an unknown destination. Any new network counts, because it may contain
    /// that destination.
    pub(super) fn on_host(&self) -> Option<&Interface> {
        self.changed.iter().find(|it| self.diverts(it, None))
    }

    /// Like [`Self::on_host`], but this also covers traffic that needs no route, such as AoE or a link-local address.
    pub(super) fn on_any_traffic(&self) -> Option<&Interface> {
        self.on_host()
            .or_else(|| self.changed.iter().find(|it| touches(it, |name| self.up_links.contains(name))))
    }

    /// A change that can interrupt the host's traffic to one of the `servers`, which are `None` if unknown.
    pub(super) fn on_route_to(&self, servers: Option<&[IpAddr]>) -> Option<&Interface> {
        let is_link_local = |ip: &IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        match servers.filter(|all| !all.iter().any(is_link_local)) {
            Some(servers) => self.changed.iter().find(|it| self.diverts(it, Some(servers))),
            None => self.on_any_traffic(),
        }
    }

    /// The change that is the most dangerous for the host's storage, and whether it only adds an interface beside the way to
    /// the `servers`, which are `None` if unknown.
    pub(super) fn on_storage(&self, servers: Option<&[IpAddr]>) -> Option<(&Interface, bool)> {
        let is_harmless = |it: &Interface| it.pending == Some(Change::Added) && !self.diverts(it, servers);
        self.changed.iter().map(|it| (it, is_harmless(it))).min_by_key(|(_, is_harmless)| *is_harmless)
    }

    /// Whether a change can take away the host's route to one of the `destinations`. `None` stands for any destination.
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

/// Whether an interface is, or takes as a port, a link that `is_used`. A hook can change any link or route.
fn touches(interface: &Interface, is_used: impl Fn(&str) -> bool) -> bool {
    // An alias is named `DEVICE:LABEL`.
    interface.has_hooks || interface.name.split(':').take(1).chain(ports(interface)).any(is_used)
}

/// Whether an interface has `name` as a port or as the parent of a VLAN.
fn is_above(interface: &Interface, name: &str) -> bool {
    let mut links = ports(interface).chain([interface.name.as_str()]);
    setting(interface, "vlan-raw-device") == name
        || ports(interface).any(|port| port == name)
        || links.any(|link| link.rsplit_once('.').is_some_and(|(parent, _)| parent == name))
}

fn networks(interface: &Interface) -> impl Iterator<Item = IpNet> {
    let further = interface.other_options.iter().filter_map(|option| option.strip_prefix("address "));
    [setting(interface, "cidr"), setting(interface, "cidr6")]
        .into_iter()
        .chain(further)
        .filter_map(|it| it.parse().ok())
}

/// Whether a reload would change a link whose definition stays the same. `defined` has all definitions.
fn has_drifted(interface: &Interface, defined: &[Interface], kernel: &Snapshot) -> bool {
    let starts = setting(interface, "autostart") == "1";
    // An alias has no link of its own.
    let Some(link) = kernel.links.get(&interface.name) else {
        return starts && !interface.name.contains(':');
    };
    let is_missing = |gateway: IpAddr| kernel.default_routes().all(|route| route.gateway != Some(gateway));
    let mut gateways = ["gateway", "gateway6"].iter().filter_map(|key| setting(interface, key).parse().ok());
    (starts || link.is_up())
        && (has_other_ports(interface, kernel)
            || has_other_mtu(interface, link, kernel)
            || has_other_addresses(interface, defined, link)
            || (interface.kind == Kind::Bridge
                && (setting(interface, "bridge_vlan_aware") == "1") != link.is_vlan_aware())
            || gateways.any(is_missing))
}

fn has_other_ports(interface: &Interface, kernel: &Snapshot) -> bool {
    let differs = |link: &Link| {
        let is_attached = link.master.as_ref() == Some(&interface.name) && !link.is_guest_port();
        is_attached != ports(interface).any(|port| port == link.ifname)
    };
    matches!(interface.kind, Kind::Bridge | Kind::Bond) && kernel.links.values().any(differs)
}

/// Whether a reload would change the link's MTU. Without an `mtu` option, a VLAN inherits its parent's MTU, and a port that of
/// its bond.
fn has_other_mtu(interface: &Interface, link: &Link, kernel: &Snapshot) -> bool {
    let master = link.master.as_ref().and_then(|name| kernel.links.get(name));
    let is_reset = matches!(interface.kind, Kind::Bridge | Kind::Bond)
        || link.is_nic() && master.is_none_or(|master| master.kind() != "bond");
    let expected = setting(interface, "mtu").parse().ok().or(is_reset.then_some(DEFAULT_MTU));
    expected.is_some_and(|mtu| mtu != link.mtu)
}

fn has_other_addresses(interface: &Interface, defined: &[Interface], link: &Link) -> bool {
    let is_present = |network: IpNet| link.addr_info.iter().any(|it| it.cidr() == network.to_string());
    let aliases = defined.iter().filter(|it| it.name.split(':').next() == Some(&interface.name));
    let expected: Vec<String> = aliases.flat_map(networks).map(|network| network.to_string()).collect();
    let uses_dhcp = ["method", "method6"].iter().any(|key| setting(interface, key) == "dhcp");
    !networks(interface).all(is_present)
        || !uses_dhcp && link.addresses().any(|it| !it.dynamic && !expected.contains(&it.cidr()))
}
