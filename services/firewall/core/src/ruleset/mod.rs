//! Rules as they are in force: as text for nft (`nft.rs`), and asked what they do to a packet (`simulate.rs`). Both read the same
//! value, so that an answer of the second is what the first does.
//!
//! A chain is a list of rules; the first that matches decides, and the last one matches everything.

mod nft;
mod simulate;

use std::sync::Arc;

pub use nft::{Kernel, Nft, TABLE, Tracking, removal};
pub(crate) use simulate::judge;
pub use simulate::{Packet, Place, Step};

use crate::{
    address::{Addresses, Family},
    file::{LogLevel, Policy, RateLimit},
    service::{IcmpType, Ports},
};

/// What a packet must be for a rule to match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Test {
    /// It came by this interface.
    From(String),
    /// It leaves by this interface.
    To(String),
    /// Its source is one of these.
    Source(Arc<Addresses>),
    /// Its source is none of these.
    NotSource(Arc<Addresses>),
    /// Its destination is one of these.
    Destination(Arc<Addresses>),
    /// Its protocol.
    Protocol(u8),
    /// Its source port is one of these.
    SourcePorts(Ports),
    /// Its destination port is one of these.
    Ports(Ports),
    /// Its type of ICMP.
    Icmp(IcmpType),
    /// Its type of ICMP is one of these, of this family.
    IcmpTypes(Family, &'static [u8]),
    /// It belongs to a connection that was let pass, or is an error about one.
    Established,
    /// It belongs to no connection and begins none.
    Invalid,
    /// Something that no packet is that somebody asks about, in nft's words.
    Odd(String),
}

/// A rule.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rule {
    /// All must hold.
    pub tests: Vec<Test>,
    /// It writes the packet to the log, with this text before it.
    pub log: Option<(LogLevel, String)>,
    /// What happens to the packet.
    pub action: Policy,
    /// Where the rule comes from: `firewall/cluster.fw:12`, or what it is for.
    pub origin: String,
}

impl Rule {
    /// A rule that does not log.
    #[must_use]
    pub fn new(action: Policy, origin: &str, tests: impl IntoIterator<Item = Test>) -> Self {
        Self { tests: tests.into_iter().collect(), log: None, action, origin: origin.to_owned() }
    }
}

/// Rules in order.
pub type Chain = Vec<Rule>;

/// What holds for a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    /// For what comes to it.
    pub input: Chain,
    /// For what it sends.
    pub output: Chain,
    /// For what it routes.
    pub forward: Chain,
}

/// What holds for a NIC of a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Nic {
    /// The guest.
    pub vmid: u32,
    /// The NIC's number.
    pub number: u32,
    /// The host's end of it.
    pub interface: String,
    /// For what the guest sends.
    pub sent: Chain,
    /// For what comes to it.
    pub received: Chain,
}

impl Nic {
    /// A NIC that drops everything, because its rules cannot be installed.
    #[must_use]
    pub fn blocked(vmid: u32, number: u32, interface: &str, origin: &str) -> Self {
        let chain = vec![Rule::new(Policy::Drop, origin, [])];
        Self { vmid, number, interface: interface.to_owned(), sent: chain.clone(), received: chain }
    }
}

/// All that is in force on a node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Ruleset {
    /// The node itself, if it is filtered.
    pub host: Option<Host>,
    /// NICs of guests that are filtered.
    pub nics: Vec<Nic>,
    /// How much each rule may log.
    pub log_limit: Option<RateLimit>,
}

impl Ruleset {
    /// Whether nothing is filtered.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.host.is_none() && self.nics.is_empty()
    }
}
