//! What the rules need to know of the cluster and this node.

use std::{net::IpAddr, sync::Arc};

use crate::{address::Addresses, service::Ports};

/// What the rules need to know beside the files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Facts {
    /// All nodes of the cluster, this one too, also those that are just being added.
    pub members: Vec<Member>,
    /// UDP ports of the ring.
    pub ring_ports: Ports,
    /// Arbiters outside of the cluster that this node talks to: address and TCP port.
    pub arbiters: Vec<(IpAddr, u16)>,
    /// TCP port of the gateway.
    pub gateway_port: u16,
    /// The network in which the cluster is, as this node's interfaces tell it. `local_network` of `cluster.fw` overrides it.
    pub local_network: Addresses,
    /// The network through which guests move, if `datacenter.cfg` names one.
    pub migration_network: Addresses,
    /// All guests of the cluster: one that moves here is filtered from its first packet on.
    pub guests: Vec<Guest>,
}

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its name.
    pub name: String,
    /// Its addresses in the ring, by link.
    pub addresses: Vec<IpAddr>,
}

/// A guest whose NICs may be filtered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Guest {
    /// Its number.
    pub vmid: u32,
    /// Its NICs with `firewall=1`.
    pub nics: Arc<[Nic]>,
}

/// A NIC of a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Nic {
    /// Its number: 0 for `net0`.
    pub number: u32,
    /// The host's end of it.
    pub interface: String,
    /// Its address, if it is known.
    pub mac: Option<String>,
    /// The static IP addresses in a container's config, which `ipfilter: 1` allows.
    pub addresses: Vec<IpAddr>,
}

impl Facts {
    /// Addresses of all members.
    #[must_use]
    pub fn member_addresses(&self) -> Addresses {
        self.members.iter().flat_map(|member| member.addresses.iter().copied()).collect()
    }
}
