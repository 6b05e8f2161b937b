//! Warns when a joining node is outside the network of the cluster's ring, usually because `--link0` was forgotten. No I/O.

use std::net::IpAddr;

use quorate_daemon::{interfaces::Configured, scoped};
use quorate_proto::gateway::v1::ClusterNode;

/// One warning for each of the `own` addresses whose subnet contains no member's address on the same link.
pub(super) fn warnings(own: &[IpAddr], members: &[ClusterNode], interfaces: &[Configured]) -> Vec<String> {
    let warning = |(index, &address): (usize, &IpAddr)| {
        let on_link = |member: &ClusterNode| scoped::ip_of(member.link_addresses.get(index)?);
        let theirs: Vec<IpAddr> = members.iter().filter_map(on_link).collect();
        let example = theirs.first()?;
        let has_member =
            |interface: &Configured| theirs.iter().any(|other| interface.has_in_its_network(*other));
        let interface = interfaces.iter().find(|interface| interface.address == address)?;
        if has_member(interface) {
            return None;
        }
        let remedy = match interfaces.iter().find(|other| other.is_up && has_member(other)) {
            Some(other) => format!(
                "this node has {} in that network ({}), which --linkN or 'pvecm readdress' selects",
                other.address, other.interface
            ),
            None => "the ring's packets must be routed".to_owned(),
        };
        Some(format!(
            "address {address}/{} is outside the cluster's ring network, in which a member has {example}; {remedy}",
            interface.prefix
        ))
    };
    own.iter().enumerate().filter_map(warning).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn warned(own: &str, member: &str) -> String {
        let interfaces = [("eth0", "192.168.0.2"), ("eth1", "10.0.0.2")].map(|(name, address)| Configured {
            interface: name.to_owned(),
            address: address.parse().unwrap(),
            prefix: 24,
            is_up: true,
        });
        let member = ClusterNode { link_addresses: vec![member.to_owned()], ..ClusterNode::default() };
        warnings(&[own.parse().unwrap()], &[member], &interfaces).concat()
    }

    #[test]
    fn an_address_in_another_subnet_is_reported_with_the_better_one() {
        assert_eq!(warned("10.0.0.2", "10.0.0.1"), "");
        assert_eq!(warned("10.0.0.2", "hp1.example"), "");
        assert!(warned("192.168.0.2", "10.0.0.1").contains("this node has 10.0.0.2 in that network (eth1)"));
        assert!(warned("10.0.0.2", "10.0.1.1").ends_with("must be routed"));
    }
}
