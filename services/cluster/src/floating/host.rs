//! Chooses the interface for each floating address, and adds and removes the address there.

use std::{fs, io, net::IpAddr};

use nix::{
    ifaddrs::getifaddrs,
    libc,
    net::if_::InterfaceFlags,
    sys::socket::{LinkAddr, SockaddrStorage},
};
use procfs_core::{FromRead as _, process::Status};
use quorate_daemon::interfaces::{self, Configured, FLOATING_LABEL};
use quorate_formats::floating_address::{Address, FloatingAddress, is_edge};
use quorate_netlink::PassiveAddress;

use crate::LocalNode;

/// `CAP_NET_ADMIN` and `CAP_NET_RAW`.
const CAPABILITIES: u64 = (1 << 12) | (1 << 13);
/// Prefixes of the bridge ports that lead to guests.
const GUEST_PORTS: [&str; 3] = ["tap", "veth", "fwpr"];

/// An address and the interface for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Placement {
    pub(super) ip: IpAddr,
    pub(super) interface: String,
    pub(super) link: LinkAddr,
}

impl Placement {
    pub(super) fn index(&self) -> u32 {
        self.link.ifindex() as u32
    }

    /// The address as the kernel holds it. Adding it again resets its lifetime, and removing it twice is harmless.
    pub(super) fn address(&self) -> PassiveAddress<'static> {
        PassiveAddress { ip: self.ip, link: self.index(), label: FLOATING_LABEL }
    }
}

/// The interfaces for all addresses of the setting.
///
/// # Errors
/// Why this node cannot hold them.
pub(super) fn place(node: &LocalNode, setting: &FloatingAddress) -> Result<Vec<Placement>, String> {
    if node.address.is_loopback() {
        return Err(
            "its address is a loopback address, so it shares the host's network with other nodes".to_owned()
        );
    }
    if !has_capabilities() {
        return Err("clusterd lacks the capabilities CAP_NET_ADMIN and CAP_NET_RAW".to_owned());
    }
    let failed = |error: io::Error| format!("its interfaces cannot be listed: {error}");
    let own = interfaces::configured().map_err(failed)?;
    let links: Vec<_> = getifaddrs()
        .map_err(|errno| failed(errno.into()))?
        .filter_map(|it| Some((*it.address.as_ref().and_then(SockaddrStorage::as_link_addr)?, it)))
        .collect();
    let link = |name: &str| links.iter().find(|(_, it)| it.interface_name == name);
    let is_running =
        |name: &str| link(name).is_some_and(|(_, it)| it.flags.contains(InterfaceFlags::IFF_RUNNING));
    let has_carrier = |name: &str| has_carrier(name, &is_running);
    let place = |address: &Address| {
        if let Some(name) = setting.interface.as_deref().filter(|name| link(name).is_none()) {
            return Err(format!("it has no interface {name}"));
        }
        let matching = matching(&own, *address, setting.interface.as_deref())?;
        let name = matching.iter().find(|name| has_carrier(name));
        let name = name.ok_or_else(|| format!("{} has no carrier", matching.join(", ")))?;
        match link(name).filter(|(link, _)| link.hatype() == libc::ARPHRD_ETHER) {
            Some((link, _)) => Ok(Placement { ip: address.ip(), interface: (*name).to_owned(), link: *link }),
            None => Err(format!("{name} is not an Ethernet interface")),
        }
    };
    setting.addresses.iter().map(place).collect()
}

/// The interfaces that qualify, at least one. Each has an address of its own, which the node's traffic keeps using.
fn matching<'a>(
    own: &'a [Configured],
    address: Address,
    named: Option<&str>,
) -> Result<Vec<&'a str>, String> {
    let ip = address.ip();
    for it in own {
        if it.address == ip {
            return Err(format!("{ip} is its own address on {}", it.interface));
        }
        if it.has_in_its_network(ip) && is_edge(ip, it.prefix as u8) {
            return Err(format!("{ip} is the network or broadcast address of {}", it.interface));
        }
    }
    // An IPv4 alias has a label such as `eth0:1`.
    let name = |it: &'a Configured| it.interface.split(':').next().unwrap_or_default();
    let is_link_local = |it: &Configured| matches!(it.address, IpAddr::V6(v6) if v6.is_unicast_link_local());
    let qualifies = |it: &&'a Configured| match named {
        Some(named) => name(it) == named && it.address.is_ipv4() == ip.is_ipv4() && !is_link_local(it),
        None => it.has_in_its_network(ip) && address.has_in_subnet(it.address),
    };
    let mut names: Vec<&str> = own.iter().filter(qualifies).map(name).collect();
    names.dedup();
    match named {
        _ if !names.is_empty() => Ok(names),
        Some(named) => Err(format!("{named} has no {} address", if ip.is_ipv4() { "IPv4" } else { "IPv6" })),
        None => Err(format!("it has no interface in {}", address.subnet())),
    }
}

/// Guests keep a bridge and its VLANs running without an uplink, so this follows the lower interfaces that do not lead to guests.
fn has_carrier(interface: &str, is_running: &dyn Fn(&str) -> bool) -> bool {
    let entries = fs::read_dir(format!("/sys/class/net/{interface}")).into_iter().flatten().flatten();
    let lower =
        entries.filter_map(|entry| Some(entry.file_name().to_str()?.strip_prefix("lower_")?.to_owned()));
    let uplinks: Vec<String> =
        lower.filter(|name| !GUEST_PORTS.iter().any(|prefix| name.starts_with(prefix))).collect();
    is_running(interface) && (uplinks.is_empty() || uplinks.iter().any(|name| has_carrier(name, is_running)))
}

fn has_capabilities() -> bool {
    Status::from_file("/proc/self/status").is_ok_and(|status| status.capeff & CAPABILITIES == CAPABILITIES)
}

/// Whether an interface of this host has this MAC address.
pub(super) fn is_own_mac(mac: &[u8]) -> io::Result<bool> {
    let failed = |errno| io::Error::other(format!("cannot list the network interfaces: {errno}"));
    let mut own = getifaddrs().map_err(failed)?.filter_map(|it| it.address?.as_link_addr()?.addr());
    Ok(own.any(|own| own == mac))
}

#[cfg(test)]
mod tests {
    use quorate_formats::floating_address::Fields;

    use super::*;

    #[test]
    fn the_interface_is_selected_by_subnet_or_by_name() {
        let own = [("eno1:1", "10.0.0.1", 24), ("vmbr0", "192.0.2.1", 24), ("vmbr0", "fe80::1", 64)].map(
            |(name, address, prefix)| Configured {
                interface: name.into(),
                address: address.parse().unwrap(),
                prefix,
                is_up: true,
            },
        );
        let select = |text: &str, named| {
            let (ipv4, ipv6) = if text.contains(':') { ("", text) } else { (text, "") };
            let fields = Fields { ipv4: ipv4.into(), ipv6: ipv6.into(), ..Fields::default() };
            let address = FloatingAddress::new(&fields).unwrap().addresses[0];
            matching(&own, address, named).map_or_else(|why| why, |names| names.join(","))
        };
        assert_eq!(select("10.0.0.9/24", None), "eno1");
        assert_eq!(select("192.0.2.9/24", None), "vmbr0");
        assert_eq!(select("198.51.100.9/32", Some("vmbr0")), "vmbr0");
        assert_eq!(select("10.0.1.9/16", None), "it has no interface in 10.0.0.0/16");
        assert_eq!(select("10.0.0.1/24", None), "10.0.0.1 is its own address on eno1:1");
        assert_eq!(
            select("192.0.2.255/16", None),
            "192.0.2.255 is the network or broadcast address of vmbr0"
        );
        assert_eq!(select("2001:db8::9/64", Some("vmbr0")), "vmbr0 has no IPv6 address");
    }
}
