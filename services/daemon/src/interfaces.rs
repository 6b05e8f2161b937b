//! The addresses of this machine's network interfaces.

use std::{io, net::IpAddr};

use nix::{
    ifaddrs::{InterfaceAddress, getifaddrs},
    net::if_::InterfaceFlags,
    sys::socket::SockaddrStorage,
};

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

    /// Whether another address is in the network of this one.
    #[must_use]
    pub fn has_in_its_network(&self, other: IpAddr) -> bool {
        let rest = whole(self.address) - self.prefix.min(whole(self.address));
        let network = |address: IpAddr| bits(address).checked_shr(rest).unwrap_or(0);
        self.address.is_ipv4() == other.is_ipv4() && network(self.address) == network(other)
    }
}

/// Every address of every interface.
///
/// # Errors
/// What the operating system says.
pub fn configured() -> io::Result<Vec<Configured>> {
    Ok(getifaddrs()?.filter_map(|interface| Configured::of(&interface)).collect())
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
    fn the_loopback_interface_is_found_by_its_network() {
        assert_eq!(address_in_network_of(ip("127.0.0.0")).expect("interfaces"), Some(ip("127.0.0.1")));
        assert_eq!(address_in_network_of(ip("203.0.113.0")).expect("interfaces"), None);
    }
}
