//! One rule: `IN SSH(ACCEPT) -i vmbr0 -source +management -log info`.

use std::collections::BTreeSet;

use super::{LogLevel, Policy, Reason};
use crate::firewall::{
    address::{Addresses, Family},
    macros::{self, Service},
    service::{self, ICMP, ICMPV6, IcmpType, Ports},
};

/// The longest name of a group, a set or an alias.
const NAME_MAX: usize = 64;
/// The longest name of an interface. Source: `IFNAMSIZ` of the kernel, with the zero at its end.
const INTERFACE_MAX: usize = 15;

/// The section that holds a rule; it determines the valid interface names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// `[RULES]` of a node or the cluster.
    Host,
    /// `[RULES]` of a guest.
    Guest,
    /// A group, which is used by both.
    Group,
}

/// The direction of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    /// To the node or guest.
    In,
    /// From it.
    Out,
    /// Through the node.
    Forward,
}

/// The action of a rule: the same values as a policy.
pub type Action = Policy;

/// One item of an address list.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AddressWord {
    /// The addresses themselves.
    Literal(Addresses),
    /// `+name`: a set.
    Set(Name),
    /// An alias.
    Alias(Name),
}

/// A name with an optional scope.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Name {
    /// `dc/`: in `cluster.fw`; `guest/`: in the guest's file; `None`: in the nearest that has it.
    pub is_clusters: Option<bool>,
    /// The name itself, in lower case.
    pub name: String,
}

/// Rules of a group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Group {
    /// Its name.
    pub name: String,
}

/// A plain rule or a reference to a security group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RuleKind {
    /// A rule with its own action.
    Plain {
        /// The direction that it matches.
        direction: Direction,
        /// The action.
        action: Action,
        /// The services of the macro; empty without one.
        services: &'static [Service],
    },
    /// A reference to the rules of a group.
    Group(Group),
}

/// A rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// Not disabled by a leading `|`.
    pub is_enabled: bool,
    /// It stands in for an invalid line, and may cover more than that line was meant to.
    pub is_substitute: bool,
    /// The kind of rule.
    pub kind: RuleKind,
    /// `-i`: an interface of the node, or `net0` of a guest.
    pub interface: Option<String>,
    /// `-source`; empty for any.
    pub source: Vec<AddressWord>,
    /// `-dest`; empty for any.
    pub destination: Vec<AddressWord>,
    /// `-p`.
    pub protocol: Option<u8>,
    /// `-sport`.
    pub source_ports: Option<Ports>,
    /// `-dport`.
    pub ports: Option<Ports>,
    /// `-icmp-type`.
    pub icmp: Option<IcmpType>,
    /// `-log`.
    pub log: Option<LogLevel>,
}

/// A name in lower case.
pub(super) fn name(text: &str) -> Result<String, Reason> {
    let is_first = text.starts_with(|first: char| first.is_ascii_alphabetic());
    let is_letter = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    if is_first && text.len() <= NAME_MAX && text.bytes().all(is_letter) {
        Ok(text.to_ascii_lowercase())
    } else {
        Err(Reason::Name(text.to_owned()))
    }
}

impl Name {
    fn parse(text: &str) -> Result<Self, Reason> {
        let (is_clusters, text) = match text.split_once('/') {
            Some(("dc", rest)) => (Some(true), rest),
            Some(("guest", rest)) => (Some(false), rest),
            _ => (None, text),
        };
        Ok(Self { is_clusters, name: name(text)? })
    }
}

impl AddressWord {
    /// Reads an address, network or range, `+set`, or an alias.
    pub(super) fn parse(text: &str) -> Result<Self, Reason> {
        if let Some(set) = text.strip_prefix('+') {
            return Ok(Self::Set(Name::parse(set)?));
        }
        match Addresses::parse(text) {
            Ok(addresses) => Ok(Self::Literal(addresses)),
            Err(error) => match Name::parse(text) {
                Ok(alias) => Ok(Self::Alias(alias)),
                Err(_) => Err(error.into()),
            },
        }
    }

    fn list(text: &str) -> Result<Vec<Self>, Reason> {
        text.split(',').map(|word| Self::parse(word.trim())).collect()
    }
}

impl Rule {
    /// Reads a line without its comment. Also returns a warning for each part that has no effect.
    pub(super) fn parse(place: Place, line: &str) -> Result<(Self, BTreeSet<String>), Reason> {
        let (is_enabled, line) = line.strip_prefix('|').map_or((true, line), |rest| (false, rest));
        let mut words = line.split_whitespace();
        let kind = kind(place, words.next().unwrap_or_default(), words.next())?;
        let mut rule = Self {
            is_enabled,
            is_substitute: false,
            kind,
            interface: None,
            source: Vec::new(),
            destination: Vec::new(),
            protocol: None,
            source_ports: None,
            ports: None,
            icmp: None,
            log: None,
        };
        let (mut sport, mut dport, mut icmp) = (None, None, None);
        let (mut given, mut ignored) = (BTreeSet::new(), BTreeSet::new());
        while let Some(option) = words.next() {
            let key = option.trim_start_matches('-');
            if key == option {
                return Err(Reason::RuleOption(option.to_owned()));
            }
            let value = words.next().ok_or_else(|| Reason::NoValue(option.to_owned()))?;
            let key = match key {
                "iface" => "i",
                "proto" => "p",
                key => key,
            };
            match key {
                "i" => rule.interface = Some(interface(place, value)?),
                "source" => rule.source = AddressWord::list(value)?,
                "dest" => rule.destination = AddressWord::list(value)?,
                "p" => rule.protocol = Some(service::protocol(value)?),
                "sport" => sport = Some(value),
                "dport" => dport = Some(value),
                "icmp-type" => icmp = Some(value),
                "log" => {
                    let level = LogLevel::parse(value);
                    let words = "nolog, emerg, alert, crit, err, warning, notice, info or debug";
                    let wrong = || Reason::Value(option.to_owned(), value.to_owned(), words);
                    rule.log = level.ok_or_else(wrong)?;
                }
                _ => return Err(Reason::RuleOption(option.to_owned())),
            }
            if matches!(rule.kind, RuleKind::Group(_)) && !["i", "log"].contains(&key) {
                return Err(Reason::GroupOption(option.to_owned()));
            }
            if !given.insert(key) {
                ignored.insert(format!("-{key} is repeated, and only its last value applies"));
            }
        }
        rule.set_services(sport, dport, icmp)?;
        ignored.extend(rule.without_effect().map(str::to_owned));
        Ok((rule, ignored))
    }

    /// A warning if an option contradicts the macro or the group.
    fn without_effect(&self) -> Option<&'static str> {
        let services = match &self.kind {
            RuleKind::Group(_) => return self.log.map(|_| "-log has no effect on a GROUP line"),
            RuleKind::Plain { services: [], .. } => return None,
            RuleKind::Plain { services, .. } => services,
        };
        let mut protocols = services.iter().filter_map(|service| service::protocol(service.protocol).ok());
        if let Some(own) = self.protocol {
            let is_used = protocols.any(|protocol| protocol == own);
            return (!is_used)
                .then_some("this rule matches no packet: the macro does not use the protocol of -p");
        }
        let has_ports = self.ports.is_some() || self.source_ports.is_some();
        (has_ports && !protocols.all(service::has_ports))
            .then_some("the ports have no effect on protocols of the macro that have none, such as ICMP")
    }

    /// Ports and ICMP types are parsed last, because `-p` may follow them.
    fn set_services(
        &mut self,
        sport: Option<&str>,
        dport: Option<&str>,
        icmp: Option<&str>,
    ) -> Result<(), Reason> {
        let family = match self.protocol {
            Some(ICMP) => Some(Family::V4),
            Some(ICMPV6) => Some(Family::V6),
            _ => None,
        };
        // Older files have the ICMP type in `-dport`.
        let (dport, icmp) = if family.is_some() && icmp.is_none() { (None, dport) } else { (dport, icmp) };
        if let Some(text) = icmp {
            self.icmp = IcmpType::parse(family.ok_or(Reason::TypeWithoutProtocol)?, text)?;
        }
        let has_macro = matches!(&self.kind, RuleKind::Plain { services, .. } if !services.is_empty());
        let has_ports = self.protocol.map_or(has_macro, service::has_ports);
        if (sport.is_some() || dport.is_some()) && !has_ports {
            return Err(Reason::PortsWithoutProtocol);
        }
        self.source_ports = sport.map(Ports::parse).transpose()?;
        self.ports = dport.map(Ports::parse).transpose()?;
        Ok(())
    }
}

fn kind(place: Place, first: &str, second: Option<&str>) -> Result<RuleKind, Reason> {
    let direction = match first.to_ascii_uppercase().as_str() {
        "IN" => Direction::In,
        "OUT" => Direction::Out,
        "FORWARD" if place == Place::Guest => return Err(Reason::Forward),
        "FORWARD" => Direction::Forward,
        "GROUP" if place != Place::Group => {
            let name = name(second.ok_or(Reason::Missing("group name"))?)?;
            return Ok(RuleKind::Group(Group { name }));
        }
        _ => return Err(Reason::Direction(first.to_owned())),
    };
    let second = second.ok_or(Reason::Missing("action (ACCEPT, DROP or REJECT)"))?;
    let (services, action) = match second.split_once('(') {
        None => (&[][..], second),
        Some((name, action)) => {
            let unknown = || Reason::Macro { name: name.to_owned(), similar: macros::similar(name) };
            let action = action.strip_suffix(')').ok_or_else(|| Reason::Action(second.to_owned()))?;
            (macros::find(name).ok_or_else(unknown)?, action)
        }
    };
    let action = Policy::parse(action).ok_or_else(|| Reason::Action(second.to_owned()))?;
    Ok(RuleKind::Plain { direction, action, services })
}

fn interface(place: Place, text: &str) -> Result<String, Reason> {
    let wrong = |why| Reason::Interface(text.to_owned(), why);
    let number = text.strip_prefix("net").and_then(|number| number.parse::<u8>().ok());
    let is_nic = number.is_some_and(|number| number < 32 && text == format!("net{number}"));
    if place == Place::Guest && !is_nic {
        return Err(wrong("expected a guest NIC, net0 to net31"));
    }
    let is_letter =
        |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b':' | b'@');
    if !(1..=INTERFACE_MAX).contains(&text.len()) || !text.bytes().all(is_letter) {
        return Err(wrong("expected 1 to 15 letters, digits, '-', '_' or '.'"));
    }
    Ok(text.to_owned())
}
