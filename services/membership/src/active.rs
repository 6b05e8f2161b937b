//! A running ring: the stack, its transport, its ring id file, and the per-node state.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use bytes::Bytes;
use membership_core::{
    cpg::ProcessTable,
    feature,
    srp::{
        ConfigurationChange, Params,
        message::{Packet, TYPE_MCAST, TYPE_OFFSET, decode},
    },
    stack::{Input, Output, Stack, StackConfig, StackStatus},
    unlisted::UnlistedSender,
};
use quorate_types::NodeId;

use crate::{
    clients::Clients,
    config::RingConfig,
    counters,
    driver::Publisher,
    error::Error,
    ring_id_file::{RingIdFile, RingIdWriter},
    transport::Transport,
    view::{ConfigurationEvent, MemberView, UnlistedSenderView, UpSnapshot},
};

/// The recorded state of a node that has been seen.
#[derive(Debug, Clone, Copy)]
struct Seen {
    online: bool,
    since: SystemTime,
    left_cleanly: bool,
}

/// A running ring.
pub(crate) struct ActiveRing {
    config: Arc<RingConfig>,
    stack: Stack,
    transport: Transport,
    ring_id_file: RingIdFile,
    ring_id_writer: RingIdWriter,
    /// False while the send queue is nearly full.
    flow_open: bool,
    /// Whether the last agreed features include fast detection. The stack reports none during a synchronization.
    fast_agreed: bool,
    failure: Option<Error>,
    seen: BTreeMap<NodeId, Seen>,
    announced_shutdown: BTreeSet<NodeId>,
    installed: Option<SystemTime>,
    /// A new key is loaded. Its use is deferred until this time at most, so that the other members can load it too.
    key_change: Option<Instant>,
    /// The new key is in use, and the old one is accepted until then.
    old_key_until: Option<Instant>,
}

/// How long the use of a new key waits for members that do not report their configuration, and how long the old key is
/// accepted afterwards.
const KEY_CHANGE_WAIT: Duration = Duration::from_secs(5);

impl ActiveRing {
    /// Opens the sockets and the ring id file; nothing is sent yet.
    pub(crate) fn bring_up(now: Instant, state_dir: &Path, config: Arc<RingConfig>) -> Result<Self, Error> {
        let transport = Transport::open(now, &config)?;
        let ring_id_file = RingIdFile::new(state_dir, config.me);
        let stack = Stack::new(StackConfig {
            me: config.me,
            members: config.member_ids(),
            params: params(&config, &transport),
            config_version: config.config_version,
            feature_level: Some(feature::LEVEL),
            seed: seed(config.me),
        });
        tracing::info!(
            node = %config.me,
            address = %config.local_address(),
            transport = config.transport.name(),
            protected = config.transport.is_protected(),
            nodes = config.members.len(),
            config_version = config.config_version,
            token = ?config.params.token,
            "bringing up the ring"
        );
        Ok(Self {
            config,
            stack,
            transport,
            ring_id_file,
            ring_id_writer: RingIdWriter::default(),
            flow_open: true,
            fast_agreed: false,
            failure: None,
            seen: BTreeMap::new(),
            announced_shutdown: BTreeSet::new(),
            installed: None,
            key_change: None,
            old_key_until: None,
        })
    }

    /// Reads the ring id and begins to look for the other members.
    pub(crate) fn start(
        &mut self,
        now: Instant,
        attached: Vec<u16>,
        clients: &mut Clients,
        publisher: &Publisher,
    ) -> Result<(), Error> {
        let stored_ring_seq = self.ring_id_file.load().map_err(|source| self.ring_id_error(source))?;
        // Detects an unwritable disk now, before the other nodes form a ring with this node in vain.
        self.ring_id_file.store(stored_ring_seq).map_err(|source| self.ring_id_error(source))?;
        for service in attached {
            self.feed(now, Input::ServiceAttach { service }, clients, publisher);
        }
        self.feed(now, Input::Start { stored_ring_seq }, clients, publisher);
        Ok(())
    }

    fn ring_id_error(&self, source: std::io::Error) -> Error {
        Error::RingId { path: self.ring_id_file.path().to_owned(), source }
    }

    /// The active configuration.
    pub(crate) fn config(&self) -> &Arc<RingConfig> {
        &self.config
    }

    pub(crate) fn transport(&self) -> &Transport {
        &self.transport
    }

    pub(crate) fn next_deadline(&self) -> Option<Instant> {
        [self.stack.next_deadline(), self.transport.next_deadline(), self.key_change, self.old_key_until]
            .into_iter()
            .flatten()
            .min()
    }

    /// Handles the expired timers of the ring and its links.
    pub(crate) fn handle_deadline(&mut self, now: Instant, clients: &mut Clients, publisher: &Publisher) {
        if self.transport.next_deadline().is_some_and(|due| due <= now) {
            self.transport.handle_timer(now);
        }
        if self.stack.next_deadline().is_some_and(|due| due <= now) {
            self.feed(now, Input::Timer, clients, publisher);
        }
        if self.old_key_until.take_if(|until| *until <= now).is_some() {
            self.transport.crypto_phase(now, 2);
        }
        self.advance_key_change(now, clients, publisher);
    }

    /// Switches to the new key once every member has it. A member without it could not decrypt any packet.
    fn advance_key_change(&mut self, now: Instant, clients: &mut Clients, publisher: &Publisher) {
        let Some(until) = self.key_change else { return };
        let status = self.stack.status();
        let version = self.config.config_version;
        let has_version = |node: &NodeId| {
            *node == self.config.me
                || status.config_versions.get(node).copied().flatten().is_some_and(|theirs| theirs >= version)
        };
        let all_confirmed = status.ring.members.iter().all(has_version);
        if all_confirmed || until <= now {
            if !all_confirmed {
                tracing::warn!(
                    config_version = version,
                    "not every member has confirmed the new key; activating it anyway"
                );
            }
            self.key_change = None;
            self.feed(now, Input::CryptoReconfig { phase: 1 }, clients, publisher);
        }
    }

    /// Switches to a pending key immediately. After `corosync-cfgtool -R`, corosync rejects the old key within two
    /// rotations, possibly before this node reads the file. No token would then arrive to agree on the switch.
    pub(crate) fn hurry_key_change(&mut self, now: Instant) {
        if self.key_change.take().is_some() {
            self.transport.crypto_phase(now, 1);
            // Where corosync is the slower one, it needs some rotations with the old key.
            self.old_key_until = Some(now + KEY_CHANGE_WAIT);
        }
    }

    /// Whether messages from group members can be accepted now.
    pub(crate) fn takes_messages(&self) -> bool {
        self.flow_open
    }

    /// Applies another node list, timers or version; names the settings that need a restart.
    pub(crate) fn reconfigure(
        &mut self,
        now: Instant,
        config: RingConfig,
        clients: &mut Clients,
        publisher: &Publisher,
    ) -> Result<Vec<String>, Error> {
        if self.transport.reconfigure(now, &config)? {
            self.key_change = Some(now + KEY_CHANGE_WAIT);
            self.old_key_until = None;
        }
        self.config = Arc::new(config);
        tracing::info!(
            config_version = self.config.config_version,
            nodes = self.config.members.len(),
            "configuration applied"
        );
        let input = Input::Reconfigure {
            members: self.config.member_ids(),
            params: Box::new(params(&self.config, &self.transport)),
            config_version: self.config.config_version,
        };
        self.feed(now, input, clients, publisher);
        self.links_follow_token(now);
        Ok(Vec::new())
    }

    /// Receives up to `max` pending datagrams.
    pub(crate) fn receive(
        &mut self,
        mut now: Instant,
        max: usize,
        clients: &mut Clients,
        publisher: &Publisher,
    ) {
        self.transport.begin_turn();
        for _ in 0..max {
            let Some((from, datagram)) = self.transport.receive(now) else { break };
            if is_leave(&datagram) {
                self.announced_shutdown.insert(from);
            }
            self.feed(now, Input::Datagram(datagram), clients, publisher);
            // Under load a turn lasts for several rotations, and windows follow their length.
            now = Instant::now();
        }
        self.advance_key_change(now, clients, publisher);
    }

    /// Sends the leave message to the other members.
    pub(crate) fn leave(&mut self, now: Instant) {
        self.stack.handle_input(now, Input::Leave);
        while let Some(output) = self.stack.poll_output() {
            if let Output::Send { to, packet } = output {
                self.transport.send(now, to, packet);
            }
        }
    }

    /// The ring's fatal error, if any.
    pub(crate) fn take_failure(&mut self) -> Option<Error> {
        self.failure.take()
    }

    /// Feeds one input to the stack and executes all outputs in order.
    pub(crate) fn feed(&mut self, now: Instant, input: Input, clients: &mut Clients, publisher: &Publisher) {
        self.stack.handle_input(now, input);
        while let Some(output) = self.stack.poll_output() {
            match output {
                Output::Send { to, packet } => self.transport.send(now, to, packet),
                Output::StoreRingSeq(sequence) => self.store_ring_seq(sequence),
                // The core has logged it.
                Output::StateChanged { .. } => {}
                Output::FeaturesAgreed { agreed, .. } => {
                    self.set_fast_agreed(now, agreed.has_fast_detection())
                }
                Output::Configuration(change) => self.configuration(change, publisher),
                Output::SyncCompleted { ring, members } => {
                    tracing::info!(%ring, members = members.len(), "ring synchronized");
                    publisher.publish(ConfigurationEvent::Synchronised { ring, members });
                }
                Output::Group { client, event } => clients.group_event(client, event),
                Output::Flow { open } => self.flow_open = open,
                Output::GroupRejected { client, reason } => clients.rejected(client, reason.to_string()),
                Output::Service { service, event } => clients.service_event(service, event),
                Output::Killed { by, reason } => {
                    tracing::error!(%by, reason, "another member requested that this node leave");
                    self.failure = Some(Error::NoRing(
                        "another member of the cluster requested that this node leave".into(),
                    ));
                }
                Output::CryptoPhase { phase: 1 } => {
                    self.transport.crypto_phase(now, 1);
                    self.stack.handle_input(now, Input::CryptoReconfig { phase: 2 });
                }
                // Each member switches when its own phase 1 is delivered, which may be later than this node's phase 2.
                Output::CryptoPhase { .. } => {
                    if self.key_change.is_none() {
                        self.old_key_until = Some(now + KEY_CHANGE_WAIT);
                    }
                }
                Output::ReloadRequested { by } => {
                    tracing::info!(%by, "a member requested a reload of corosync.conf on all nodes");
                    publisher.want_reload();
                }
            }
        }
    }

    /// Records the negotiated feature, which selects the link timers until the next negotiation.
    pub(crate) fn set_fast_agreed(&mut self, now: Instant, fast_agreed: bool) {
        self.fast_agreed = fast_agreed;
        self.links_follow_token(now);
    }

    /// A link must be given up before the token is, also once a measured delay no longer stretches its timeout.
    fn links_follow_token(&mut self, now: Instant) {
        let params = &self.config.params;
        let is_fast = params.fast_detection && self.fast_agreed;
        let token = if is_fast { membership_core::srp::Pace::fast(params).token } else { params.token };
        self.transport.set_token_timeout(now, &self.config, token);
    }

    fn store_ring_seq(&mut self, sequence: u64) {
        if let Err(source) = self.ring_id_writer.start(self.ring_id_file.clone(), sequence) {
            self.failure = Some(self.ring_id_error(source));
        }
    }

    pub(crate) fn ring_id_writer(&self) -> &RingIdWriter {
        &self.ring_id_writer
    }

    /// The write of the ring id file has ended.
    pub(crate) fn handle_stored(&mut self, now: Instant, clients: &mut Clients, publisher: &Publisher) {
        match self.ring_id_writer.take() {
            Some(Ok(ring_seq)) => self.feed(now, Input::Stored { ring_seq }, clients, publisher),
            // The reservation would run out in the middle of a later formation, with all members waiting.
            Some(Err(source)) => self.failure = Some(self.ring_id_error(source)),
            None => {}
        }
    }

    fn configuration(&mut self, change: ConfigurationChange, publisher: &Publisher) {
        let now = SystemTime::now();
        match &change {
            ConfigurationChange::Transitional { left, .. } => {
                for &node in left {
                    let left_cleanly = self.announced_shutdown.contains(&node);
                    self.seen.insert(node, Seen { online: false, since: now, left_cleanly });
                }
            }
            ConfigurationChange::Regular { ring, members, .. } => {
                tracing::info!(%ring, members = ?members.iter().map(|node| node.get()).collect::<Vec<_>>(), "regular configuration");
                self.announced_shutdown.clear();
                self.installed = Some(now);
                for &node in members {
                    let seen = self.seen.entry(node).or_insert(Seen {
                        online: false,
                        since: now,
                        left_cleanly: false,
                    });
                    if !seen.online {
                        *seen = Seen { online: true, since: now, left_cleanly: false };
                    }
                }
            }
        }
        publisher.publish(ConfigurationEvent::Changed(change));
    }

    pub(crate) fn snapshot(&self, now: Instant) -> UpSnapshot {
        let status = self.stack.status();
        let mut dropped = counters::dropped(self.stack.ring_stats());
        for (reason, count) in self.transport.dropped() {
            *dropped.entry(reason.to_owned()).or_default() += count;
        }
        let quarantined =
            self.config.members.iter().filter(|member| status.ring.quarantined.contains(&member.node));
        UpSnapshot {
            cluster_name: self.config.cluster_name.to_string(),
            config_version: self.config.config_version,
            transport: self.config.transport.name(),
            secure: self.config.transport.is_protected(),
            me: self.config.me,
            state: status.ring.state,
            installed: self.installed,
            token_timeout: status.ring.pace.token,
            detection_worst_case: status.ring.pace.detection_worst_case(),
            feature_level: status.features.level,
            fast_detection: status.features.has_fast_detection(),
            members: self.config.members.iter().map(|member| self.member_view(member, &status)).collect(),
            bound: self.config.local_addresses().into_values().collect(),
            links: self.transport.links(now, status.ring.pace.token),
            token_rotation_max: self.stack.ring_stats().token_rotation_max,
            backlog: self.stack.ring_stats().backlog,
            visit_max: self.stack.visit_max(),
            counters: counters::counters(self.stack.ring_stats()),
            dropped,
            unlisted_senders: self.unlisted_senders(now),
            quarantined: quarantined.map(|member| member.name.clone()).collect(),
        }
    }

    pub(crate) fn groups(&self) -> &ProcessTable {
        self.stack.groups()
    }

    fn unlisted_senders(&self, now: Instant) -> Vec<UnlistedSenderView> {
        let view = |(address, it): (_, UnlistedSender)| {
            let silence = now.saturating_duration_since(it.last);
            UnlistedSenderView { address, packets: it.packets, silence }
        };
        self.transport.unlisted_senders().iter().map(view).collect()
    }

    fn member_view(&self, member: &crate::config::MemberConfig, status: &StackStatus) -> MemberView {
        let seen = self.seen.get(&member.node);
        MemberView {
            node: member.node,
            name: member.name.clone(),
            addresses: member.addresses.values().map(ToString::to_string).collect(),
            online: seen.is_some_and(|seen| seen.online),
            since: seen.map(|seen| seen.since),
            left_cleanly: seen.is_some_and(|seen| seen.left_cleanly),
            config_version: status.config_versions.get(&member.node).copied().flatten().unwrap_or_default(),
            feature_level: status.feature_levels.get(&member.node).copied().unwrap_or_default(),
        }
    }
}

/// The configured parameters, plus those that depend on the sockets.
fn params(config: &RingConfig, transport: &Transport) -> Params {
    Params { socket_buffer: transport.buffer(), ..config.params.clone() }
}

/// Whether a datagram is a leave message. Used only for display, so a forged one is harmless.
fn is_leave(datagram: &Bytes) -> bool {
    datagram.get(TYPE_OFFSET) != Some(&TYPE_MCAST)
        && matches!(decode(datagram), Ok(Packet::MembJoin(join)) if join.is_leave())
}

/// Different for each node and start: the ring's random join delays must not coincide.
fn seed(me: NodeId) -> u64 {
    let nanoseconds =
        SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |time| time.subsec_nanos());
    u64::from(me.get()) << 32 | u64::from(nanoseconds)
}
