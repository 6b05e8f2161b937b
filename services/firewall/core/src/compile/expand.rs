//! A line of `[RULES]` becomes rules: one for each service of its macro, and for a group all of the group's.

use super::resolve::{Resolved, RuleList};
use crate::{
    address::Family,
    file::{Direction, Rule, RuleKind},
    macros::Service,
    ruleset::{self, Chain, Test},
    service::{self, ICMP, ICMPV6, IcmpType, Ports},
};

/// The chain that rules are expanded for.
#[derive(Debug, Clone, Copy)]
pub(super) struct Expand<'a> {
    pub(super) direction: Direction,
    /// The guest's NIC, such as `net0`. Rules for other NICs are left out.
    pub(super) nic: Option<&'a str>,
    /// The prefix of log lines.
    pub(super) log: &'a str,
    /// The rules that precede a substitute for all remote addresses, so that an invalid line does not lock out the administrators.
    pub(super) spared: &'a [ruleset::Rule],
}

impl Expand<'_> {
    /// The rules of a section for this direction.
    pub(super) fn list(&self, list: &RuleList) -> Chain {
        let mut rules = Vec::new();
        for line in &list.rules {
            let outer = line.rule.interface.as_deref();
            match &line.group {
                Some(group) => rules.extend(group.rules.iter().flat_map(|inner| self.plain(inner, outer))),
                None => rules.extend(self.plain(line, None)),
            }
        }
        rules
    }

    fn plain(&self, line: &Resolved, outer: Option<&str>) -> Chain {
        let rule = &line.rule;
        let RuleKind::Plain { direction, action, services } = &rule.kind else { return Vec::new() };
        if *direction != self.direction {
            return Vec::new();
        }
        let mut tests = Vec::new();
        for interface in [outer, rule.interface.as_deref()].into_iter().flatten() {
            match (self.nic, direction) {
                (Some(nic), _) if nic != interface => return Vec::new(),
                (Some(_), _) => {}
                (None, Direction::Out) => tests.push(Test::To(interface.to_owned())),
                (None, _) => tests.push(Test::From(interface.to_owned())),
            }
        }
        tests.extend(line.source.clone().map(Test::Source));
        tests.extend(line.destination.clone().map(Test::Destination));
        let make = |services: Vec<Test>| {
            let tests = tests.iter().cloned().chain(services);
            let mut made = ruleset::Rule::new(*action, &line.origin, tests);
            made.log = rule.log.map(|level| (level, format!("{} {action:?}:", self.log)));
            made
        };
        let remote = if *direction == Direction::Out { &line.destination } else { &line.source };
        let mut rules =
            if rule.is_substitute && remote.is_none() { self.spared.to_vec() } else { Vec::new() };
        if services.is_empty() {
            rules.push(make(own_services(rule)));
        } else {
            rules.extend(services.iter().filter_map(|service| of_macro(rule, service)).map(make));
        }
        rules
    }
}

/// Protocol, ports and type that a rule names itself.
fn own_services(rule: &Rule) -> Vec<Test> {
    let protocol = rule.protocol.map(Test::Protocol).into_iter();
    let ports = rule.source_ports.clone().map(Test::SourcePorts).into_iter();
    protocol
        .chain(ports)
        .chain(rule.ports.clone().map(Test::Ports))
        .chain(rule.icmp.map(Test::Icmp))
        .collect()
}

/// A service of a macro; what the rule names itself counts more. `None`: the rule wants another protocol.
fn of_macro(rule: &Rule, service: &Service) -> Option<Vec<Test>> {
    let protocol = service::protocol(service.protocol).expect("macros are tested");
    if rule.protocol.is_some_and(|own| own != protocol) {
        return None;
    }
    let mut tests = vec![Test::Protocol(protocol)];
    let family = match protocol {
        ICMP => Some(Family::V4),
        ICMPV6 => Some(Family::V6),
        _ => None,
    };
    if let Some(family) = family {
        let kind = IcmpType::parse(family, service.destination).expect("macros are tested");
        tests.extend(rule.icmp.or(kind).map(Test::Icmp));
        return Some(tests);
    }
    let ports = |text: &str| (!text.is_empty()).then(|| Ports::parse(text).expect("macros are tested"));
    tests.extend(rule.source_ports.clone().or_else(|| ports(service.source)).map(Test::SourcePorts));
    tests.extend(rule.ports.clone().or_else(|| ports(service.destination)).map(Test::Ports));
    Some(tests)
}
