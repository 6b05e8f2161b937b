//! Configuration of nodes, links and timers, and its validation.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use quorate_types::NodeId;
pub use quorate_types::corosync::LinkMode;

/// Links are numbered from 0 to one less than this.
pub const LINKS_MAX: u8 = 8;
/// Minimum configurable MTU: the size that every IPv4 network must carry.
pub const FIXED_MTU_MIN: u16 = 576;

/// Settings of one link, the same towards all hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LinkSettings {
    /// `knet_link_priority`, default 1: the higher wins in passive mode.
    pub priority: u8,
    /// `knet_ping_interval`: time between pings.
    pub ping_interval: Duration,
    /// `knet_ping_timeout`: the link goes down after this time, plus a latency margin, without a pong.
    pub ping_timeout: Duration,
    /// The last usable link to a host is kept for at least this long without a pong: there is nothing to fail over to.
    pub last_link_timeout: Duration,
    /// The last usable link to a host comes up at this round-trip time, even if its timeouts are shorter.
    pub last_link_latency: Duration,
    /// The ping interval while no pong is missing, if longer than `ping_interval`; after a missed pong, pings are
    /// sent every half `ping_interval`. For a link that remains a host's last one.
    pub relaxed_ping_interval: Duration,
    /// `knet_ping_precision`, default 2048: samples in the average latency.
    pub ping_precision: u32,
    /// `knet_pong_count`, default 2: good pongs before the one that brings the link up.
    pub pong_count: u8,
}

impl LinkSettings {
    /// The defaults for an effective token timeout, each in whole milliseconds.
    #[must_use]
    pub fn derive(token: Duration, pong_count: u8) -> Self {
        let share = |parts: u64| {
            let token = u64::try_from(token.as_millis()).unwrap_or(u64::MAX);
            Duration::from_millis(token / parts.max(1))
        };
        Self {
            priority: 1,
            ping_interval: share(2 * u64::from(pong_count)),
            ping_timeout: share(u64::from(pong_count)),
            last_link_timeout: Duration::ZERO,
            last_link_latency: Duration::ZERO,
            relaxed_ping_interval: Duration::ZERO,
            ping_precision: 2048,
            pong_count,
        }
    }

    /// For a single link: early failure detection gains nothing, and every ping wakes two nodes. It is pinged so
    /// rarely that it still survives an outage of 2.5 times `ping_timeout`: by default 25 % more than the token timeout.
    #[must_use]
    pub fn as_only_link(self) -> Self {
        Self {
            relaxed_ping_interval: self.last_link_timeout.saturating_sub(self.ping_timeout * 5 / 2),
            ..self
        }
    }

    /// Doubles `relaxed_ping_interval`. The link survives the same outage, so its failure may be reported that much later.
    #[must_use]
    pub fn with_halved_ping_rate(self) -> Self {
        let last_link_timeout = self.last_link_timeout + self.relaxed_ping_interval;
        Self { relaxed_ping_interval: self.relaxed_ping_interval * 2, last_link_timeout, ..self }
    }
}

/// For the token timeout of two nodes, 3000 ms.
impl Default for LinkSettings {
    fn default() -> Self {
        Self::derive(Duration::from_secs(3), 2)
    }
}

/// The unvalidated link configuration; see [`CheckedConfig`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// This node.
    pub me: NodeId,
    /// How links share the data.
    pub link_mode: LinkMode,
    /// The other nodes and their addresses, by link.
    pub hosts: BTreeMap<NodeId, BTreeMap<u8, SocketAddr>>,
    /// This node's own addresses by link, for [`LinkStatus`](super::LinkStatus) only.
    pub local: BTreeMap<u8, SocketAddr>,
    /// Settings by link; a link without an entry has the defaults.
    pub links: BTreeMap<u8, LinkSettings>,
    /// `knet_mtu`: the MTU of all links in bytes, IP and UDP headers included; `None` = discover.
    pub mtu: Option<u16>,
    /// `knet_pmtud_interval`, default 30 s: time between path MTU discoveries.
    pub pmtud_interval: Duration,
    /// A shorter interval for the path to the next node, and for paths with a lower MTU than others. Differs: knet has none.
    pub pmtud_recheck: Option<Duration>,
    /// `block_unlisted_ips`, default yes: drop datagrams from addresses that are not configured.
    pub block_unlisted_ips: bool,
}

impl Config {
    /// A node without peers, with all defaults.
    #[must_use]
    pub fn new(me: NodeId) -> Self {
        Self {
            me,
            link_mode: LinkMode::default(),
            hosts: BTreeMap::new(),
            local: BTreeMap::new(),
            links: BTreeMap::new(),
            mtu: None,
            pmtud_interval: Duration::from_secs(30),
            pmtud_recheck: None,
            block_unlisted_ips: true,
        }
    }

    /// Validates the configuration.
    ///
    /// # Errors
    /// [`ConfigError`] names the first invalid setting.
    pub fn check(self) -> Result<CheckedConfig, ConfigError> {
        let me = wire_id(self.me)?;
        for (&node, links) in &self.hosts {
            wire_id(node)?;
            if node == self.me {
                return Err(ConfigError::OwnNode(node));
            }
            links.keys().try_for_each(|&link| check_link(link))?;
        }
        for (&link, settings) in &self.links {
            check_link(link)?;
            check_settings(link, settings)?;
        }
        if let Some(mtu) = self.mtu.filter(|mtu| *mtu < FIXED_MTU_MIN) {
            return Err(ConfigError::Mtu(mtu));
        }
        if self.pmtud_interval.is_zero() {
            return Err(ConfigError::PmtudInterval);
        }
        let of_host = |links: &BTreeMap<u8, SocketAddr>| -> Vec<(u8, IpAddr)> {
            links.iter().map(|(&link, address)| (link, address.ip().to_canonical())).collect()
        };
        let listed = self.hosts.values().flat_map(of_host).collect();
        Ok(CheckedConfig { config: self, me, listed })
    }
}

/// A validated configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckedConfig {
    pub(super) config: Config,
    /// This node's id on the wire.
    pub(super) me: u16,
    /// The access list: allowed source addresses by link.
    pub(super) listed: BTreeSet<(u8, IpAddr)>,
}

impl CheckedConfig {
    /// The settings of a link.
    #[must_use]
    pub fn link(&self, link: u8) -> LinkSettings {
        self.config.links.get(&link).copied().unwrap_or_default()
    }
}

/// Why a configuration was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// Node ids have 16 bits on this transport.
    #[error("node id {0} is too large for knet, the largest is 65535")]
    NodeIdTooLarge(NodeId),
    /// This node is listed as its own peer.
    #[error("node {0} is this node itself")]
    OwnNode(NodeId),
    /// A link number that does not exist.
    #[error("link {0} does not exist, the last is 7")]
    Link(u8),
    /// A timer or count of 0.
    #[error("{name} of link {link} must not be 0")]
    Zero {
        /// The setting.
        name: &'static str,
        /// The link.
        link: u8,
    },
    /// An MTU that is too small.
    #[error("knet_mtu is {0}, it must be 0 or at least {FIXED_MTU_MIN}")]
    Mtu(u16),
    /// A discovery interval of 0.
    #[error("knet_pmtud_interval must not be 0")]
    PmtudInterval,
}

fn wire_id(node: NodeId) -> Result<u16, ConfigError> {
    u16::try_from(node.get()).map_err(|_| ConfigError::NodeIdTooLarge(node))
}

fn check_link(link: u8) -> Result<(), ConfigError> {
    if link < LINKS_MAX { Ok(()) } else { Err(ConfigError::Link(link)) }
}

fn check_settings(link: u8, settings: &LinkSettings) -> Result<(), ConfigError> {
    let zeros = [
        ("knet_ping_interval", settings.ping_interval.is_zero()),
        ("knet_ping_timeout", settings.ping_timeout.is_zero()),
        ("knet_ping_precision", settings.ping_precision == 0),
        ("knet_pong_count", settings.pong_count == 0),
    ];
    match zeros.into_iter().find(|(_, is_zero)| *is_zero) {
        Some((name, _)) => Err(ConfigError::Zero { name, link }),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(n: u32) -> NodeId {
        NodeId::new(n).unwrap()
    }

    fn with_host(node: u32, link: u8) -> Config {
        let address = SocketAddr::from(([10, 0, 0, 9], 5405));
        Config { hosts: [(id(node), [(link, address)].into())].into(), ..Config::new(id(1)) }
    }

    #[test]
    fn default_timers_are_those_of_corosync() {
        let settings = LinkSettings::derive(Duration::from_millis(3650), 2);

        assert_eq!(settings.ping_timeout.as_millis(), 1825);
        assert_eq!(settings.ping_interval.as_millis(), 912);
    }

    #[test]
    fn an_invalid_configuration_is_rejected_with_a_specific_error() {
        assert!(with_host(2, 7).check().is_ok());
        assert_eq!(with_host(65_536, 0).check(), Err(ConfigError::NodeIdTooLarge(id(65_536))));
        assert_eq!(Config::new(id(70_000)).check(), Err(ConfigError::NodeIdTooLarge(id(70_000))));
        assert_eq!(with_host(1, 0).check(), Err(ConfigError::OwnNode(id(1))));
        assert_eq!(with_host(2, 8).check(), Err(ConfigError::Link(8)));
        let mtu = Config { mtu: Some(575), ..with_host(2, 0) };
        assert_eq!(mtu.check(), Err(ConfigError::Mtu(575)));
        let settings = LinkSettings { ping_timeout: Duration::ZERO, ..LinkSettings::default() };
        let zero = Config { links: [(3, settings)].into(), ..with_host(2, 0) };
        assert_eq!(zero.check(), Err(ConfigError::Zero { name: "knet_ping_timeout", link: 3 }));
        let interval = Config { pmtud_interval: Duration::ZERO, ..with_host(2, 0) };
        assert_eq!(interval.check(), Err(ConfigError::PmtudInterval));
    }
}
