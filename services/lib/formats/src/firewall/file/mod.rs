//! The parser of a firewall file: options, aliases, IP sets, security groups and rules.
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
//! Names are case-insensitive. Reading never fails: a [`File`] holds the valid lines, [`substitutes`] for invalid
//! restrictions, and a list of the errors.

mod options;
mod read;
mod rule;
mod substitute;
mod text;

use std::collections::BTreeMap;

pub use options::{ClusterOptions, GuestOptions, HostOptions, LogLevel, Options, Policy, RateLimit};
pub use read::{DROPPED, SET_INCOMPLETE, SKIPPED, is_header};
pub use rule::{Action, AddressWord, Direction, Group, Place, Rule, RuleKind};
pub use substitute::substitutes;
pub use text::{content, decode};

use crate::firewall::address::{AddressError, Addresses};
use crate::firewall::problem::{Problem, Problems};
use crate::firewall::service::ServiceError;

/// The kind of file; it determines the valid sections and options.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// `firewall/cluster.fw`.
    Cluster,
    /// `nodes/NODE/host.fw`.
    Host,
    /// `firewall/VMID.fw`.
    Guest,
}

impl Kind {
    /// The kind of the file at a path in the config store; `None` if it is no firewall file.
    #[must_use]
    pub fn of(path: &str) -> Option<Self> {
        match path.split('/').collect::<Vec<_>>()[..] {
            ["firewall", "cluster.fw"] => Some(Self::Cluster),
            ["nodes", _, "host.fw"] => Some(Self::Host),
            ["firewall", name] => name.strip_suffix(".fw")?.parse::<u32>().ok().map(|_| Self::Guest),
            _ => None,
        }
    }

    /// The support table of its options.
    #[must_use]
    pub fn schema(self) -> &'static crate::settings::Schema {
        Options::new(self).schema()
    }
}

/// Why a line is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Reason {
    /// The section is not valid in this kind of file.
    #[error("invalid section {0}; this file allows {1}")]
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
    /// A section, name or option is repeated.
    #[error("duplicate '{0}', first defined in line {1}; remove one of them")]
    Twice(String, usize),
    /// A CR inside a line of a file with LF line ends.
    #[error("{}", crate::syntax::text::BARE_CR)]
    BareCr,
    /// A line precedes the first section header.
    #[error("this line is outside any section; add a header above it, such as [RULES]")]
    NoSection,
    /// A name of a group, a set or an alias.
    #[error(
        "invalid name '{0}': expected a letter followed by letters, digits, '-' or '_', at most 64 characters"
    )]
    Name(String),
    /// A line in `[OPTIONS]` is not `key: value`.
    #[error("invalid option line: expected 'key: value', such as 'policy_in: DROP'")]
    NoOption,
    /// An option that is not known.
    #[error("unknown option '{0}'; this file allows {1}")]
    UnknownOption(String, String),
    /// The value of an option.
    #[error("{0}: invalid value '{1}': expected {2}")]
    Value(String, String, &'static str),
    /// An alias without an address.
    #[error("invalid alias: expected a name and an address or network, such as 'office 192.0.2.0/24'")]
    NoAlias,
    /// An address.
    #[error(transparent)]
    Address(#[from] AddressError),
    /// A set as a member of a set.
    #[error("an IP set cannot contain another set; list its addresses, networks, ranges and aliases here")]
    SetInSet,
    /// A protocol, port or ICMP type.
    #[error(transparent)]
    Service(#[from] ServiceError),
    /// The first word of a rule.
    #[error("invalid direction '{0}': expected IN, OUT, FORWARD or GROUP")]
    Direction(String),
    /// A direction that this file does not have.
    #[error("FORWARD is valid only in cluster.fw and host.fw; use IN and OUT for a guest's traffic")]
    Forward,
    /// The second word of a rule.
    #[error("invalid action '{0}': expected ACCEPT, DROP, REJECT, or a macro such as SSH(ACCEPT)")]
    Action(String),
    /// The second word is missing.
    #[error("the rule has no {0}")]
    Missing(&'static str),
    /// A macro that is not known.
    #[error("unknown macro '{name}'{}", similar.map(|name| format!("; did you mean {name}?")).unwrap_or_default())]
    Macro {
        /// The input.
        name: String,
        /// A macro with a similar name.
        similar: Option<&'static str>,
    },
    /// An option of a rule.
    #[error(
        "unknown rule option '{0}'; valid options are -i, -source, -dest, -p, -sport, -dport, -icmp-type, -log"
    )]
    RuleOption(String),
    /// An option of a rule without a value.
    #[error("{0} needs a value")]
    NoValue(String),
    /// Ports without a protocol that has them.
    #[error("ports require a protocol with ports; add -p tcp or -p udp")]
    PortsWithoutProtocol,
    /// An ICMP type without an ICMP protocol.
    #[error("an ICMP type requires -p icmp or -p icmpv6")]
    TypeWithoutProtocol,
    /// An interface.
    #[error("invalid interface '{0}': {1}")]
    Interface(String, &'static str),
    /// A rule refers to an undefined name.
    #[error("unknown {what} '{name}'; add it to {place}, or correct the name")]
    Unknown {
        /// Alias, set or group.
        what: &'static str,
        /// Its name.
        name: String,
        /// Where to define it.
        place: &'static str,
    },
    /// Source and destination have no family in common.
    #[error("this rule matches no packet: one address is IPv4, the other IPv6")]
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

/// A named set of addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct IpSet {
    /// The members.
    pub members: Vec<Line<AddressWord>>,
    /// The exceptions: lines that begin with `!`.
    pub except: Vec<Line<AddressWord>>,
    /// A member is invalid, so the set may lack any address.
    pub has_invalid_member: bool,
    /// An exception is invalid, so any member may be excepted.
    pub has_invalid_exception: bool,
}

/// A parsed file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct File {
    /// Its path in the config store.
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

/// The first invalid line of `written` that `stored` lacks, if `path` is a firewall file. Names are not resolved, because another file
/// may define them later.
#[must_use]
pub fn added_error(path: &str, stored: &[u8], written: &[u8]) -> Option<Problem> {
    let kind = Kind::of(path)?;
    let errors = |bytes: &[u8]| -> Vec<(String, Problem)> {
        let text = decode(bytes);
        let lines: Vec<&str> = crate::syntax::text::lines(&text).collect();
        let line =
            |problem: &Problem| lines.get(problem.line.wrapping_sub(1)).map(|line| content(line).to_owned());
        let all =
            File::parse(kind, path, &text).problems.list().into_iter().filter(|problem| !problem.is_warning);
        all.map(|problem| (line(&problem).unwrap_or_default(), problem)).collect()
    };
    let known = errors(stored);
    let added = errors(written).into_iter().find(|(line, _)| known.iter().all(|(old, _)| old != line));
    added.map(|(_, problem)| problem.with_effect(""))
}

#[cfg(test)]
mod tests;
