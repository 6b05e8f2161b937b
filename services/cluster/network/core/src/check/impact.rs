//! The effects of a change on the addresses, interfaces and bridges that are in use.

use std::{collections::BTreeSet, net::IpAddr};

use super::{Problem, Topology, consistency::lower_line};
use crate::{
    definition::{Definition, Kind, split_vlan, vlan_of},
    host::{Host, Needs, Port},
    settings::{self, BRIDGE_VIDS, V4, V6},
    syntax::Entry,
    vlans::trunk,
};

pub(super) fn problems<'a>(
    before: &Topology<'a>,
    after: &Topology<'a>,
    host: &Host,
    needs: &Needs,
) -> Vec<Problem> {
    let mut found = Vec::new();
    let Addresses { kept, lost } = addresses(before, after, host);
    for (ip, entry) in lost {
        for (_, user) in needs.addresses.iter().filter(|(needed, _)| *needed == ip) {
            found.push(Problem::error(
                entry,
                format!("{ip} would be removed, but {user} uses it; move that to another address first"),
            ));
        }
        for (net, user) in &needs.networks {
            if net.contains(&ip) && !kept.iter().any(|other| net.contains(other)) {
                let message = format!(
                    "{ip} would be removed, but {user} needs an address in {net}; keep one, or change that setting first"
                );
                found.push(Problem::error(entry, message));
            }
        }
    }
    for new in after.running() {
        found.extend(of_interface(new, before, after, host));
    }
    // A reload leaves an interface up that no longer starts, so the trial cannot show the effect.
    for new in
        before.running().filter(|old| after.get(old.name).is_none()).filter_map(|old| after.all.get(old.name))
    {
        let message = |loss| {
            format!(
                "the host would lose {loss} at its next boot, without a trial; keep 'autostart', or delete the addresses too"
            )
        };
        if new.value("gateway").is_some()
            || (new.uses_dhcp() && host.default_route.as_deref() == Some(new.name))
        {
            found.push(Problem::error(new.header(), message("its default route")));
        } else if new.uses_dhcp() || new.value("address").is_some() {
            found.push(Problem::warning(new.header(), message("this network")));
        }
    }
    found.extend(needs.ports.iter().filter_map(|port| of_guest(port, before, after)));
    found
}

struct Addresses<'a> {
    /// Those that the host has after the change.
    kept: BTreeSet<IpAddr>,
    /// The others, each with the line that provides or displaces it.
    lost: Vec<(IpAddr, Entry<'a>)>,
}

fn addresses<'a>(before: &Topology<'a>, after: &Topology<'a>, host: &Host) -> Addresses<'a> {
    let mut kept: BTreeSet<_> =
        after.running().flat_map(Definition::addresses).map(|(net, _)| net.addr()).collect();
    let mut lost: Vec<_> =
        before.running().flat_map(Definition::addresses).map(|(net, entry)| (net.addr(), entry)).collect();
    let configured: BTreeSet<_> = lost.iter().map(|(ip, _)| *ip).collect();
    // The kernel's other addresses come from DHCP, a router or a command.
    for (name, link) in &host.links {
        for ip in link.addresses.iter().map(|net| net.addr()).filter(|ip| !configured.contains(ip)) {
            let family = if ip.is_ipv6() { V6 } else { V4 };
            let old = before.all.get(&**name);
            let has_dhcp = |it: &Definition<'_>| it.method(family) == Some("dhcp");
            let cause = if let Some(master) = after.master(name).filter(|_| before.master(name).is_none()) {
                let has_mac = master.value("hwaddress").and_then(settings::mac) == settings::mac(&link.mac);
                let is_inherited =
                    has_mac && (has_dhcp(master) || (family.is_v6 && master.method(V6).is_none()));
                (!is_inherited).then(|| lower_line(master))
            } else {
                let is_stopped = before.get(name).is_some() && after.get(name).is_none();
                let new = after.all.get(&**name);
                old.filter(|old| is_stopped || new.is_none_or(|new| has_dhcp(old) && !has_dhcp(new)))
                    .map(Definition::header)
            };
            match cause {
                Some(entry) => lost.push((ip, entry)),
                None => kept.extend([ip]),
            }
        }
    }
    lost.retain(|(ip, _)| !kept.contains(ip));
    Addresses { kept, lost }
}

fn of_interface(
    new: &Definition<'_>,
    before: &Topology<'_>,
    after: &Topology<'_>,
    host: &Host,
) -> Option<Problem> {
    let is_deleted = |name: &&str| {
        !after.all.contains_key(name) && before.all.get(name).is_some_and(|it| it.kind() != Kind::Eth)
    };
    if let Some(name) =
        new.lower().into_iter().map(|name| split_vlan(name).map_or(name, |it| it.0)).find(is_deleted)
    {
        return Some(Problem::error(
            lower_line(new),
            format!("it is built on {name}, which would be deleted; change or delete it too"),
        ));
    }
    host.links.get(new.name)?;
    match before.all.get(new.name) {
        Some(old) => (old.kind() != new.kind()).then(|| {
            let message = "the type of an existing interface cannot change; use another name, or apply its deletion first";
            Problem::error(new.header(), message)
        }),
        None => (matches!(new.kind(), Kind::Bridge | Kind::Bond | Kind::Vlan) && !before.started.contains(new.name)).then(|| {
            Problem::warning(new.header(), "it exists outside the configuration; ifupdown2 takes it over, and a rollback deletes it")
        }),
    }
}

fn of_guest<'a>(port: &Port, before: &Topology<'a>, after: &Topology<'a>) -> Option<Problem> {
    let Port { guest, bridge, .. } = port;
    // On a plain bridge, a tagged NIC is a port of `BRIDGEvTAG`, which has a VLAN interface on each port of the bridge.
    let tagged = port.tag.filter(|_| port.running).map(|tag| format!("{bridge}v{tag}"));
    for name in std::iter::once(bridge).chain(&tagged) {
        let is_stopped = before.bridge(name).is_some() && after.bridge(name).is_none();
        match (before.all.get(&**name), after.all.get(&**name)) {
            (Some(old), new) if is_stopped || new.is_none() => {
                return Some(Problem::error(
                    old.header(),
                    format!(
                        "the bridge would be removed, but {guest} uses it; move that NIC to another bridge first"
                    ),
                ));
            }
            (None, Some(new)) if port.running => {
                return Some(Problem::error(
                    new.header(),
                    format!(
                        "{guest} uses it, and a rollback would delete it; stop or migrate the guest first"
                    ),
                ));
            }
            _ => {}
        }
    }
    let (old, new) = before.bridge(bridge).zip(after.bridge(bridge))?;
    let disrupts = |at, cause: String| {
        let remedy = if port.running { "; stop or migrate the guest first" } else { "" };
        Some(Problem { warning: !port.running, ..Problem::error(at, format!("{cause}{remedy}")) })
    };
    let [old_ports, new_ports] = [old, new].map(|it| BTreeSet::from_iter(it.ports()));
    if !old_ports.is_empty() && new.words(settings::BRIDGE_PORTS).is_empty() {
        return disrupts(lower_line(new), format!("{guest} would lose its uplink"));
    }
    if let Some(tag) = port.tag {
        let loses = format!("{guest} would lose VLAN {tag}");
        let carries = |net: &Topology<'_>, it| trunk(&net.all, it).is_none_or(|vlans| vlans.contains(tag));
        if carries(before, old) && !carries(after, new) {
            return disrupts(new.place(BRIDGE_VIDS), loses);
        }
        if port.running && old.is_vlan_aware() != new.is_vlan_aware() {
            return disrupts(
                new.place(&["bridge-vlan-aware"]),
                format!("{loses} when VLAN awareness changes"),
            );
        }
        if port.running && !new.is_vlan_aware() && old_ports != new_ports {
            return disrupts(lower_line(new), format!("{loses} when the ports change"));
        }
        // A VLAN interface on a port receives the frames of its VLAN before the bridge does.
        for name in after.started.symmetric_difference(&before.started) {
            let is_added = after.started.contains(name);
            let net = if is_added { after } else { before };
            let is_shared = |parent: &str| {
                new_ports.contains(parent) || (parent == bridge && is_added && !new.is_vlan_aware())
            };
            if vlan_of(&net.all, name).is_some_and(|(parent, id)| id == tag && is_shared(parent))
                && (is_added || !new.is_vlan_aware())
            {
                let at = net.get(name).or_else(|| net.master(name)).unwrap_or(new).header();
                return disrupts(
                    at,
                    format!("{name} shares VLAN {tag} with {guest} on {bridge}, which would lose it"),
                );
            }
        }
    }
    let mtu = after.mtu(new.name);
    (port.running && mtu != before.mtu(old.name)).then(|| {
        Problem::warning(
            new.place(&["mtu"]),
            format!("running guests get the MTU {mtu} only at their next start"),
        )
    })
}
