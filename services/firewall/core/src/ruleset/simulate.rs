//! What the rules do to a packet that begins a connection.

use std::net::IpAddr;

use super::{Chain, Nic, Rule, Ruleset, Test};
use crate::{
    address::Family,
    file::Policy,
    service::{ICMP, ICMPV6, has_ports},
};

/// A packet that somebody asks about.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Packet {
    /// Where it comes from.
    pub source: IpAddr,
    /// Where it goes.
    pub destination: IpAddr,
    /// Its protocol.
    pub protocol: u8,
    /// Its source port, if the protocol has ports.
    pub source_port: u16,
    /// Its destination port; of ICMP its type.
    pub port: u16,
    /// The node's interface by which it comes, or leaves if it comes from the node; empty: one that no rule names.
    pub interface: String,
}

impl Packet {
    fn is_icmp(&self, family: Family, numbers: &[u8]) -> bool {
        let protocol = if family == Family::V4 { ICMP } else { ICMPV6 };
        self.protocol == protocol && numbers.iter().any(|number| u16::from(*number) == self.port)
    }
}

/// Where a packet begins or ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// Another machine.
    Outside,
    /// This node.
    Host,
    /// A NIC of a guest on this node.
    Guest {
        /// The guest.
        vmid: u32,
        /// The number of its NIC.
        nic: u32,
    },
}

/// What one of the lists of rules on a packet's way does.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Step {
    /// Which list: `node in`, `guest 100 net0 out`.
    pub list: String,
    /// What it does.
    pub action: Policy,
    /// The rule that decided: where it comes from.
    pub origin: String,
}

impl Ruleset {
    /// The lists that a packet passes, up to the one that keeps it; what the last one does is what happens. Empty: nothing is
    /// filtered on its way.
    #[must_use]
    pub fn simulate(&self, from: Place, to: Place, packet: &Packet) -> Vec<Step> {
        let sent = |nic: &Nic| (format!("guest {} net{} out", nic.vmid, nic.number), nic.sent.clone());
        let received = |nic: &Nic| (format!("guest {} net{} in", nic.vmid, nic.number), nic.received.clone());
        let host = self.host.as_ref();
        let own = |name: &str, chain: fn(&super::Host) -> &Chain| {
            host.map(|host| (format!("node {name}"), chain(host).clone()))
        };
        let node = match (from, to) {
            (Place::Outside, Place::Outside) => own("forward", |host| &host.forward),
            (_, Place::Host) => own("in", |host| &host.input),
            (Place::Host, _) => own("out", |host| &host.output),
            _ => None,
        };
        // What a node sends to a guest passes the node's list first, what it gets from one the guest's.
        let lists = [self.nic(from).map(sent), node, self.nic(to).map(received)];
        let mut steps = Vec::new();
        for (list, chain) in lists.into_iter().flatten() {
            let rule = chain.iter().find(|rule| rule.matches(packet, from == Place::Host));
            let Some(rule) = rule else { continue };
            steps.push(Step { list, action: rule.action, origin: rule.origin.clone() });
            if rule.action != Policy::Accept {
                break;
            }
        }
        steps
    }

    fn nic(&self, place: Place) -> Option<&Nic> {
        let Place::Guest { vmid, nic: number } = place else { return None };
        self.nics.iter().find(|nic| nic.vmid == vmid && nic.number == number)
    }
}

impl Rule {
    /// Whether it decides about a packet; `leaves`: the packet's interface is the one by which it leaves the node.
    fn matches(&self, packet: &Packet, leaves: bool) -> bool {
        let has_ports = has_ports(packet.protocol);
        self.tests.iter().all(|test| match test {
            Test::From(interface) => !leaves && *interface == packet.interface,
            Test::To(interface) => leaves && *interface == packet.interface,
            Test::Source(addresses) => addresses.contains(packet.source),
            Test::NotSource(addresses) => !addresses.contains(packet.source),
            Test::Destination(addresses) => addresses.contains(packet.destination),
            Test::Protocol(protocol) => *protocol == packet.protocol,
            Test::SourcePorts(ports) => has_ports && ports.contains(packet.source_port),
            Test::Ports(ports) => has_ports && ports.contains(packet.port),
            Test::Icmp(icmp) => {
                let is_code = icmp.code.is_none_or(|code| code == 0);
                packet.is_icmp(icmp.family, &[icmp.number]) && is_code
            }
            Test::IcmpTypes(family, numbers) => packet.is_icmp(*family, numbers),
            Test::Established | Test::Invalid | Test::Odd(_) => false,
        })
    }
}

/// The first rule of a chain that decides about a packet on its way in.
pub(crate) fn judge<'a>(chain: &'a Chain, packet: &Packet) -> Option<&'a Rule> {
    chain.iter().find(|rule| rule.matches(packet, false))
}
