//! From files and facts to rules.
//!
//! The node's rules and those of each guest are made apart, each from `cluster.fw` and its own file: a mistake in one guest's file
//! is nobody else's. Compiling never fails: an invalid line admits nothing, and a file past the limits of [`budget`] blocks traffic.

pub mod budget;
mod expand;
mod guest;
mod host;
mod resolve;

pub use guest::{demand, guest};
pub use host::{host, policies_only, warnings};

use std::sync::Arc;

use self::{
    budget::{Budget, RULES_MAX},
    resolve::{BLACKLIST, Groups, LOCAL_NETWORK, MANAGEMENT, Names, RuleList, Scope},
};
use crate::{
    address::{Addresses, Family},
    facts::Facts,
    file::{ClusterOptions, Direction, File, Policy},
    problem::{Problem, Problems},
    ruleset::{self, Chain, Test},
    service::{Ports, UDP},
};

/// Errors that must arrive for a connection to work at all: unreachable, too big, too old, malformed. Source: RFC 792, RFC 4443.
const ERRORS: [Test; 2] =
    [Test::IcmpTypes(Family::V4, &[3, 4, 11, 12]), Test::IcmpTypes(Family::V6, &[1, 2, 3, 4])];
/// How nodes of IPv6 find each other and their routers, and how switches learn who wants multicast. Source: RFC 4861, RFC 3810.
const NEIGHBOURS: Test = Test::IcmpTypes(Family::V6, &[130, 131, 132, 133, 134, 135, 136, 143]);
/// UDP ports of DHCP at the client and at the server, for IPv4 and IPv6. Source: RFC 2131, RFC 8415.
const DHCP: [(u16, u16); 2] = [(68, 67), (546, 547)];

/// What belongs to a connection that was let pass. Errors come before what belongs to none: those that this node itself answers
/// with on a bridge are not tracked.
fn established() -> Chain {
    let errors = ERRORS.map(|errors| ruleset::Rule::new(Policy::Accept, "ICMP errors", [errors]));
    let known = ruleset::Rule::new(Policy::Accept, "established connections", [Test::Established]);
    [known].into_iter().chain(errors).collect()
}

/// UDP from one port to another.
fn udp(from: u16, to: u16) -> [Test; 3] {
    let port = |port| Ports::new(&[(port, port)]);
    [Test::Protocol(UDP), Test::SourcePorts(port(from)), Test::Ports(port(to))]
}

/// Lets a client's questions for an address out, or their answers in.
fn dhcp(direction: Direction) -> Chain {
    let ports = |(client, server)| match direction {
        Direction::Out => udp(client, server),
        _ => udp(server, client),
    };
    DHCP.map(|pair| ruleset::Rule::new(Policy::Accept, "DHCP", ports(pair))).into()
}

/// The rules that follow from `cluster.fw` and one other file.
#[derive(Debug, Clone)]
pub struct Outcome<T> {
    /// The rules of the valid lines.
    pub rules: T,
    /// The problems of the other file. Those of `cluster.fw` are in [`Cluster::problems`].
    pub problems: Vec<Problem>,
    /// No error in either file concerns these rules.
    pub is_valid: bool,
    /// A limit was exceeded: the rules block traffic instead of following the files.
    pub is_blocked: bool,
}

/// `cluster.fw` with its names resolved, shared by the node and all guests.
#[derive(Debug, Clone)]
pub struct Cluster {
    /// `[OPTIONS]`.
    pub options: ClusterOptions,
    /// Its errors and warnings.
    pub problems: Problems,
    scope: Scope,
    groups: Groups,
    /// `[RULES]`; `None` if the file exceeds the limit.
    rules: Option<RuleList>,
    /// Whether every line parses and every set resolves. Other errors concern only the users of a rule or group.
    is_valid: bool,
}

impl Cluster {
    /// Resolves the sets, groups and rules of the file.
    #[must_use]
    pub fn new(file: &File, facts: &Facts) -> Self {
        let mut problems = file.problems.clone();
        let scope = Scope::of_cluster(file, facts, &mut problems);
        let is_valid = !problems.has_errors();
        let names = Names { cluster: &scope, guest: None };
        let (mut groups, mut budget) = (Groups::new(), Budget::new(RULES_MAX));
        let mut resolve = || {
            for (name, lines) in &file.groups {
                let group = names.rules((file, lines), &groups, &mut budget, &mut problems)?;
                groups.insert(name.clone(), Arc::new(group));
            }
            let rules = names.rules((file, &file.rules), &groups, &mut budget, &mut problems)?;
            budget.charge(rules.weight).map(|()| rules)
        };
        let rules = resolve();
        if let Err(reason) = &rules {
            problems.push(file.problem(0, reason).with_effect(host::BLOCKED));
        }
        Self { options: (&file.options).into(), problems, scope, groups, rules: rules.ok(), is_valid }
    }

    /// The cluster's network: `local_network` of the file, or what was detected.
    #[must_use]
    pub fn local_network(&self) -> Arc<Addresses> {
        self.scope.aliases[LOCAL_NETWORK].clone()
    }

    /// The set `management`, the cluster's network and the nodes.
    fn management(&self) -> Arc<Addresses> {
        self.scope.sets[MANAGEMENT].clone()
    }

    /// Drops what comes from the set `blacklist`. If that has an invalid line, it then drops all that is not `spared`.
    fn blacklist(&self, spared: &[ruleset::Rule]) -> Chain {
        let set = &self.scope.sets[BLACKLIST];
        let drop = || ruleset::Rule::new(Policy::Drop, "IP set blacklist", [Test::Source(set.clone())]);
        let mut rules: Chain = (!set.is_empty()).then(drop).into_iter().collect();
        if self.scope.incomplete.contains(BLACKLIST) {
            rules.extend_from_slice(spared);
            rules.push(ruleset::Rule::new(Policy::Drop, "invalid line in IP set blacklist", []));
        }
        rules
    }
}

/// Tests in nft's words alone.
fn odd(words: &str) -> [Test; 1] {
    [Test::Odd(words.to_owned())]
}
