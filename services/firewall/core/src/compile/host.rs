//! The rules of a node.
//!
//! In this order, and the first that matches decides:
//!
//! 1. what the cluster needs to live, which no rule can forbid: loopback, the ring between the nodes, their gateways, migrations;
//! 2. connections that were let pass;
//! 3. the set `blacklist`, and packets that make no sense;
//! 4. the rules of `host.fw`, then those of `cluster.fw`;
//! 5. whoever administers the nodes: the set `management`, the cluster's network, the nodes themselves;
//! 6. the policy.

use std::sync::Arc;

use quorate_formats::replication::EXPORT_PORTS;

use super::{
    Cluster, NEIGHBOURS, Outcome,
    budget::{Budget, RULES_MAX},
    dhcp, established,
    expand::Expand,
    odd,
    resolve::{MANAGEMENT, Names, RuleList},
};
use crate::{
    address::Addresses,
    facts::Facts,
    file::{Direction, File, HostOptions, LogLevel, Policy},
    problem::Problem,
    ruleset::{self, Chain, Packet, Rule, Test, judge},
    service::{IGMP, Ports, TCP, UDP},
};

/// TCP ports on which guests arrive. Source: Proxmox VE's range.
const MIGRATION: (u16, u16) = (60_000, 60_050);
/// TCP ports on which synchronous replicas are exported.
const REPLICAS: (u16, u16) = (*EXPORT_PORTS.start(), *EXPORT_PORTS.end());
/// TCP ports of who administers a node, beside the gateway's: SSH, SPICE's proxy, consoles.
const ADMINISTRATION: [(u16, u16); 3] = [(22, 22), (3128, 3128), (5900, 5999)];
/// UDP ports of rings in the cluster's network, of nodes that are not members yet, too; and that of `pvecm netcheck`.
const RINGS: [(u16, u16); 2] = [(4321, 4321), (5404, 5412)];
/// What Windows and printers call into every network, to ports of UDP and TCP: dropped without a line in the log.
const NOISE: [(u8, &[(u16, u16)]); 2] = [
    (UDP, &[(135, 135), (137, 139), (445, 445), (1900, 1900)]),
    (TCP, &[(43, 43), (135, 135), (139, 139), (445, 445)]),
];
/// Flags of TCP that no connection has.
const ODD_FLAGS: [&str; 5] = [
    "tcp flags & (fin | syn | rst | psh | ack | urg) == 0x0",
    "tcp flags & (fin | psh | urg) == fin | psh | urg",
    "tcp flags & (syn | rst) == syn | rst",
    "tcp flags & (fin | syn) == fin | syn",
    "tcp sport 0 tcp flags & (fin | syn | rst | ack) == syn",
];

/// The effect of exceeding a limit.
pub(super) const BLOCKED: &str = "all rules skipped; 'policy_in: DROP' applies";
/// Rules times address ranges up to which [`warnings`] looks for a lockout.
const LOCKOUT_CHECK_MAX: usize = 2_000_000;

/// What all three lists are made from.
struct Maker<'a> {
    cluster: &'a Cluster,
    facts: &'a Facts,
    options: HostOptions,
    /// The rules of `host.fw` and `cluster.fw`; `None` if they cannot be used.
    written: Option<[&'a RuleList; 2]>,
}

/// The rules of this node; `None` if it is not to be filtered.
#[must_use]
pub fn host(cluster: &Cluster, own: &File, facts: &Facts) -> Outcome<Option<ruleset::Host>> {
    let (mut problems, mut budget) = (own.problems.clone(), Budget::new(RULES_MAX));
    let names = Names { cluster: &cluster.scope, guest: None };
    let rules = names.rules((own, &own.rules), &cluster.groups, &mut budget, &mut problems);
    let rules = rules.and_then(|rules| budget.charge(rules.weight).map(|()| rules));
    if let Err(reason) = &rules {
        problems.push(own.problem(0, reason).with_effect(BLOCKED));
    }
    let written = rules.as_ref().ok().zip(cluster.rules.as_ref()).map(<[_; 2]>::from);
    Outcome {
        rules: Maker { cluster, facts, options: (&own.options).into(), written }.make(),
        is_valid: !problems.has_errors() && !cluster.problems.has_errors(),
        is_blocked: written.is_none(),
        problems: problems.list(),
    }
}

/// The rules of this node without any written rule or option of `host.fw`, and with `policy_in: DROP`.
#[must_use]
pub fn policies_only(cluster: &Cluster, facts: &Facts) -> Option<ruleset::Host> {
    let options = (&File::parse(crate::file::Kind::Host, "", "").options).into();
    Maker { cluster, facts, options, written: None }.make()
}

impl Maker<'_> {
    fn make(&self) -> Option<ruleset::Host> {
        let make = || ruleset::Host { input: self.input(), output: self.output(), forward: self.forward() };
        (self.cluster.options.enable && self.options.enable).then(make)
    }

    /// What the nodes need of each other, in one direction. No rule can forbid it.
    fn cluster_lives(&self, towards: fn(Arc<Addresses>) -> Test) -> Chain {
        let members = Arc::new(self.facts.member_addresses());
        let facts = self.facts;
        let tcp = Ports::new(&[(facts.gateway_port, facts.gateway_port), MIGRATION, REPLICAS]);
        let of = |protocol, ports| [towards(members.clone()), Test::Protocol(protocol), Test::Ports(ports)];
        let mut rules = vec![
            Rule::new(Policy::Accept, "cluster ring", of(UDP, facts.ring_ports.clone())),
            Rule::new(Policy::Accept, "cluster API and migration", of(TCP, tcp)),
        ];
        if !facts.migration_network.is_empty() {
            let network = towards(Arc::new(facts.migration_network.clone()));
            let tests = [network, Test::Protocol(TCP), Test::Ports(Ports::new(&[MIGRATION, REPLICAS]))];
            rules.push(Rule::new(Policy::Accept, "migration network", tests));
        }
        rules
    }

    /// Connections that were let pass, and what IP itself needs.
    fn known(&self, allow_invalid: bool) -> Chain {
        let mut rules = established();
        if !allow_invalid {
            rules.push(Rule::new(Policy::Drop, "invalid conntrack state", [Test::Invalid]));
        }
        if self.options.ndp {
            rules.push(Rule::new(Policy::Accept, "IPv6 neighbor discovery", [NEIGHBOURS]));
        }
        rules.push(Rule::new(Policy::Accept, "IGMP", [Test::Protocol(IGMP)]));
        rules
    }

    fn written(&self, direction: Direction, log: &str, spared: &[Rule]) -> Chain {
        let expand = Expand { direction, nic: None, log, spared };
        self.written.into_iter().flatten().flat_map(|list| expand.list(list)).collect()
    }

    fn administration(&self, towards: fn(Arc<Addresses>) -> Test) -> Chain {
        let gateway = self.facts.gateway_port;
        let ports = Ports::new(&[&ADMINISTRATION[..], &[(gateway, gateway), MIGRATION]].concat());
        let tests = [towards(self.cluster.management()), Test::Protocol(TCP), Test::Ports(ports)];
        let ring =
            [towards(self.cluster.local_network()), Test::Protocol(UDP), Test::Ports(Ports::new(&RINGS))];
        vec![
            Rule::new(Policy::Accept, "administration", tests),
            Rule::new(Policy::Accept, "ring ports from the local network", ring),
        ]
    }

    fn input(&self) -> Chain {
        let lo = [Test::From("lo".to_owned())];
        let mut rules = vec![Rule::new(Policy::Accept, "loopback", lo)];
        rules.extend(self.cluster_lives(Test::Source));
        rules.extend(self.known(self.options.allow_invalid));
        rules.extend(dhcp(Direction::In));
        let administration = self.administration(Test::Source);
        rules.extend(self.cluster.blacklist(&administration));
        rules.extend(self.nonsense());
        rules.extend(self.written(Direction::In, "quorate in", &administration));
        rules.extend(administration);
        // Without the written rules, ACCEPT would let in what they drop.
        let policy_in = if self.written.is_some() { self.cluster.options.policy_in } else { Policy::Drop };
        rules.extend(policy("policy_in", policy_in, self.options.log_in, "quorate in"));
        rules
    }

    fn output(&self) -> Chain {
        let mut rules = vec![Rule::new(Policy::Accept, "loopback", [Test::To("lo".to_owned())])];
        rules.extend(self.cluster_lives(Test::Destination));
        for (address, port) in &self.facts.arbiters {
            let ports = Test::Ports(Ports::new(&[(*port, *port)]));
            let tests = [Test::Destination(Arc::new((*address).into())), Test::Protocol(TCP), ports];
            rules.push(Rule::new(Policy::Accept, "QDevice", tests));
        }
        rules.extend(self.known(true));
        rules.extend(dhcp(Direction::Out));
        let administration = self.administration(Test::Destination);
        rules.extend(self.written(Direction::Out, "quorate out", &administration));
        rules.extend(administration);
        rules.extend(policy(
            "policy_out",
            self.cluster.options.policy_out,
            self.options.log_out,
            "quorate out",
        ));
        rules
    }

    fn forward(&self) -> Chain {
        let mut rules = established();
        rules.extend(self.cluster.blacklist(&[]));
        rules.extend(self.written(Direction::Forward, "quorate forward", &[]));
        let log = self.options.log_forward;
        rules.extend(policy("policy_forward", self.cluster.options.policy_forward, log, "quorate forward"));
        rules
    }

    fn nonsense(&self) -> Chain {
        let mut rules = Vec::new();
        let mut drop = |words: &str, origin: &str, log: Option<LogLevel>| {
            let rule = Rule::new(Policy::Drop, origin, odd(words));
            rules.push(Rule { log: log.map(|level| (level, format!("quorate {origin}:"))), ..rule });
        };
        if self.options.nosmurfs {
            drop("fib saddr type { broadcast, multicast }", "nosmurfs", self.options.log_smurfs);
        }
        if self.options.tcpflags {
            ODD_FLAGS.iter().for_each(|flags| drop(flags, "tcpflags", self.options.log_flags));
        }
        if let Some((rate, burst)) = self.options.synflood {
            for (family, ip) in [("ipv4", "ip"), ("ipv6", "ip6")] {
                let words = format!(
                    "ct state new meta l4proto tcp meter synflood-{family} size 65535 \
                     {{ {ip} saddr limit rate over {rate}/second burst {burst} packets }}"
                );
                drop(&words, "protection_synflood", None);
            }
        }
        rules
    }
}

/// The end of a list: what no rule decided about.
pub(super) fn policy(name: &str, policy: Policy, log: Option<LogLevel>, prefix: &str) -> Chain {
    let mut rules = Vec::new();
    let log = log.filter(|_| policy != Policy::Accept);
    if log.is_some() {
        let tests = |(protocol, ports)| [Test::Protocol(protocol), Test::Ports(Ports::new(ports))];
        rules.extend(NOISE.map(|noise| Rule::new(Policy::Drop, "noise", tests(noise))));
        // Answers of name servers that come too late, and what is for everybody.
        let late = [Test::Protocol(UDP), Test::SourcePorts(Ports::new(&[(53, 53)]))];
        rules.push(Rule::new(Policy::Drop, "noise", late));
        rules.push(Rule::new(Policy::Drop, "noise", odd("meta pkttype { broadcast, multicast }")));
    }
    let log = log.map(|level| (level, format!("{prefix} policy {policy:?}:")));
    rules.push(Rule { log, ..Rule::new(policy, name, []) });
    rules
}

/// Whom the rules keep from administering the node, although they are to: nobody of `management` reaches SSH or the gateway.
#[must_use]
pub fn warnings(cluster: &Cluster, host: &ruleset::Host, facts: &Facts) -> Vec<Problem> {
    let members = facts.member_addresses();
    // The nodes themselves always reach each other's gateway: that helps nobody who sits elsewhere.
    let elsewhere = cluster.management().without(&members);
    if elsewhere.ranges().saturating_mul(host.input.len()) > LOCKOUT_CHECK_MAX {
        return Vec::new();
    }
    let samples: Vec<_> = elsewhere.samples().collect();
    let own = facts.members.iter().flat_map(|member| &member.addresses);
    let mut warnings = Vec::new();
    for (port, what) in [(22, "SSH"), (facts.gateway_port, "the gateway")] {
        let decision = |source: &std::net::IpAddr| {
            let destination = own.clone().find(|own| own.is_ipv4() == source.is_ipv4()).unwrap_or(source);
            let (source, destination, interface) = (*source, *destination, String::new());
            let packet = Packet { source, destination, protocol: TCP, source_port: 50_000, port, interface };
            judge(&host.input, &packet)
        };
        let decisions: Vec<&Rule> = samples.iter().filter_map(decision).collect();
        let Some(first) = decisions.first() else { continue };
        if decisions.iter().all(|rule| rule.action != Policy::Accept) {
            let (file, line) = first.origin.rsplit_once(':').unwrap_or(("", "0"));
            let text = format!(
                "this rule locks the set {MANAGEMENT} out of {what} on this node (TCP {port}); add an ACCEPT rule before it"
            );
            let line = line.parse().unwrap_or(0);
            warnings.push(Problem::warning(file, line, text));
        }
    }
    warnings
}
