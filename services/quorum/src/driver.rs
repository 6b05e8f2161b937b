//! The task that owns the votequorum core: it feeds it inputs, executes its outputs, and publishes its status.

use std::{
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use futures_util::{future, stream::Stream};
use quorate_daemon::{Daemon, Health, clock::until, telemetry::chain};
use quorate_proto::quorum::v1::{QuorumStatus, quorum_service_server::SERVICE_NAME};
use quorum_core::{Input, NodeState, NodeVotes, Output, Status, Votequorum};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::StreamExt as _;
use tokio_util::sync::CancellationToken;

use crate::{
    config::{self, ConfigError, Role},
    device::{Device, Event, RingVote, device_status},
    error::Error,
    membership::{Attachment, LinkEvent, RingEvent},
    metrics::QuorumMetrics,
    overridden::{Overridden, file::OverrideFile},
    publish::Published,
    status_builder::{Ring, StatusBuilder},
    tracking::{TrackingError, TrackingFile},
};

/// Capacity of the command channel.
const COMMANDS_MAX: usize = 16;

/// How long the ring may take to deliver an override of the expected votes: several times the longest
/// formation of a ring with the default timers.
const OVERRIDE_DEADLINE: Duration = Duration::from_secs(10);

/// A request to the driver.
enum Command {
    SetExpected { votes: u32, lifetime: Option<Duration>, reply: oneshot::Sender<Result<(), Error>> },
    Reload { role: Role, reply: oneshot::Sender<()> },
}

/// The receiving end of the handle's commands.
pub(crate) struct Commands(mpsc::Receiver<Command>);

/// The gRPC service's handle to the driver.
#[derive(Clone)]
pub(crate) struct QuorumHandle {
    daemon: Daemon,
    commands: mpsc::Sender<Command>,
    published: Arc<Published>,
}

impl QuorumHandle {
    /// The current status.
    pub(crate) fn status(&self) -> QuorumStatus {
        self.published.current()
    }

    /// The current status, then each change.
    pub(crate) fn watch(&self) -> impl Stream<Item = QuorumStatus> + Send + use<> {
        self.published.watch()
    }

    /// Overrides the expected votes on all members, with an optional lifetime. Returns the first status in which it is active.
    pub(crate) async fn set_expected(
        &self,
        votes: u32,
        lifetime: Option<Duration>,
    ) -> Result<QuorumStatus, Error> {
        let mut states = std::pin::pin!(self.watch());
        // The expected votes may already have this value, so wait for a different override.
        let earlier = self.status().expected_override;
        let (reply, accepted) = oneshot::channel();
        self.send(Command::SetExpected { votes, lifetime, reply }).await?;
        accepted.await.map_err(|_| Error::Stopping)??;
        let active = async {
            while let Some(status) = states.next().await {
                let is_new = status.expected_override.is_some() && status.expected_override != earlier;
                if status.ring_present && status.expected_votes == votes && is_new {
                    return Some(status);
                }
            }
            None
        };
        let active = tokio::time::timeout(OVERRIDE_DEADLINE, active).await;
        active.ok().flatten().ok_or(Error::OutcomeUnknown { given: votes })
    }

    /// Reloads corosync.conf, and returns the active `config_version`, or 0 outside a cluster. An invalid file changes nothing.
    pub(crate) async fn reload(&self) -> Result<u64, Error> {
        let role = reload_role(&self.daemon).await?;
        let version = role.config_version();
        let (reply, applied) = oneshot::channel();
        self.send(Command::Reload { role, reply }).await?;
        applied.await.map_err(|_| Error::Stopping)?;
        Ok(version)
    }

    async fn send(&self, command: Command) -> Result<(), Error> {
        self.commands.send(command).await.map_err(|_| Error::Stopping)
    }
}

/// A startup error that a restart does not fix.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StartError {
    /// corosync.conf is unreadable or invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// `ev_tracking` is unreadable or invalid.
    #[error(transparent)]
    Tracking(#[from] TrackingError),
}

/// Owns the core.
pub(crate) struct Driver {
    daemon: Daemon,
    role: Role,
    /// `None` unless this node is in a cluster.
    engine: Option<Votequorum>,
    attachment: Option<Attachment>,
    /// `None` unless corosync.conf has a supported QDevice.
    device: Option<Device>,
    ring: Ring,
    status_builder: StatusBuilder,
    tracking_file: TrackingFile,
    /// The expected votes in `tracking_file`.
    tracked: Option<u32>,
    /// The caller that waits for the core to accept or reject its override.
    pending_reply: Option<oneshot::Sender<Result<(), Error>>>,
    /// The current override, set on this node or received from another member.
    overridden: Option<Overridden>,
    override_file: OverrideFile,
    /// The core has accepted an override since this was last cleared.
    accepted: bool,
    published: Arc<Published>,
    metrics: QuorumMetrics,
    serving: bool,
}

impl Driver {
    /// Reads corosync.conf and `ev_tracking`; nothing runs yet.
    pub(crate) fn new(daemon: &Daemon) -> Result<Self, StartError> {
        let role = config::load(daemon)?;
        let tracking_file = TrackingFile::new(&daemon.state_dir());
        let tracked = tracking_file.load()?;
        let engine = engine_of(&role, tracked);
        let device = Device::of(&role, &daemon.root);
        let ring = Ring::Absent("not connected to membershipd yet".to_owned());
        let now = SystemTime::now();
        let mut status_builder = StatusBuilder::new(now);
        let mut status =
            status_builder.status(&role, &ring, engine.as_ref().map(Votequorum::status).as_ref(), now);
        let override_file = OverrideFile::open(&daemon.root);
        let mut overridden = override_file.restore(role.cluster(), role.expected_votes());
        status.expected_override = Overridden::follow(&mut overridden, &status, role.expected_votes());
        let metrics = daemon.metrics.register(QuorumMetrics::register);
        metrics.copy(&status, &status);
        Ok(Self {
            daemon: daemon.clone(),
            role,
            engine,
            attachment: None,
            device,
            ring,
            status_builder,
            tracking_file,
            tracked,
            pending_reply: None,
            overridden,
            override_file,
            accepted: false,
            published: Arc::new(Published::new(status)),
            metrics,
            serving: false,
        })
    }

    /// Creates a handle, and the receiver for [`Driver::run`].
    pub(crate) fn handle(&self) -> (QuorumHandle, Commands) {
        let (commands, receiver) = mpsc::channel(COMMANDS_MAX);
        let published = self.published.clone();
        (QuorumHandle { daemon: self.daemon.clone(), commands, published }, Commands(receiver))
    }

    /// Drives the core until shutdown, or until the link or the handle is gone.
    pub(crate) async fn run(
        mut self,
        mut link: mpsc::Receiver<LinkEvent>,
        Commands(mut commands): Commands,
        health: Health,
        shutdown: CancellationToken,
    ) {
        loop {
            let deadline = self.next_deadline();
            let expiry = self.overridden.as_ref().and_then(Overridden::ends);
            tokio::select! {
                event = link.recv() => match event {
                    Some(event) => self.handle_link(event).await,
                    None => return,
                },
                command = commands.recv() => match command {
                    Some(command) => self.handle_command(command).await,
                    None => return,
                },
                event = device_event(&mut self.device) => {
                    self.handle_device(event);
                    // A new tenure must not be published before its vote, which may end the override.
                    self.drive_device(&health).await;
                }
                () = until(deadline) => self.tick().await,
                () = until(expiry) => self.end_override("has expired").await,
                () = shutdown.cancelled() => break,
            }
            self.publish(&health).await;
            self.renew_override(&health).await;
            self.drive_device(&health).await;
        }
        self.feed(Input::Leave).await;
    }

    async fn handle_link(&mut self, event: LinkEvent) {
        match event {
            LinkEvent::Attached(attachment) => {
                tracing::info!("attached to membershipd");
                self.metrics.attached();
                self.attachment = Some(attachment);
                self.ring = Ring::Absent("membershipd has no ring yet".to_owned());
            }
            LinkEvent::Ring(events) => {
                for event in events {
                    // The events of a dropped attachment are stale.
                    if self.attachment.is_none() {
                        break;
                    }
                    self.handle_ring(event).await;
                }
            }
            LinkEvent::Members(departures) => self.status_builder.departed(&departures),
            LinkEvent::Lost(reason) => self.lose_ring(reason).await,
        }
    }

    async fn handle_ring(&mut self, event: RingEvent) {
        match event {
            RingEvent::SyncStarted { members, .. }
                if self.role.node_id().is_some_and(|own| !members.contains(&own)) =>
            {
                self.follow_new_node_id().await;
            }
            RingEvent::SyncStarted { ring, members, transitional } => {
                // The previous ring's status applies until the members have exchanged their votes.
                if self.ring != Ring::Synchronised {
                    self.ring = Ring::Synchronising;
                }
                let device = qdevice_core::Input::Ring { ring, members: members.clone() };
                self.feed(Input::SyncStarted { ring, members, transitional }).await;
                self.notify_device(device);
            }
            RingEvent::Message { from, message } => {
                if Some(from) != self.role.node_id()
                    && let Some(received) = Overridden::from_message(&message)
                {
                    tracing::info!(%from, ?received, "the expected votes were overridden on another member");
                    self.overridden = Some(received);
                }
                self.feed(Input::Message { from, message }).await;
            }
            RingEvent::SyncActivated { ring } => {
                self.ring = Ring::Synchronised;
                self.feed(Input::SyncActivated { ring }).await;
            }
            RingEvent::SyncAborted => self.feed(Input::SyncAborted).await,
            RingEvent::RingDown { reason } => {
                let why = if reason.is_empty() { String::new() } else { format!(": {reason}") };
                self.ring = Ring::Absent(format!("this node has left the ring{why}"));
                self.overridden.iter_mut().for_each(Overridden::suspend);
                self.feed(Input::RingLost).await;
                self.notify_device(qdevice_core::Input::RingLost);
            }
            RingEvent::ConfigurationReloaded => match reload_role(&self.daemon).await {
                Ok(role @ Role::Node(_)) => self.reload(role).await,
                Ok(Role::NoCluster | Role::NotListed) => {
                    tracing::warn!("there is no corosync.conf to reload")
                }
                Err(err) => tracing::error!(error = chain(&err), "corosync.conf is not applied"),
            },
        }
    }

    /// membershipd has reloaded a corosync.conf with another ID for this node. If the file has changed again since, the next
    /// attachment retries.
    async fn follow_new_node_id(&mut self) {
        match reload_role(&self.daemon).await {
            Ok(role) if role.node_id() != self.role.node_id() => self.reload(role).await,
            _ => self.lose_ring("membershipd uses another node ID than corosync.conf".to_owned()).await,
        }
    }

    async fn handle_command(&mut self, command: Command) {
        match command {
            Command::SetExpected { votes, lifetime, reply } => {
                tracing::info!(votes, ?lifetime, "an operator overrode the expected votes");
                self.pending_reply = Some(reply);
                self.override_expected(Overridden::new(votes, lifetime)).await;
                if let Some(reply) = self.pending_reply.take() {
                    let reason = self.published.current().reason;
                    let _ = reply.send(Err(Error::NoRing { reason }));
                }
            }
            Command::Reload { role, reply } => {
                self.reload(role).await;
                let _ = reply.send(());
            }
        }
    }

    /// Multicasts an override. If the core rejects it, the previous one stays.
    async fn override_expected(&mut self, requested: Overridden) {
        let (expected, lifetime) = (requested.votes(), requested.seconds_left());
        let before = self.overridden.replace(requested);
        self.feed(Input::SetExpected { expected, lifetime }).await;
        if !std::mem::take(&mut self.accepted) {
            self.overridden = before;
        }
    }

    /// Sends the override again if a rebuilt ring or a returning member lacks it. One that no longer fits the votes or
    /// the members ends.
    async fn renew_override(&mut self, health: &Health) {
        if self.ring != Ring::Synchronised || self.overridden.is_none() {
            return;
        }
        if self.overridden.as_ref().is_some_and(Overridden::is_obsolete) {
            self.end_override("has ended: the members are quorate without it").await;
            return self.publish(health).await;
        }
        let status = self.published.current();
        let Some(due) = self.overridden.take_if(|it| !it.awaits_members(&status) && it.take_due()) else {
            return;
        };
        let due = due.risen_to(status.total_votes, self.role.expected_votes());
        if let Some(due) = due.filter(|due| due.has_consent_in(&status)) {
            self.feed(Input::SetExpected { expected: due.votes(), lifetime: due.seconds_left() }).await;
            if std::mem::take(&mut self.accepted) || due.is_active() {
                self.overridden = Some(due);
            }
        }
        self.publish(health).await;
    }

    /// Restores the expected votes of corosync.conf on all members.
    async fn end_override(&mut self, outcome: &str) {
        self.overridden = None;
        if let Role::Node(cluster) = &self.role {
            let config = cluster.quorum_config();
            tracing::warn!(
                expected_votes = config.expected_votes,
                "the override of the expected votes {outcome}"
            );
            self.feed(Input::Reconfigure(config)).await;
        }
    }

    /// Applies a configuration. After joining or leaving a cluster, the node reattaches to membershipd, which replays the current
    /// ring to the new engine.
    async fn reload(&mut self, role: Role) {
        tracing::info!(config_version = role.config_version(), "configuration");
        let same_cluster = role.cluster().is_some() && role.cluster() == self.role.cluster();
        let same_node = same_cluster && role.node_id() == self.role.node_id();
        if !same_cluster {
            self.clear_tracked();
        }
        // A cluster without quorum needs the override to change its configuration, so it stays while it is below the configured votes.
        let configured = role.expected_votes().min(self.role.expected_votes());
        self.overridden.take_if(|overridden| !same_node || overridden.votes() >= configured);
        self.role = role;
        match (&self.role, same_node) {
            (Role::Node(cluster), true) => {
                let quorum_config = cluster.quorum_config();
                let is_new = match (&mut self.device, Device::of(&self.role, &self.daemon.root)) {
                    (Some(device), Some(_)) => {
                        device.reconfigure(cluster);
                        false
                    }
                    (present, device) => {
                        *present = device;
                        true
                    }
                };
                let input = match self.overridden {
                    Some(_) => Input::ReconfigureOverridden(quorum_config),
                    // The remaining members may have no quorum with the configured votes.
                    None if quorum_config.last_man_standing
                        && self.published.current().expected_votes < configured =>
                    {
                        Input::ReconfigureOverridden(quorum_config)
                    }
                    None => Input::Reconfigure(quorum_config),
                };
                self.feed(input).await;
                if is_new {
                    self.send_ring_to_device();
                }
            }
            _ => {
                self.device = Device::of(&self.role, &self.daemon.root);
                self.engine = engine_of(&self.role, self.tracked);
                self.lose_ring("the configuration was changed".to_owned()).await;
            }
        }
    }

    async fn lose_ring(&mut self, reason: String) {
        self.attachment = None;
        self.ring = Ring::Absent(reason);
        self.overridden.iter_mut().for_each(Overridden::suspend);
        self.feed(Input::RingLost).await;
        self.notify_device(qdevice_core::Input::RingLost);
    }

    /// The next timer of the engine or the QDevice client.
    fn next_deadline(&self) -> Option<Instant> {
        let engine = self.engine.as_ref().and_then(Votequorum::next_deadline);
        let device = self.device.as_ref().and_then(Device::next_deadline);
        engine.into_iter().chain(device).min()
    }

    async fn tick(&mut self) {
        self.feed(Input::Timer).await;
        self.notify_device(qdevice_core::Input::Timer);
    }

    fn handle_device(&mut self, event: Option<Event>) {
        if let (Some(device), Some(event)) = (&mut self.device, event) {
            device.handle_event(event);
        }
    }

    fn notify_device(&mut self, input: qdevice_core::Input) {
        if let Some(device) = &mut self.device {
            device.handle(input);
        }
    }

    /// Sends the current ring to a newly configured QDevice client.
    fn send_ring_to_device(&mut self) {
        let Some(Status { ring: Some(ring), nodes, .. }) = self.engine.as_ref().map(Votequorum::status)
        else {
            return;
        };
        let is_member = |node: &&NodeVotes| node.state != NodeState::Dead;
        let members = nodes.iter().filter(is_member).map(|node| node.node).collect();
        self.notify_device(qdevice_core::Input::Ring { ring, members });
    }

    /// Executes the QDevice client's outputs. A vote is applied and published before it is acknowledged to the QNetd server.
    async fn drive_device(&mut self, health: &Health) {
        if let Some(status) = self.engine.as_ref().map(Votequorum::status)
            && self.ring == Ring::Synchronised
        {
            let nodes = status.nodes.iter().map(|node| (node.node, node.state)).collect();
            self.notify_device(qdevice_core::Input::Quorum { quorate: status.quorate, nodes });
        }
        let mut has_changed = self.follow_standby();
        while let Some(RingVote { ring, vote }) = self.device.as_mut().and_then(Device::poll_vote) {
            self.feed(Input::Device { ring, vote }).await;
            self.publish(health).await;
            has_changed = self.follow_standby();
        }
        if has_changed {
            self.publish(health).await;
        }
    }

    /// Lets the QDevice client enter or leave standby. Returns whether that has changed the status.
    fn follow_standby(&mut self) -> bool {
        let (Role::Node(cluster), Some(engine), Some(device)) = (&self.role, &self.engine, &mut self.device)
        else {
            return false;
        };
        device.follow_standby(cluster, &engine.status(), self.overridden.is_some())
    }

    /// Feeds one input to the engine, and executes all its outputs.
    async fn feed(&mut self, input: Input) {
        let Some(engine) = &mut self.engine else { return };
        engine.handle_input(Instant::now(), input);
        while let Some(output) = self.engine.as_mut().and_then(Votequorum::poll_output) {
            self.execute(output).await;
        }
    }

    async fn execute(&mut self, output: Output) {
        let sent = match output {
            Output::SyncMessages { ring, messages } => {
                self.attachment.as_ref().map(|link| link.sync_messages(ring, messages))
            }
            Output::Multicast(message) => self.attachment.as_ref().map(|link| link.multicast(message)),
            Output::StoreExpectedTracking(votes) => return self.store_tracked(votes).await,
            Output::ExpectedAccepted { .. } => {
                self.accepted = true;
                return self.reply(Ok(()));
            }
            Output::ExpectedRejected(rejection) => return self.reply(Err(Error::Rejected(rejection))),
            // The status is published after all outputs are executed.
            Output::Changed(_) => return,
        };
        if let Some(Err(err)) = sent {
            tracing::warn!(error = chain(&err), "dropping the connection to membershipd");
            self.attachment = None;
        }
    }

    fn reply(&mut self, reply: Result<(), Error>) {
        if let Some(pending_reply) = self.pending_reply.take() {
            let _ = pending_reply.send(reply);
        }
    }

    /// Persists the tracked expected votes. A failure matters only after a restart, so it is only logged.
    async fn store_tracked(&mut self, votes: u32) {
        self.tracked = Some(votes);
        let file = self.tracking_file.clone();
        let stored = tokio::task::spawn_blocking(move || file.store(votes)).await;
        if let Ok(Err(err)) = stored {
            tracing::error!(error = chain(&err), votes, "cannot persist the tracked expected votes");
        }
    }

    /// Removes the tracked expected votes, which belong to the previous cluster.
    fn clear_tracked(&mut self) {
        self.tracked = None;
        if let Err(err) = self.tracking_file.forget() {
            tracing::warn!(
                error = chain(&err),
                "cannot remove the tracked expected votes of the previous cluster"
            );
        }
    }

    async fn publish(&mut self, health: &Health) {
        let count = self.engine.as_ref().map(Votequorum::status);
        let mut status =
            self.status_builder.status(&self.role, &self.ring, count.as_ref(), SystemTime::now());
        status.device = device_status(&self.role, self.device.as_ref(), count.as_ref());
        if let Some(standby) = self.device.as_ref().and_then(Device::standby_reason)
            && status.ring_present
            && !status.quorate
        {
            status.reason = format!("{}; {standby}", status.reason);
        }
        status.expected_override =
            Overridden::follow(&mut self.overridden, &status, self.role.expected_votes());
        self.override_file.store(&self.role, self.overridden.as_ref());
        let before = self.published.current();
        self.metrics.copy(&before, &status);
        if before.quorate && !status.quorate {
            tracing::warn!(reason = status.reason, "quorum lost");
        } else if before.reason != status.reason && !status.quorate {
            tracing::info!(reason = status.reason, "not quorate");
        }
        let serving = status.ring_present;
        self.published.publish(status);
        if serving != self.serving {
            self.serving = serving;
            health.set(SERVICE_NAME, serving).await;
        }
    }
}

/// See [`Device::next_event`]. Pending forever without a QDevice.
async fn device_event(device: &mut Option<Device>) -> Option<Event> {
    match device {
        Some(device) => device.next_event().await,
        None => future::pending().await,
    }
}

/// Reads corosync.conf on a blocking thread.
async fn reload_role(daemon: &Daemon) -> Result<Role, Error> {
    let daemon = daemon.clone();
    let read = tokio::task::spawn_blocking(move || config::reload(&daemon));
    Ok(read.await.map_err(|_| Error::Stopping)??)
}

fn engine_of(role: &Role, tracked: Option<u32>) -> Option<Votequorum> {
    role.membership().map(|cluster| Votequorum::new(cluster.me, cluster.quorum_config(), tracked))
}
