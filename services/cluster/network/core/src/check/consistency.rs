//! Faults within one configuration. Messages contain no line numbers, so that those of two configurations can be compared.

use std::{collections::BTreeMap, net::IpAddr};

use super::{Problem, Topology};
use crate::{
    config::{Config, IFUPDOWN2_CONF, MANY_AWARE_BRIDGES},
    definition::{Definition, Kind, split_vlan, with_lower},
    host::{Host, Needs},
    settings::{BOND_SLAVES, BRIDGE_PORTS, SETTINGS, Syntax, V4, V6},
    syntax::Entry,
    vlans::trunk,
};

pub(super) fn problems(config: &Config, net: &Topology<'_>, host: &Host, needs: &Needs) -> Vec<Problem> {
    let mut found = Vec::new();
    // Of two conflicting lines, the later one is reported.
    let mut running: Vec<_> = net.running().collect();
    running.sort_by_key(|it| (it.header().stanza.file.path == config.main.path, it.header().index));
    net.all.values().for_each(|it| values(it, &mut found));
    addresses(&running, needs, &mut found);
    gateways(&running, host, &mut found);
    layers(&running, net, host, &mut found);
    let mut aware: Vec<_> =
        net.all.values().filter(|it| it.value("bridge-vlan-aware") == Some("yes")).collect();
    aware.sort_by_key(|it| it.header().index);
    for bridge in aware.iter().skip(1).filter(|_| !config.allows_many_aware_bridges) {
        let message = format!(
            "ifupdown2 ignores a second VLAN-aware bridge; set {MANY_AWARE_BRIDGES} in {IFUPDOWN2_CONF}"
        );
        found.push(Problem::error(bridge.place(&["bridge-vlan-aware"]), message));
    }
    found
}

/// The lines of ifupdown with which every `ifreload` fails, or with which ifupdown2 builds another network.
pub(super) fn unsupported(config: &Config) -> Vec<Problem> {
    const METHODS: [&str; 7] = ["static", "manual", "loopback", "dhcp", "dhcp6", "ppp", "tunnel"];
    let mut found = Vec::new();
    for file in config.files() {
        for stanza in file.stanzas() {
            if let Some(method) = stanza.method().filter(|method| !METHODS.contains(method)) {
                let key = if stanza.family() == Some(V6.name) { V6.method } else { V4.method };
                let message =
                    format!("Debian's ifupdown2 lacks the method '{method}'; change or delete '{key}'");
                // A trial leaves out `inet6 auto`.
                found.push(Problem { warning: method == "auto", ..Problem::error(stanza.header(), message) });
            }
        }
        for line in file.lines.iter().filter(|line| line.key == "source-directory") {
            let message = "Debian's ifupdown2 lacks 'source-directory'; use 'source DIRECTORY/*'";
            found.push(Problem::in_file(file, line.number, message.to_owned()));
        }
    }
    let all = config.definitions();
    for entry in all.values().flat_map(|it| it.entries(&["bond-master"])) {
        let (nic, bond) = (entry.stanza.name(), &*entry.line.value);
        // A pattern may stand for the NIC.
        let is_listed = |word: &&str| [nic, "regex", "glob"].contains(word);
        if !all.get(bond).is_some_and(|it| it.words(BOND_SLAVES).iter().any(is_listed)) {
            let message = format!(
                "ifupdown2 ignores 'bond-master', so the NIC would not join {bond}; list it with \
                 'pvenode network set {bond} --slaves', or remove the line"
            );
            found.push(Problem::error(entry, message));
        }
    }
    found
}

fn values(it: &Definition<'_>, found: &mut Vec<Problem>) {
    for entry in it.options() {
        let (key, value) = (&*entry.line.key, &entry.line.value);
        let is_checked = |syntax| matches!(syntax, Syntax::Boolean | Syntax::Number(..) | Syntax::Vlans);
        let setting =
            SETTINGS.iter().find(|setting| setting.options.contains(&key) && is_checked(setting.syntax));
        let expected = match key {
            _ if value.is_empty() => Some("a value".to_owned()),
            "address" => entry
                .address()
                .is_none()
                .then(|| "an IP address with a valid prefix length or netmask".to_owned()),
            "gateway" => value.parse::<IpAddr>().is_err().then(|| "an IP address".to_owned()),
            _ => setting.and_then(|setting| setting.parse(value).err()),
        };
        found.extend(
            expected.map(|expected| {
                Problem::error(entry, format!("invalid {key} '{value}': expected {expected}"))
            }),
        );
    }
    // ifupdown2 merges the stanzas, and keeps the method of the first.
    if it.uses_dhcp() && (it.stanzas[0].method() != Some("dhcp") || !it.addresses().is_empty()) {
        let message = "ifupdown2 cannot combine DHCP with another method on one interface; use the same for IPv4 and IPv6";
        found.push(Problem::error(it.place(&["address"]), message));
    }
}

fn addresses(running: &[&Definition<'_>], needs: &Needs, found: &mut Vec<Problem>) {
    let (mut owners, mut subnets) = (BTreeMap::new(), BTreeMap::new());
    for it in running {
        for (net, entry) in it.addresses() {
            let (ip, vrf) = (net.addr(), it.value("vrf"));
            if matches!(ip, IpAddr::V6(v6) if v6.is_unicast_link_local()) {
                continue;
            }
            let foreign = needs.foreign.iter().find(|(taken, _)| *taken == ip).map(|(_, owner)| &**owner);
            if let Some(owner) = owners.insert((vrf, ip), it.name).or(foreign) {
                found.push(Problem::error(
                    entry,
                    format!("duplicate address {ip}: {owner} has it too; choose another"),
                ));
            } else if let Some(other) =
                subnets.insert((vrf, net.trunc()), it.device()).filter(|other| *other != it.device())
            {
                let message =
                    format!("{other} is in {} too, and only one of them will carry its traffic", net.trunc());
                found.push(Problem::warning(entry, message));
            }
        }
    }
}

fn gateways(running: &[&Definition<'_>], host: &Host, found: &mut Vec<Problem>) {
    for family in [V4, V6] {
        let mut owners = BTreeMap::new();
        let has_route = |it: &Definition<'_>| {
            host.default_route.as_deref().is_some_and(|name| name == it.name || it.ports().contains(&name))
        };
        for it in running.iter().filter(|it| it.method(family) == Some("dhcp") && has_route(it)) {
            owners.insert((it.value("vrf"), it.value("metric")), it.name);
        }
        for it in running {
            for entry in it.of_family("gateway", family) {
                let value = &entry.line.value;
                if let Some(owner) = owners.insert((it.value("vrf"), it.value("metric")), it.name) {
                    found.push(Problem::error(
                        entry,
                        format!("second default gateway {value}: {owner} has one too; delete one of them"),
                    ));
                }
                let Ok(ip) = value.parse::<IpAddr>() else { continue };
                let own = it.addresses();
                if own.iter().any(|(net, _)| net.addr() == ip) {
                    found.push(Problem::error(
                        entry,
                        format!("the gateway {ip} is its own address; name the router"),
                    ));
                } else if ip.is_ipv4()
                    && !own.iter().any(|(net, _)| net.contains(&ip) || net.prefix_len() == 32)
                {
                    found.push(Problem::warning(entry, format!("the gateway {ip} is outside its network")));
                }
            }
        }
    }
}

/// The line that names the ports or the parent.
pub(super) fn lower_line<'a>(it: &Definition<'a>) -> Entry<'a> {
    it.place(&[BRIDGE_PORTS, BOND_SLAVES, &["vlan-raw-device"]].concat())
}

/// Checks how the interfaces are built on each other.
fn layers<'a>(running: &[&Definition<'a>], net: &Topology<'a>, host: &Host, found: &mut Vec<Problem>) {
    let (mut masters, mut vlans) = (BTreeMap::new(), BTreeMap::new());
    // A command may create the interface.
    let is_virtual =
        |it: &Definition<'_>| it.kind() != Kind::Eth || it.options().any(|entry| entry.line.is_hook());
    let exists = |name: &str| host.links.contains_key(name) || net.all.get(name).is_some_and(is_virtual);
    for it in running {
        let mut reject = |message: String| found.push(Problem::error(lower_line(it), message));
        if with_lower(&net.all, it.lower()).contains(it.name) {
            reject("it is built on itself; choose other ports or another parent".to_owned());
        }
        for name in it.lower() {
            if !exists(name)
                && !split_vlan(name).is_some_and(|(parent, id)| exists(parent) && (1..=4094).contains(&id))
            {
                reject(format!("{name} does not exist; see 'pvenode network list'"));
            }
        }
        for port in it.ports() {
            if let Some(other) = masters.insert(port, it.name) {
                reject(format!("{port} is already a port of {other}; remove it from one of them"));
            } else if net.bridge(port).is_some() {
                reject(format!("the bridge {port} cannot be a port; use a NIC, bond or VLAN"));
            }
        }
        if let Some((parent, id)) = it.vlan() {
            if let Some(other) = vlans.insert((parent, id), it.name) {
                reject(format!("{other} is already VLAN {id} of {parent}; use that interface"));
            }
            if net.bridge(parent).and_then(|it| trunk(&net.all, it)).is_some_and(|vlans| !vlans.contains(id))
            {
                found.push(Problem::warning(
                    it.header(),
                    format!("the ports of {parent} do not carry VLAN {id}; add it to 'bridge_vids'"),
                ));
            }
        }
        // A bond passes its MTU to its ports.
        let mtu = net.mtu(it.name);
        for name in it.lower().into_iter().filter(|name| it.kind() != Kind::Bond && net.mtu(name) < mtu) {
            let message =
                format!("its MTU {mtu} exceeds that of {name}, {}; raise that one too", net.mtu(name));
            found.push(Problem {
                warning: it.kind() == Kind::Bridge,
                ..Problem::error(it.place(&["mtu"]), message)
            });
        }
    }
    for it in running.iter().filter(|it| it.uses_dhcp() || it.value("address").is_some()) {
        if let Some(master) = masters.get(it.device()) {
            let message = format!("a port of {master} cannot have an address; move the address to {master}");
            found.push(Problem::error(it.place(&["address"]), message));
        }
    }
}
