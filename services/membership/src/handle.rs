//! The async handle to the ring's thread. It hides the channels.
//!
//! The thread has two bounded input queues. Commands are always read. Multicasts are read only
//! while the ring's send queue has room, so a fast sender gets backpressure on its own stream.

use std::{collections::VecDeque, sync::Arc};

use bytes::Bytes;
use membership_core::{
    cpg::{GroupName, ProcessTable},
    srp::Guarantee,
    stack::{ClientId, LeaveReason},
};
use quorate_types::RingId;
use tokio::sync::{Notify, broadcast, mpsc, oneshot, watch};

use crate::{
    config::RingConfig,
    error::Error,
    view::{ConfigurationEvent, RingSnapshot, RingView},
};

/// Capacity of the command queue. Each RPC in progress uses one slot, so hundreds mean a stuck ring, not load.
pub(crate) const COMMANDS_MAX: usize = 256;
/// Capacity of the multicast queue in batches, shared by all group members.
pub(crate) const MULTICASTS_MAX: usize = 64;
/// Maximum number of event batches queued for a slow reader before its stream is closed.
pub(crate) const EVENT_BATCHES_MAX: usize = 4096;

/// The event stream of a group member or an attached engine: batches, then at most one error.
pub(crate) type Events<T> = mpsc::Receiver<Result<Vec<T>, Error>>;
pub(crate) type EventSender<T> = mpsc::Sender<Result<Vec<T>, Error>>;

/// A request to the ring's thread.
#[derive(Debug)]
pub(crate) enum Command {
    Configure {
        config: Option<Box<RingConfig>>,
        responder: oneshot::Sender<Result<Vec<String>, Error>>,
    },
    /// There is no ring, for this reason.
    StandBy {
        reason: String,
    },
    ConfigureInPlace {
        config: Box<RingConfig>,
        responder: oneshot::Sender<Result<bool, Error>>,
    },
    Snapshot {
        responder: oneshot::Sender<RingSnapshot>,
    },
    Groups {
        responder: oneshot::Sender<ProcessTable>,
    },
    Join {
        group: GroupName,
        pid: u32,
        delivery: Guarantee,
        events: EventSender<membership_core::stack::GroupEvent>,
        responder: oneshot::Sender<Result<ClientId, Error>>,
    },
    Confirm {
        client: ClientId,
        request: u64,
    },
    LeaveGroup {
        client: ClientId,
        reason: LeaveReason,
    },
    Attach {
        service: u16,
        events: EventSender<ServiceEvent>,
        responder: oneshot::Sender<u64>,
    },
    Detach {
        service: u16,
        attachment: u64,
    },
    SyncMessages {
        service: u16,
        attachment: u64,
        ring: RingId,
        messages: Vec<Bytes>,
    },
    ServiceMulticast {
        service: u16,
        attachment: u64,
        message: Bytes,
    },
    LeaveRing {
        responder: oneshot::Sender<()>,
    },
    Stop,
}

/// An event for an attached engine: one from the stack, the absence of a ring, or a configuration reload that another
/// member requested.
#[derive(Debug)]
pub(crate) enum ServiceEvent {
    Stack(membership_core::stack::ServiceEvent),
    /// With the reason.
    RingDown(String),
    ConfigurationReloaded {
        config_version: u64,
    },
}

/// Messages of one group member, in order.
#[derive(Debug)]
pub(crate) struct Multicast {
    pub(crate) client: ClientId,
    pub(crate) payloads: VecDeque<Bytes>,
    /// Hints need no ordering. They are still subject to backpressure, because the ring may not support hints.
    pub(crate) are_hints: bool,
}

/// The daemon's interface to the ring. Cheap to clone.
#[derive(Debug, Clone)]
pub struct RingHandle {
    pub(crate) commands: mpsc::Sender<Command>,
    pub(crate) multicasts: mpsc::Sender<Multicast>,
    pub(crate) view: watch::Receiver<RingView>,
    pub(crate) configurations: broadcast::Sender<ConfigurationEvent>,
    pub(crate) published: watch::Receiver<Option<Arc<RingSnapshot>>>,
    pub(crate) reload_wanted: Arc<Notify>,
}

impl RingHandle {
    async fn request<T>(&self, command: impl FnOnce(oneshot::Sender<T>) -> Command) -> Result<T, Error> {
        let (responder, response) = oneshot::channel();
        self.commands.send(command(responder)).await.map_err(|_| Error::Stopped)?;
        response.await.map_err(|_| Error::Stopped)
    }

    async fn send(&self, command: Command) {
        // A stopped ring has already dropped all its clients.
        let _ = self.commands.send(command).await;
    }

    /// Starts, stops (`None`) or reconfigures the ring. Returns the settings that need a restart.
    ///
    /// # Errors
    /// [`Error::Bind`], [`Error::RingId`], [`Error::Stopped`].
    pub async fn configure(&self, config: Option<RingConfig>) -> Result<Vec<String>, Error> {
        self.request(|responder| Command::Configure { config: config.map(Box::new), responder }).await?
    }

    /// Sets the reason that is reported while there is no ring.
    pub(crate) async fn stand_by(&self, reason: String) {
        self.send(Command::StandBy { reason }).await;
    }

    /// Applies settings that need neither new sockets nor another identity to a running ring, and notifies attached
    /// engines. Returns false, and changes nothing, if there is no such ring.
    ///
    /// # Errors
    /// [`Error::Links`], [`Error::Crypto`], [`Error::Stopped`].
    pub(crate) async fn configure_in_place(&self, config: RingConfig) -> Result<bool, Error> {
        self.request(|responder| Command::ConfigureInPlace { config: Box::new(config), responder }).await?
    }

    /// Waits until a member requests that all nodes reload corosync.conf. Pending requests are coalesced.
    pub(crate) async fn reload_wanted(&self) {
        self.reload_wanted.notified().await;
    }

    /// The ring's complete state.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn snapshot(&self) -> Result<RingSnapshot, Error> {
        self.request(|responder| Command::Snapshot { responder }).await
    }

    /// The members of each process group; empty without a ring.
    pub(crate) async fn groups(&self) -> Result<ProcessTable, Error> {
        self.request(|responder| Command::Groups { responder }).await
    }

    /// The current configuration, and a stream of all later ones.
    #[must_use]
    pub fn configurations(&self) -> (RingView, broadcast::Receiver<ConfigurationEvent>) {
        let receiver = self.configurations.subscribe();
        (self.view.borrow().clone(), receiver)
    }

    /// A receiver that sees every change of the ring's view.
    #[must_use]
    pub fn view(&self) -> watch::Receiver<RingView> {
        self.view.clone()
    }

    /// A snapshot that is at most about a second old while the ring runs.
    #[must_use]
    pub fn published(&self) -> watch::Receiver<Option<Arc<RingSnapshot>>> {
        self.published.clone()
    }

    pub(crate) async fn join(
        &self,
        group: GroupName,
        pid: u32,
        delivery: Guarantee,
    ) -> Result<(ClientId, Events<membership_core::stack::GroupEvent>), Error> {
        let (events, receiver) = mpsc::channel(EVENT_BATCHES_MAX);
        let client =
            self.request(|responder| Command::Join { group, pid, delivery, events, responder }).await??;
        Ok((client, receiver))
    }

    pub(crate) async fn multicast(&self, multicast: Multicast) -> Result<(), Error> {
        self.multicasts.send(multicast).await.map_err(|_| Error::Stopped)
    }

    /// Requests confirmation that the ring is intact. The client receives the result as an event.
    pub(crate) async fn confirm(&self, client: ClientId, request: u64) {
        self.send(Command::Confirm { client, request }).await;
    }

    pub(crate) async fn leave_group(&self, client: ClientId, reason: LeaveReason) {
        self.send(Command::LeaveGroup { client, reason }).await;
    }

    pub(crate) async fn attach(&self, service: u16) -> Result<(u64, Events<ServiceEvent>), Error> {
        let (events, receiver) = mpsc::channel(EVENT_BATCHES_MAX);
        let attachment = self.request(|responder| Command::Attach { service, events, responder }).await?;
        Ok((attachment, receiver))
    }

    pub(crate) async fn detach(&self, service: u16, attachment: u64) {
        self.send(Command::Detach { service, attachment }).await;
    }

    pub(crate) async fn sync_messages(
        &self,
        service: u16,
        attachment: u64,
        ring: RingId,
        messages: Vec<Bytes>,
    ) {
        self.send(Command::SyncMessages { service, attachment, ring, messages }).await;
    }

    pub(crate) async fn service_multicast(&self, service: u16, attachment: u64, message: Bytes) {
        self.send(Command::ServiceMulticast { service, attachment, message }).await;
    }

    /// Leaves the ring with a leave message, so that the others need not wait.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn leave_ring(&self) -> Result<(), Error> {
        self.request(|responder| Command::LeaveRing { responder }).await
    }

    /// Leaves the ring and stops its thread.
    pub async fn stop(&self) {
        self.send(Command::Stop).await;
    }
}
