//! The ring thread: a non-blocking event loop that owns the protocol stack and the sockets.
//!
//! It has a dedicated thread and runtime, so that neither a busy RPC nor a slow client delays the token. Only the streams of the
//! process group socket share it, because a second thread would double the wake-ups per message.
//!
//! Each turn of the loop feeds pending input (datagrams, a deadline, commands, messages) to the stack and executes the outputs.
//! Clients receive one batch per turn. A client that stops reading is disconnected, so it cannot slow the ring.

use std::{
    io,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

use membership_core::srp::ConfigurationChange::{Regular, Transitional};
use membership_core::stack::{Input, LeaveReason};
use nix::sys::resource::Resource;
use quorate_daemon::{listen::ListenError, server::BoundServer};
use thread_priority::{
    NormalThreadSchedulePolicy, RealtimeThreadSchedulePolicy, ThreadPriority, ThreadPriorityValue,
    ThreadSchedulePolicy, set_thread_priority_and_policy, thread_native_id,
};
use tokio::sync::{Notify, broadcast, mpsc, watch};
use tokio_util::sync::CancellationToken;

use crate::{
    active::ActiveRing,
    alarm::Alarm,
    clients::Clients,
    config::RingConfig,
    error::Error,
    handle::{COMMANDS_MAX, Command, MULTICASTS_MAX, Multicast, RingHandle},
    ring_id_file::RingIdWriter,
    transport::Transport,
    view::{ConfigurationEvent, RingSnapshot, RingView},
};

/// Maximum datagrams per turn of the event loop.
const DATAGRAMS_PER_TURN: usize = 256;
/// Maximum consecutive turns for datagrams. They have priority because a queued one may prevent a token timeout, but a flood must
/// not starve timers and callers.
const DATAGRAM_TURNS_MAX: u32 = 16;
/// Number of task polls between two I/O polls. It is low so that busy streams do not delay the token.
const IO_POLL_INTERVAL: u32 = 12;
/// Interval between attempts to restart a failed ring.
const RING_RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Interval between snapshots for the metrics.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(1);
/// Real-time priority (SCHED_RR, 1 to 99) of the ring thread: above all normal threads, and below the kernel threads at 50 that
/// deliver the packets.
const RING_PRIORITY: u8 = 10;
/// Nice value 0 on the scale of `thread_priority`, whose minimum is nice value 19.
const NORMAL_PRIORITY: u8 = 47;
/// Capacity of the channel for configuration events, and thus a subscriber's maximum lag.
const CONFIGURATION_EVENTS_MAX: usize = 256;

/// Starts the ring thread. [`RingHandle::configure`] starts the ring itself. `bind` creates the server that shares the thread.
///
/// # Errors
/// [`Error::Thread`] if the thread, its runtime or its timer cannot be created; [`Error::GroupsSocket`].
pub fn start(
    state_dir: PathBuf,
    bind: impl FnOnce(RingHandle) -> Result<BoundServer, ListenError>,
) -> Result<(RingHandle, std::thread::JoinHandle<()>), Error> {
    let (commands, command_queue) = mpsc::channel(COMMANDS_MAX);
    let (multicasts, multicast_queue) = mpsc::channel(MULTICASTS_MAX);
    let (view, view_receiver) = watch::channel(RingView::default());
    let (configurations, _) = broadcast::channel(CONFIGURATION_EVENTS_MAX);
    let (snapshots, published) = watch::channel(None);
    let reload_wanted = Arc::new(Notify::new());
    let handle = RingHandle {
        commands,
        multicasts,
        view: view_receiver,
        configurations: configurations.clone(),
        published,
        reload_wanted: Arc::clone(&reload_wanted),
    };
    let runtime = tokio::runtime::Builder::new_current_thread()
        .event_interval(IO_POLL_INTERVAL)
        .enable_all()
        .build()
        .map_err(Error::Thread)?;
    let bound = {
        let _runtime_guard = runtime.enter();
        let server = bind(handle.clone()).map_err(Error::GroupsSocket);
        server.and_then(|server| Ok((server, Alarm::new().map_err(Error::Thread)?)))
    };
    let (server, alarm) = match bound {
        Ok(bound) => bound,
        Err(error) => {
            runtime.shutdown_background();
            return Err(error);
        }
    };
    let thread = std::thread::Builder::new()
        .name("ring".to_owned())
        .spawn(move || {
            lock_memory();
            let driver = Driver {
                state_dir,
                alarm,
                commands: command_queue,
                multicasts: multicast_queue,
                unsent: None,
                datagram_turns: 0,
                publisher: Publisher { view, configurations, reload_wanted },
                snapshots,
                snapshot_due: Instant::now(),
                clients: Clients::default(),
                ring: None,
                down_reason: NO_CLUSTER.to_owned(),
                failed: None,
                is_real_time: false,
            };
            runtime.block_on(run_with(driver, server));
        })
        .map_err(Error::Thread)?;
    Ok((handle, thread))
}

/// Serves until the ring has stopped and the streams have reported that to their clients.
async fn run_with(driver: Driver, server: BoundServer) {
    let stopped = CancellationToken::new();
    let serving = tokio::spawn(server.serve(stopped.clone()));
    // As a spawned task, the driver is scheduled fairly with the stream tasks instead of after them.
    let ended = tokio::spawn(driver.run()).await;
    stopped.cancel();
    if let Ok(Err(error)) = serving.await {
        tracing::error!(error = quorate_daemon::telemetry::chain(&error), "the process group socket failed");
    }
    if let Err(Ok(panic)) = ended.map_err(tokio::task::JoinError::try_into_panic) {
        std::panic::resume_unwind(panic);
    }
}

/// Switches the calling thread to real-time or normal scheduling. Real time needs CAP_SYS_NICE or `ulimit -r`; without it, the
/// ring works with less predictable latency. corosync does the same, at the maximum priority.
fn set_scheduling(real_time: bool) {
    let (policy, priority) = scheduling(real_time);
    match set_thread_priority_and_policy(thread_native_id(), priority, policy) {
        Ok(()) => tracing::info!(real_time, "set the ring thread's scheduling policy"),
        Err(error) => tracing::info!(%error, "the ring thread runs at normal priority"),
    }
}

fn scheduling(real_time: bool) -> (ThreadSchedulePolicy, ThreadPriority) {
    let (policy, priority) = if real_time {
        (ThreadSchedulePolicy::Realtime(RealtimeThreadSchedulePolicy::RoundRobin), RING_PRIORITY)
    } else {
        (ThreadSchedulePolicy::Normal(NormalThreadSchedulePolicy::Other), NORMAL_PRIORITY)
    };
    let priority = ThreadPriorityValue::try_from(priority).expect("priorities go up to 99");
    (policy, ThreadPriority::Crossplatform(priority))
}

/// Locks the process's memory if permitted, so that paging does not delay the token.
fn lock_memory() {
    let unlimited = nix::sys::resource::getrlimit(Resource::RLIMIT_MEMLOCK)
        .is_ok_and(|(soft, _)| soft == nix::sys::resource::RLIM_INFINITY);
    if unlimited {
        use nix::sys::mman::{MlockAllFlags, mlockall};
        match mlockall(MlockAllFlags::MCL_CURRENT) {
            Ok(()) => tracing::info!("memory is locked"),
            Err(error) => tracing::info!(%error, "memory is not locked"),
        }
    }
}

/// Publishes configuration changes and reload requests to the rest of the daemon.
pub(crate) struct Publisher {
    view: watch::Sender<RingView>,
    configurations: broadcast::Sender<ConfigurationEvent>,
    reload_wanted: Arc<Notify>,
}

impl Publisher {
    /// Publishes a change. The view is updated first, so a subscriber never sees an event before its view.
    pub(crate) fn publish(&self, event: ConfigurationEvent) {
        self.view.send_modify(|view| match &event {
            ConfigurationEvent::Changed(Transitional { .. }) => view.synchronised = false,
            ConfigurationEvent::Changed(Regular { ring, members, .. }) => {
                *view = RingView { up: true, ring: *ring, members: members.clone(), synchronised: false };
            }
            ConfigurationEvent::Synchronised { .. } => view.synchronised = true,
            ConfigurationEvent::Down => *view = RingView { ring: view.ring, ..RingView::default() },
        });
        // Sending fails only if there are no subscribers.
        let _ = self.configurations.send(event);
    }

    /// Forwards another member's request to reload corosync.conf. The ring thread does not read that file itself.
    pub(crate) fn want_reload(&self) {
        self.reload_wanted.notify_one();
    }

    fn view(&self) -> RingView {
        self.view.borrow().clone()
    }
}

struct Driver {
    state_dir: PathBuf,
    alarm: Alarm,
    commands: mpsc::Receiver<Command>,
    multicasts: mpsc::Receiver<Multicast>,
    /// The remainder of a request that did not fit into the ring's send queue.
    unsent: Option<Multicast>,
    /// Number of consecutive turns that handled datagrams.
    datagram_turns: u32,
    publisher: Publisher,
    snapshots: watch::Sender<Option<Arc<RingSnapshot>>>,
    snapshot_due: Instant,
    clients: Clients,
    ring: Option<ActiveRing>,
    /// Why the ring is down; meaningless while it is up.
    down_reason: String,
    /// Set while a failed ring awaits its next restart attempt.
    failed: Option<FailedRing>,
    /// Whether real-time scheduling was requested for this thread.
    is_real_time: bool,
}

/// A failed ring's configuration, and the time of the next restart attempt.
struct FailedRing {
    config: Arc<RingConfig>,
    retry: Instant,
}

/// Why a node without corosync.conf has no ring.
const NO_CLUSTER: &str = "it is not part of a cluster";

/// An event that wakes the loop.
enum Event {
    Command(Option<Command>),
    Multicast(Option<Multicast>),
    Datagrams,
    /// A timer of the ring is due or, if the ring has failed, its restart.
    Deadline,
    /// The write of the ring id file has ended.
    Stored,
    /// No other event was pending after [`DATAGRAM_TURNS_MAX`] turns for datagrams.
    Idle,
}

impl Driver {
    async fn run(mut self) {
        loop {
            let event = self.wait().await;
            let now = Instant::now();
            match event {
                Event::Command(None | Some(Command::Stop)) => break,
                Event::Command(Some(command)) => self.handle_command(now, command),
                Event::Multicast(Some(multicast)) => self.handle_multicasts(now, multicast),
                Event::Multicast(None) | Event::Idle => {}
                Event::Datagrams => {
                    if let Some(ring) = &mut self.ring {
                        ring.receive(now, DATAGRAMS_PER_TURN, &mut self.clients, &self.publisher);
                    }
                }
                Event::Deadline => match &mut self.ring {
                    Some(ring) => ring.handle_deadline(now, &mut self.clients, &self.publisher),
                    None => self.retry(now),
                },
                Event::Stored => {
                    if let Some(ring) = &mut self.ring {
                        ring.handle_stored(now, &mut self.clients, &self.publisher);
                    }
                }
            }
            self.finish_turn();
            self.publish_snapshot(now);
        }
        self.take_down("the daemon is stopping");
    }

    async fn wait(&mut self) -> Event {
        let retry = self.failed.as_ref().map(|failed| failed.retry);
        let deadline = self.ring.as_ref().map_or(retry, ActiveRing::next_deadline);
        let sending = self.takes_messages();
        let transport = self.ring.as_ref().map(ActiveRing::transport);
        let writer = self.ring.as_ref().map(ActiveRing::ring_id_writer);
        let flooded = self.datagram_turns >= DATAGRAM_TURNS_MAX;
        let event = tokio::select! {
            biased;
            () = readable(transport), if !flooded => Event::Datagrams,
            () = stored(writer) => Event::Stored,
            () = self.alarm.until(deadline) => Event::Deadline,
            command = self.commands.recv() => Event::Command(command),
            Some(multicast) = next_multicast(&mut self.unsent, &mut self.multicasts), if sending => Event::Multicast(Some(multicast)),
            () = std::future::ready(()), if flooded => Event::Idle,
        };
        self.datagram_turns = if matches!(event, Event::Datagrams) { self.datagram_turns + 1 } else { 0 };
        event
    }

    fn handle_command(&mut self, now: Instant, command: Command) {
        match command {
            Command::Configure { config, responder } => {
                let result = self.configure(now, config.map(|config| *config));
                let _ = responder.send(result);
            }
            Command::StandBy { reason } => {
                if self.ring.is_none() {
                    self.clients.ring_down(&reason);
                    self.down_reason = reason;
                }
            }
            Command::ConfigureInPlace { config, responder } => {
                let _ = responder.send(self.configure_in_place(now, *config));
            }
            Command::Snapshot { responder } => {
                let _ = responder.send(self.snapshot(now));
            }
            Command::Groups { responder } => {
                let _ =
                    responder.send(self.ring.as_ref().map(ActiveRing::groups).cloned().unwrap_or_default());
            }
            Command::LeaveRing { responder } => {
                self.take_down("it has left the ring");
                let _ = responder.send(());
            }
            Command::Join { group, pid, delivery, events, responder } => {
                let result = if self.ring.is_some() {
                    let client = self.clients.add_member(events);
                    self.feed(now, Input::GroupJoin { client, pid, group, delivery });
                    Ok(client)
                } else {
                    Err(Error::NoRing(self.down_reason.clone().into()))
                };
                let _ = responder.send(result);
            }
            Command::Confirm { client, request } => {
                self.feed(now, Input::GroupConfirm { client, request });
            }
            Command::LeaveGroup { client, reason } => {
                self.clients.remove_member(client);
                self.feed(now, Input::GroupLeave { client, reason });
            }
            Command::Attach { service, events, responder } => {
                let attachment = self.clients.attach(service, events);
                match self.ring {
                    Some(_) => self.feed(now, Input::ServiceAttach { service }),
                    None => self.clients.ring_down_to(service, &self.down_reason),
                }
                let _ = responder.send(attachment);
            }
            Command::Detach { service, attachment } => {
                if self.clients.detach(service, attachment) {
                    self.feed(now, Input::ServiceDetach { service });
                }
            }
            Command::SyncMessages { service, attachment, ring, messages } => {
                if self.clients.is_attached(service, attachment) {
                    self.feed(now, Input::SyncMessages { service, ring, messages });
                }
            }
            Command::ServiceMulticast { service, attachment, message } => {
                if self.clients.is_attached(service, attachment) {
                    self.feed(now, Input::ServiceMulticast { service, message });
                }
            }
            Command::Stop => unreachable!("the loop ends on Stop before it comes here"),
        }
    }

    /// Feeds an input to the ring, or drops it if the ring is down.
    fn feed(&mut self, now: Instant, input: Input) {
        if let Some(ring) = &mut self.ring {
            ring.feed(now, input, &mut self.clients, &self.publisher);
        }
    }

    /// Queues all pending multicasts together, so that they are sent in one token visit.
    fn handle_multicasts(&mut self, now: Instant, first: Multicast) {
        self.handle_multicast(now, first);
        while self.takes_messages()
            && let Ok(multicast) = self.multicasts.try_recv()
        {
            self.handle_multicast(now, multicast);
        }
    }

    fn handle_multicast(&mut self, now: Instant, multicast: Multicast) {
        let Multicast { client, mut payloads, are_hints } = multicast;
        while self.clients.is_member(client) {
            if !self.takes_messages() {
                self.unsent = Some(Multicast { client, payloads, are_hints });
                return;
            }
            let Some(payload) = payloads.pop_front() else { return };
            let input = match are_hints {
                true => Input::GroupHint { client, payload },
                false => Input::GroupMulticast { client, payload },
            };
            self.feed(now, input);
        }
    }

    fn takes_messages(&self) -> bool {
        self.ring.as_ref().is_some_and(ActiveRing::takes_messages)
    }

    /// Applies `config`. An error leaves the ring unchanged, unless it was stopped to be replaced; the start is then retried.
    fn configure(&mut self, now: Instant, config: Option<RingConfig>) -> Result<Vec<String>, Error> {
        let Some(config) = config else {
            self.take_down(NO_CLUSTER);
            return Ok(Vec::new());
        };
        if std::mem::replace(&mut self.is_real_time, config.real_time) != config.real_time {
            set_scheduling(config.real_time);
        }
        if let Some(ring) = &mut self.ring
            && ring.config().fits_in_place(&config)
        {
            return ring.reconfigure(now, config, &mut self.clients, &self.publisher);
        }
        let replaced = self.ring.is_some();
        if replaced {
            self.take_down("its identity changed");
        }
        let config = Arc::new(config);
        let brought_up = self.bring_up(now, Arc::clone(&config));
        if let Err(error) = &brought_up
            && (replaced || self.failed.is_some())
        {
            self.schedule_retry(now, config, error);
        }
        brought_up.map(|()| Vec::new())
    }

    /// Applies `config` only if that needs no ring restart, and returns whether it did. The request comes from another member,
    /// which must not be able to remove this node from the ring.
    fn configure_in_place(&mut self, now: Instant, config: RingConfig) -> Result<bool, Error> {
        let Some(ring) = &mut self.ring else { return Ok(false) };
        if !ring.config().fits_in_place(&config) {
            return Ok(false);
        }
        let config_version = config.config_version;
        ring.reconfigure(now, config, &mut self.clients, &self.publisher)?;
        ring.hurry_key_change(now);
        self.clients.configuration_reloaded(config_version);
        Ok(true)
    }

    fn bring_up(&mut self, now: Instant, config: Arc<RingConfig>) -> Result<(), Error> {
        let mut ring = ActiveRing::bring_up(now, &self.state_dir, config)?;
        ring.start(now, self.clients.attached(), &mut self.clients, &self.publisher)?;
        self.ring = Some(ring);
        self.failed = None;
        Ok(())
    }

    /// Tries to restart a failed ring. A failed attempt sends nothing, so it does not disrupt the other nodes.
    fn retry(&mut self, now: Instant) {
        let Some(FailedRing { config, .. }) = self.failed.take() else { return };
        match self.bring_up(now, Arc::clone(&config)) {
            Ok(()) => tracing::info!("retrying to bring up the ring"),
            Err(error) => self.schedule_retry(now, config, &error),
        }
    }

    fn schedule_retry(&mut self, now: Instant, config: Arc<RingConfig>, error: &Error) {
        let why = quorate_daemon::telemetry::chain(error);
        tracing::warn!(error = why, again_in = ?RING_RETRY_INTERVAL, "cannot bring up the ring");
        self.down_reason = format!("{why}; retrying every {} s", RING_RETRY_INTERVAL.as_secs());
        self.failed = Some(FailedRing { config, retry: now + RING_RETRY_INTERVAL });
    }

    /// Flushes client events, and stops the ring if it could not persist its id or received a kill request.
    fn finish_turn(&mut self) {
        self.clients.flush();
        for client in self.clients.take_lost() {
            self.feed(Instant::now(), Input::GroupLeave { client, reason: LeaveReason::ProcessDown });
        }
        if let Some(failure) = self.ring.as_mut().and_then(ActiveRing::take_failure) {
            let why = quorate_daemon::telemetry::chain(&failure);
            tracing::error!(error = why, "the ring failed");
            let config = self.ring.as_ref().map(|ring| Arc::clone(ring.config()));
            self.take_down(&why);
            // A kill request is final, but a disk error such as a full disk may be transient.
            if let (Some(config), Error::RingId { .. }) = (config, &failure) {
                self.schedule_retry(Instant::now(), config, &failure);
            }
        }
    }

    /// Publishes a snapshot for the metrics when due. It needs no timer: even an idle token rotates several times a second.
    fn publish_snapshot(&mut self, now: Instant) {
        if now >= self.snapshot_due {
            self.snapshot_due = now + SNAPSHOT_INTERVAL;
            self.snapshots.send_replace(Some(Arc::new(self.snapshot(now))));
        }
    }

    fn snapshot(&self, now: Instant) -> RingSnapshot {
        let down_reason = if self.ring.is_some() { String::new() } else { self.down_reason.clone() };
        let up = self.ring.as_ref().map(|ring| ring.snapshot(now));
        RingSnapshot { view: self.publisher.view(), up, down_reason }
    }

    fn take_down(&mut self, why: &str) {
        self.failed = None;
        self.down_reason = why.to_owned();
        if let Some(mut ring) = self.ring.take() {
            tracing::info!(why, "leaving the ring");
            ring.leave(Instant::now());
            self.clients.ring_down(why);
            self.publisher.publish(ConfigurationEvent::Down);
        }
    }
}

/// Returns the remainder of a partly sent request, or else the next request.
async fn next_multicast(
    unsent: &mut Option<Multicast>,
    multicasts: &mut mpsc::Receiver<Multicast>,
) -> Option<Multicast> {
    match unsent.take() {
        Some(rest) => Some(rest),
        None => multicasts.recv().await,
    }
}

async fn readable(transport: Option<&Transport>) {
    match transport {
        Some(transport) => {
            if let Err(error) = transport.readable().await {
                log_runtime_end(&error);
                std::future::pending::<()>().await;
            }
        }
        None => std::future::pending().await,
    }
}

async fn stored(writer: Option<&RingIdWriter>) {
    match writer {
        Some(writer) => writer.finished().await,
        None => std::future::pending().await,
    }
}

fn log_runtime_end(error: &io::Error) {
    tracing::debug!(%error, "the runtime is shutting down");
}

#[cfg(test)]
impl Publisher {
    /// A publisher without subscribers.
    pub(crate) fn detached() -> Self {
        let (view, configurations) = (watch::channel(RingView::default()).0, broadcast::channel(1).0);
        Self { view, configurations, reload_wanted: Arc::default() }
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_ring_that_leaves_real_time_has_nice_value_zero() {
        let (policy, priority) = super::scheduling(false);
        assert_eq!(priority.to_posix(policy), Ok(0));
    }
}
