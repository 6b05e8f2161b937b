//! The ring's thread: one task that owns the stack and the socket, and waits for nobody.
//!
//! It runs on a thread and a runtime of its own, so that neither a busy RPC nor a slow client ever delays the token. Only
//! the streams of the groups' socket share it: for them a second thread would double the wake-ups of every message.
//!
//! Each turn takes what is waiting (datagrams, a deadline, commands, messages), feeds it to the stack and carries out the
//! outputs. Clients receive one batch per turn; one that does not read loses its stream, not the ring its pace.

use std::{
    io,
    path::PathBuf,
    sync::Arc,
    time::{Duration, Instant},
};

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
    clients::Clients,
    config::RingConfig,
    error::Error,
    handle::{COMMANDS_MAX, Command, MULTICASTS_MAX, Multicast, RingHandle},
    ring_id_file::RingIdWriter,
    transport::Transport,
    view::{ConfigurationEvent, RingSnapshot, RingView},
};

/// Datagrams taken in one turn before the deadline and the clients are looked at again.
const DATAGRAMS_PER_TURN: usize = 256;
/// Turns in which only datagrams are taken before all else gets one: what waits at the socket may tell that the token is not
/// lost, but a flood must not hold up timers and callers.
const DATAGRAM_TURNS_MAX: u32 = 16;
/// Tasks that run before the sockets are looked at again: the token is not to wait behind busy streams.
const TASKS_PER_LOOK: u32 = 12;
/// Between two attempts to bring up a ring that failed.
const RING_RETRY: Duration = Duration::from_secs(5);
/// Between two snapshots for the metrics.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(1);
/// Real-time priority (SCHED_RR, 1 to 99) of the ring's thread: before everything ordinary, behind the kernel's own threads
/// at 50, which bring the packets.
const RING_PRIORITY: u8 = 10;
/// Nice value 0 on the scale of `thread_priority`, whose minimum is nice value 19.
const NORMAL_PRIORITY: u8 = 47;
/// Configurations that a watcher may lag behind.
const CONFIGURATIONS_KEPT: usize = 256;

/// Starts the ring's thread. The ring itself comes up with [`RingHandle::configure`]. `bind` makes the server that runs on it, too.
///
/// # Errors
/// [`Error::Thread`] if the operating system refuses a thread; [`Error::GroupsSocket`].
pub fn start(
    state_dir: PathBuf,
    bind: impl FnOnce(RingHandle) -> Result<BoundServer, ListenError>,
) -> Result<(RingHandle, std::thread::JoinHandle<()>), Error> {
    let (commands, command_queue) = mpsc::channel(COMMANDS_MAX);
    let (multicasts, multicast_queue) = mpsc::channel(MULTICASTS_MAX);
    let (view, view_receiver) = watch::channel(RingView::default());
    let (configurations, _) = broadcast::channel(CONFIGURATIONS_KEPT);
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
        .event_interval(TASKS_PER_LOOK)
        .enable_all()
        .build()
        .map_err(Error::Thread)?;
    let bound = {
        let _in_it = runtime.enter();
        bind(handle.clone())
    };
    let server = match bound {
        Ok(server) => server,
        Err(error) => {
            runtime.shutdown_background();
            return Err(Error::GroupsSocket(error));
        }
    };
    let thread = std::thread::Builder::new()
        .name("ring".to_owned())
        .spawn(move || {
            lock_memory();
            let driver = Driver {
                state_dir,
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
                in_real_time: false,
            };
            runtime.block_on(run_with(driver, server));
        })
        .map_err(Error::Thread)?;
    Ok((handle, thread))
}

/// Serves until the ring has stopped and its streams have said so.
async fn run_with(driver: Driver, server: BoundServer) {
    let stopped = CancellationToken::new();
    let serving = tokio::spawn(server.serve(stopped.clone()));
    // As a task it has its turn among those of the streams, and not after them.
    let ended = tokio::spawn(driver.run()).await;
    stopped.cancel();
    if let Ok(Err(error)) = serving.await {
        tracing::error!(error = quorate_daemon::telemetry::chain(&error), "the process group socket failed");
    }
    if let Err(Ok(panic)) = ended.map_err(tokio::task::JoinError::try_into_panic) {
        std::panic::resume_unwind(panic);
    }
}

/// Lets this thread, the ring's, run before all ordinary ones, or like any other again. Needs CAP_SYS_NICE or
/// `ulimit -r`; without it the ring works as well, only less predictably. As corosync does, which takes the highest
/// priority there is.
fn schedule(real_time: bool) {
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

/// Memory that is never paged out keeps the token going under memory pressure; where that is permitted.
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

/// Tells the rest of the daemon about configurations, and what the ring wants of it.
pub(crate) struct Publisher {
    view: watch::Sender<RingView>,
    configurations: broadcast::Sender<ConfigurationEvent>,
    reload_wanted: Arc<Notify>,
}

impl Publisher {
    /// Publishes a change; the view is changed first, so that whoever sees the event sees its view.
    pub(crate) fn publish(&self, event: ConfigurationEvent) {
        self.view.send_modify(|view| match &event {
            ConfigurationEvent::Transitional { .. } => view.synchronised = false,
            ConfigurationEvent::Regular { ring, members, .. } => {
                *view = RingView { up: true, ring: *ring, members: members.clone(), synchronised: false };
            }
            ConfigurationEvent::Synchronised { .. } => view.synchronised = true,
            ConfigurationEvent::Down => *view = RingView { ring: view.ring, ..RingView::default() },
        });
        // Nobody watching is no error.
        let _ = self.configurations.send(event);
    }

    /// Another member wants all nodes to read corosync.conf again. The ring's thread reads no such file.
    pub(crate) fn want_reload(&self) {
        self.reload_wanted.notify_one();
    }

    fn view(&self) -> RingView {
        self.view.borrow().clone()
    }
}

struct Driver {
    state_dir: PathBuf,
    commands: mpsc::Receiver<Command>,
    multicasts: mpsc::Receiver<Multicast>,
    /// The rest of a request that the ring had no room for.
    unsent: Option<Multicast>,
    /// How many turns in a row were for datagrams.
    datagram_turns: u32,
    publisher: Publisher,
    snapshots: watch::Sender<Option<Arc<RingSnapshot>>>,
    snapshot_due: Instant,
    clients: Clients,
    ring: Option<ActiveRing>,
    /// Why there is no ring; says nothing while there is one.
    down_reason: String,
    /// A ring that failed, and comes up again when the cause is gone.
    failed: Option<Failed>,
    /// How this thread was asked to be scheduled.
    in_real_time: bool,
}

/// A ring that could not go on.
struct Failed {
    config: Arc<RingConfig>,
    retry: Instant,
}

/// Why a node without corosync.conf has no ring.
const NO_CLUSTER: &str = "it is not part of a cluster";

/// What ended a wait.
enum Turn {
    Command(Option<Command>),
    Multicast(Option<Multicast>),
    Datagrams,
    Deadline,
    /// The write of the ring id file has ended.
    Stored,
    Retry,
    /// Nobody waited behind the datagrams.
    Nothing,
}

impl Driver {
    async fn run(mut self) {
        loop {
            let turn = self.wait().await;
            let now = Instant::now();
            match turn {
                Turn::Command(None | Some(Command::Stop)) => break,
                Turn::Command(Some(command)) => self.handle_command(now, command),
                Turn::Multicast(Some(multicast)) => self.handle_multicasts(now, multicast),
                Turn::Multicast(None) | Turn::Nothing => {}
                Turn::Datagrams => {
                    if let Some(ring) = &mut self.ring {
                        ring.receive(now, DATAGRAMS_PER_TURN, &mut self.clients, &self.publisher);
                    }
                }
                Turn::Deadline => {
                    if let Some(ring) = &mut self.ring {
                        ring.handle_deadline(now, &mut self.clients, &self.publisher);
                    }
                }
                Turn::Stored => {
                    if let Some(ring) = &mut self.ring {
                        ring.handle_stored(now, &mut self.clients, &self.publisher);
                    }
                }
                Turn::Retry => self.retry(now),
            }
            self.finish_turn();
            self.publish_snapshot(now);
        }
        self.take_down("the daemon is stopping");
    }

    async fn wait(&mut self) -> Turn {
        let deadline = self.ring.as_ref().and_then(ActiveRing::next_deadline);
        let sending = self.takes_messages();
        let retry = self.failed.as_ref().map(|failed| failed.retry);
        let transport = self.ring.as_ref().map(ActiveRing::transport);
        let writer = self.ring.as_ref().map(ActiveRing::ring_id_writer);
        let flooded = self.datagram_turns >= DATAGRAM_TURNS_MAX;
        let turn = tokio::select! {
            biased;
            () = readable(transport), if !flooded => Turn::Datagrams,
            () = stored(writer) => Turn::Stored,
            () = until(deadline) => Turn::Deadline,
            () = until(retry) => Turn::Retry,
            command = self.commands.recv() => Turn::Command(command),
            Some(multicast) = next(&mut self.unsent, &mut self.multicasts), if sending => Turn::Multicast(Some(multicast)),
            () = std::future::ready(()), if flooded => Turn::Nothing,
        };
        self.datagram_turns = if matches!(turn, Turn::Datagrams) { self.datagram_turns + 1 } else { 0 };
        turn
    }

    fn handle_command(&mut self, now: Instant, command: Command) {
        match command {
            Command::Configure { config, answer } => {
                let result = self.configure(now, config.map(|config| *config));
                let _ = answer.send(result);
            }
            Command::StandBy { reason } => {
                if self.ring.is_none() {
                    self.clients.ring_down(&reason);
                    self.down_reason = reason;
                }
            }
            Command::ConfigureInPlace { config, answer } => {
                let _ = answer.send(self.configure_in_place(now, *config));
            }
            Command::Snapshot { answer } => {
                let _ = answer.send(self.snapshot(now));
            }
            Command::Groups { answer } => {
                let _ = answer.send(self.ring.as_ref().map(ActiveRing::groups).cloned().unwrap_or_default());
            }
            Command::LeaveRing { answer } => {
                self.take_down("it has left the ring");
                let _ = answer.send(());
            }
            Command::Join { group, pid, delivery, events, answer } => {
                let result = if self.ring.is_some() {
                    let client = self.clients.add_member(events);
                    self.feed(now, Input::GroupJoin { client, pid, group, delivery });
                    Ok(client)
                } else {
                    Err(Error::NoRing(self.down_reason.clone().into()))
                };
                let _ = answer.send(result);
            }
            Command::Confirm { client, question } => {
                self.feed(now, Input::GroupConfirm { client, question });
            }
            Command::LeaveGroup { client, reason } => {
                self.clients.remove_member(client);
                self.feed(now, Input::GroupLeave { client, reason });
            }
            Command::Attach { service, events, answer } => {
                let attachment = self.clients.attach(service, events);
                match self.ring {
                    Some(_) => self.feed(now, Input::ServiceAttach { service }),
                    None => self.clients.ring_down_to(service, &self.down_reason),
                }
                let _ = answer.send(attachment);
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

    /// Gives the ring an input; without a ring there is nothing to do.
    fn feed(&mut self, now: Instant, input: Input) {
        if let Some(ring) = &mut self.ring {
            ring.feed(now, input, &mut self.clients, &self.publisher);
        }
    }

    /// All that waits goes into the ring's queue at once, so that it leaves with one visit of the token.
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

    /// Brings the ring to `config`. On an error the ring is as it was before; one that had to go for the new one is
    /// tried again.
    fn configure(&mut self, now: Instant, config: Option<RingConfig>) -> Result<Vec<String>, Error> {
        let Some(config) = config else {
            self.take_down(NO_CLUSTER);
            return Ok(Vec::new());
        };
        if std::mem::replace(&mut self.in_real_time, config.real_time) != config.real_time {
            schedule(config.real_time);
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
            self.try_again(now, config, error);
        }
        brought_up.map(|()| Vec::new())
    }

    /// Does what can be done while the ring runs, or nothing: another member asks for it, and must not be able to take
    /// this node out of its ring.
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

    /// Tries to bring up a ring that failed; while it cannot, nothing is sent, so that the others are not disturbed.
    fn retry(&mut self, now: Instant) {
        let Some(Failed { config, .. }) = self.failed.take() else { return };
        match self.bring_up(now, Arc::clone(&config)) {
            Ok(()) => tracing::info!("retrying to bring up the ring"),
            Err(error) => self.try_again(now, config, &error),
        }
    }

    fn try_again(&mut self, now: Instant, config: Arc<RingConfig>, error: &Error) {
        let why = quorate_daemon::telemetry::chain(error);
        tracing::warn!(error = why, again_in = ?RING_RETRY, "cannot bring up the ring");
        self.down_reason = format!("{why}; retrying every {} s", RING_RETRY.as_secs());
        self.failed = Some(Failed { config, retry: now + RING_RETRY });
    }

    /// A ring that cannot store its id, or was told to die, does not go on.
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
            // A node that was told to leave stays away; a disk may have room again.
            if let (Some(config), Error::RingId { .. }) = (config, &failure) {
                self.try_again(Instant::now(), config, &failure);
            }
        }
    }

    /// For the metrics; an idle ring still turns several times a second.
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

/// What is left of a request goes before the next one.
async fn next(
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

async fn until(deadline: Option<Instant>) {
    match deadline {
        // The runtime's clock has a grain of a millisecond and would round what is due up to the next one.
        Some(deadline) if deadline <= Instant::now() => {}
        Some(deadline) => tokio::time::sleep_until(deadline.into()).await,
        None => std::future::pending().await,
    }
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
