//! The addresses of this machine's network interfaces.

use std::{io, net::IpAddr};

use nix::{
    ifaddrs::{InterfaceAddress, getifaddrs},
    net::if_::InterfaceFlags,
    sys::socket::SockaddrStorage,
};

/// The label that marks the cluster's floating IPv4 address.
pub const FLOATING_LABEL: &str = "quorate:float";
/// The flags that, with prefix length 128, mark the floating IPv6 address: `IFA_F_NODAD` and `IFA_F_DEPRECATED`.
const FLOATING_FLAGS: u32 = 0x02 | 0x20;

/// An address that an interface has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Configured {
    /// The interface's name, such as `eth0`.
    pub interface: String,
    /// The address.
    pub address: IpAddr,
    /// Leading bits of the address that name its network, 0 to 32 or 128.
    pub prefix: u32,
    /// Whether the interface is switched on.
    pub is_up: bool,
}

impl Configured {
    fn of(interface: &InterfaceAddress) -> Option<Self> {
        let ip = |address: &SockaddrStorage| {
            let v4 = address.as_sockaddr_in().map(|v4| IpAddr::V4(v4.ip()));
            v4.or_else(|| address.as_sockaddr_in6().map(|v6| IpAddr::V6(v6.ip())))
        };
        let address = ip(interface.address.as_ref()?)?;
        let mask = interface.netmask.as_ref().and_then(ip);
        Some(Self {
            interface: interface.interface_name.clone(),
            address,
            prefix: mask.map_or_else(|| whole(address), |mask| bits(mask).count_ones()),
            is_up: interface.flags.contains(InterfaceFlags::IFF_UP),
        })
    }

    fn is_floating(&self) -> bool {
        match self.address {
            IpAddr::V4(_) => self.interface == FLOATING_LABEL,
            IpAddr::V6(v6) => {
                self.prefix == u128::BITS
                    && !v6.is_loopback()
                    && std::fs::read_to_string("/proc/thread-self/net/if_inet6")
                        .is_ok_and(|table| has_floating_flags(&table, self.address))
            }
        }
    }

    /// Whether another address is in the network of this one.
    #[must_use]
    pub fn has_in_its_network(&self, other: IpAddr) -> bool {
        let rest = whole(self.address) - self.prefix.min(whole(self.address));
        let network = |address: IpAddr| bits(address).checked_shr(rest).unwrap_or(0);
        self.address.is_ipv4() == other.is_ipv4() && network(self.address) == network(other)
    }
}

/// Every address of every interface, except the cluster's floating address, which is never the node's own.
///
/// # Errors
/// The interfaces cannot be listed.
pub fn configured() -> io::Result<Vec<Configured>> {
    Ok(all()?.filter(|configured| !configured.is_floating()).collect())
}

/// Whether this host currently holds `address` as the cluster's floating address.
///
/// # Errors
/// The interfaces cannot be listed.
pub fn is_floating(address: IpAddr) -> io::Result<bool> {
    Ok(all()?.any(|configured| configured.address == address && configured.is_floating()))
}

fn all() -> io::Result<impl Iterator<Item = Configured>> {
    let failed = |errno| io::Error::other(format!("cannot list the network interfaces: {errno}"));
    Ok(getifaddrs().map_err(failed)?.filter_map(|interface| Configured::of(&interface)))
}

/// Whether a table in the format of `/proc/net/if_inet6` shows `address` with the flags of the floating address.
fn has_floating_flags(table: &str, address: IpAddr) -> bool {
    let hex = format!("{:032x}", bits(address));
    let flags = |line: &str| u32::from_str_radix(line.split_whitespace().nth(4)?, 16).ok();
    let mut found = table.lines().filter(|line| line.starts_with(&hex)).filter_map(flags);
    found.any(|flags| flags & FLOATING_FLAGS == FLOATING_FLAGS)
}

/// This machine's address in the network that an address belongs to; the address itself if this machine has it. This is how corosync
/// reads `bindnetaddr`. Source: corosync.conf(5).
///
/// # Errors
/// What the operating system says.
pub fn address_in_network_of(address: IpAddr) -> io::Result<Option<IpAddr>> {
    let all = configured()?;
    let mut up = all.iter().filter(|configured| configured.is_up);
    let own = up.clone().find(|configured| configured.address == address);
    let found = own.or_else(|| up.find(|configured| configured.has_in_its_network(address)));
    Ok(found.map(|configured| configured.address))
}

/// Bits of an address of this family.
const fn whole(address: IpAddr) -> u32 {
    match address {
        IpAddr::V4(_) => u32::BITS,
        IpAddr::V6(_) => u128::BITS,
    }
}

fn bits(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => u32::from(v4).into(),
        IpAddr::V6(v6) => v6.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn a_network_is_what_the_prefix_covers() {
        let at = |address: &str, prefix| Configured {
            interface: "eth0".into(),
            address: ip(address),
            prefix,
            is_up: true,
        };
        assert!(at("10.10.10.1", 24).has_in_its_network(ip("10.10.10.0")));
        assert!(!at("10.10.10.1", 24).has_in_its_network(ip("10.10.11.0")));
        assert!(!at("10.10.10.1", 32).has_in_its_network(ip("10.10.10.0")));
        assert!(at("10.10.10.1", 0).has_in_its_network(ip("192.0.2.1")));
        assert!(at("fd00::1", 64).has_in_its_network(ip("fd00::")));
        assert!(!at("fd00::1", 64).has_in_its_network(ip("10.10.10.0")));
    }

    #[test]
    fn the_floating_ipv6_address_is_recognized_by_its_flags() {
        let table = "fd000000000000000000000000000009 02 80 00 22     eth0\n\
                     fd000000000000000000000000000001 02 80 00 82     eth0\n";
        assert!(has_floating_flags(table, ip("fd00::9")));
        assert!(!has_floating_flags(table, ip("fd00::1")));
        assert!(!has_floating_flags(table, ip("fd00::2")));
    }

    #[test]
    fn the_loopback_interface_is_found_by_its_network() {
        assert_eq!(address_in_network_of(ip("127.0.0.0")).expect("interfaces"), Some(ip("127.0.0.1")));
        assert_eq!(address_in_network_of(ip("203.0.113.0")).expect("interfaces"), None);
    }
}
