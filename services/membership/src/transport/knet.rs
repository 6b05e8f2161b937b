//! The `knet` transport: the sockets of [`membership_core::knet::Links`], one for each link.
//!
//! The core implements the protocol; this module does the I/O. Where the kernel supports it, system calls are batched: sendmmsg
//! for multiple recipients, GSO for the fragments of a packet, recvmmsg for pending datagrams, and GRO for those of one sender.
//!
//! As in libknet, a node sends from the port that it listens on, with the don't-fragment flag.

use std::{
    collections::{BTreeMap, VecDeque},
    io::{self, IoSliceMut},
    net::SocketAddr,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use corosync_conf::{LinkMode, Protection, Totem};
use membership_core::{
    knet::{self, CheckedConfig, CryptoConfig, Input, Key, LinkSettings, Links, Output},
    srp::Destination,
    unlisted::UnlistedSenders,
};
use nix::errno::Errno;
use quinn_udp::{BATCH_SIZE, RecvMeta, UdpSocketState};
use quorate_types::NodeId;
use rand::{TryRng as _, rngs::SysRng};
use strum::VariantArray as _;

use super::{
    bind_failed,
    peers::LinkCounters,
    socket::{self, RingSocket},
};
use crate::{
    config::RingConfig,
    error::Error,
    view::{LinkView, PingView},
};

/// Default of `knet_pong_count`. Source: corosync.conf(5).
const PONG_COUNT: u8 = 2;
/// In a larger ring, pings and pongs would be half of an idle node's datagrams.
const SMALL_RING_MAX: usize = 8;
/// Default of `knet_pmtud_interval`. Source: corosync.conf(5).
const PMTUD_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum consecutive reads that yield no ring packet, so that a flood cannot starve the timers.
const READS_PER_TURN: usize = 8;
/// Maximum bytes per send call: the largest UDP payload over IPv4.
const BURST_MAX: usize = 65_507;

/// The knet settings of corosync.conf.
#[derive(Debug, Clone)]
pub struct KnetConfig {
    /// The cipher and hash for packets.
    pub protection: Protection,
    key: Key,
    link_mode: LinkMode,
    interfaces: BTreeMap<u8, corosync_conf::Interface>,
    mtu: Option<u16>,
    pmtud_interval: Duration,
    block_unlisted_ips: bool,
}

impl KnetConfig {
    /// Builds the settings from the `totem` section and the key file's content, which may be empty without cipher and hash.
    #[must_use]
    pub fn new(totem: &Totem, key: Vec<u8>) -> Self {
        let seconds = |seconds: u32| Duration::from_secs(seconds.into());
        Self {
            protection: totem.protection,
            key: key.into(),
            link_mode: totem.link_mode,
            interfaces: totem
                .interfaces
                .iter()
                .map(|interface| (interface.link, interface.clone()))
                .collect(),
            mtu: totem.knet_mtu.and_then(|mtu| u16::try_from(mtu).ok()).filter(|&mtu| mtu > 0),
            pmtud_interval: totem.knet_pmtud_interval.filter(|&it| it > 0).map_or(PMTUD_INTERVAL, seconds),
            block_unlisted_ips: totem.block_unlisted_ips,
        }
    }

    fn crypto(&self) -> CryptoConfig {
        CryptoConfig { cipher: self.protection.cipher, hash: self.protection.hash, key: self.key.clone() }
    }

    /// The settings of `link` for the active `token` timeout, which may differ from the `configured` one. `links` is the link
    /// count.
    fn effective_link_settings(
        &self,
        link: u8,
        links: usize,
        configured: Duration,
        token: Duration,
    ) -> LinkSettings {
        // With fast timers, one lost ping marks a link as down. On the last link, that would lose the token.
        let last_link_timeout = self.link(link, configured).ping_timeout;
        let settings = LinkSettings { last_link_timeout, ..self.link(link, token) };
        let interval = self.interfaces.get(&link).and_then(|interface| interface.knet_ping_interval);
        if links == 1 && interval.unwrap_or(0) == 0 { settings.as_only_link() } else { settings }
    }

    /// Derives a link's timers from the token timeout, so that a link failure is detected before the token times out.
    fn link(&self, link: u8, token: Duration) -> LinkSettings {
        let Some(interface) = self.interfaces.get(&link) else {
            return LinkSettings::derive(token, PONG_COUNT);
        };
        let pong_count = interface.knet_pong_count.and_then(|count| u8::try_from(count).ok());
        let mut settings = LinkSettings::derive(token, pong_count.unwrap_or(PONG_COUNT));
        let millis = |millis: u32| Duration::from_millis(millis.into());
        if let Some(priority) = interface.knet_link_priority {
            settings.priority = priority;
        }
        // 0 is the default. Source: corosync.conf(5).
        if let Some(interval) = interface.knet_ping_interval.filter(|&it| it > 0) {
            settings.ping_interval = millis(interval);
        }
        if let Some(timeout) = interface.knet_ping_timeout.filter(|&it| it > 0) {
            settings.ping_timeout = millis(timeout);
        }
        if let Some(precision) = interface.knet_ping_precision.filter(|&it| it > 0) {
            settings.ping_precision = precision;
        }
        settings
    }
}

fn links_config(config: &RingConfig, knet: &KnetConfig, token: Duration) -> Result<CheckedConfig, Error> {
    let params = &config.params;
    let settings = |link| {
        let mut settings = knet.effective_link_settings(link, config.ports.len(), params.token, token);
        // Only a ring with fast timers measures the delay, and extends its timers.
        if token < params.token {
            settings.last_link_latency = knet.link(link, params.token_max()).ping_timeout;
        }
        if config.members.len() > SMALL_RING_MAX { settings.with_halved_ping_rate() } else { settings }
    };
    let links = knet::Config {
        link_mode: knet.link_mode,
        hosts: config.peers().collect(),
        local: config.local_addresses(),
        links: config.ports.keys().map(|&link| (link, settings(link))).collect(),
        mtu: knet.mtu,
        pmtud_interval: knet.pmtud_interval,
        pmtud_recheck: Some(knet.pmtud_interval / 6),
        block_unlisted_ips: knet.block_unlisted_ips,
        ..knet::Config::new(config.me)
    };
    links.check().map_err(Error::Links)
}

/// Unlike a generator in this process, the kernel's is reseeded when a VM with a generation id is cloned or restored.
fn kernel_random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SysRng.try_fill_bytes(&mut bytes).expect("getrandom(2) does not fail for up to 256 bytes");
    bytes
}

/// The socket of one link.
struct LinkSocket {
    local: SocketAddr,
    socket: RingSocket,
    /// Used only to receive: its send path sets each packet's type of service, which overrides the socket's priority.
    state: UdpSocketState,
    /// Maximum GSO segments per buffer; 1 without GSO.
    segments_max: usize,
}

impl LinkSocket {
    fn open(local: SocketAddr) -> Result<Self, Error> {
        let open = || {
            let socket = RingSocket::open(local)?;
            let state = UdpSocketState::new(socket.get().into())?;
            Ok((socket, state))
        };
        let (socket, state) = open().map_err(|source| bind_failed(local, source))?;
        Ok(Self { local, socket, segments_max: state.max_gso_segments(), state })
    }
}

/// All links of this node.
pub(crate) struct Knet {
    links: Links,
    sockets: BTreeMap<u8, LinkSocket>,
    crypto: CryptoConfig,
    /// The active token timeout, from which the link timers derive.
    token: Duration,
    /// A key change is in progress: the new crypto settings are loaded, but not all nodes use them yet.
    changing_crypto: bool,
    delivered: VecDeque<(NodeId, Bytes)>,
    buffers: [Vec<u8>; BATCH_SIZE],
    /// The sender and length of what each buffer has received.
    meta: [RecvMeta; BATCH_SIZE],
}

impl Knet {
    /// Opens a socket for each link. Must be called inside a tokio runtime.
    ///
    /// # Errors
    /// [`Error::Bind`], [`Error::Links`], [`Error::Crypto`].
    pub(super) fn open(now: Instant, config: &RingConfig, knet: &KnetConfig) -> Result<Self, Error> {
        let crypto = knet.crypto();
        let links =
            Links::new(now, links_config(config, knet, config.params.token)?, &crypto, kernel_random())
                .map_err(Error::Crypto)?;
        let open = |(link, local)| Ok((link, LinkSocket::open(local)?));
        let sockets = config.local_addresses().into_iter().map(open).collect::<Result<_, Error>>()?;
        Ok(Self {
            links,
            sockets,
            crypto,
            token: config.params.token,
            changing_crypto: false,
            delivered: VecDeque::new(),
            buffers: std::array::from_fn(|_| vec![0; socket::DATAGRAM_MAX]),
            meta: [RecvMeta::default(); BATCH_SIZE],
        })
    }

    /// Applies new nodes, links, addresses, timers and keys. Returns whether a key change has begun.
    ///
    /// # Errors
    /// As [`Knet::open`]; the configuration is then unchanged.
    pub(super) fn reconfigure(
        &mut self,
        now: Instant,
        config: &RingConfig,
        knet: &KnetConfig,
    ) -> Result<bool, Error> {
        let links = links_config(config, knet, self.token)?;
        let mut sockets = BTreeMap::new();
        for (link, local) in config.local_addresses() {
            let is_unchanged = self.sockets.get(&link).is_some_and(|socket| socket.local == local);
            if !is_unchanged {
                sockets.insert(link, LinkSocket::open(local)?);
            }
        }
        let crypto = knet.crypto();
        let is_key_change = crypto != self.crypto;
        if is_key_change {
            self.links.load_new_crypto(&crypto).map_err(Error::Crypto)?;
            self.crypto = crypto;
            self.changing_crypto = true;
        }
        self.sockets.retain(|link, _| config.ports.contains_key(link));
        self.sockets.append(&mut sockets);
        self.feed(now, Input::Reconfigure(Box::new(links)));
        Ok(is_key_change)
    }

    /// Derives the link timers from a new token timeout, except those that corosync.conf sets.
    pub(super) fn set_token_timeout(
        &mut self,
        now: Instant,
        config: &RingConfig,
        knet: &KnetConfig,
        token: Duration,
    ) {
        if self.token == token {
            return;
        }
        match links_config(config, knet, token) {
            Ok(links) => {
                self.token = token;
                self.feed(now, Input::Reconfigure(Box::new(links)));
            }
            Err(error) => tracing::warn!(%error, ?token, "cannot update the link timers"),
        }
    }

    /// Performs a phase of a key change: 1 sends with the new key, 2 rejects the old one.
    pub(super) fn crypto_phase(&mut self, now: Instant, phase: u32) {
        match phase {
            1 if self.changing_crypto => match self.links.switch_sending(now) {
                Ok(()) => tracing::info!("packets are sent with the new key"),
                Err(error) => tracing::error!(%error, "the key was not changed"),
            },
            2 if std::mem::take(&mut self.changing_crypto) => {
                self.links.drop_old();
                tracing::info!("packets with the old key are rejected");
            }
            _ => {}
        }
        self.drain(now);
    }

    pub(super) fn poll_readable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        for socket in self.sockets.values() {
            if let Poll::Ready(ready) = socket.socket.poll_readable(context) {
                return Poll::Ready(ready);
            }
        }
        Poll::Pending
    }

    pub(super) fn begin_turn(&mut self) {
        for link in self.sockets.values_mut() {
            link.socket.begin_turn();
        }
    }

    pub(super) fn receive(&mut self, now: Instant) -> Option<(NodeId, Bytes)> {
        for _ in 0..READS_PER_TURN {
            if let Some(delivered) = self.delivered.pop_front() {
                return Some(delivered);
            }
            if !self.read(now) {
                return None;
            }
        }
        self.delivered.pop_front()
    }

    pub(super) fn send(&mut self, now: Instant, to: Destination, packet: Bytes) {
        self.links.set_nonce_salt(kernel_random);
        self.feed(now, Input::Send { to, packet });
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.links.next_deadline()
    }

    pub(super) fn handle_timer(&mut self, now: Instant) {
        // The pong to a ping can start a new session, which needs a salt from after a snapshot.
        self.links.set_nonce_salt(kernel_random);
        self.feed(now, Input::Timer);
    }

    /// Reads one batch from the first readable socket. Returns whether any datagram was read.
    fn read(&mut self, now: Instant) -> bool {
        (0..knet::LINKS_MAX).any(|link| self.read_link(now, link))
    }

    fn read_link(&mut self, now: Instant, link: u8) -> bool {
        let Some(LinkSocket { socket, state, .. }) = self.sockets.get_mut(&link) else { return false };
        let count = socket.read_batch(now, |socket| {
            let mut slices = self.buffers.each_mut().map(|buffer| IoSliceMut::new(buffer));
            state.recv(socket.into(), &mut slices, &mut self.meta)
        });
        let Some(count) = count else { return false };
        for (buffer, meta) in self.buffers.iter_mut().zip(&self.meta[..count]) {
            let whole = &mut buffer[..meta.len.min(socket::DATAGRAM_MAX)];
            // An empty datagram yields no chunk, but must still be counted.
            if whole.is_empty() {
                self.links.receive(now, link, meta.addr, whole);
            }
            for datagram in whole.chunks_mut(meta.stride.max(1)) {
                self.links.receive(now, link, meta.addr, datagram);
            }
        }
        self.drain(now);
        count > 0
    }

    fn feed(&mut self, now: Instant, input: Input) {
        self.links.handle_input(now, input);
        self.drain(now);
    }

    fn drain(&mut self, now: Instant) {
        while let Some(output) = self.links.poll_output() {
            match output {
                Output::Send { link, to, datagrams, segment } => {
                    self.transmit(now, link, to.as_slice(), &datagrams, segment)
                }
                Output::Deliver { from, packet } => self.delivered.push_back((from, packet)),
                // The core has logged them.
                Output::LinkChanged { .. } | Output::HostChanged { .. } | Output::MtuChanged { .. } => {}
            }
        }
    }

    /// Sends datagrams of `segment` bytes in as few calls as GSO allows, and reports errors to the core.
    fn transmit(&mut self, now: Instant, link: u8, to: &[SocketAddr], datagrams: &[u8], segment: usize) {
        let Some(socket) = self.sockets.get_mut(&link) else { return };
        for burst in datagrams.chunks(segment * (BURST_MAX / segment).min(socket.segments_max).max(1)) {
            let gso_size = u16::try_from(segment).ok().filter(|_| burst.len() > segment);
            for (to, error) in socket.socket.send(to, burst, gso_size) {
                // A NIC without GSO support can only be detected by these errors.
                if gso_size.is_some()
                    && socket.segments_max > 1
                    && matches!(error, Errno::EIO | Errno::EINVAL)
                {
                    tracing::info!(%error, link, "datagrams are sent without segmentation offload from now on");
                    socket.segments_max = 1;
                }
                let datagram_len = segment.min(burst.len());
                let input = match error {
                    Errno::EMSGSIZE => Input::TooLong { link, to, datagram_len, interface_mtu: None },
                    _ => Input::SendFailed { link, to },
                };
                self.links.handle_input(now, input);
            }
        }
    }

    pub(super) fn links(&self) -> Vec<LinkView> {
        let views =
            self.links.link_status().zip(self.links.link_stats()).filter_map(|(status, (_, _, stats))| {
                let (tx, rx) = (&stats.tx, &stats.rx);
                let sum = |direction: &knet::Direction, pick: fn(&knet::Traffic) -> u64| {
                    [&direction.data, &direction.ping, &direction.pong, &direction.pmtud]
                        .into_iter()
                        .map(pick)
                        .sum()
                };
                Some(LinkView {
                    node: status.node,
                    link: status.link,
                    local: status.local?,
                    remote: status.remote,
                    connected: status.connected,
                    cipher: status.cipher,
                    counters: LinkCounters {
                        tx_packets: sum(tx, |traffic| traffic.packets),
                        tx_bytes: sum(tx, |traffic| traffic.bytes),
                        rx_packets: sum(rx, |traffic| traffic.packets),
                        rx_bytes: sum(rx, |traffic| traffic.bytes),
                        tx_errors: stats.tx_errors,
                        last_rx: None,
                    },
                    pings: Some(PingView {
                        latency: stats.latency.average,
                        latency_min: stats.latency.min,
                        latency_recent_min: stats.latency.recent_min(),
                        latency_max: stats.latency.max,
                        total: stats.latency.total,
                        ranges: stats.latency.ranges,
                        jitter: stats.latency.jitter,
                        sent: tx.ping.packets,
                        pongs: rx.pong.packets,
                        mtu: status.mtu.unwrap_or(0).into(),
                        data_mtu: status.data_mtu.and_then(|bytes| bytes.try_into().ok()).unwrap_or(0),
                        ups: stats.up_count,
                        downs: stats.down_count,
                    }),
                })
            });
        views.collect()
    }

    pub(super) fn unlisted_senders(&self) -> &UnlistedSenders {
        self.links.unlisted_senders()
    }

    pub(super) fn dropped(&self) -> Vec<(&'static str, u64)> {
        let stats = self.links.stats();
        knet::Drop::VARIANTS.iter().map(|&reason| (reason.name(), stats.dropped(reason))).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::{path::Path, sync::Arc};

    use membership_core::srp::{Params, TotemSettings};

    use super::*;
    use crate::{
        active::ActiveRing,
        clients::Clients,
        config::{MemberConfig, TransportConfig},
        driver::Publisher,
        transport::Wire,
    };

    /// The settings of an unencrypted cluster with these lines in the section of link 0.
    fn configured(interface: &str) -> KnetConfig {
        let text = format!(
            "totem {{\nversion: 2\ncluster_name: lab\nconfig_version: 1\nsecauth: off\n\
             interface {{\nlinknumber: 0\n{interface}\n}}\n}}\n\
             nodelist {{\nnode {{\nname: hp1\nnodeid: 1\nring0_addr: 127.0.0.1\n}}\n}}\n\
             quorum {{\nprovider: corosync_votequorum\n}}\n"
        );
        KnetConfig::new(&corosync_conf::ClusterConf::parse(&text).expect("valid").totem, Vec::new())
    }

    /// One link, on a free port.
    fn single_node(token: Option<u32>) -> RingConfig {
        let (me, knet) = (NodeId::new(1).expect("an id"), configured(""));
        let addresses = [(0, [127, 0, 0, 1].into())].into();
        let settings = TotemSettings { token, ..TotemSettings::default() };
        RingConfig {
            cluster_name: "lab".to_owned(),
            config_version: 1,
            me,
            scope_ids: BTreeMap::new(),
            members: vec![MemberConfig { node: me, name: "hp1".to_owned(), addresses }],
            ports: [(0, 0)].into(),
            transport: TransportConfig::Knet(Box::new(knet)),
            real_time: false,
            params: Params::derive(&settings, 1).expect("the defaults fit"),
        }
    }

    fn open_single_node(now: Instant) -> Knet {
        Knet::open(now, &single_node(None), &configured("")).expect("a socket")
    }

    #[tokio::test]
    async fn a_reload_keeps_the_fast_link_timers_until_features_are_agreed_again() {
        let (now, config) = (Instant::now(), Arc::new(single_node(Some(1000))));
        // The ring is not started, so its stack reports no features, as during a synchronization.
        let mut ring = ActiveRing::bring_up(now, Path::new("/nonexistent"), config).expect("a socket");
        let token_after_reload = |ring: &mut ActiveRing, token| {
            let (config, publisher) = (single_node(Some(token)), Publisher::detached());
            ring.reconfigure(now, config, &mut Clients::default(), &publisher).expect("valid");
            let Wire::Knet(knet) = &ring.transport().wire else { panic!("the transport is knet") };
            knet.token.as_millis()
        };

        assert_eq!(token_after_reload(&mut ring, 1000), 1000);
        ring.set_fast_agreed(now, true);
        assert_eq!(token_after_reload(&mut ring, 1000), 300);
        assert_eq!(token_after_reload(&mut ring, 2000), 600);
        ring.set_fast_agreed(now, false);
        assert_eq!(token_after_reload(&mut ring, 2000), 2000);
    }

    #[test]
    fn a_link_has_the_priority_of_its_own_section() {
        let (knet, token) = (configured("knet_link_priority: 20"), Duration::from_secs(1));
        let default = LinkSettings::derive(token, PONG_COUNT).priority;

        assert_eq!(
            [0, 1].map(|link| knet.effective_link_settings(link, 2, token, token).priority),
            [20, default]
        );
    }

    #[tokio::test]
    async fn gso_is_disabled_after_the_kernel_rejects_it() {
        let now = Instant::now();
        let mut knet = open_single_node(now);
        // Sending to port 0 fails with the same error as on a NIC without GSO.
        let invalid_target = [SocketAddr::from(([127, 0, 0, 1], 0))];
        let mut has_gso_after = |datagrams: &[u8]| {
            knet.transmit(now, 0, &invalid_target, datagrams, 2);
            knet.sockets[&0].segments_max > 1
        };

        assert!(has_gso_after(b"aa"), "a single datagram does not use GSO");
        assert!(!has_gso_after(b"aabbc"));

        let receiver = std::net::UdpSocket::bind("127.0.0.1:0").expect("bind");
        receiver.set_read_timeout(Some(Duration::from_secs(10))).expect("timeout");
        knet.transmit(now, 0, &[receiver.local_addr().expect("bound")], b"aabbc", 2);
        assert_eq!([(); 3].map(|()| receiver.recv(&mut [0; 8]).expect("a datagram")), [2, 2, 1]);
    }

    #[test]
    fn above_eight_nodes_a_single_link_gets_half_the_pings() {
        let interval_ms = |nodes: u8| {
            let member = |id: u8| MemberConfig {
                node: NodeId::new(id.into()).expect("an id"),
                name: format!("hp{id}"),
                addresses: [(0, [127, 0, 0, id].into())].into(),
            };
            let config = RingConfig { members: (1..=nodes).map(member).collect(), ..single_node(Some(2000)) };
            let links = links_config(&config, &configured(""), Duration::from_millis(600)).expect("valid");
            links.link(0).relaxed_ping_interval.as_millis()
        };

        assert_eq!([interval_ms(8), interval_ms(9)], [250, 500]);
    }

    #[test]
    fn only_a_single_link_with_fast_timers_and_no_interval_of_its_own_is_pinged_less_often() {
        let interval_ms = |links, token, interface: &str| {
            let [configured_token, token] = [1125, token].map(Duration::from_millis);
            configured(interface)
                .effective_link_settings(0, links, configured_token, token)
                .relaxed_ping_interval
                .as_millis()
        };

        assert_eq!(interval_ms(1, 337, ""), 142);
        assert_eq!(
            [
                interval_ms(2, 337, ""),
                interval_ms(1, 1125, ""),
                interval_ms(1, 337, "knet_ping_interval: 20")
            ],
            [0; 3]
        );
    }
}
