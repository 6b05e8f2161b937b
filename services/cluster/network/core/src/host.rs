//! The facts about a host that edits and checks take as input.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;

/// The kernel's view of the network.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Host {
    /// All interfaces, by name.
    pub links: BTreeMap<String, Link>,
    /// The interface of the default route.
    pub default_route: Option<String>,
}

impl Host {
    pub(crate) fn has_nic(&self, name: &str) -> bool {
        self.links.get(name).is_some_and(|link| link.is_nic)
    }
}

/// An interface in the kernel.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Link {
    /// An Ethernet interface other than a bridge, a bond, a VLAN or a guest's port.
    pub is_nic: bool,
    /// Its MAC address.
    pub mac: String,
    /// Its addresses, without the cluster's floating address.
    pub addresses: Vec<IpNet>,
}

/// The requirements of the cluster and the guests. Each text is a noun phrase for messages, such as `node hp2`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Needs {
    /// Addresses that the host must keep, with their users.
    pub addresses: Vec<(IpAddr, String)>,
    /// Networks in which the host must keep an address, with their users.
    pub networks: Vec<(IpNet, String)>,
    /// Addresses that the host must not take, with their owners.
    pub foreign: Vec<(IpAddr, String)>,
    /// The NICs of the host's guests.
    pub ports: Vec<Port>,
}

/// A guest's use of a bridge.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Port {
    /// Such as `VM 100`.
    pub guest: String,
    /// The bridge in the guest's configuration.
    pub bridge: String,
    /// A VLAN that the NIC uses.
    pub tag: Option<u16>,
    /// Whether the guest runs.
    pub running: bool,
}
