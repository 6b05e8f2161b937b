//! Rules as text for `nft -f`: one transaction that replaces our tables, and touches no other.
//!
//! What concerns the node is in a table of the family `inet`, with the kernel's connection tracking. Guests are plugged into
//! bridges, whose packets pass a table of the family `bridge`: what a guest sends is judged when it enters the bridge, what it
//! receives when it leaves it, so that a packet between two guests of a node passes the rules of both.

use std::{collections::BTreeMap, fmt::Write as _, sync::Arc};

use super::{Chain, Nic, Rule, Ruleset, Test};
use crate::{
    address::{Addresses, Family},
    file::Policy,
    service::{ICMP, ICMPV6, TCP, UDP, protocol_name},
};

/// The name of our tables, one in each of the two families.
pub const TABLE: &str = "quorate-firewall";
/// How many words a rule may hold itself; more are a set that rules with the same addresses share.
const INLINE: usize = 6;
/// nft refuses a longer comment. Source: `NFTNL_UDATA_COMMENT_MAXLEN`.
const COMMENT_MAX: usize = 127;

/// How packets of a bridge are known to belong to a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tracking {
    /// By the kernel's connection tracking (module `nf_conntrack_bridge`, with connection labels).
    Kernel,
    /// By sets of addresses and ports that the rules themselves fill: for kernels without that module.
    Sets,
}

/// What this node's kernel can do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Kernel {
    /// On bridges.
    pub tracking: Tracking,
    /// It can answer with an error on bridges (module `nft_reject_bridge`); else REJECT drops.
    pub bridge_reject: bool,
}

impl Kernel {
    /// As distributions have it.
    pub const USUAL: Self = Self { tracking: Tracking::Kernel, bridge_reject: true };
}

/// Rules as text.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Nft {
    /// One transaction for `nft -f`.
    pub text: String,
    /// A chain with one `return` rule, in each of the tables, that exists as long as these very rules do.
    pub mark: String,
    /// The families of the tables.
    pub families: &'static [&'static str],
}

/// The text that takes our tables away; no error if they are not there.
#[must_use]
pub fn removal() -> String {
    let remove = |family| format!("table {family} {TABLE}\ndelete table {family} {TABLE}\n");
    remove("inet") + &remove("bridge")
}

impl Ruleset {
    /// The rules as text for this kernel.
    #[must_use]
    pub fn to_nft(&self, kernel: Kernel) -> Nft {
        let mut host = Printer::new(self, Side::Host, kernel);
        if let Some(rules) = &self.host {
            host.base_chain("input", "input priority filter", &rules.input);
            host.base_chain("output", "output priority filter", &rules.output);
            host.base_chain("forward", "forward priority filter", &rules.forward);
        }
        let mut guests = Printer::new(self, Side::Sent, kernel);
        if !self.nics.is_empty() {
            guests.guests(&self.nics);
        }
        let (host, guests) = (host.finish(), guests.finish());
        let mark = format!("rules-{:016x}", hash(host.as_bytes()) ^ hash(guests.as_bytes()).rotate_left(1));
        let mut text = removal();
        let families: &[&str] = match (&self.host, &self.nics[..]) {
            (None, []) => &[],
            (_, []) => &["inet"],
            _ => &["inet", "bridge"],
        };
        for (family, table) in families.iter().zip([host, guests]) {
            let _ =
                write!(text, "table {family} {TABLE} {{\n  chain {mark} {{\n    return\n  }}\n{table}}}\n");
        }
        Nft { text, mark, families }
    }
}

/// FNV-1a: the same for the same bytes, on every machine and with every version.
fn hash(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3))
}

/// Whose rules are printed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    Host,
    /// What guests send.
    Sent,
    /// What guests receive.
    Received,
}

/// One table.
struct Printer<'a> {
    rules: &'a Ruleset,
    side: Side,
    kernel: Kernel,
    sets: BTreeMap<String, String>,
    /// Words of long sets that rules share: they are made once.
    shared: BTreeMap<(*const Addresses, Family), Option<String>>,
    chains: String,
}

impl<'a> Printer<'a> {
    fn new(rules: &'a Ruleset, side: Side, kernel: Kernel) -> Self {
        Self { rules, side, kernel, sets: BTreeMap::new(), shared: BTreeMap::new(), chains: String::new() }
    }

    fn finish(self) -> String {
        self.sets.into_values().collect::<String>() + &self.chains
    }

    fn base_chain(&mut self, name: &str, hook: &str, rules: &Chain) {
        let _ = writeln!(self.chains, "  chain {name} {{\n    type filter hook {hook}; policy accept;");
        self.rules(rules);
        self.chains.push_str("  }\n");
    }

    fn rules(&mut self, rules: &Chain) {
        for line in rules.iter().flat_map(|rule| self.lines(rule)).collect::<Vec<_>>() {
            let _ = writeln!(self.chains, "    {line}");
        }
    }

    fn guests(&mut self, nics: &[Nic]) {
        if self.kernel.tracking == Tracking::Sets {
            self.chains.push_str(FLOWS);
        } else {
            self.chains.push_str(FRAGMENTS);
        }
        // Before the kernel hands packets of bridges to the node's own hooks, if it is told to do so (br_netfilter, 0).
        let sides = [
            (Side::Sent, "from-guests", "prerouting", "iifname", "sent"),
            (Side::Received, "to-guests", "postrouting", "oifname", "received"),
        ];
        for (side, name, hook, interface, suffix) in sides {
            self.side = side;
            for nic in nics {
                let _ = writeln!(self.chains, "  chain {}-{suffix} {{", nic.interface);
                if side == Side::Received && self.kernel.tracking == Tracking::Kernel {
                    self.chains.push_str(TO_LATER_FRAGMENTS);
                }
                self.rules(if side == Side::Sent { &nic.sent } else { &nic.received });
                self.chains.push_str("  }\n");
            }
            let jump = |nic: &Nic| format!("\"{0}\" : goto {0}-{suffix}", nic.interface);
            let jumps = nics.iter().map(jump).collect::<Vec<_>>().join(",\n      ");
            let _ = writeln!(
                self.chains,
                "  chain {name} {{\n    type filter hook {hook} priority -1; policy accept;\n    \
                 {interface} vmap {{\n      {jumps}\n    }}\n  }}"
            );
        }
    }

    /// A rule, once for each family of addresses that it names.
    fn lines(&mut self, rule: &Rule) -> Vec<String> {
        let by_sets = self.side != Side::Host && self.kernel.tracking == Tracking::Sets;
        if by_sets && rule.tests.contains(&Test::Invalid) {
            return Vec::new();
        }
        if by_sets && rule.tests.contains(&Test::Established) {
            return vec!["jump established".to_owned()];
        }
        let families: &[Option<Family>] = if rule.tests.iter().any(names_addresses) {
            &[Some(Family::V4), Some(Family::V6)]
        } else {
            &[None]
        };
        let mut lines = Vec::new();
        // nft rejects ICMP of one family together with addresses of the other.
        let icmp = rule.tests.iter().find_map(|test| match test {
            Test::Icmp(icmp) => Some(icmp.family),
            _ => None,
        });
        for family in families.iter().filter(|family| family.zip(icmp).is_none_or(|(one, two)| one == two)) {
            let words: Option<Vec<String>> =
                rule.tests.iter().map(|test| self.test(test, &rule.tests, *family)).collect();
            let Some(mut words) = words else { continue };
            words.retain(|word| !word.is_empty());
            let tests = words.join(" ");
            if let Some((level, text)) = &rule.log {
                let limit = self.rules.log_limit.as_ref();
                let limit =
                    limit.map(|limit| format!("limit rate {} burst {} packets ", limit.rate, limit.burst));
                let (limit, level) = (limit.unwrap_or_default(), level.as_str());
                lines.push(format!("{tests} {limit}log prefix \"{text} \" level {level}").trim().to_owned());
            }
            let origin: String =
                rule.origin.chars().filter(|letter| *letter != '"').take(COMMENT_MAX).collect();
            lines
                .push(format!("{tests} {} comment \"{origin}\"", self.action(rule.action)).trim().to_owned());
        }
        lines
    }

    fn action(&self, action: Policy) -> &'static str {
        match (action, self.side) {
            (Policy::Accept, Side::Host) => "accept",
            (Policy::Accept, _) if self.kernel.tracking == Tracking::Sets => "goto remember",
            (Policy::Accept, Side::Received) => "goto deliver",
            (Policy::Accept, _) => "accept",
            (Policy::Drop, _) => "drop",
            (Policy::Reject, Side::Host) => "reject",
            (Policy::Reject, Side::Sent) if self.kernel.bridge_reject => "reject",
            // A bridge cannot answer for what leaves it.
            (Policy::Reject, _) => "drop",
        }
    }

    /// A test in nft's words; `None`: it cannot hold in this family; empty: it always does.
    fn test(&mut self, test: &Test, all: &[Test], family: Option<Family>) -> Option<String> {
        let family = family.unwrap_or(Family::V4);
        let ip = if family == Family::V4 { "ip" } else { "ip6" };
        Some(match test {
            Test::From(interface) => format!("iifname \"{interface}\""),
            Test::To(interface) => format!("oifname \"{interface}\""),
            Test::Source(addresses) => format!("{ip} saddr {}", self.addresses(addresses, family)?),
            Test::Destination(addresses) => format!("{ip} daddr {}", self.addresses(addresses, family)?),
            Test::NotSource(addresses) => match self.addresses(addresses, family) {
                Some(words) => format!("{ip} saddr != {words}"),
                None => format!("meta protocol {ip}"),
            },
            // The ports say it already.
            Test::Protocol(TCP | UDP)
                if all.iter().any(|test| matches!(test, Test::Ports(_) | Test::SourcePorts(_))) =>
            {
                String::new()
            }
            // So does the type.
            Test::Protocol(ICMP | ICMPV6) if all.iter().any(|test| matches!(test, Test::Icmp(_))) => {
                String::new()
            }
            Test::Protocol(number) => format!("meta l4proto {}", protocol_name(*number)),
            Test::SourcePorts(ports) => format!("{} sport {ports}", header(all)),
            Test::Ports(ports) => format!("{} dport {ports}", header(all)),
            Test::Icmp(icmp) => {
                let name = if icmp.family == Family::V4 { "icmp" } else { "icmpv6" };
                let code = icmp.code.map(|code| format!(" {name} code {code}")).unwrap_or_default();
                format!("{name} type {}{code}", icmp.number)
            }
            Test::IcmpTypes(family, numbers) => {
                let name = if *family == Family::V4 { "icmp" } else { "icmpv6" };
                let numbers: Vec<String> = numbers.iter().map(ToString::to_string).collect();
                format!("{name} type {{ {} }}", numbers.join(", "))
            }
            Test::Established => "ct state established,related".to_owned(),
            Test::Invalid => "ct state invalid".to_owned(),
            Test::Odd(words) => words.clone(),
        })
    }

    /// Addresses of a family in nft's words, or the name of a set; `None` if there are none.
    fn addresses(&mut self, addresses: &Arc<Addresses>, family: Family) -> Option<String> {
        let key = (Arc::as_ptr(addresses), family);
        if let Some(known) = self.shared.get(&key) {
            return known.clone();
        }
        let words = self.new_addresses(addresses, family);
        self.shared.insert(key, words.clone());
        words
    }

    fn new_addresses(&mut self, addresses: &Addresses, family: Family) -> Option<String> {
        let words: Vec<String> = addresses.words(family).collect();
        match words.len() {
            0 => None,
            1 => Some(words[0].clone()),
            2..=INLINE => Some(format!("{{ {} }}", words.join(", "))),
            _ => {
                let elements = words.join(", ");
                let kind = if family == Family::V4 { "ipv4_addr" } else { "ipv6_addr" };
                // Named after its content: rules with the same addresses share it.
                let name = format!("addresses-{:016x}", hash(elements.as_bytes()));
                let set = || {
                    format!(
                        "  set {name} {{\n    type {kind}; flags interval;\n    elements = {{ {elements} }}\n  }}\n"
                    )
                };
                self.sets.entry(name.clone()).or_insert_with(set);
                Some(format!("@{name}"))
            }
        }
    }
}

fn names_addresses(test: &Test) -> bool {
    matches!(test, Test::Source(_) | Test::NotSource(_) | Test::Destination(_))
}

/// Where nft finds the ports of a rule's protocol.
fn header(tests: &[Test]) -> &'static str {
    let protocol = tests.iter().find_map(|test| match test {
        Test::Protocol(number) => Some(*number),
        _ => None,
    });
    match protocol {
        Some(TCP) => "tcp",
        Some(UDP) => "udp",
        _ => "th",
    }
}

/// Fragments on their way to a guest, with the kernel's connection tracking.
///
/// The kernel reassembles what enters a bridge through a port, so the rules see whole datagrams. What the node itself sends or routes
/// into the bridge is already fragmented, and only the first fragment has ports or an ICMP type. Every fragment belongs to the
/// connection of its datagram, though: accepting the first one labels that connection, and later ones pass only with the label.
const FRAGMENTS: &str = "  chain deliver {
    ip frag-off & 0x2000 != 0 ct label set 127
    exthdr frag exists ct label set 127
    accept
  }
  chain later-fragments {
    ct state established,related accept
    ct label 127 accept
    ct state != untracked drop
  }
";
/// The first rules of a NIC's inbound chain, see [`FRAGMENTS`].
const TO_LATER_FRAGMENTS: &str = "    ip frag-off & 0x1fff != 0 jump later-fragments
    frag frag-off != 0 jump later-fragments
";

/// Connections on bridges, for kernels that do not track them there. Who is let pass is remembered with both ends turned round:
/// so its answers are known. Parts of a datagram behind the first have no ports; without the first they are worth nothing.
const FLOWS: &str = "\
  set flows4 {
    type ipv4_addr . inet_proto . inet_service . ipv4_addr . inet_service
    size 262144; flags dynamic,timeout; timeout 3m
  }
  set flows6 {
    type ipv6_addr . inet_proto . inet_service . ipv6_addr . inet_service
    size 262144; flags dynamic,timeout; timeout 3m
  }
  chain remember {
    meta l4proto != { tcp, udp, sctp, udplite, dccp } accept
    ip frag-off & 0x1fff != 0 accept
    tcp flags & (fin | rst) != 0 goto remember-briefly
    meta l4proto { tcp, sctp } update @flows4 { ip daddr . meta l4proto . th dport . ip saddr . th sport timeout 5d } accept
    meta l4proto { tcp, sctp } update @flows6 { ip6 daddr . meta l4proto . th dport . ip6 saddr . th sport timeout 5d } accept
    goto remember-briefly
  }
  chain remember-briefly {
    update @flows4 { ip daddr . meta l4proto . th dport . ip saddr . th sport timeout 3m } accept
    update @flows6 { ip6 daddr . meta l4proto . th dport . ip6 saddr . th sport timeout 3m } accept
    accept
  }
  chain established {
    ip frag-off & 0x1fff != 0 accept
    frag frag-off != 0 accept
    icmp type { echo-reply, destination-unreachable, time-exceeded, parameter-problem } accept
    icmpv6 type { echo-reply, destination-unreachable, packet-too-big, time-exceeded, parameter-problem } accept
    meta l4proto { tcp, udp, sctp, udplite, dccp } ip saddr . meta l4proto . th sport . ip daddr . th dport @flows4 goto remember
    meta l4proto { tcp, udp, sctp, udplite, dccp } ip6 saddr . meta l4proto . th sport . ip6 daddr . th dport @flows6 goto remember
  }
";
