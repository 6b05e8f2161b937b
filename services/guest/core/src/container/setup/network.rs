//! The files of a container's network service. Sources: systemd.network(5), nm-settings-keyfile(5), nm-settings-ifcfg-rh(5),
//! and ifcfg(5) and ifroute(5) of wicked.

use std::net::{IpAddr, Ipv4Addr};

use quorate_formats::guest::container::{Addressing, Interface};

use super::{Distribution, Files, distribution::NetworkService, ifupdown, joined, names::Dns, with_block};

pub(super) fn write(
    files: &mut Files<'_>,
    distribution: &Distribution,
    nics: &[Interface],
    dns: &Dns,
) -> Result<(), String> {
    let Some(service) = distribution.network.filter(|_| !nics.is_empty()) else { return Ok(()) };
    match service {
        NetworkService::Ifupdown => {
            const PATH: &str = "/etc/network/interfaces";
            let text = ifupdown::update(&files.read(PATH)?, distribution, nics);
            files.write(PATH, &text, 0o644)
        }
        NetworkService::Networkd => {
            for nic in nics {
                files.write(
                    &format!("/etc/systemd/network/{}.network", nic.name()),
                    &networkd(nic, dns),
                    0o644,
                )?;
            }
            let unit =
                ["/usr/lib", "/lib"].map(|lib| format!("{lib}/systemd/system/systemd-networkd.service"));
            let unit = if files.exists(&unit[0]) { &unit[0] } else { &unit[1] };
            files.symlink("/etc/systemd/system/multi-user.target.wants/systemd-networkd.service", unit)
        }
        NetworkService::Ifcfg => nics.iter().try_for_each(|nic| write_ifcfg(files, nic, dns)),
        NetworkService::Wicked => nics.iter().try_for_each(|nic| write_wicked(files, nic)),
        NetworkService::NetworkManager => nics.iter().try_for_each(|nic| {
            let path = format!("/etc/NetworkManager/system-connections/{}.nmconnection", nic.name());
            files.write(&path, &keyfile(nic, dns), 0o600)
        }),
    }
}

pub(super) fn netmask(prefix: u8) -> Ipv4Addr {
    Ipv4Addr::from_bits(!u32::MAX.checked_shr(prefix.into()).unwrap_or(0))
}

/// Whether a gateway needs a host route, because it is outside the address's subnet.
pub(super) fn is_off_link(address: IpAddr, prefix: u8, gateway: IpAddr) -> bool {
    let common = match (address, gateway) {
        (IpAddr::V4(address), IpAddr::V4(gateway)) => (address.to_bits() ^ gateway.to_bits()).leading_zeros(),
        (IpAddr::V6(address), IpAddr::V6(gateway)) if !gateway.is_unicast_link_local() => {
            (address.to_bits() ^ gateway.to_bits()).leading_zeros()
        }
        _ => return false,
    };
    common < u32::from(prefix)
}

fn networkd(nic: &Interface, dns: &Dns) -> String {
    let [v4, v6] = nic.addressing();
    let dhcp = match (v4 == Some(Addressing::Dhcp), v6 == Some(Addressing::Dhcp)) {
        (true, true) => "yes",
        (true, false) => "ipv4",
        (false, true) => "ipv6",
        (false, false) => "no",
    };
    let mut lines = vec![
        format!("[Match]\nName = {}\n\n[Network]\nDHCP = {dhcp}", nic.name()),
        format!("IPv6AcceptRA = {}", matches!(v6, Some(Addressing::Auto | Addressing::Dhcp))),
    ];
    // For systemd-resolved.
    lines.extend(dns.servers.iter().map(|server| format!("DNS = {server}")));
    lines.extend(dns.domains.iter().map(|domain| format!("Domains = {domain}")));
    let mut routes = Vec::new();
    for addressing in [v4, v6] {
        let Some(Addressing::Static { address, prefix, gateway }) = addressing else { continue };
        lines.push(format!("Address = {address}/{prefix}"));
        match gateway {
            Some(gateway) if is_off_link(address, prefix, gateway) => {
                routes.push(format!("\n[Route]\nGateway = {gateway}\nGatewayOnLink = yes"));
            }
            Some(gateway) => lines.push(format!("Gateway = {gateway}")),
            None => {}
        }
    }
    joined(lines.into_iter().chain(routes))
}

fn write_ifcfg(files: &mut Files<'_>, nic: &Interface, dns: &Dns) -> Result<(), String> {
    let (name, [v4, v6]) = (nic.name(), nic.addressing());
    let protocol = if v4 == Some(Addressing::Dhcp) { "dhcp" } else { "none" };
    let mut lines = vec![format!("DEVICE={name}\nONBOOT=yes\nBOOTPROTO={protocol}")];
    if let Some(Addressing::Static { address, prefix, gateway }) = v4 {
        lines.push(format!("IPADDR={address}\nNETMASK={}", netmask(prefix)));
        lines.extend(gateway.map(|gateway| format!("GATEWAY={gateway}")));
    }
    lines.push(match v6 {
        Some(Addressing::Static { address, prefix, gateway }) => {
            let gateway = gateway.map(|gateway| format!("\nIPV6_DEFAULTGW={gateway}")).unwrap_or_default();
            format!("IPV6INIT=yes\nIPV6_AUTOCONF=no\nIPV6ADDR={address}/{prefix}{gateway}")
        }
        Some(Addressing::Auto) => "IPV6INIT=yes\nIPV6_AUTOCONF=yes".to_owned(),
        Some(Addressing::Dhcp) => "IPV6INIT=yes\nDHCPV6C=yes".to_owned(),
        Some(Addressing::Manual) | None => "IPV6INIT=no".to_owned(),
    });
    lines.extend((1..).zip(&dns.servers).map(|(number, server)| format!("DNS{number}={server}")));
    lines.extend((!dns.domains.is_empty()).then(|| format!("DOMAIN=\"{}\"", dns.domains.join(" "))));
    files.write(&format!("/etc/sysconfig/network-scripts/ifcfg-{name}"), &joined(lines), 0o644)?;
    for (file, addressing) in [("route", v4), ("route6", v6)] {
        let gateway = match addressing {
            Some(Addressing::Static { address, prefix, gateway }) => {
                gateway.filter(|gateway| is_off_link(address, prefix, *gateway))
            }
            _ => None,
        };
        write_routes(files, &format!("/etc/sysconfig/network-scripts/{file}-{name}"), name, gateway)?;
    }
    Ok(())
}

/// Replaces the routes to and through a gateway outside the subnet. The administrator's routes stay.
fn write_routes(
    files: &mut Files<'_>,
    path: &str,
    name: &str,
    gateway: Option<IpAddr>,
) -> Result<(), String> {
    let routes =
        |gateway: &str| [format!("{gateway} dev {name}"), format!("default via {gateway} dev {name}")];
    let old = files.read(path)?;
    let mut lines: Vec<&str> = old.lines().collect();
    let former = routes(old.split(' ').next().unwrap_or_default());
    if lines.iter().take(2).eq(&former) {
        lines.drain(..2);
    } else if gateway.is_none() {
        return Ok(());
    }
    let own = gateway.into_iter().flat_map(|gateway| routes(&gateway.to_string()));
    files.write(path, &(joined(own) + &joined(lines)), 0o644)
}

/// wicked sets static addresses beside those of any `BOOTPROTO`. The administrator's routes stay.
fn write_wicked(files: &mut Files<'_>, nic: &Interface) -> Result<(), String> {
    let name = nic.name();
    let (mut lines, mut protocols, mut routes) = (vec!["STARTMODE=auto".to_owned()], Vec::new(), Vec::new());
    for ((family, key), addressing) in [(4, "IPADDR"), (6, "IPADDR_6")].into_iter().zip(nic.addressing()) {
        match addressing {
            Some(Addressing::Static { address, prefix, gateway }) => {
                lines.push(format!("{key}={address}/{prefix}"));
                let Some(gateway) = gateway else { continue };
                routes.extend(is_off_link(address, prefix, gateway).then(|| format!("{gateway} - - {name}")));
                routes.push(format!("default {gateway} - {name}"));
            }
            Some(Addressing::Dhcp) => protocols.push(format!("dhcp{family}")),
            // The kernel follows router advertisements.
            Some(Addressing::Auto | Addressing::Manual) | None => {}
        }
    }
    lines.push(match &protocols[..] {
        [] => "BOOTPROTO=static".to_owned(),
        [protocol] => format!("BOOTPROTO={protocol}"),
        _ => "BOOTPROTO=dhcp".to_owned(),
    });
    files.write(&format!("/etc/sysconfig/network/ifcfg-{name}"), &joined(lines), 0o644)?;
    let path = format!("/etc/sysconfig/network/ifroute-{name}");
    let text = with_block(&files.read(&path)?, &routes);
    files.write(&path, &text, 0o644)
}

/// NetworkManager adds the host route to a gateway itself.
fn keyfile(nic: &Interface, dns: &Dns) -> String {
    let name = nic.name();
    let mut lines = vec![format!("[connection]\nid={name}\ntype=ethernet\ninterface-name={name}")];
    for (family, addressing) in ["ipv4", "ipv6"].into_iter().zip(nic.addressing()) {
        lines.push(format!("\n[{family}]"));
        match addressing {
            Some(Addressing::Static { address, prefix, gateway }) => {
                lines.push(format!("method=manual\naddresses={address}/{prefix}"));
                lines.extend(gateway.map(|gateway| format!("gateway={gateway}")));
            }
            Some(Addressing::Dhcp | Addressing::Auto) => lines.push("method=auto".to_owned()),
            Some(Addressing::Manual) | None => {
                lines.push("method=disabled".to_owned());
                continue;
            }
        }
        let is_of_family = |server: &&String| server.contains(':') == (family == "ipv6");
        let servers: Vec<String> = dns.servers.iter().filter(is_of_family).cloned().collect();
        for (key, list) in [("dns", &servers), ("dns-search", &dns.domains)] {
            lines.extend((!list.is_empty()).then(|| format!("{key}={};", list.join(";"))));
        }
    }
    joined(lines)
}
