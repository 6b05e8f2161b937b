//! `/etc/network/interfaces`. Source: interfaces(5).

use quorate_formats::guest::container::{Addressing, Interface};

use super::{
    Distribution, joined,
    network::{is_off_link, netmask},
};

/// Options of a static stanza that follow from the config.
const OWN_OPTIONS: [&str; 5] = ["address", "netmask", "gateway", "broadcast", "network"];

/// The file with new stanzas for these NICs. Other interfaces, comments, and further options of static stanzas stay.
pub(super) fn update(old: &str, distribution: &Distribution, nics: &[Interface]) -> String {
    let is_own = |name: &str| nics.iter().any(|nic| nic.name() == name);
    let mut lines: Vec<String> = Vec::new();
    // Further options, each with its interface and family.
    let mut options: Vec<(&str, &str, &str)> = Vec::new();
    // The interface, family and method of the replaced stanza that the line is in.
    let mut replaced = None;
    for line in old.lines() {
        match (&line.split_whitespace().collect::<Vec<_>>()[..], replaced) {
            (&["iface", name, family, method, ..], _) if is_own(name) => {
                replaced = Some((name, family, method))
            }
            (&[keyword, ref names @ ..], _) if keyword == "auto" || keyword.starts_with("allow-") => {
                replaced = None;
                let others: Vec<&str> = names.iter().copied().filter(|name| !is_own(name)).collect();
                lines.extend((!others.is_empty()).then(|| format!("{keyword} {}", others.join(" "))));
            }
            (&["iface" | "mapping" | "rename" | "source" | "source-directory", ..], _) => {
                replaced = None;
                lines.push(line.to_owned());
            }
            (&[], Some(_)) => {}
            (&[option, ..], Some((name, family, method))) if !option.starts_with('#') => {
                if method == "static" && !OWN_OPTIONS.contains(&option) && !is_own_route(line, name) {
                    options.push((name, family, line.trim()));
                }
            }
            _ => lines.push(line.to_owned()),
        }
    }
    while lines.last().is_some_and(|line| line.trim().is_empty()) {
        lines.pop();
    }
    if !lines.iter().any(|line| line.split_whitespace().take(2).eq(["iface", "lo"])) {
        lines.splice(0..0, ["auto lo", "iface lo inet loopback"].map(str::to_owned));
    }
    for nic in nics {
        let name = nic.name();
        lines.extend([String::new(), format!("auto {name}")]);
        for (family, addressing) in ["inet", "inet6"].into_iter().zip(nic.addressing()) {
            let Some(addressing) = addressing else { continue };
            lines.extend(stanza(distribution, name, family, addressing));
            if matches!(addressing, Addressing::Static { .. }) {
                let kept = options.iter().filter(|option| (option.0, option.1) == (name, family));
                lines.extend(kept.map(|option| format!("\t{}", option.2)));
            }
        }
    }
    joined(lines)
}

/// Whether a line is a route to or through a gateway, as [`stanza`] and Proxmox VE write them.
fn is_own_route(line: &str, name: &str) -> bool {
    match line.split_whitespace().collect::<Vec<_>>()[..] {
        ["post-up" | "pre-down", "ip", "route", _, "default", "via", _, "dev", device] => device == name,
        ["post-up" | "pre-down", "ip", "route", _, host, "dev", device] => {
            device == name && host.parse::<std::net::IpAddr>().is_ok()
        }
        _ => false,
    }
}

fn stanza(distribution: &Distribution, name: &str, family: &str, addressing: Addressing) -> Vec<String> {
    let is_alpine = distribution.ostype == "alpine";
    let method = match addressing {
        Addressing::Static { .. } => "static",
        // Its ifup has no such IPv6 methods; the kernel autoconfigures the interface.
        Addressing::Dhcp | Addressing::Auto if is_alpine && family == "inet6" => "manual",
        Addressing::Dhcp => "dhcp",
        Addressing::Auto => "auto",
        Addressing::Manual => "manual",
    };
    let mut lines = vec![format!("iface {name} {family} {method}")];
    let Addressing::Static { address, prefix, gateway } = addressing else { return lines };
    // The ifup of busybox knows no prefix lengths.
    if is_alpine && distribution.version.is_some_and(|version| version < (3, 13)) {
        let mask = if address.is_ipv4() { netmask(prefix).to_string() } else { prefix.to_string() };
        lines.extend([format!("\taddress {address}"), format!("\tnetmask {mask}")]);
    } else {
        lines.push(format!("\taddress {address}/{prefix}"));
    }
    match gateway {
        Some(gateway) if is_off_link(address, prefix, gateway) => lines.extend([
            format!("\tpost-up ip route add {gateway} dev {name}"),
            format!("\tpost-up ip route add default via {gateway} dev {name}"),
        ]),
        Some(gateway) => lines.push(format!("\tgateway {gateway}")),
        None => {}
    }
    lines
}
