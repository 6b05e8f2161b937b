//! `[OPTIONS]`: the options of each kind of file, and their defaults.

use std::collections::BTreeMap;

use super::{Kind, Reason};
use crate::{
    settings::{FIREWALL_CLUSTER, FIREWALL_GUEST, FIREWALL_HOST, Schema, Support, Values},
    syntax::{key_value, property, text::is_near},
};

/// The action for packets that match no rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Policy {
    /// Accept them.
    Accept,
    /// Discard them silently.
    Drop,
    /// Discard them and send an error.
    Reject,
}

impl Policy {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let known = [("ACCEPT", Self::Accept), ("DROP", Self::Drop), ("REJECT", Self::Reject)];
        known.into_iter().find(|(word, _)| word.eq_ignore_ascii_case(text)).map(|(_, policy)| policy)
    }
}

/// Syslog levels: the name in the files and the name in nft.
const LEVELS: [(&str, &str); 8] = [
    ("emerg", "emerg"),
    ("alert", "alert"),
    ("crit", "crit"),
    ("err", "err"),
    ("warning", "warn"),
    ("notice", "notice"),
    ("info", "info"),
    ("debug", "debug"),
];

/// The syslog level at which a packet is logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogLevel(&'static str);

impl LogLevel {
    /// The name in nft.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        self.0
    }

    /// Reads a level; `nolog` is none.
    pub(super) fn parse(text: &str) -> Option<Option<Self>> {
        let lower = text.to_ascii_lowercase();
        if lower == "nolog" {
            return Some(None);
        }
        LEVELS.into_iter().find(|(word, _)| *word == lower).map(|(_, level)| Some(Self(level)))
    }
}

/// The rate limit for logging: `log_ratelimit`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RateLimit {
    /// Packets per unit of time: `1/second`.
    pub rate: String,
    /// The burst size, in packets.
    pub burst: u32,
}

impl Default for RateLimit {
    fn default() -> Self {
        Self { rate: "1/second".to_owned(), burst: 5 }
    }
}

impl RateLimit {
    /// Reads `enable=1,rate=1/second,burst=5`; `None` inside: no limit.
    fn parse(text: &str) -> Option<Option<Self>> {
        property::parts(text).next()?;
        let mut limit = Self::default();
        let mut is_on = true;
        for part in property::parts(text) {
            match part.resolve(Some("enable")).ok()? {
                ("enable", value) => is_on = property::boolean(value)?,
                ("burst", value) => limit.burst = value.parse().ok().filter(|burst| *burst > 0)?,
                ("rate", value) => {
                    let (count, unit) = value.split_once('/')?;
                    let count: u32 = count.parse().ok().filter(|count| *count > 0)?;
                    let unit =
                        ["second", "minute", "hour", "day"].into_iter().find(|known| *known == unit)?;
                    limit.rate = format!("{count}/{unit}");
                }
                _ => return None,
            }
        }
        Some(is_on.then_some(limit))
    }
}

/// The type of a value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Type {
    Switch,
    Policy,
    /// A policy without REJECT.
    Forward,
    Level,
    Number,
    RateLimit,
    /// Not validated, since the option is ignored.
    Any,
}

impl Type {
    fn allows(self, text: &str) -> bool {
        match self {
            Self::Switch => property::boolean(text).is_some(),
            Self::Policy => Policy::parse(text).is_some(),
            Self::Forward => Policy::parse(text).is_some_and(|policy| policy != Policy::Reject),
            Self::Level => LogLevel::parse(text).is_some(),
            Self::Number => text.parse::<u32>().is_ok_and(|number| number > 0),
            Self::RateLimit => RateLimit::parse(text).is_some(),
            Self::Any => true,
        }
    }

    const fn words(self) -> &'static str {
        match self {
            Self::Switch => "0 or 1",
            Self::Policy => "ACCEPT, DROP or REJECT",
            Self::Forward => "ACCEPT or DROP",
            Self::Level => "nolog, emerg, alert, crit, err, warning, notice, info or debug",
            Self::Number => "a positive number",
            Self::RateLimit => "enable=1,rate=1/second,burst=5",
            Self::Any => "anything",
        }
    }
}

const CLUSTER: &[(&str, Type)] = &[
    ("enable", Type::Switch),
    ("ebtables", Type::Switch),
    ("policy_in", Type::Policy),
    ("policy_out", Type::Policy),
    ("policy_forward", Type::Forward),
    ("log_ratelimit", Type::RateLimit),
];
const HOST: &[(&str, Type)] = &[
    ("enable", Type::Switch),
    ("log_level_in", Type::Level),
    ("log_level_out", Type::Level),
    ("log_level_forward", Type::Level),
    ("ndp", Type::Switch),
    ("nosmurfs", Type::Switch),
    ("smurf_log_level", Type::Level),
    ("tcpflags", Type::Switch),
    ("tcp_flags_log_level", Type::Level),
    ("protection_synflood", Type::Switch),
    ("protection_synflood_rate", Type::Number),
    ("protection_synflood_burst", Type::Number),
    ("nf_conntrack_allow_invalid", Type::Switch),
    ("nf_conntrack_max", Type::Any),
    ("nf_conntrack_tcp_timeout_established", Type::Any),
    ("nf_conntrack_tcp_timeout_syn_recv", Type::Any),
    ("nf_conntrack_helpers", Type::Any),
    ("log_nf_conntrack", Type::Any),
    // nftables is the only back end.
    ("nftables", Type::Switch),
];
const GUEST: &[(&str, Type)] = &[
    ("enable", Type::Switch),
    ("dhcp", Type::Switch),
    ("ndp", Type::Switch),
    ("radv", Type::Switch),
    ("macfilter", Type::Switch),
    ("ipfilter", Type::Switch),
    ("policy_in", Type::Policy),
    ("policy_out", Type::Policy),
    ("log_level_in", Type::Level),
    ("log_level_out", Type::Level),
];

/// The restrictive value of each option that decides what is filtered. It replaces a value that cannot be read.
const CLOSED: [(&str, &str); 12] = [
    ("enable", "1"),
    ("policy_in", "DROP"),
    ("policy_out", "DROP"),
    ("policy_forward", "DROP"),
    ("ebtables", "1"),
    ("macfilter", "1"),
    ("ipfilter", "1"),
    ("radv", "0"),
    ("nosmurfs", "1"),
    ("tcpflags", "1"),
    ("protection_synflood", "1"),
    ("nf_conntrack_allow_invalid", "0"),
];

/// The content of a file's `[OPTIONS]`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    kind: Kind,
    values: BTreeMap<&'static str, (usize, String)>,
    /// Values forced by invalid lines. They override `values`.
    closed: BTreeMap<&'static str, &'static str>,
}

impl Options {
    pub(super) fn new(kind: Kind) -> Self {
        Self { kind, values: BTreeMap::new(), closed: BTreeMap::new() }
    }

    const fn table(&self) -> &'static [(&'static str, Type)] {
        match self.kind {
            Kind::Cluster => CLUSTER,
            Kind::Host => HOST,
            Kind::Guest => GUEST,
        }
    }

    /// The support table of this kind of file.
    pub(super) fn schema(&self) -> &'static Schema {
        match self.kind {
            Kind::Cluster => &FIREWALL_CLUSTER,
            Kind::Host => &FIREWALL_HOST,
            Kind::Guest => &FIREWALL_GUEST,
        }
    }

    /// Reads `key: value`.
    pub(super) fn add(&mut self, line: &str, number: usize) -> Result<(), Reason> {
        let (key, value) = key_value::Line::parse(line).entry().ok_or(Reason::NoOption)?;
        let Some((name, kind)) = self.table().iter().find(|(name, _)| *name == key) else {
            let known: Vec<&str> = self.table().iter().map(|(name, _)| *name).collect();
            return Err(Reason::UnknownOption(key.to_owned(), known.join(", ")));
        };
        if !kind.allows(value) {
            return Err(Reason::Value(key.to_owned(), value.to_owned(), kind.words()));
        }
        match self.values.entry(name).or_insert_with(|| (number, value.to_owned())) {
            (first, _) if *first != number => Err(Reason::Twice(key.to_owned(), *first)),
            _ => Ok(()),
        }
    }

    /// Handles an invalid line that looks like an option of [`CLOSED`]: misspelled, misplaced, repeated or with a bad value. The
    /// option gets its restrictive value, unless the line clearly asks for the permissive one. Returns what was set.
    pub(super) fn fail_closed(&mut self, line: &str) -> Option<(&'static str, &'static str)> {
        let line = line.trim_start_matches(|letter: char| !letter.is_ascii_alphanumeric());
        let end = line.find(|letter: char| !letter.is_ascii_alphabetic() && !matches!(letter, '_' | '-'));
        let near = |(word, rest)| {
            let ascii = |letter: char| if letter.is_ascii() { letter.to_ascii_lowercase() } else { '?' };
            let word: String = str::trim(word).chars().map(ascii).collect();
            CLOSED.into_iter().find(|(key, _)| is_near(key, &word)).map(|option| (option, rest))
        };
        // The key is the first word, or all before the colon if a stray character has split it.
        let first_word = line.split_at(end.unwrap_or(line.len()));
        let ((key, closed), rest): (_, &str) = near(first_word).or_else(|| near(line.rsplit_once(':')?))?;
        self.table().iter().find(|(name, _)| *name == key)?;
        let value = rest.trim_matches(|letter: char| !letter.is_ascii_alphanumeric());
        let is_permissive = match property::boolean(closed) {
            Some(closed) => property::boolean(value) == Some(!closed),
            None => Policy::parse(value) == Some(Policy::Accept),
        };
        if is_permissive {
            return None;
        }
        self.closed.insert(key, closed);
        Some((key, closed))
    }

    fn value(&self, key: &str) -> Option<&str> {
        assert!(self.table().iter().any(|(name, _)| *name == key), "unknown option {key}");
        self.closed.get(key).copied().or_else(|| self.values.get(key).map(|(_, value)| value.as_str()))
    }

    fn switch(&self, key: &str, default: bool) -> bool {
        self.value(key).and_then(property::boolean).unwrap_or(default)
    }

    fn policy(&self, key: &str, default: Policy) -> Policy {
        self.value(key).and_then(Policy::parse).unwrap_or(default)
    }

    fn level(&self, key: &str) -> Option<LogLevel> {
        self.value(key).and_then(LogLevel::parse).flatten()
    }

    fn number(&self, key: &str, default: u32) -> u32 {
        self.value(key).and_then(|value| value.parse().ok()).unwrap_or(default)
    }

    /// Options that have no effect, each with its line and a warning.
    pub(super) fn without_effect(&self) -> Vec<(usize, String)> {
        let warning = |(name, _): &(&str, Type)| {
            let (line, value) = self.values.get(*name)?;
            let row = self.schema().row(name, value).filter(|row| row.support == Support::Ignored)?;
            let subject = match row.values {
                Values::Any => (*name).to_owned(),
                _ => format!("'{name}: {value}'"),
            };
            Some((*line, format!("{subject} has no effect: {}", row.note)))
        };
        self.table().iter().filter_map(warning).collect()
    }
}

/// Options of `cluster.fw`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterOptions {
    /// The firewall is on. Default: no.
    pub enable: bool,
    /// Non-IP frames are filtered too. Default: yes.
    pub ebtables: bool,
    /// For incoming traffic of a node. Default: DROP.
    pub policy_in: Policy,
    /// For outgoing traffic of a node. Default: ACCEPT.
    pub policy_out: Policy,
    /// For forwarded traffic. Default: ACCEPT.
    pub policy_forward: Policy,
    /// How much each rule logs. Default: one packet a second after the first five.
    pub log_limit: Option<RateLimit>,
}

impl From<&Options> for ClusterOptions {
    fn from(options: &Options) -> Self {
        let limit = options.value("log_ratelimit").and_then(RateLimit::parse);
        Self {
            enable: options.switch("enable", false),
            ebtables: options.switch("ebtables", true),
            policy_in: options.policy("policy_in", Policy::Drop),
            policy_out: options.policy("policy_out", Policy::Accept),
            policy_forward: options.policy("policy_forward", Policy::Accept),
            log_limit: limit.unwrap_or_else(|| Some(RateLimit::default())),
        }
    }
}

/// Options of `host.fw`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostOptions {
    /// This node is filtered. Default: yes.
    pub enable: bool,
    /// Log level for incoming packets that the policy drops.
    pub log_in: Option<LogLevel>,
    /// The same for outgoing packets.
    pub log_out: Option<LogLevel>,
    /// The same for forwarded packets.
    pub log_forward: Option<LogLevel>,
    /// Allows IPv6 neighbor discovery. Default: yes.
    pub ndp: bool,
    /// Drops packets that claim to come from a broadcast address. Default: yes.
    pub nosmurfs: bool,
    /// Logs them.
    pub log_smurfs: Option<LogLevel>,
    /// Drops TCP segments with invalid flag combinations. Default: no.
    pub tcpflags: bool,
    /// Logs them.
    pub log_flags: Option<LogLevel>,
    /// Rate (per second) and burst of new connections per source address. Default: no limit.
    pub synflood: Option<(u32, u32)>,
    /// Packets in conntrack state INVALID go to the rules instead of being dropped. Default: no.
    pub allow_invalid: bool,
}

impl From<&Options> for HostOptions {
    fn from(options: &Options) -> Self {
        let flood = || {
            let rate = options.number("protection_synflood_rate", 200);
            (rate, options.number("protection_synflood_burst", 1000))
        };
        Self {
            enable: options.switch("enable", true),
            log_in: options.level("log_level_in"),
            log_out: options.level("log_level_out"),
            log_forward: options.level("log_level_forward"),
            ndp: options.switch("ndp", true),
            nosmurfs: options.switch("nosmurfs", true),
            log_smurfs: options.level("smurf_log_level"),
            tcpflags: options.switch("tcpflags", false),
            log_flags: options.level("tcp_flags_log_level"),
            synflood: options.switch("protection_synflood", false).then(flood),
            allow_invalid: options.switch("nf_conntrack_allow_invalid", false),
        }
    }
}

/// Options of `VMID.fw`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GuestOptions {
    /// The guest is filtered. Default: no.
    pub enable: bool,
    /// Allows DHCP. Default: yes.
    pub dhcp: bool,
    /// Allows IPv6 neighbor discovery. Default: yes.
    pub ndp: bool,
    /// Allows the guest to send router advertisements. Default: no.
    pub radv: bool,
    /// Drops frames whose source is not the NIC's MAC address. Default: yes.
    pub macfilter: bool,
    /// Drops packets whose source is not one of the guest's IP addresses. Default: no, unless there is a set `ipfilter-netN`.
    pub ipfilter: bool,
    /// For incoming traffic. Default: DROP.
    pub policy_in: Policy,
    /// For outgoing traffic. Default: ACCEPT.
    pub policy_out: Policy,
    /// Log level for incoming packets that the policy drops.
    pub log_in: Option<LogLevel>,
    /// The same for outgoing packets.
    pub log_out: Option<LogLevel>,
}

impl From<&Options> for GuestOptions {
    fn from(options: &Options) -> Self {
        Self {
            enable: options.switch("enable", false),
            dhcp: options.switch("dhcp", true),
            ndp: options.switch("ndp", true),
            radv: options.switch("radv", false),
            macfilter: options.switch("macfilter", true),
            ipfilter: options.switch("ipfilter", false),
            policy_in: options.policy("policy_in", Policy::Drop),
            policy_out: options.policy("policy_out", Policy::Accept),
            log_in: options.level("log_level_in"),
            log_out: options.level("log_level_out"),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_support_table_has_exactly_the_options_that_are_parsed() {
        for options in [Kind::Cluster, Kind::Host, Kind::Guest].map(Options::new) {
            let parsed: BTreeSet<&str> = options.table().iter().map(|(name, _)| *name).collect();
            let listed = options.schema().rows.iter().flat_map(|row| row.patterns()).map(|(name, _)| name);
            assert_eq!(listed.collect::<BTreeSet<_>>(), parsed);
        }
    }
}
