//! The corosync.conf that all nodes of a ring read.

use corosync_conf::{NewNode, Tree};
use quorate_types::NodeId;

use crate::namespace::{Family, LINKS, address};

/// Timers of the ring, in milliseconds, as in corosync.conf(5).
#[derive(Debug, Clone, Copy)]
pub struct Timers {
    /// `token`, with `token_coefficient: 0`.
    pub token: u32,
    /// `token_retransmits_before_loss_const`.
    pub retransmits: u32,
    /// knet pings so often within `token`, and gives up a link if none is answered; `None`: its defaults, by which two are enough.
    pub pings: Option<u32>,
}

impl Timers {
    /// Short, so that a test that waits for a token loss is short, too.
    pub const SHORT: Self = Self { token: 1000, retransmits: 4, pings: None };
    /// With many retransmissions of the token and many pings, for networks that lose packets.
    pub const LOSSY: Self = Self { token: 2000, retransmits: 20, pings: Some(20) };
    /// Long enough that a busy machine loses no token.
    pub const PATIENT: Self = Self { token: 3000, retransmits: 4, pings: None };
    /// Longer than any stall of a loaded host. Over knet, links then take seconds to come up.
    pub const SLOW: Self = Self { token: 10_000, retransmits: 4, pings: None };
}

/// How the nodes' packets travel.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wire {
    /// One datagram per node.
    Udpu,
    /// Multicast.
    Udp,
    /// knet with aes256 and sha256, as `pvecm create` writes it.
    Knet,
    /// The same, with OpenSSL in the place of NSS on corosync's nodes.
    KnetOpenssl,
    /// knet without protection.
    KnetPlain,
    /// The same over two links, both at once.
    KnetPlainActive,
    /// knet with aes256 and sha256 over two links, one at a time.
    KnetTwoLinks,
    /// The same, both links at once.
    KnetActive,
    /// The same, the links in turns.
    KnetRoundRobin,
    /// As `Udpu`, with IPv6 addresses.
    UdpuV6,
    /// As `Udp`, with IPv6 addresses.
    UdpV6,
    /// As `KnetTwoLinks`, with IPv6 addresses on both.
    KnetV6,
}

impl Wire {
    fn lines(self) -> &'static str {
        match self {
            Self::Udpu | Self::UdpuV6 => "  transport: udpu\n",
            Self::Udp => "  transport: udp\n",
            // corosync takes no IPv6 address over udp without being told to.
            Self::UdpV6 => "  transport: udp\n  ip_version: ipv6\n",
            Self::KnetPlain => "  transport: knet\n  crypto_cipher: none\n  crypto_hash: none\n",
            Self::Knet | Self::KnetTwoLinks | Self::KnetV6 => {
                "  transport: knet\n  secauth: on\n  link_mode: passive\n"
            }
            Self::KnetPlainActive => "  transport: knet\n  secauth: off\n  link_mode: active\n",
            Self::KnetOpenssl => "  transport: knet\n  secauth: on\n  crypto_model: openssl\n",
            Self::KnetActive => "  transport: knet\n  secauth: on\n  link_mode: active\n",
            Self::KnetRoundRobin => "  transport: knet\n  secauth: on\n  link_mode: rr\n",
        }
    }

    fn links(self) -> u32 {
        match self {
            Self::KnetTwoLinks
            | Self::KnetActive
            | Self::KnetRoundRobin
            | Self::KnetV6
            | Self::KnetPlainActive => LINKS,
            Self::Udpu
            | Self::UdpuV6
            | Self::Udp
            | Self::UdpV6
            | Self::Knet
            | Self::KnetOpenssl
            | Self::KnetPlain => 1,
        }
    }

    fn family(self) -> Family {
        match self {
            Self::UdpuV6 | Self::UdpV6 | Self::KnetV6 => Family::V6,
            Self::Udpu
            | Self::Udp
            | Self::Knet
            | Self::KnetOpenssl
            | Self::KnetPlain
            | Self::KnetPlainActive
            | Self::KnetTwoLinks
            | Self::KnetActive
            | Self::KnetRoundRobin => Family::V4,
        }
    }
}

/// What a ring is set up with.
#[derive(Debug, Clone, Copy)]
pub struct Setup {
    /// Timers.
    pub timers: Timers,
    /// How packets travel.
    pub wire: Wire,
}

/// udpu, where the wire makes no difference to a test.
impl From<Timers> for Setup {
    fn from(timers: Timers) -> Self {
        timers.over(Wire::Udpu)
    }
}

impl Timers {
    /// With packets that travel this way.
    #[must_use]
    pub fn over(self, wire: Wire) -> Setup {
        Setup { timers: self, wire }
    }
}

/// Nodes that may send their joins all at once.
const JOINS_AT_ONCE_MAX: u32 = 8;

/// A file for nodes 1 to `nodes`, with one vote each.
pub(crate) fn corosync_conf(nodes: u32, setup: Setup) -> String {
    let Timers { token, retransmits, pings } = setup.timers;
    let wire = setup.wire.lines();
    let interface = |link| {
        let every = token / pings.filter(|_| wire.contains("knet"))?;
        let timers = format!("    knet_ping_interval: {every}\n    knet_ping_timeout: {token}\n");
        Some(format!("  interface {{\n    linknumber: {link}\n{timers}  }}\n"))
    };
    let interfaces: String = (0..setup.wire.links()).filter_map(interface).collect();
    let node = |id| {
        let addresses: String = (0..setup.wire.links())
            .map(|link| format!("    ring{link}_addr: {}\n", address(setup.wire.family(), link, id)))
            .collect();
        format!("  node {{\n    name: node{id}\n    nodeid: {id}\n    quorum_votes: 1\n{addresses}  }}\n")
    };
    let list: String = (1..=nodes).map(node).collect();
    // corosync's nodes do not spread their joins by themselves: services/membership/README.md.
    let spread = if nodes > JOINS_AT_ONCE_MAX { "  send_join: 80\n" } else { "" };
    format!(
        "totem {{
  version: 2
  cluster_name: interop
  config_version: 1
{wire}{spread}  token: {token}
  token_coefficient: 0
  token_retransmits_before_loss_const: {retransmits}
{interfaces}}}
nodelist {{
{list}}}
quorum {{
  provider: corosync_votequorum
}}
system {{
  sched_rr: no
}}
logging {{
  to_syslog: no
  to_stderr: yes
  timestamp: hires
}}
"
    )
}

/// The file of node 1 after nodes 2 to `nodes` were added, by the two edits of `pvecm add`.
pub(crate) fn grown(created: &str, nodes: u32) -> anyhow::Result<String> {
    let mut tree = Tree::parse(created)?;
    for id in 2..=nodes {
        let name = format!("node{id}");
        let addresses = [(0, address(Family::V4, 0, id))].into();
        tree.add_node(&NewNode { name: name.parse()?, id: NodeId::new(id)?, votes: 0, addresses })?;
        tree.bump_version()?;
        tree.set_votes(&name, 1)?;
        tree.bump_version()?;
    }
    Ok(tree.print())
}
