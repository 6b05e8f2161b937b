//! The links between nodes: kronosnet's wire protocol, as corosync's `transport: knet` uses it.
//!
//! [`Links`] is the layer between the ring and the sockets. It monitors up to eight links per host, encrypts, fragments and drops duplicates.
//!
//! The contract is that of all cores: [`Links::handle_input`], or one of the three calls for a
//! key rotation, then [`Links::poll_output`] until it returns `None`, then wait for the next input
//! or for [`Links::next_deadline`], which is [`Input::Timer`].
//!
//! ```text
//!   ring ---Send--->  send.rs     routes, fragments, crypto  ---Output::Send--->  sockets
//!   ring <-Deliver--  receive.rs  crypto, window, fragments  <---Datagram-------  sockets
//!                     link.rs     pings, pongs, MTU probes   <---Timer----------  clock
//! ```
//!
//! - `packet.rs`, `crypto.rs`, `slots.rs`: knet's packets, its encryption, and key rotation
//! - `aead.rs`, `session.rs`, `replay.rs`: AES-256-GCM between Quorate nodes, its negotiation and replay protection
//! - `window.rs`, `fragments.rs`, `repeat.rs`: duplicate detection, reassembly, and repetition in slices
//! - `link.rs`, `mtu.rs`: link state and path MTU discovery
//! - `host.rs`, `routes.rs`: link selection
//! - `reconfigure.rs`: configuration changes
//! - `io.rs`, `config.rs`, `stats.rs`: the public types
//!
//! ```
//! use std::time::Instant;
//! use membership_core::knet::{Config, CryptoConfig, Input, Links, Output};
//! use quorate_types::NodeId;
//!
//! let me = NodeId::new(1)?;
//! let other = [(0, "10.0.0.2:5405".parse()?)].into();
//! let hosts = [(NodeId::new(2)?, other)].into();
//! let config = Config { hosts, ..Config::new(me) }.check()?;
//! let now = Instant::now();
//! let mut links = Links::new(now, config, &CryptoConfig::default(), [7; 32])?;
//! assert_eq!(links.next_deadline(), Some(now));
//! links.handle_input(now, Input::Timer);
//! assert!(matches!(links.poll_output(), Some(Output::Send { link: 0, .. })), "a ping");
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Sources: `services/membership/core/src/knet/README.md`; corosync.conf(5).

mod aead;
mod config;
pub mod crypto;
mod fragments;
mod host;
mod io;
mod link;
mod mtu;
pub mod packet;
mod receive;
mod reconfigure;
mod repeat;
mod replay;
mod routes;
mod send;
mod session;
mod slots;
mod stats;
mod window;

use std::{
    collections::{BTreeMap, VecDeque},
    net::SocketAddr,
    time::Instant,
};

use quorate_types::NodeId;

pub use self::{
    config::{CheckedConfig, Config, ConfigError, FIXED_MTU_MIN, LINKS_MAX, LinkMode, LinkSettings},
    crypto::{Cipher, CryptoConfig, CryptoError, Hash, Key},
    io::{AEAD_CIPHER, Input, LinkStatus, Output, Recipients},
    stats::{Direction, Drop, LATENCY_BOUNDS_US, Latency, LinkStats, Stats, Traffic},
};
use self::{
    host::Host,
    link::Link,
    repeat::Repeat,
    routes::Routes,
    session::{Outbound, PingClock},
    slots::Slots,
};
use crate::unlisted::UnlistedSenders;

/// This node's links to all others: one input, then drain all outputs, in order.
#[derive(Debug)]
pub struct Links {
    config: CheckedConfig,
    crypto: Slots,
    hosts: BTreeMap<NodeId, Host>,
    routes: Routes,
    session: Outbound,
    clock: PingClock,
    /// The number of the last data packet; 0 before the first.
    seq: u16,
    repeat: Option<Repeat>,
    /// The fragment size.
    data_mtu: usize,
    outputs: VecDeque<Output>,
    stats: Stats,
    unlisted_senders: UnlistedSenders,
    deadline: Option<Instant>,
    /// The deadline must be recomputed.
    deadline_moved: bool,
}

impl Links {
    /// All links down; the first pings are due immediately.
    ///
    /// `seed` generates the session id, the ping challenge and knet's salts. It must be random, secret and new for every call.
    ///
    /// # Errors
    /// [`CryptoError`] if the settings are invalid.
    pub fn new(
        now: Instant,
        config: CheckedConfig,
        crypto: &CryptoConfig,
        seed: [u8; 32],
    ) -> Result<Self, CryptoError> {
        let mut crypto = Slots::new(crypto, seed)?;
        let mut links = Self {
            session: Outbound::new(config.me, crypto.random()),
            clock: PingClock::new(now, crypto.random()),
            crypto,
            hosts: BTreeMap::new(),
            routes: Routes::default(),
            seq: 0,
            repeat: None,
            data_mtu: 1,
            outputs: VecDeque::new(),
            stats: Stats::default(),
            unlisted_senders: UnlistedSenders::default(),
            deadline: None,
            deadline_moved: true,
            config: config.clone(),
        };
        links.reconfigure(now, config);
        links.outputs.clear();
        links.find_deadline(now);
        Ok(links)
    }

    /// Handles an event. `now` must be monotonic.
    pub fn handle_input(&mut self, now: Instant, input: Input) {
        match input {
            Input::Datagram { link, from, datagram } => {
                self.receive(now, link, from, &mut Vec::from(datagram))
            }
            Input::Send { to, packet } => self.send(now, to, &packet),
            Input::Timer => self.handle_timers(now),
            Input::TooLong { link, to, datagram_len, interface_mtu } => {
                self.handle_too_long(now, (link, to), datagram_len, interface_mtu);
            }
            Input::SendFailed { link, to } => {
                if let Some((_, link)) = self.link_to(link, to) {
                    link.stats.tx_errors += 1;
                }
            }
            Input::Reconfigure(config) => self.reconfigure(now, *config),
        }
        self.find_deadline(now);
    }

    /// Sets the random part of the next AEAD nonces. With bytes from a reseeded kernel before each [`Input::Send`], not even a
    /// process that is restored from a memory snapshot repeats a nonce. Otherwise, the counter alone keeps them unique.
    pub fn set_nonce_salt(&mut self, random: impl FnOnce() -> [u8; 8]) {
        if self.crypto.sending_master().is_some() {
            self.session.salt = random();
        }
    }

    /// Returns the next action. Call until it returns `None`, then wait for the next input.
    pub fn poll_output(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When [`Input::Timer`] is due at the latest; `None` without any link.
    #[must_use]
    pub fn next_deadline(&self) -> Option<Instant> {
        self.deadline
    }

    /// First step of a key rotation: accepts packets of the new settings, too. When crypto is
    /// switched on or off, clear packets are accepted from now on until [`Links::drop_old`].
    ///
    /// # Errors
    /// [`CryptoError`] if the settings are invalid; nothing is changed then.
    pub fn load_new_crypto(&mut self, config: &CryptoConfig) -> Result<(), CryptoError> {
        self.crypto.load(config)
    }

    /// Second step, after this node's phase 1 message: sends with the new settings, and restarts path MTU discovery.
    ///
    /// # Errors
    /// [`CryptoError::NothingLoaded`]; nothing is changed then.
    pub fn switch_sending(&mut self, now: Instant) -> Result<(), CryptoError> {
        self.crypto.switch()?;
        tracing::info!(protected = self.crypto.is_protected(), "knet crypto switched");
        let links: Vec<(NodeId, u8)> = self.all_links().map(|(node, number, _)| (node, number)).collect();
        for (node, number) in links {
            let link = self.hosts.get_mut(&node).and_then(|host| host.links.get_mut(&number));
            let probe = link.and_then(|link| link.restart_discovery(now));
            self.send_probe(node, number, probe);
        }
        self.deadline_moved = true;
        self.refresh();
        self.find_deadline(now);
        Ok(())
    }

    /// Third step, after this node's phase 2 message: rejects the old settings.
    pub fn drop_old(&mut self) {
        self.crypto.drop_old();
    }

    /// The fragment size in bytes.
    #[must_use]
    pub fn data_mtu(&self) -> usize {
        self.data_mtu
    }

    /// Hosts with a usable link, ascending.
    pub fn reachable(&self) -> impl Iterator<Item = NodeId> {
        self.hosts.iter().filter(|(_, host)| host.reachable).map(|(&node, _)| node)
    }

    /// The counters of all links together.
    #[must_use]
    pub fn stats(&self) -> Stats {
        let incomplete = self.hosts.values().map(|host| host.reassembly.abandoned()).sum::<u64>();
        let reassembly_bytes = self.hosts.values().map(|host| host.reassembly.bytes()).sum();
        Stats { incomplete: self.stats.incomplete + incomplete, reassembly_bytes, ..self.stats.clone() }
    }

    /// Senders whose address is not configured.
    #[must_use]
    pub fn unlisted_senders(&self) -> &UnlistedSenders {
        &self.unlisted_senders
    }

    /// The counters of each link, by host and link.
    pub fn link_stats(&self) -> impl Iterator<Item = (NodeId, u8, &LinkStats)> {
        self.all_links().map(|(node, number, link)| (node, number, &link.stats))
    }

    /// The state of each link, by host and link.
    pub fn link_status(&self) -> impl Iterator<Item = LinkStatus> {
        self.all_links().map(|(node, number, link)| {
            let local = self.config.config.local.get(&number).copied();
            let has_session = self.hosts.get(&node).is_some_and(|host| host.aead.session.is_some());
            LinkStatus {
                node,
                link: number,
                local,
                remote: link.remote,
                enabled: local.is_some(),
                connected: link.is_up(),
                active: self.routes.is_active(node, number),
                mtu: link.mtu().map(|size| mtu::filled(size, &link.remote, self.crypto.overhead())),
                data_mtu: link.mtu().map(|size| mtu::data_mtu(size, &link.remote, self.crypto.overhead())),
                cipher: self.crypto.cipher_name().map(|name| if has_session { AEAD_CIPHER } else { name }),
                latency: link.stats.latency.average,
            }
        })
    }

    fn all_links(&self) -> impl Iterator<Item = (NodeId, u8, &Link)> {
        let of_host = |(&node, host)| {
            let Host { links, .. }: &Host = host;
            links.iter().map(move |(&number, link)| (node, number, link))
        };
        self.hosts.iter().flat_map(of_host)
    }

    fn link_to(&mut self, number: u8, to: SocketAddr) -> Option<(NodeId, &mut Link)> {
        let with_number = |(&node, host)| {
            let Host { links, .. }: &mut Host = host;
            links.get_mut(&number).map(|link| (node, link))
        };
        self.hosts.iter_mut().filter_map(with_number).find(|(_, link)| link.remote == to)
    }

    /// The nodes whose path over this link is probed more often. A wrong MTU at one port affects all paths of its node, so the
    /// paths to the next nodes reveal it at a constant cost.
    fn rechecked_paths(&self, number: u8) -> Vec<NodeId> {
        let up = || self.all_links().filter(|(_, other, link)| *other == number && link.is_up());
        let next = up().map(|(id, ..)| id).min_by_key(|id| (*id < self.config.config.me, *id));
        let widest = up().map(|(.., link)| link.assumed_mtu()).max().unwrap_or(0);
        // Sizes within one cipher block are the same probe.
        let narrow = up().filter(|(.., link)| link.assumed_mtu().saturating_add(16) < widest);
        narrow.map(|(id, ..)| id).chain(next).collect()
    }

    fn handle_timers(&mut self, now: Instant) {
        if self.all_links().any(|(.., link)| link.begins_round(now)) {
            for link in self.hosts.values_mut().flat_map(|host| host.links.values_mut()) {
                link.join_round(now);
            }
        }
        let is_due = |link: &Link| link.deadline(now) <= now;
        let due = self.all_links().filter(|(_, _, link)| is_due(link));
        let due: Vec<(NodeId, u8)> = due.map(|(node, number, _)| (node, number)).collect();
        let mut has_changed = false;
        let mut rechecked: BTreeMap<u8, Vec<NodeId>> = BTreeMap::new();
        for (node, number) in due {
            let paths = rechecked.entry(number).or_insert_with(|| self.rechecked_paths(number));
            let recheck = self.config.config.pmtud_recheck.filter(|_| paths.contains(&node));
            let Some(host) = self.hosts.get_mut(&node) else { continue };
            // Its other link may have gone down just now.
            host.mark_last_link();
            let Some(link) = host.links.get_mut(&number) else { continue };
            let before = (link.is_usable(), link.assumed_mtu());
            let went_down = link.check_timeout(now);
            if let Some(age) = recheck {
                link.expire_mtu(now, age);
            }
            let probe = link.poll_probe(now);
            let pings = link.poll_ping(now);
            has_changed |= before != (link.is_usable(), link.assumed_mtu());
            if went_down {
                self.link_changed(node, number, false);
            }
            if pings {
                self.ping(now, node, number, true);
            }
            self.send_probe(node, number, probe);
        }
        self.deadline_moved = true;
        if has_changed {
            self.refresh();
        }
    }

    /// Handles EMSGSIZE. For a probe, it is the result; for data, it means that the MTU has shrunk.
    fn handle_too_long(
        &mut self,
        now: Instant,
        (number, to): (u8, SocketAddr),
        length: usize,
        interface_mtu: Option<usize>,
    ) {
        let overhead = self.crypto.overhead();
        let Some((node, link)) = self.link_to(number, to) else {
            return;
        };
        let remote = link.remote;
        let probe = link.probing().map(|size| mtu::packet_max(size, &remote, overhead));
        let next = if probe.is_some_and(|packet| mtu::sealed_length(packet, overhead) == length) {
            link.handle_probe_rejected(now, interface_mtu)
        } else {
            link.stats.tx_errors += 1;
            link.handle_data_rejected(now, interface_mtu)
        };
        self.send_probe(node, number, next);
        self.deadline_moved = true;
        self.refresh();
    }

    fn link_changed(&mut self, node: NodeId, link: u8, up: bool) {
        tracing::info!(%node, link, up, "knet link");
        self.outputs.push_back(Output::LinkChanged { node, link, up });
    }

    /// Recomputes reachability, the routes and the fragment size.
    fn refresh(&mut self) {
        for (&node, host) in &mut self.hosts {
            host.mark_last_link();
            let reachable = host.links.values().any(Link::is_usable);
            if std::mem::replace(&mut host.reachable, reachable) != reachable {
                if !reachable {
                    host.reset_receive_state();
                }
                tracing::info!(%node, reachable, "knet host");
                self.outputs.push_back(Output::HostChanged { node, reachable });
            }
        }
        self.routes.rebuild(self.config.config.link_mode, &self.hosts);
        let overhead = self.crypto.overhead();
        let mtu = |link: &Link| mtu::data_mtu(link.assumed_mtu(), &link.remote, overhead);
        let up = self.all_links().filter(|(_, _, link)| link.is_up()).map(|(_, _, link)| mtu(link));
        let data_mtu = up.min().unwrap_or_else(|| mtu::data_mtu_min(overhead));
        if std::mem::replace(&mut self.data_mtu, data_mtu) != data_mtu {
            tracing::info!(data_mtu, "knet data MTU");
            self.outputs.push_back(Output::MtuChanged { data_mtu });
        }
    }

    fn find_deadline(&mut self, now: Instant) {
        if std::mem::take(&mut self.deadline_moved) {
            self.deadline = self.all_links().map(|(_, _, link)| link.deadline(now)).min();
        }
    }
}
