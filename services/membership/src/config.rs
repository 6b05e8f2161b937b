//! This daemon's view of corosync.conf: the ring's members, their addresses, and the timers.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr, ToSocketAddrs as _},
    path::{Path, PathBuf},
    time::Duration,
};

use corosync_conf::{ClusterConf, ConfError, ConfErrors, Interface, IpVersion, Node, Totem, Transport, Tree};
use membership_core::srp::{Params, ParamsError, TotemSettings, Votes};
use quorate_daemon::{
    Daemon, NodeConfig, Root,
    scoped::{self, ScopedIp},
};
use quorate_types::{NodeId, NodeName};

use crate::transport::{Group, KnetConfig};

/// Bytes of each packet that the Totem and recovery headers take. Source: corosync `totemsrp.c`,
/// `totemsrp_net_mtu_adjust`.
const HEADERS: u32 = 2 * 45;

/// Maximum packet payload on knet in bytes, regardless of the path MTU. Source: corosync `totemconfig.c`.
const KNET_NET_MTU: u32 = 65_536 - HEADERS;

/// Why the configuration cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum ConfigError {
    /// The file exists but cannot be read.
    #[error("cannot read {path}")]
    Read {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// The file is not a valid corosync.conf.
    #[error("{path} is invalid")]
    Malformed {
        /// The file.
        path: PathBuf,
        /// All errors, each with its line and key.
        #[source]
        source: ConfErrors,
    },
    /// No node of the file has this node's name.
    #[error(
        "{path}: nodelist has no node named '{name}'; it lists {known}. Set 'name' in node.toml or the node's 'name' in corosync.conf"
    )]
    NotListed {
        /// The file.
        path: PathBuf,
        /// This node's name.
        name: NodeName,
        /// The node names in the file.
        known: String,
    },
    /// A node has no address on a link that this node has.
    #[error(
        "{path}: line {line}: node '{node}' has no ring{link}_addr; every node needs an address on every link"
    )]
    NoAddress {
        /// The file.
        path: PathBuf,
        /// Where the node's section starts.
        line: u32,
        /// The node.
        node: String,
        /// The link.
        link: u8,
    },
    /// The transport cannot carry the id of a node.
    #[error("{path}: line {line}: node '{node}' has nodeid {id}, but knet supports IDs up to {max} only", max = u16::MAX)]
    NodeIdTooLarge {
        /// The file.
        path: PathBuf,
        /// Where the node's section starts.
        line: u32,
        /// The node.
        node: String,
        /// Its id.
        id: NodeId,
    },
    /// `mcastaddr` is not a multicast address.
    #[error(
        "{path}: invalid totem.interface.mcastaddr '{value}': expected a multicast address of the nodes' address family, such as 239.192.1.1"
    )]
    NoGroup {
        /// The file.
        path: PathBuf,
        /// The configured value.
        value: String,
    },
    /// knet would send in cleartext, but the file does not request that explicitly.
    #[error(
        "{path} does not specify how the ring is protected; set 'secauth: on' in the totem section (line {line}), or 'secauth: off' if anyone on the network may read and forge its packets"
    )]
    ProtectionNotChosen {
        /// The file.
        path: PathBuf,
        /// Where the section starts.
        line: u32,
    },
    /// The key of the ring cannot be read.
    #[error(
        "cannot read the ring key {path}; copy it from another member, or generate one for all nodes with 'corosync-keygen'"
    )]
    Key {
        /// The file.
        path: PathBuf,
        /// The I/O error.
        #[source]
        source: io::Error,
    },
    /// A host name has no address.
    #[error(
        "{path}: ring{link}_addr '{address}' of node '{node}' does not resolve; use an IP address, or add the name to /etc/hosts on every node"
    )]
    Resolve {
        /// The file.
        path: PathBuf,
        /// The link.
        link: u8,
        /// The node.
        node: String,
        /// The host name.
        address: String,
        /// The resolver's error.
        #[source]
        source: io::Error,
    },
    /// The interface of this node's link-local address is unknown.
    #[error("{path}: cannot find the interface of this node's ring{link}_addr '{address}'")]
    Zone {
        /// The file.
        path: PathBuf,
        /// The link.
        link: u8,
        /// The address as it is written.
        address: String,
        /// The cause.
        #[source]
        source: io::Error,
    },
    /// Timers contradict each other.
    #[error("{path} has invalid settings in the totem section (line {line})")]
    Params {
        /// The file.
        path: PathBuf,
        /// The line of the key, or of the section if the value is derived.
        line: u32,
        /// The invalid setting.
        #[source]
        source: ParamsError,
    },
}

impl ConfigError {
    /// Whether corosync would not know which votes to expect: there is no nodelist, or an address in it does not resolve.
    #[must_use]
    pub fn leaves_votes_unknown(&self) -> bool {
        match self {
            Self::Resolve { .. } => true,
            Self::Malformed { source, .. } => source.0.iter().any(ConfError::is_missing_nodelist),
            _ => false,
        }
    }
}

/// A node of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberConfig {
    /// Its id.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Its address on each link; one on the first link of this node at least.
    pub addresses: BTreeMap<u8, IpAddr>,
}

/// The transport and its settings.
#[derive(Debug, Clone)]
pub enum TransportConfig {
    /// Several links, protected if so configured.
    Knet(Box<KnetConfig>),
    /// One datagram per member.
    Udpu,
    /// One datagram for all.
    Udp(Group),
}

impl TransportConfig {
    /// The transport's name in corosync.conf.
    #[must_use]
    pub fn name(&self) -> &'static str {
        self.kind().as_str()
    }

    fn kind(&self) -> Transport {
        match self {
            Self::Knet(_) => Transport::Knet,
            Self::Udpu => Transport::Udpu,
            Self::Udp(_) => Transport::Udp,
        }
    }

    /// Whether packets are authenticated.
    #[must_use]
    pub fn is_protected(&self) -> bool {
        matches!(self, Self::Knet(knet) if knet.protection.needs_key())
    }

    /// Whether `other` can replace it without new sockets.
    fn fits_in_place(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Udp(one), Self::Udp(two)) => one == two,
            _ => self.kind() == other.kind(),
        }
    }
}

/// The ring's configuration.
#[derive(Debug, Clone)]
pub struct RingConfig {
    /// Name of the cluster.
    pub cluster_name: String,
    /// `totem.config_version`; announced to the others.
    pub config_version: u64,
    /// This node.
    pub me: NodeId,
    /// All nodes, this one too, by id.
    pub members: Vec<MemberConfig>,
    /// UDP port of each link that this node has.
    pub ports: BTreeMap<u8, u16>,
    /// The scope ID of the link-local addresses on each link: the index of this node's interface.
    pub scope_ids: BTreeMap<u8, u32>,
    /// The transport.
    pub transport: TransportConfig,
    /// Whether the ring's thread may run in real time.
    pub real_time: bool,
    /// Timers and limits.
    pub params: Params,
}

impl RingConfig {
    /// The bind address of this node's first link.
    ///
    /// # Panics
    /// Never: the configuration was checked to list this node with an address.
    #[must_use]
    pub fn local_address(&self) -> SocketAddr {
        *self.local_addresses().values().next().expect("this node is listed with an address")
    }

    /// This node's bind addresses, by link.
    #[must_use]
    pub fn local_addresses(&self) -> BTreeMap<u8, SocketAddr> {
        self.members.iter().find(|member| member.node == self.me).map_or_else(BTreeMap::new, |me| self.at(me))
    }

    /// The other nodes' addresses, by node and link.
    pub fn peers(&self) -> impl Iterator<Item = (NodeId, BTreeMap<u8, SocketAddr>)> + '_ {
        let others = self.members.iter().filter(|member| member.node != self.me);
        others.map(|member| (member.node, self.at(member)))
    }

    /// The other nodes' addresses, for single-link transports.
    #[must_use]
    pub fn peer_addresses(&self) -> BTreeMap<NodeId, SocketAddr> {
        self.peers().filter_map(|(node, links)| Some((node, *links.values().next()?))).collect()
    }

    fn at(&self, member: &MemberConfig) -> BTreeMap<u8, SocketAddr> {
        let at = |(&link, &address): (&u8, &IpAddr)| {
            let scope_id = self.scope_ids.get(&link).copied().unwrap_or(0);
            Some((link, scoped::with_scope(SocketAddr::new(address, *self.ports.get(&link)?), scope_id)))
        };
        member.addresses.iter().filter_map(at).collect()
    }

    /// Whether `other` is for the same node and transport, so that it can be applied while the ring runs.
    #[must_use]
    pub fn fits_in_place(&self, other: &Self) -> bool {
        let same_links = matches!(self.transport, TransportConfig::Knet(_))
            || self.local_address() == other.local_address();
        self.me == other.me
            && self.cluster_name == other.cluster_name
            && self.transport.fits_in_place(&other.transport)
            && same_links
    }

    /// Ids of all nodes.
    #[must_use]
    pub fn member_ids(&self) -> BTreeSet<NodeId> {
        self.members.iter().map(|member| member.node).collect()
    }
}

/// The source from which the configuration is loaded and reloaded.
#[derive(Debug, Clone)]
pub struct ConfigSource {
    root: Root,
    node: NodeConfig,
}

impl ConfigSource {
    /// The files of this daemon's node.
    #[must_use]
    pub fn new(daemon: &Daemon) -> Self {
        Self { root: daemon.root.clone(), node: daemon.node.clone() }
    }

    /// The path of this node's corosync.conf.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.root.corosync_conf()
    }

    /// This node's name.
    #[must_use]
    pub fn node_name(&self) -> &str {
        self.node.name.as_str()
    }

    /// Validates `text` as if it were this node's corosync.conf.
    ///
    /// # Errors
    /// As [`ConfigSource::load`].
    pub fn check(&self, text: &str) -> Result<RingConfig, ConfigError> {
        parse(text, &self.node, self.root.corosync_conf(), &self.root)
    }

    /// Reads corosync.conf; `None` while this node is in no cluster.
    ///
    /// # Errors
    /// [`ConfigError`] names the file and what is wrong in it.
    pub fn load(&self) -> Result<Option<RingConfig>, ConfigError> {
        let path = self.root.corosync_conf();
        match std::fs::read(&path) {
            Ok(content) => {
                let config = self.check(&String::from_utf8_lossy(&content))?;
                Ok(Some(RingConfig { real_time: config.real_time && self.node.real_time, ..config }))
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(source) => Err(ConfigError::Read { path, source }),
        }
    }
}

/// corosync defaults to "none", but a line that was lost in an edit must not leave the ring unprotected.
fn chooses_protection(text: &str) -> bool {
    Tree::parse(text)
        .is_ok_and(|tree| tree.value("totem.secauth").or(tree.value("totem.crypto_hash")).is_some())
}

/// The line of a key in the totem section, or else of the section.
fn totem_line(text: &str, key: &str) -> u32 {
    let tree = Tree::parse(text).unwrap_or_default();
    let sections = tree.sections("totem");
    let of_key = sections.iter().rev().find_map(|section| section.key(key));
    of_key.map(|key| key.line).or(sections.last().map(|section| section.line)).unwrap_or(1)
}

fn parse(text: &str, local: &NodeConfig, path: PathBuf, root: &Root) -> Result<RingConfig, ConfigError> {
    let conf =
        ClusterConf::parse(text).map_err(|source| ConfigError::Malformed { path: path.clone(), source })?;
    let Some(me) = conf.local_node(local.name.as_str(), |address| local.has_address(address)) else {
        let names: Vec<_> = conf.nodes.iter().map(|node| node.name.as_str()).collect();
        return Err(ConfigError::NotListed { path, name: local.name.clone(), known: names.join(", ") });
    };
    for warning in &conf.warnings {
        tracing::warn!(file = %path.display(), %warning, "corosync.conf");
    }
    let links: BTreeSet<u8> = me.addresses.keys().copied().collect();
    let version = conf.totem.ip_version;
    let member = |node: &Node| member(node, &links, version, &path);
    let members: Vec<MemberConfig> = conf.nodes.iter().map(member).collect::<Result<_, _>>()?;
    let scope_ids = scope_ids(me, &members, &path)?;
    let transport = transport(&conf, me, &members, &path, root)?;
    if conf.totem.transport == Transport::Knet && !chooses_protection(text) {
        return Err(ConfigError::ProtectionNotChosen { path, line: totem_line(text, "secauth") });
    }
    let mut params =
        Params::derive(&settings(&conf.totem, &transport), conf.nodes.len()).map_err(|source| {
            let key = match &source {
                ParamsError::TimeoutTooSmall { name, .. } | ParamsError::OutOfRange { name, .. } => *name,
                ParamsError::ConsensusBelowJoin { .. } => "consensus",
            };
            ConfigError::Params { path, line: totem_line(text, key), source }
        })?;
    if conf.nodes.len() > 1 {
        // The others send joins at once, but a knet link carries them only after three pings, at four pings per token
        // timeout.
        let links_up =
            if matches!(transport, TransportConfig::Knet(_)) { params.token } else { Duration::ZERO };
        params.alone_first = links_up + 2 * params.join;
    }
    let votes = conf.nodes.iter().map(|node| (node.id, node.votes)).collect();
    params.votes = Some(Votes::new(votes, conf.expected_votes(), conf.quorum.wait_for_all));
    let params = params.tolerating_slow_links();
    let ports = links.iter().map(|&link| (link, conf.totem.port(link))).collect();
    Ok(RingConfig {
        me: me.id,
        ports,
        scope_ids,
        cluster_name: conf.totem.cluster_name,
        config_version: conf.totem.config_version,
        members,
        transport,
        real_time: conf.sched_rr,
        params,
    })
}

fn scope_ids(me: &Node, members: &[MemberConfig], path: &Path) -> Result<BTreeMap<u8, u32>, ConfigError> {
    let resolved =
        members.iter().filter(|member| member.node == me.id).flat_map(|own| own.addresses.values());
    let of_link = |((&link, address), &ip): ((&u8, &String), &IpAddr)| {
        let own =
            if address.contains('%') && scoped::needs_zone(ip) { address.parse() } else { Ok(ip.into()) };
        match own.map_err(io::Error::other).and_then(ScopedIp::scope_id) {
            Ok(scope_id) => Ok((link, scope_id)),
            Err(source) => {
                Err(ConfigError::Zone { path: path.to_owned(), link, address: address.clone(), source })
            }
        }
    };
    me.addresses.iter().zip(resolved).map(of_link).collect()
}

fn interface(totem: &Totem, link: u8) -> Option<&Interface> {
    totem.interfaces.iter().find(|interface| interface.link == link)
}

fn transport(
    conf: &ClusterConf,
    me: &Node,
    members: &[MemberConfig],
    path: &Path,
    root: &Root,
) -> Result<TransportConfig, ConfigError> {
    let totem = &conf.totem;
    match totem.transport {
        Transport::Udpu => Ok(TransportConfig::Udpu),
        Transport::Udp => {
            let ipv6 = members
                .iter()
                .find(|member| member.node == me.id)
                .is_some_and(|me| me.addresses.values().next().is_some_and(IpAddr::is_ipv6));
            group(totem, ipv6, path).map(TransportConfig::Udp)
        }
        Transport::Knet => {
            if let Some(node) = conf.nodes.iter().find(|node| node.id.get() > u16::MAX.into()) {
                let (path, line, id) = (path.to_owned(), node.line, node.id);
                return Err(ConfigError::NodeIdTooLarge { path, line, node: node.name.to_string(), id });
            }
            let key = if totem.is_protected() { read_key(totem, root)? } else { Vec::new() };
            Ok(TransportConfig::Knet(Box::new(KnetConfig::new(totem, key))))
        }
    }
}

/// The multicast group of the one link. Source: corosync.conf(5), `mcastaddr` and `broadcast`.
fn group(totem: &Totem, ipv6: bool, path: &Path) -> Result<Group, ConfigError> {
    let interface = interface(totem, 0).cloned().unwrap_or_default();
    if interface.broadcast == Some(true) {
        return Ok(Group::BROADCAST);
    }
    let ttl = interface.ttl.unwrap_or(Group::BROADCAST.ttl);
    let Some(value) = interface.mcastaddr else {
        return Ok(Group { address: Group::address_of(&totem.cluster_name, 0, ipv6), ttl });
    };
    match value.parse::<IpAddr>() {
        Ok(address) if address.is_multicast() && address.is_ipv6() == ipv6 => Ok(Group { address, ttl }),
        _ => Err(ConfigError::NoGroup { path: path.to_owned(), value }),
    }
}

/// The key of the ring: `totem.keyfile`, or the usual place below this node's root.
fn read_key(totem: &Totem, root: &Root) -> Result<Vec<u8>, ConfigError> {
    let path = totem.keyfile.as_ref().map_or_else(|| root.authkey(), PathBuf::from);
    std::fs::read(&path).map_err(|source| ConfigError::Key { path, source })
}

fn member(
    node: &Node,
    links: &BTreeSet<u8>,
    version: IpVersion,
    path: &Path,
) -> Result<MemberConfig, ConfigError> {
    let name = node.name.to_string();
    let mut addresses = BTreeMap::new();
    for &link in links {
        let Some(address) = node.addresses.get(&link) else {
            return Err(ConfigError::NoAddress { path: path.to_owned(), line: node.line, node: name, link });
        };
        let resolved = resolve(address, version).map_err(|source| {
            let (node, address) = (name.clone(), address.clone());
            ConfigError::Resolve { path: path.to_owned(), link, node, address, source }
        })?;
        addresses.insert(link, resolved);
    }
    Ok(MemberConfig { node: node.id, name, addresses })
}

/// A literal address as it is; else the first address of the wanted family. Source: corosync.conf(5),
/// `ip_version`.
fn resolve(address: &str, version: IpVersion) -> io::Result<IpAddr> {
    if let Some(literal) = scoped::ip_of(address) {
        return Ok(literal);
    }
    let found: Vec<IpAddr> = (address, 0).to_socket_addrs()?.map(|found| found.ip()).collect();
    let v4 = found.iter().copied().find(IpAddr::is_ipv4);
    let v6 = found.iter().copied().find(IpAddr::is_ipv6);
    let chosen = match version {
        IpVersion::Ipv4 => v4,
        IpVersion::Ipv6 => v6,
        IpVersion::Ipv4Then6 => v4.or(v6),
        IpVersion::Ipv6Then4 => v6.or(v4),
    };
    chosen.ok_or_else(|| {
        io::Error::new(
            io::ErrorKind::NotFound,
            "it has no address of the family that totem.ip_version requires",
        )
    })
}

fn settings(totem: &Totem, transport: &TransportConfig) -> TotemSettings {
    let timing = &totem.timing;
    // knet fragments packets to the path MTU itself.
    let net_mtu = match transport {
        TransportConfig::Knet(_) => Some(KNET_NET_MTU),
        TransportConfig::Udpu | TransportConfig::Udp(_) => {
            timing.netmtu.map(|mtu| mtu.saturating_sub(HEADERS))
        }
    };
    TotemSettings {
        token: timing.token,
        token_coefficient: timing.token_coefficient,
        token_warning: timing.token_warning,
        token_retransmits_before_loss_const: timing.token_retransmits_before_loss_const,
        token_retransmit: timing.token_retransmit,
        hold: timing.hold,
        join: timing.join,
        send_join: timing.send_join,
        consensus: timing.consensus,
        merge: timing.merge,
        downcheck: timing.downcheck,
        fail_recv_const: timing.fail_recv_const,
        seqno_unchanged_const: timing.seqno_unchanged_const,
        heartbeat_failures_allowed: timing.heartbeat_failures_allowed,
        max_network_delay: timing.max_network_delay,
        window_size: timing.window_size,
        max_messages: timing.max_messages,
        miss_count_const: timing.miss_count_const,
        cancel_token_hold_on_retransmit: Some(totem.cancel_token_hold_on_retransmit),
        quorate_fast_detection: Some(totem.quorate_fast_detection),
        net_mtu,
        ..TotemSettings::default()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const TWO_NODES: &str = "
        totem { 
          version: 2
          cluster_name: lab
          config_version: 3
          transport: udpu
          token: 1000
        }
        nodelist {
          node {
            name: hp1
            nodeid: 1
            ring0_addr: 127.0.0.1
          }
          node {
            name: hp2
            nodeid: 2
            ring0_addr: 127.0.0.2
          }
        }
        quorum {
          provider: corosync_votequorum
        }
    ";

    fn load(text: &str, name: &str) -> Result<RingConfig, ConfigError> {
        let lines: Vec<_> = text.lines().map(str::trim).collect();
        let root = Root::new("/nonexistent");
        parse(
            &lines.join("\n"),
            &NodeConfig::named(name.parse().expect("a name")),
            PathBuf::from("corosync.conf"),
            &root,
        )
    }

    #[test]
    fn own_and_other_addresses_come_from_the_nodelist() {
        let config = load(TWO_NODES, "hp2").expect("valid");

        assert_eq!(config.local_address(), "127.0.0.2:5405".parse().expect("address"));
        let peers: Vec<_> =
            config.peer_addresses().into_iter().map(|(node, to)| (node.get(), to.to_string())).collect();
        assert_eq!(peers, [(1, "127.0.0.1:5405".to_owned())]);
        assert_eq!(config.params.token, Duration::from_secs(1));
    }

    #[test]
    fn link_local_peers_are_reached_through_the_interface_of_the_own_address() {
        let text = TWO_NODES.replace("127.0.0.1", "fe80::1%lo").replace("127.0.0.2", "fe80::2%missing0");
        let config = load(&text, "hp1").expect("valid");
        assert_eq!(config.local_address().to_string(), "[fe80::1%1]:5405");
        assert!(config.peer_addresses().values().map(ToString::to_string).eq(["[fe80::2%1]:5405"]));
        assert!(matches!(load(&text, "hp2"), Err(ConfigError::Zone { link: 0, .. })));
    }

    #[test]
    fn fast_detection_is_offered_unless_disabled() {
        assert!(load(TWO_NODES, "hp1").expect("valid").params.fast_detection);
        let off = TWO_NODES.replace("token: 1000", "quorate_fast_detection: no");
        assert!(!load(&off, "hp1").expect("valid").params.fast_detection);
    }

    #[test]
    fn the_token_rests_during_retransmissions_unless_configured_otherwise() {
        assert!(!load(TWO_NODES, "hp1").expect("valid").params.cancel_token_hold_on_retransmit);
        let on = TWO_NODES.replace("token: 1000", "cancel_token_hold_on_retransmit: yes");
        assert!(load(&on, "hp1").expect("valid").params.cancel_token_hold_on_retransmit);
    }

    #[test]
    fn the_error_for_an_unlisted_node_names_the_listed_ones() {
        let error = load(TWO_NODES, "hp9").expect_err("not listed");
        assert!(error.to_string().contains("it lists hp1, hp2"), "{error}");
    }

    #[test]
    fn knet_has_a_port_for_each_link_and_needs_an_address_on_each() {
        let text = TWO_NODES
            .replace("udpu", "knet\n secauth: off")
            .replace("127.0.0.1", "127.0.0.1\n ring1_addr: 127.0.1.1")
            .replace("127.0.0.2", "127.0.0.2\n ring1_addr: 127.0.1.2");
        let config = load(&text, "hp2").expect("valid");

        let local: Vec<_> =
            config.local_addresses().into_values().map(|address| address.to_string()).collect();
        assert_eq!(local, ["127.0.0.2:5405", "127.0.1.2:5406"]);
        assert_eq!(config.params.net_mtu, 65_446);
        let error = load(&text.replace("\n ring1_addr: 127.0.1.1", ""), "hp2").expect_err("no address");
        assert!(error.to_string().contains("node 'hp1' has no ring1_addr"), "{error}");
    }

    #[test]
    fn a_ring_with_secauth_needs_its_key() {
        let text = TWO_NODES.replace("transport: udpu", "secauth: on");
        let error = load(&text, "hp1").expect_err("no key");
        assert!(error.to_string().contains("etc/corosync/authkey; copy it from another member"), "{error}");
    }

    #[test]
    fn knet_is_unencrypted_only_if_configured_so() {
        let with = |line| load(&TWO_NODES.replace("transport: udpu", line), "hp1");
        assert!(matches!(with(""), Err(ConfigError::ProtectionNotChosen { .. })));
        assert!(with("secauth: off").is_ok() && with("crypto_hash: none").is_ok());
    }

    #[test]
    fn knet_rejects_ids_that_its_packets_cannot_carry() {
        let text = TWO_NODES.replace("udpu", "knet").replace("nodeid: 2", "nodeid: 70000");
        let error = load(&text, "hp1").expect_err("too large");
        assert!(error.to_string().contains("node 'hp2' has nodeid 70000"), "{error}");
    }

    #[test]
    fn the_multicast_group_is_derived_or_given() {
        let group = |text: &str| match load(text, "hp1").map(|config| config.transport) {
            Ok(TransportConfig::Udp(group)) => Ok(group.address.to_string()),
            Ok(other) => panic!("not udp: {other:?}"),
            Err(error) => Err(error.to_string()),
        };
        let udp = TWO_NODES.replace("udpu", "udp");
        assert_eq!(
            group(&udp.replace("cluster_name: lab", "cluster_name: wirelab")),
            Ok("239.192.55.52".into())
        );
        let with =
            |line: &str| udp.replace("token: 1000", &format!("interface {{\n linknumber: 0\n {line}\n }}"));
        assert_eq!(group(&with("mcastaddr: 239.1.2.3")), Ok("239.1.2.3".into()));
        assert_eq!(group(&with("broadcast: yes")), Ok("255.255.255.255".into()));
        assert!(group(&with("mcastaddr: 10.0.0.1")).is_err_and(|error| error.contains("'10.0.0.1'")));
        assert!(group(&with("mcastaddr: ff15::1")).is_err());
    }

    #[test]
    fn a_host_name_that_does_not_resolve_is_named_with_its_node() {
        let error =
            load(&TWO_NODES.replace("127.0.0.2", "no-such-host.invalid"), "hp1").expect_err("unresolvable");
        assert!(error.to_string().contains("'no-such-host.invalid' of node 'hp2'"), "{error}");
    }

    #[test]
    fn votes_are_unknown_without_a_nodelist_and_with_one_that_does_not_resolve() {
        let unknown = |text: &str| load(text, "hp1").expect_err("an invalid config").leaves_votes_unknown();
        assert!(unknown(&TWO_NODES.replace("127.0.0.2", "no-such-host.invalid")));
        let (before, rest) = TWO_NODES.split_once("nodelist {").expect("there is one");
        let (_, after) = rest.split_once("quorum {").expect("there is one");
        assert!(unknown(&format!("{before}quorum {{{after}")));
        assert!(!unknown(&TWO_NODES.replace("nodeid: 2", "nodeid: two")));
    }

    #[test]
    fn timers_that_cannot_work_are_rejected() {
        let error = load(&TWO_NODES.replace("token: 1000", "token: 5"), "hp1").expect_err("too short");
        assert!(matches!(error, ConfigError::Params { .. }), "{error}");
    }
}
