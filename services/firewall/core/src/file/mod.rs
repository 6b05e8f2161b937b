//! The files: sections of options, aliases, sets of addresses, groups of rules, and rules.
//!
//! ```text
//! [OPTIONS]
//! enable: 1
//!
//! [IPSET management]
//! 192.0.2.0/24
//!
//! [RULES]
//! IN SSH(ACCEPT) -source +management   # a comment
//! ```
//!
//! Names are the same in upper and lower case. Reading never fails: a [`File`] holds the valid lines and a list of the others.

mod options;
mod read;
mod rule;
mod text;

use std::collections::BTreeMap;

pub use options::{ClusterOptions, GuestOptions, HostOptions, LogLevel, Options, Policy, RateLimit};
pub(crate) use read::{SKIPPED, SKIPPED_RESTRICTION};
pub use rule::{Action, AddressWord, Direction, Group, Place, Rule, RuleKind};
pub use text::decode;

use crate::address::{AddressError, Addresses};
use crate::problem::{Problem, Problems};
use crate::service::ServiceError;

/// Which of the files it is: they differ in sections and options.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// `firewall/cluster.fw`.
    Cluster,
    /// `nodes/NODE/host.fw`.
    Host,
    /// `firewall/VMID.fw`.
    Guest,
}

/// What is wrong with a line.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    /// It begins with `[` and is no section that this file may have.
    #[error("there is no section {0} in this file; it may have {1}")]
    Section(String, &'static str),
    /// A section header lacks a bracket.
    #[error("the section header '{0}' needs both brackets, as in [RULES]")]
    Bracket(String),
    /// A line follows an invalid section header.
    #[error("this line is in a section whose header is invalid")]
    InUnknownSection,
    /// A `GROUP` line has an option that would narrow the group.
    #[error("GROUP takes only -i; move {0} to the rules of the group")]
    GroupOption(String),
    /// The file expands to too many rules.
    #[error(
        "the rules exceed the limit of {0} after groups, macros, NICs and lists are expanded; use fewer rules, and sets \
         instead of lists"
    )]
    TooManyRules(usize),
    /// A section, name or option stands twice.
    #[error("'{0}' stands twice, first in line {1}; remove one of them")]
    Twice(String, usize),
    /// Something stands before the first section.
    #[error("this stands in no section; begin one above it, such as [RULES]")]
    NoSection,
    /// A name of a group, a set or an alias.
    #[error("'{0}' is no name: that is a letter, then letters, digits, '-' and '_', 64 of them at most")]
    Name(String),
    /// A line of a section is no `key: value`.
    #[error("this is no option; write it as 'policy_in: DROP'")]
    NoOption,
    /// An option that is not known.
    #[error("there is no option '{0}' in this file; it may have {1}")]
    UnknownOption(String, String),
    /// The value of an option.
    #[error("{0}: '{1}' is not possible; it may be {2}")]
    Value(String, String, &'static str),
    /// An alias without an address.
    #[error("this is no alias; write a name and an address or network: 'office 192.0.2.0/24'")]
    NoAlias,
    /// An address.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// A set as a member of a set.
    #[error("a set holds addresses, networks, ranges and aliases, no other set; write its members here")]
    SetInSet,
    /// A protocol, port or type of ICMP.
    #[error(transparent)]
    Service(#[from] ServiceError),
    /// The first word of a rule.
    #[error("a rule begins with IN, OUT, FORWARD or GROUP, not with '{0}'")]
    Direction(String),
    /// A direction that this file does not have.
    #[error(
        "FORWARD is for cluster.fw and host.fw: what a guest sends and receives is IN and OUT of that guest"
    )]
    Forward,
    /// The second word of a rule.
    #[error("'{0}' is no action; write ACCEPT, DROP, REJECT, or a macro with one of them: SSH(ACCEPT)")]
    Action(String),
    /// The second word is missing.
    #[error("the rule has no {0}")]
    Missing(&'static str),
    /// A macro that is not known.
    #[error("there is no macro '{name}'{}", similar.map(|name| format!("; is it {name}?")).unwrap_or_default())]
    Macro {
        /// What was written.
        name: String,
        /// One with nearly this name.
        similar: Option<&'static str>,
    },
    /// An option of a rule.
    #[error(
        "a rule has no option '{0}'; it may have -i, -source, -dest, -p, -sport, -dport, -icmp-type, -log"
    )]
    RuleOption(String),
    /// An option of a rule without a value.
    #[error("{0} has no value")]
    NoValue(String),
    /// Ports without a protocol that has them.
    #[error("ports need a protocol that has them: add -p tcp or -p udp")]
    PortsWithoutProtocol,
    /// A type of ICMP without ICMP.
    #[error("a type of ICMP needs -p icmp or -p icmpv6")]
    TypeWithoutProtocol,
    /// An interface.
    #[error("'{0}' is no interface: {1}")]
    Interface(String, &'static str),
    /// What a rule refers to is not there.
    #[error("there is no {what} '{name}'; add it to {place}, or correct the name")]
    Unknown {
        /// Alias, set or group.
        what: &'static str,
        /// Its name.
        name: String,
        /// Where it would be.
        place: &'static str,
    },
    /// Source and destination have no family in common.
    #[error("this matches no packet: one address is IPv4, the other IPv6")]
    NoFamily,
}

/// A line's content with the line's number, from 1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Line<T> {
    /// The number.
    pub number: usize,
    /// The content.
    pub content: T,
}

/// Addresses by a name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IpSet {
    /// What belongs to it.
    pub members: Vec<Line<AddressWord>>,
    /// What is excepted: lines that begin with `!`.
    pub except: Vec<Line<AddressWord>>,
}

/// A file, read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct File {
    /// Its path in the tree.
    pub path: String,
    /// `[OPTIONS]`.
    pub options: Options,
    /// `[ALIASES]`.
    pub aliases: BTreeMap<String, Addresses>,
    /// `[IPSET name]`.
    pub ipsets: BTreeMap<String, IpSet>,
    /// `[GROUP name]`.
    pub groups: BTreeMap<String, Vec<Line<Rule>>>,
    /// `[RULES]`.
    pub rules: Vec<Line<Rule>>,
    /// Invalid lines, and settings that have no effect.
    pub problems: Problems,
}

impl File {
    /// Reads a file.
    #[must_use]
    pub fn parse(kind: Kind, path: &str, text: &str) -> Self {
        let mut file = Self {
            path: path.to_owned(),
            options: Options::new(kind),
            aliases: BTreeMap::new(),
            ipsets: BTreeMap::new(),
            groups: BTreeMap::new(),
            rules: Vec::new(),
            problems: Problems::default(),
        };
        read::read(kind, &mut file, text);
        for (line, text) in file.options.without_effect() {
            file.problems.push(Problem::warning(path, line, text));
        }
        file
    }

    /// An error in this file.
    #[must_use]
    pub fn problem(&self, line: usize, reason: &Reason) -> Problem {
        Problem::error(&self.path, line, reason)
    }
}

/// Whether `cluster.fw` and a guest's file both enable the firewall.
#[must_use]
pub fn is_guest_enabled(cluster: &str, guest: &str) -> bool {
    GuestOptions::from(&File::parse(Kind::Guest, "", guest).options).enable
        && ClusterOptions::from(&File::parse(Kind::Cluster, "", cluster).options).enable
}

#[cfg(test)]
mod tests;
