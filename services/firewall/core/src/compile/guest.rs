//! The rules of a guest: one list for what a NIC sends, one for what it receives.
//!
//! Frames with a VLAN's tag are dropped: no rule could judge what is in them.

use std::sync::Arc;

use quorate_formats::guest::network::parse_mac;

use super::{
    Cluster, NEIGHBOURS, Outcome,
    budget::{Budget, Pool},
    dhcp, established,
    expand::Expand,
    host::policy,
    odd,
    resolve::{Names, RuleList, Scope},
};
use crate::{
    address::{Addresses, Family},
    facts,
    file::{Direction, File, GuestOptions, Policy},
    problem::{Problem, Problems},
    ruleset::{Chain, Nic, Rule, Test},
};

/// The effect of exceeding a limit.
const BLOCKED: &str = "all traffic of the guest is dropped, and it does not start";

/// The rules of a guest's NICs; none if it is not to be filtered.
#[must_use]
pub fn guest(cluster: &Cluster, own: &File, guest: &facts::Guest, pool: &mut Pool) -> Outcome<Vec<Nic>> {
    let options = GuestOptions::from(&own.options);
    let nics = if cluster.options.enable && options.enable { &guest.nics[..] } else { &[] };
    let (mut problems, mut budget) = (own.problems.clone(), pool.budget());
    let scope = Scope::of_guest(own, &cluster.scope, &mut problems);
    let names = Names { cluster: &cluster.scope, guest: Some(&scope) };
    let list = names.rules((own, &own.rules), &cluster.groups, &mut budget, &mut problems);
    let list = list.and_then(|list| budget.charge(list.weight.saturating_mul(nics.len())).map(|()| list));
    pool.settle(budget);
    if let Err(reason) = &list {
        problems.push(own.problem(0, reason).with_effect(BLOCKED));
    }
    // If `cluster.fw` exceeds the limit, a group may be missing only because it was not resolved.
    let list = list.ok().filter(|list| cluster.rules.is_some() || !list.is_partial);
    for nic in nics.iter().filter(|nic| options.macfilter && nic.mac.is_none()) {
        let text = format!("macfilter has no effect on net{}: its config has no MAC address", nic.number);
        problems.push(Problem::warning(&own.path, 0, text));
    }
    let rules = |nic: &facts::Nic| match &list {
        Some(list) => Maker { cluster, scope: &scope, options: &options, list }.nic(guest.vmid, nic),
        None => Nic::blocked(guest.vmid, nic.number, &nic.interface, "rule limit exceeded"),
    };
    let is_complete = list.as_ref().is_some_and(|list| !list.is_partial);
    Outcome {
        rules: nics.iter().map(rules).collect(),
        is_valid: cluster.is_valid && is_complete && !problems.has_errors(),
        is_blocked: list.is_none(),
        problems: problems.list(),
    }
}

/// The number of rules that a guest's file expands to for this many NICs.
#[must_use]
pub fn demand(cluster: &Cluster, own: &File, nics: usize) -> usize {
    let (mut problems, mut budget) = (Problems::default(), Budget::dry_run());
    let scope = Scope::of_guest(own, &cluster.scope, &mut problems);
    let names = Names { cluster: &cluster.scope, guest: Some(&scope) };
    let list = names.rules((own, &own.rules), &cluster.groups, &mut budget, &mut problems);
    list.map_or(usize::MAX, |list| list.weight.saturating_mul(nics).saturating_add(budget.used()))
}

/// What the chains of a guest's NICs are made from.
struct Maker<'a> {
    cluster: &'a Cluster,
    scope: &'a Scope,
    options: &'a GuestOptions,
    list: &'a RuleList,
}

impl Maker<'_> {
    fn nic(&self, vmid: u32, nic: &facts::Nic) -> Nic {
        let Self { cluster, options, .. } = *self;
        let name = format!("net{}", nic.number);
        let list = |direction, way: &str| {
            let log = format!("quorate {vmid} {name} {way}");
            (Expand { direction, nic: Some(&name), log: &log, spared: &[] }.list(self.list), log)
        };
        let (sent, received) = (list(Direction::Out, "out"), list(Direction::In, "in"));
        let own_addresses = own_addresses(self.scope, options, nic);
        Nic {
            vmid,
            number: nic.number,
            interface: nic.interface.clone(),
            sent: chain(
                [identity(nic, options, cluster.options.ebtables, own_addresses), known(options)],
                sent.0,
                policy("policy_out", options.policy_out, options.log_out, &sent.1),
            ),
            received: chain(
                [received_first(options), known(options)],
                cluster.blacklist(&[]).into_iter().chain(received.0).collect(),
                policy("policy_in", options.policy_in, options.log_in, &received.1),
            ),
        }
    }
}

fn chain(first: [Chain; 2], written: Chain, policy: Chain) -> Chain {
    first.into_iter().flatten().chain(written).chain(policy).collect()
}

/// What is not judged by its content.
fn frames() -> Chain {
    vec![
        Rule::new(Policy::Drop, "VLAN-tagged frames", odd("ether type { 8021q, 8021ad }")),
        Rule::new(Policy::Accept, "non-IP frames", odd("ether type != { ip, ip6 }")),
    ]
}

/// That a NIC sends as nobody else.
fn identity(
    nic: &facts::Nic,
    options: &GuestOptions,
    looks_at_frames: bool,
    own: Option<Addresses>,
) -> Chain {
    let drop = |origin: &str, words: &str| Rule::new(Policy::Drop, origin, odd(words));
    let mut rules = Vec::new();
    if let Some(mac) = nic.mac.as_ref().filter(|_| options.macfilter) {
        let mac = mac.to_ascii_lowercase();
        rules.push(drop("macfilter", &format!("ether saddr != {mac}")));
        if looks_at_frames {
            rules.push(drop("macfilter", &format!("arp saddr ether != {mac}")));
        }
    }
    if options.dhcp {
        rules.extend(dhcp(Direction::Out));
    }
    if !options.radv {
        rules.push(Rule::new(Policy::Drop, "radv", [Test::IcmpTypes(Family::V6, &[134])]));
    }
    if let Some(own) = own {
        if looks_at_frames && !own.of(Family::V4).is_empty() {
            // An ARP probe has the source 0.0.0.0. It is merged into the set, because nft rejects overlapping elements.
            let probe = Addresses::from(std::net::IpAddr::from([0, 0, 0, 0]));
            let senders: Addresses = [own.clone(), probe].into_iter().collect();
            let words: Vec<String> = senders.words(Family::V4).collect();
            let words = format!("arp saddr ip != {{ {} }}", words.join(", "));
            rules.push(drop("ipfilter", &words));
        }
        // IPv6 does the same, from `::`.
        let unspecified = Addresses::from(std::net::IpAddr::from(std::net::Ipv6Addr::UNSPECIFIED));
        let own = [own, unspecified].into_iter().collect();
        rules.push(Rule::new(Policy::Drop, "ipfilter", [Test::NotSource(Arc::new(own))]));
    }
    rules.extend(frames());
    rules
}

/// The addresses from which a NIC may send: the set `ipfilter-netN`, its IPv6 link-local address and, with `ipfilter: 1`, those in a
/// container's config. `None`: any.
fn own_addresses(scope: &Scope, options: &GuestOptions, nic: &facts::Nic) -> Option<Addresses> {
    let set = scope.sets.get(&format!("ipfilter-net{}", nic.number));
    if set.is_none() && !options.ipfilter {
        return None;
    }
    let named = set.map(|set| Addresses::clone(set)).unwrap_or_default();
    let configured = nic.addresses.iter().copied().filter(|_| options.ipfilter).collect();
    let link_local = nic.mac.as_deref().and_then(link_local).map(Addresses::from).unwrap_or_default();
    Some([named, configured, link_local].into_iter().collect())
}

/// The IPv6 link-local address of a MAC address (modified EUI-64). Source: RFC 4291, appendix A.
fn link_local(mac: &str) -> Option<std::net::IpAddr> {
    let [a, b, c, d, e, f] = parse_mac(mac)?;
    let pair = |high: u8, low: u8| u16::from_be_bytes([high, low]);
    Some([0xfe80, 0, 0, 0, pair(a ^ 2, b), pair(c, 0xff), pair(0xfe, d), pair(e, f)].into())
}

fn received_first(options: &GuestOptions) -> Chain {
    let mut rules = frames();
    if options.dhcp {
        rules.extend(dhcp(Direction::In));
    }
    rules
}

fn known(options: &GuestOptions) -> Chain {
    let mut rules = established();
    rules.push(Rule::new(Policy::Drop, "invalid conntrack state", [Test::Invalid]));
    if options.ndp {
        rules.push(Rule::new(Policy::Accept, "IPv6 neighbor discovery", [NEIGHBOURS]));
    }
    rules
}
