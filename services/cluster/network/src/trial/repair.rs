//! Plans the `ip` commands for the steps that ifupdown2 omits or did not finish. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use network_core::{Config, Interface, Kind};

use crate::kernel::{Address, Link, Route, Snapshot};

/// The step from one configuration to another.
pub(super) struct Change {
    from: BTreeMap<String, Interface>,
    to: BTreeMap<String, Interface>,
    /// The links that either configuration mentions. All others belong to guests or other programs.
    names: BTreeSet<String>,
}

impl Change {
    pub(super) fn new(from: &Config, to: &Config) -> Self {
        let [from, to] = [from, to].map(|config| {
            config.interfaces().into_iter().map(|it| (it.name.clone(), it)).collect::<BTreeMap<_, _>>()
        });
        let all = from.values().chain(to.values());
        let names = all.flat_map(|it| ports(it).chain([it.name.as_str(), setting(it, "vlan-raw-device")]));
        Self { names: names.map(str::to_owned).collect(), from, to }
    }

    pub(super) fn removes_interfaces(&self) -> bool {
        self.from.keys().any(|name| !self.to.contains_key(name))
    }

    /// Removes the obstacles to a reload: a default route that it has not added, and a link that changes its type or VLAN.
    pub(super) fn obstacles(&self, now: &Snapshot) -> Vec<String> {
        let has = |interfaces: &BTreeMap<String, Interface>, route: &Route| {
            let is_gateway = |it: &Interface| {
                ["gateway", "gateway6"].iter().any(|key| setting(it, key).parse().ok() == route.gateway)
            };
            route.gateway.is_some() && interfaces.get(&route.dev).is_some_and(is_gateway)
        };
        // The floating address can keep a route on a new port alive, where it blocks the route from DHCP.
        let is_on_port = |route: &Route| self.to.values().flat_map(ports).any(|port| port == route.dev);
        let routes = now
            .default_routes()
            .filter(|route| is_on_port(route) || (has(&self.from, route) && !has(&self.to, route)));
        let is_replaced = |link: &&Link| {
            self.from.get(&link.ifname).zip(self.to.get(&link.ifname)).is_some_and(|(from, to)| {
                from.kind != to.kind
                    || ["vlan-id", "vlan-raw-device"].iter().any(|key| setting(from, key) != setting(to, key))
            })
        };
        let links = now.links.values().filter(|link| is_virtual(link)).filter(is_replaced);
        routes.map(|route| route.command("delete")).chain(links.flat_map(|link| delete(link, now))).collect()
    }

    /// Checks the result of a reload, which reports some failures only as warnings.
    pub(super) fn check(&self, before: &Snapshot, now: &Snapshot) -> Result<(), String> {
        if let Some((old, _)) =
            guest_ports(before, now).find(|(old, new)| old.master.is_some() && new.master.is_none())
        {
            return Err(format!("the guest port '{}' lost its bridge", old.ifname));
        }
        let has_route = |state: &Snapshot| {
            state.default_routes().any(|route| route.gateway.is_some_and(|it| it.is_ipv4()))
        };
        let wants_route =
            |it: &Interface| setting(it, "method") == "dhcp" || !setting(it, "gateway").is_empty();
        if has_route(before) && !has_route(now) && self.to.values().any(wants_route) {
            return Err("the node lost its IPv4 default route".to_owned());
        }
        for (name, interface) in &self.from {
            let is_listed = |port: &str| self.to.get(name).is_some_and(|to| ports(to).any(|it| it == port));
            let has_stayed =
                |port: &str| now.links.get(port).is_some_and(|it| it.master.as_ref() == Some(name));
            if let Some(port) = ports(interface).find(|port| has_stayed(port) && !is_listed(port)) {
                return Err(format!("'{port}' is still a port of '{name}'"));
            }
        }
        let is_changed =
            |it: &&Interface| self.from.get(&it.name).is_none_or(|from| from.settings != it.settings);
        for interface in self
            .to
            .values()
            .filter(is_changed)
            .filter(|it| it.kind != Kind::Alias && setting(it, "autostart") == "1")
        {
            let name = &interface.name;
            let link =
                now.links.get(name).ok_or_else(|| format!("'{name}' does not exist after the reload"))?;
            let is_detached =
                |port: &&str| now.links.get(*port).is_some_and(|port| port.master.as_ref() != Some(name));
            if let Some(port) = ports(interface).find(is_detached) {
                return Err(format!("'{port}' did not become a port of '{name}'"));
            }
            if setting(interface, "mtu").parse::<u32>().is_ok_and(|mtu| mtu != link.mtu) {
                return Err(format!("'{name}' did not accept the MTU {}", setting(interface, "mtu")));
            }
        }
        Ok(())
    }

    /// Returns the mentioned links and their routes to the state `before`.
    pub(super) fn restoration(&self, before: &Snapshot, now: &Snapshot) -> Vec<String> {
        let is_added = |link: &&Link| {
            let name = &link.ifname;
            let is_wanted = self.to.values().any(|it| it.name == *name || ports(it).any(|port| port == name));
            self.names.contains(name) && is_virtual(link) && !before.links.contains_key(name) && !is_wanted
        };
        let mut commands: Vec<String> =
            now.links.values().filter(is_added).flat_map(|link| delete(link, now)).collect();
        for (old, new) in self.links(before, now) {
            restore_link(old, new, &mut commands);
        }
        for (old, new) in guest_ports(before, now).filter(|(_, new)| new.master.is_none()) {
            // A port that has left a VLAN-aware bridge has lost its VLANs, and would join the default one.
            let bridge =
                old.master.as_ref().and_then(|name| before.links.get(name)).filter(|it| !it.is_vlan_aware());
            commands.extend(
                bridge.map(|bridge| format!("link set dev {} master {} up", new.ifname, bridge.ifname)),
            );
        }
        let is_absent = |route: &Route, other: &Snapshot| {
            // Addresses, routers and routing daemons bring their own routes.
            let is_static = match route.protocol.as_deref() {
                Some("kernel") => route.gateway.is_some(),
                protocol => matches!(protocol, None | Some("static" | "dhcp")),
            };
            is_static
                && !route.dev.is_empty()
                && self.names.contains(&route.dev)
                && !other.routes.iter().any(|it| it.is_same(route))
        };
        commands.extend(
            now.default_routes()
                .filter(|route| is_absent(route, before))
                .map(|route| route.command("delete")),
        );
        commands.extend(
            before.routes.iter().filter(|route| is_absent(route, now)).map(|route| route.command("add")),
        );
        commands
    }

    /// Drops the MAC addresses that were learned through other ports. The next ARP requests update the peers' entries too.
    pub(super) fn neighbour_flush(&self, state: &Snapshot) -> Vec<String> {
        let links = self.names.iter().filter_map(|name| state.links.get(name));
        links
            .filter(|link| link.addresses().next().is_some())
            .map(|link| format!("neighbour flush dev {}", link.ifname))
            .collect()
    }

    /// The links that no `ip` command restores.
    pub(super) fn missing(&self, before: &Snapshot, now: &Snapshot) -> Vec<String> {
        let names =
            self.to.keys().filter(|name| before.links.contains_key(*name) && !now.links.contains_key(*name));
        names.map(|name| format!("'{name}' is missing")).collect()
    }

    /// The links that have lost IPv6, which ifupdown2 disables on bridge ports.
    pub(super) fn without_ipv6<'a>(
        &'a self,
        before: &'a Snapshot,
        now: &'a Snapshot,
    ) -> impl Iterator<Item = &'a str> {
        let has_ipv6 = |link: &Link| link.addr_info.iter().any(is_ipv6);
        self.links(before, now)
            .filter(move |(old, new)| has_ipv6(old) && !has_ipv6(new))
            .map(|(old, _)| old.ifname.as_str())
    }

    fn links<'a>(
        &'a self,
        before: &'a Snapshot,
        now: &'a Snapshot,
    ) -> impl Iterator<Item = (&'a Link, &'a Link)> {
        self.names.iter().filter_map(|name| before.links.get(name).zip(now.links.get(name)))
    }
}

fn restore_link(old: &Link, new: &Link, commands: &mut Vec<String>) {
    let name = &old.ifname;
    let mut set = |is_needed: bool, words: &str| {
        commands.extend(is_needed.then(|| format!("link set dev {name} {words}")))
    };
    let has_moved = old.master != new.master;
    set(has_moved, "nomaster");
    if let Some(master) = &old.master {
        // A bond accepts only links that are down.
        set(has_moved, &format!("down master {master}"));
    }
    // The ports of a bond share its MAC address.
    set(
        old.is_nic() && old.master.is_none() && old.address != new.address,
        &format!("address {}", old.address),
    );
    set(old.mtu != new.mtu, &format!("mtu {}", old.mtu));
    set(
        old.is_vlan_aware() != new.is_vlan_aware(),
        &format!("type bridge vlan_filtering {}", u8::from(old.is_vlan_aware())),
    );
    set(old.is_up() && (has_moved || !new.is_up()), "up");
    commands.extend(
        only_in(new, old)
            .filter(|it| !it.dynamic)
            .map(|it| format!("address delete {} dev {name}", it.cidr())),
    );
    // A new DHCP lease replaces the old one.
    let has_lease = new.addresses().any(|it| it.dynamic && !is_ipv6(it));
    commands
        .extend(only_in(old, new).filter(|it| !(it.dynamic && has_lease)).map(|address| add(address, name)));
}

/// Undoes the side effects of a reload: it sets all bridge ports up, and removes the addresses and routes from router advertisements.
pub(super) fn side_effects(before: &Snapshot, now: &Snapshot) -> Vec<String> {
    let raised =
        guest_ports(before, now).filter(|(old, new)| old.master.is_some() && !old.is_up() && new.is_up());
    let mut commands: Vec<String> =
        raised.map(|(old, _)| format!("link set dev {} down", old.ifname)).collect();
    for (old, new) in surviving(before, now).filter(|(_, new)| new.is_up() && new.master.is_none()) {
        commands.extend(only_in(old, new).filter(|it| it.mngtmpaddr).map(|it| add(it, &old.ifname)));
        let is_here = |route: &&Route| route.dev == old.ifname && route.protocol.as_deref() == Some("ra");
        if now.default_routes().all(|route| route.gateway.is_none_or(|it| it.is_ipv4()))
            && let Some(mut route) = before.default_routes().find(is_here).cloned()
        {
            // With the same metric, it would block the route of the next advertisement.
            route.metric = route.metric.map(|metric| metric.saturating_add(1));
            commands.push(route.command("replace"));
        }
    }
    commands
}

/// The guest ports that were connected during the trial, to a bridge that the rollback removes or whose VLAN awareness it changes.
pub(super) fn stranded_ports<'a>(before: &Snapshot, now: &'a Snapshot, change: &Change) -> Vec<&'a str> {
    let is_stranded = |port: &&Link| {
        let is_new = before
            .links
            .get(&port.ifname)
            .is_none_or(|old| (old.ifindex, &old.master) != (port.ifindex, &port.master));
        let awareness = |snapshot: &Snapshot, name: &str| snapshot.links.get(name).map(Link::is_vlan_aware);
        is_new
            && port.master.as_ref().is_some_and(|name| {
                change.names.contains(name) && awareness(before, name) != awareness(now, name)
            })
    };
    now.links
        .values()
        .filter(|link| link.is_guest_port())
        .filter(is_stranded)
        .map(|port| port.ifname.as_str())
        .collect()
}

/// The ports of a bridge or bond.
pub(crate) fn ports(interface: &Interface) -> impl Iterator<Item = &str> {
    ["bridge_ports", "slaves"].into_iter().flat_map(|key| setting(interface, key).split_whitespace())
}

pub(crate) fn setting<'a>(interface: &'a Interface, key: &str) -> &'a str {
    interface.settings.get(key).map_or("", String::as_str)
}

fn surviving<'a>(before: &'a Snapshot, now: &'a Snapshot) -> impl Iterator<Item = (&'a Link, &'a Link)> {
    before
        .links
        .values()
        .filter_map(|old| Some((old, now.links.get(&old.ifname).filter(|new| new.ifindex == old.ifindex)?)))
}

fn guest_ports<'a>(before: &'a Snapshot, now: &'a Snapshot) -> impl Iterator<Item = (&'a Link, &'a Link)> {
    surviving(before, now).filter(|(old, _)| old.is_guest_port())
}

fn only_in<'a>(link: &'a Link, other: &'a Link) -> impl Iterator<Item = &'a Address> {
    link.addresses().filter(|address| other.addresses().all(|it| it.cidr() != address.cidr()))
}

fn is_ipv6(address: &Address) -> bool {
    address.local.contains(':')
}

fn is_virtual(link: &Link) -> bool {
    matches!(link.kind(), "bridge" | "bond" | "vlan")
}

/// For a VLAN on a VLAN-aware bridge, ifupdown2 has also made the bridge itself a member.
fn delete(link: &Link, now: &Snapshot) -> Vec<String> {
    let bridge = link.link.as_ref().filter(|name| now.links.get(*name).is_some_and(Link::is_vlan_aware));
    let vlan = bridge.zip(link.vlan_id().filter(|id| *id != 1));
    let leave = vlan.map(|(bridge, id)| format!("vlan delete dev {bridge} vid {id} self"));
    leave.into_iter().chain([format!("link delete dev {}", link.ifname)]).collect()
}

fn add(address: &Address, link: &str) -> String {
    let (lifetime, flag) = (address.valid_life_time, if address.mngtmpaddr { " mngtmpaddr" } else { "" });
    format!(
        "address replace {} dev {link} valid_lft {lifetime} preferred_lft {lifetime}{flag}",
        address.cidr()
    )
}
