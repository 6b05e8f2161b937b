//! had: the drivers of the agent, the manager and the mover, as in `services/ha/src`, and its maintenance API.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet},
    future::poll_fn,
    pin::pin,
    rc::Rc,
    task::Poll,
    time::Duration,
};

use config_store_core::RequestError;
use ha_core::{
    Agent, Edit, LocalLease, Manager, Sid,
    agent::{Output, Process, Quorum, WriteResult},
    manager::{Absent, ClusterView, Timing},
    model::Inputs,
    mover::{self, Action, Enable, Mover, Unplaced},
    shutdown::{self, EVACUATION_TIMEOUT, Evacuation, NOTICE_TIMEOUT},
    status::{Mode, agent_path},
    times,
};
use placement_core::{NodeState, Planner};
use quorate_formats::datacenter::ShutdownPolicy;
use quorate_types::NodeId;

use super::{
    guestd::STORAGE_OFFLINE,
    host::{Program, Stop},
    store::{self, Mirror},
    task::{Node, Pending, Result, index, name},
    world::World,
};
use crate::{fault::Daemon, mutation::Mutation};

/// The deadline of a call to guestd or migrationd.
const CALL_TIMEOUT: Duration = Duration::from_secs(80);
/// Time on top of the guests' shutdown timeout, as in `services/ha/src/shutdown.rs`.
const STOP_MARGIN: Duration = Duration::from_secs(40);
/// The deadline of a call to had.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// The default of `quorum.device.timeout`.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(10);
const SECOND: Duration = Duration::from_secs(1);

pub(super) fn start_daemon(node: &Node) {
    node.spawn(Program::Had, run_agent(node.clone()));
    node.spawn(Program::Had, run_manager(node.clone()));
    node.spawn(Program::Had, run_mover(node.clone()));
}

/// The inputs of a decision.
struct Snapshot {
    mirror: Rc<Mirror>,
    cluster: ClusterView,
}

impl Snapshot {
    /// `None` unless the node is quorate and in sync.
    fn of(world: &World, node: usize) -> Option<Self> {
        let (members, mirror) =
            (world.members(node).filter(|_| world.is_writable(node))?, world.hosts[node].mirror.clone());
        let inputs = Inputs { inventory: mirror.inventory.clone(), facts: world.facts.clone() };
        let quorum = quorum(world, node);
        let is_contested = world.cluster.setup().quorum.two_node && quorum == Quorum::Partial;
        Some(Self {
            mirror,
            cluster: ClusterView {
                members,
                nodes: world.names(),
                quarantined: quarantined(world, node),
                inputs,
                clock: world.unix_time(),
                absent: if is_contested { Absent::QuorateUntilReboot } else { Absent::Inquorate },
                unsynced_peer: (quorum == Quorum::UnsyncedPair).then(|| name(1 - node)),
            },
        })
    }

    fn view(&self) -> mover::View<'_> {
        let ClusterView { members, nodes, inputs, clock, .. } = &self.cluster;
        mover::View { files: &self.mirror.files, inputs, nodes, members, clock: *clock }
    }
}

/// Whether all other nodes run a replica, which is in sync if this node's is.
fn has_all_replicas(world: &World, node: usize) -> bool {
    let (cluster, own) = (&world.cluster, world.hosts[node].id);
    let is_writable = cluster.is_writable(own);
    let mut others = world.hosts.iter().map(|host| host.id).filter(|id| *id != own);
    others.all(|id| cluster.is_running(id, Daemon::Config) && (!is_writable || cluster.is_writable(id)))
}

fn quorum(world: &World, node: usize) -> Quorum {
    let (is_pair, is_synced) = (world.cluster.setup().quorum.two_node, has_all_replicas(world, node));
    match world.members(node).map(|members| members.len() == world.hosts.len()) {
        None => Quorum::None,
        Some(true) if is_pair && is_synced => Quorum::WholePair,
        Some(true) if is_pair => Quorum::UnsyncedPair,
        Some(true) if is_synced => Quorum::Other,
        Some(false) if world.mutates(Mutation::OverlookOverride) => Quorum::Partial,
        Some(false) if world.cluster.is_overridden(world.hosts[node].id) => {
            Quorum::Overridden { may_be_stale: true }
        }
        Some(_) => Quorum::Partial,
    }
}

fn quarantined(world: &World, node: usize) -> BTreeSet<String> {
    let status = world.cluster.membership_status(world.hosts[node].id);
    status
        .into_iter()
        .filter(|_| !world.mutates(Mutation::IgnoreReadmission))
        .flat_map(|status| status.ring.quarantined)
        .map(|id| name(id.get() as usize - 1))
        .collect()
}

/// `None` while membershipd does not respond.
fn timing(world: &World, node: usize) -> Option<Timing> {
    let ring = world.cluster.membership_status(world.hosts[node].id)?.ring.pace.detection_worst_case();
    let device = world
        .cluster
        .setup()
        .quorum
        .device
        .map_or(Duration::ZERO, |_| times::device_delay(DEVICE_TIMEOUT, None));
    Some(Timing { recovery: ring + device, lease: times::lease(ring, device) })
}

fn lease(node: &Node) -> Duration {
    node.with(|world| timing(world, node.index)).map_or(times::LEASE, |it| it.lease)
}

/// The deadline of a renewal, and how long it waits unsent.
fn renewal_timeouts(node: &Node) -> (Duration, Option<Duration>) {
    let (now, lease) = (node.clock(), lease(node));
    node.with(|world| {
        let left = world.hosts[node.index].boot.lease.left(now);
        let awaited = if world.mutates(Mutation::RetryRenewalEarly) { Duration::ZERO } else { left };
        let replaces = !world.mutates(Mutation::KeepUnsentRenewal);
        (times::renewal_timeout(lease, awaited), replaces.then(|| times::renewal_sync_timeout(lease, left)))
    })
}

/// A summary of the quorum, which is cheap enough for every tick.
fn votes(world: &World, node: usize) -> impl PartialEq + use<> {
    let id = world.hosts[node].id;
    let status = world.cluster.quorum(id).map(|status| (status.ring, status.quorate));
    (status, world.cluster.is_overridden(id), has_all_replicas(world, node))
}

/// A summary of the inputs of a [`Snapshot`], which is cheap enough for every tick.
fn fingerprint(world: &World, node: usize) -> impl PartialEq + use<> {
    (world.hosts[node].mirror.version, votes(world, node), world.is_writable(node), world.reported.clone())
}

/// Tracks the other members of the ring, as in `services/ha/src/cluster.rs`.
#[derive(Default)]
struct Members {
    /// When each entered the ring, and whether its replica is known to be in the group.
    known: BTreeMap<NodeId, (Duration, bool)>,
}

impl Members {
    /// Returns whether anything has changed.
    fn update(&mut self, world: &World, node: usize) -> bool {
        let id = world.hosts[node].id;
        let status = world.cluster.quorum(id).filter(|status| status.ring.is_some());
        let (is_quorate, group) = (status.is_some_and(|it| it.quorate), world.cluster.store_group(id));
        let nodes = status.map_or(&[][..], |status| &status.nodes[..]);
        let others = nodes.iter().filter(|it| it.node != id && it.state == quorum_core::NodeState::Member);
        let count = self.known.len();
        self.known.retain(|known, _| others.clone().any(|other| other.node == *known));
        let mut has_changed = self.known.len() < count;
        for other in others {
            let before = self.known.get(&other.node).copied();
            let (entered, was_synced) = before.unwrap_or((world.clock(node), false));
            let is_synced = is_quorate && group.map_or(was_synced, |group| group.contains(&other.node));
            has_changed |= self.known.insert(other.node, (entered, is_synced)) != Some((entered, is_synced));
        }
        has_changed
    }

    fn unsynced(&self) -> BTreeMap<String, Duration> {
        let unsynced = self.known.iter().filter(|(_, (_, is_synced))| !is_synced);
        unsynced.map(|(id, (entered, _))| (name(id.get() as usize - 1), *entered)).collect()
    }
}

/// The result of a task that the agent's driver has started.
#[expect(clippy::large_enum_variant, reason = "only a few exist at a time")]
enum Completion {
    Renewal(WriteResult),
    Touch(String),
    Leases(Option<BTreeSet<Sid>>),
    Command(Output, Result),
}

/// What the shutdown policy requires of the agent before its final mode.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Intent {
    leaving: bool,
    lease_min: Duration,
}

async fn run_agent(node: Node) {
    let mut agent = Agent::new(&node.name(), times::LEASE, node.host(|host| host.boot.lease.clone()));
    let is_pair = node.with(|world| world.cluster.setup().quorum.two_node);
    agent.set_peer(is_pair.then(|| name(1 - node.index)));
    agent.set_waits_for_all(is_pair);
    let (mut mirror, mut deadline) = (node.mirror(), Duration::ZERO);
    let (mut processes, mut lifetime, mut pending) = (None, None, Vec::<Pending<Completion>>::new());
    let (intents, mut intent) = (Rc::<Cell<Intent>>::default(), Intent::default());
    let policy = node.spawn(Program::Had, shutdown_policy(node.clone(), intents.clone()));
    let (mut stop_deadline, mut seen_votes, mut members) = (None, None, Members::default());
    loop {
        node.tick().await;
        let (now, latest) = (node.clock(), node.mirror());
        let mut is_due = now >= deadline
            || (!Rc::ptr_eq(&latest, &mirror) && !latest.files.is_unchanged_since(&mirror.files));
        if !Rc::ptr_eq(&latest, &mirror) {
            agent.compare_snapshots(now, &mirror.files, &latest.files);
        }
        mirror = latest;
        is_due |= seen_votes.replace(node.with(|world| votes(world, node.index))) != seen_votes;
        is_due |=
            node.with(|world| !world.mutates(Mutation::IgnoreUnsynced) && members.update(world, node.index));
        let mut outputs = Vec::new();
        pending.retain(|task| {
            let Some(Ok(completion)) = task.take() else { return true };
            match completion {
                Completion::Renewal(result) => outputs.extend(agent.handle_write_result(result)),
                Completion::Touch(text) => outputs.extend(agent.handle_touch(&text)),
                Completion::Leases(held) => outputs.extend(agent.handle_leases(held)),
                Completion::Command(output, result) => {
                    if let Output::Start(sid)
                    | Output::Stop(sid)
                    | Output::Kill(sid)
                    | Output::Migrate(sid, _) = output
                    {
                        agent.handle_command_result(sid, &output, result, 1);
                    }
                }
            }
            is_due = true;
            false
        });
        node.host(|host| {
            let guests = host
                .boot
                .guests
                .iter()
                .map(|(sid, process)| (*sid, Process { guarded: process.guard.is_some() }));
            let is_known = |known: &BTreeMap<_, _>| {
                known.iter().map(|(sid, process)| (*sid, *process)).eq(guests.clone())
            };
            if host.responds(Program::Guestd) && !processes.as_ref().is_some_and(is_known) {
                (processes, is_due) = (Some(guests.collect()), true);
            }
        });
        if intent != intents.get() {
            intent = intents.get();
            agent.set_leaving(intent.leaving);
            is_due = true;
        }
        if stop_deadline.is_none()
            && let Some(Ok((mode, timeout))) = policy.take()
        {
            agent.set_has_successor(node.host(|host| host.boot.stop == Some(Stop::Upgrade)));
            agent.set_mode(mode);
            (stop_deadline, is_due) = (Some(now + timeout), true);
        }
        if is_due {
            lifetime = node.with(|world| timing(world, node.index)).map(|it| it.lease).or(lifetime);
            if let (Some(lifetime), Some(processes)) = (lifetime, &processes) {
                let quorum = node.with(|world| quorum(world, node.index));
                agent.set_lifetime(agent.extended_lifetime(lifetime, intent.lease_min, quorum));
                agent.set_quorum(now, quorum);
                agent.set_unsynced(members.unsynced());
                agent.set_pinned(mirror.inventory.pinned(&node.name(), false));
                outputs.extend(agent.round(
                    now,
                    &mirror.files,
                    processes,
                    node.with(|world| world.unix_time()),
                ));
            }
            deadline = agent.next_deadline(now);
        }
        for output in outputs {
            match output {
                Output::PublishLease(lease) => node.with(|world| publish_lease(world, node.index, lease)),
                Output::Write(edit) => {
                    pending.push(node.spawn(Program::Had, renew(node.clone(), edit, agent.may_touch())));
                }
                output => pending.push(node.spawn(Program::Had, execute(node.clone(), output))),
            }
        }
        if stop_deadline.is_some_and(|deadline| agent.is_drained() || now >= deadline) {
            return node.exit(Program::Had);
        }
    }
}

fn publish_lease(world: &mut World, node: usize, mut lease: LocalLease) {
    if world.mutates(Mutation::DropExemptions) {
        lease.exempt.clear();
    }
    world.hosts[node].boot.lease = lease;
}

async fn renew(node: Node, edit: Edit, may_touch: bool) -> Completion {
    let (timeout, sync_timeout) = renewal_timeouts(&node);
    let may_touch = may_touch && !node.with(|world| world.mutates(Mutation::NoTouch));
    let mut write = pin!(node.submit_within(timeout, sync_timeout, vec![store::operation(edit)]));
    let reply = loop {
        let mut delay = pin!(node.sleep(times::TOUCH_DELAY));
        let reply = poll_fn(|context| match write.as_mut().poll(context) {
            Poll::Ready(reply) => Poll::Ready(Some(reply)),
            Poll::Pending => delay.as_mut().poll(context).map(|()| None),
        });
        let reply = reply.await;
        if may_touch
            && !matches!(reply, Some(Some(Ok(_))))
            && let Some(text) =
                node.touch_as_learner(&agent_path(&node.name()), times::touch_timeout(lease(&node))).await
        {
            return Completion::Touch(text);
        }
        if let Some(reply) = reply {
            break reply;
        }
    };
    match reply {
        Some(Ok(applied)) => return Completion::Renewal(WriteResult::Acknowledged(applied.version)),
        Some(Err(RequestError::DeadlineExceeded)) => {}
        _ => node.sleep(RETRY_DELAY).await,
    }
    Completion::Renewal(WriteResult::Unknown)
}

async fn execute(node: Node, output: Output) -> Completion {
    if let Output::ReadLeases(mut sids) = output {
        let mirror = node.mirror();
        let is_blind = node.with(|world| world.mutates(Mutation::ResumeBlindly));
        sids.retain(|sid| is_blind || mirror.holder(*sid) == Some(node.index));
        return Completion::Leases(node.host(|host| host.responds(Program::Configd)).then_some(sids));
    }
    node.note(&format!("agent: {output:?}"));
    let command = output.clone();
    let handler = async move |node: Node| {
        let guest = |sid: Sid| node.with(|world| world.layout.guest(sid.vmid()));
        match command {
            Output::Start(sid) => node.start(guest(sid)).await,
            Output::Stop(sid) => {
                node.await_guest_os(sid).await?;
                node.shut_down(guest(sid)).await
            }
            Output::Migrate(sid, target) => node.migrate(guest(sid), index(&target)).await,
            Output::Kill(_) if node.with(|world| world.mutates(Mutation::NoGuards)) => {
                Err("it survives".to_owned())
            }
            Output::Kill(sid) => {
                node.with(|world| world.kill_fenced(node.index, sid));
                Ok(())
            }
            Output::PublishLease(_) | Output::Write(_) | Output::ReadLeases(_) => Ok(()),
        }
    };
    let timeout = CALL_TIMEOUT.max(node.with(|world| world.down()) + STOP_MARGIN / 2);
    let mut result = node.call(node.index, Program::Guestd, timeout, handler).await;
    if let Err(error) = &result {
        node.note(&format!("agent: {output:?} failed: {error}"));
        let gives_up =
            error == STORAGE_OFFLINE && node.with(|world| world.mutates(Mutation::GiveUpOnStorage));
        // No guest is broken, so every such failure is one that had retries.
        if !gives_up && !matches!(output, Output::Migrate(..)) {
            node.sleep(SECOND).await;
            result = Ok(());
        }
    }
    Completion::Command(output, result)
}

/// Waits until had is asked to stop. Returns the agent's mode, and how long stopping may take.
async fn shutdown_policy(node: Node, intents: Rc<Cell<Intent>>) -> (Mode, Duration) {
    node.until(|world| world.hosts[node.index].programs[Program::Had as usize].is_stopping.then_some(()))
        .await;
    if node.host(|host| host.boot.stop != Some(Stop::Reboot)) {
        return (Mode::Restart, 6 * SECOND);
    }
    let (policy, name) = (node.mirror().inventory.datacenter().shutdown_policy(), node.name());
    let (time, leaving) = (node.with(|world| world.down()) + STOP_MARGIN, policy == ShutdownPolicy::Migrate);
    let extend_lease = |delay: Duration| {
        let is_skipped = node.with(|world| world.mutates(Mutation::NoLeaseExtension));
        intents.set(Intent { leaving, lease_min: if is_skipped { Duration::ZERO } else { delay + time } });
    };
    if leaving {
        extend_lease(NOTICE_TIMEOUT);
        let progress = |world: &World| shutdown::evacuation(&world.hosts[node.index].mirror.files, &name);
        if node
            .within(NOTICE_TIMEOUT, |world| (progress(world) != Evacuation::Unnoticed).then_some(()))
            .await
            .is_some()
        {
            let has_ended = |world: &mut World| {
                let is_alone = world.hosts[node.index]
                    .absent_since
                    .is_some_and(|since| world.now() > since + NOTICE_TIMEOUT);
                (is_alone || progress(world) == Evacuation::Finished).then_some(())
            };
            node.within(EVACUATION_TIMEOUT, has_ended).await;
        }
    }
    extend_lease(Duration::ZERO);
    (shutdown::mode(policy, true), time)
}

fn report_quorum(manager: &mut Manager, world: &World, node: usize) {
    let quorum = if world.is_writable(node) { quorum(world, node) } else { Quorum::None };
    let timing = timing(world, node).unwrap_or(Timing { recovery: Duration::ZERO, lease: times::LEASE });
    if !world.mutates(Mutation::NoGrace) {
        manager.set_quorum(world.clock(node), quorum, timing);
    }
}

async fn run_manager(node: Node) {
    let mut manager = Manager::new(&node.name());
    loop {
        let (seen, now) = (node.with(|world| fingerprint(world, node.index)), node.clock());
        let mut deadline = None;
        node.with(|world| report_quorum(&mut manager, world, node.index));
        if let Some(Snapshot { mirror, cluster }) = node.with(|world| Snapshot::of(world, node.index)) {
            let edits = manager.round(now, &mirror.files, &cluster);
            deadline = manager.next_deadline(now, &mirror.files);
            if !edits.is_empty() {
                let commit = node.clone();
                let commit = node.spawn(Program::Had, async move {
                    commit.commit_round(times::write_timeout(lease(&commit)), edits).await
                });
                // A loss of quorum during the commit restarts the grace period too.
                let result = node.until(|world| {
                    report_quorum(&mut manager, world, node.index);
                    if !world.is_writable(node.index) {
                        manager.store_not_writable();
                    }
                    commit.take()
                });
                _ = result.await;
                deadline = Some(node.clock() + RETRY_DELAY);
            }
        } else {
            manager.store_not_writable();
        }
        let is_due = |world: &mut World| {
            fingerprint(world, node.index) != seen || deadline.is_some_and(|at| world.clock(node.index) >= at)
        };
        node.until(|world| is_due(world).then_some(())).await;
    }
}

async fn run_mover(node: Node) {
    let (mut mover, mut calls) = (Mover::new(&node.name()), Vec::<(u32, Pending<Result>)>::new());
    loop {
        let seen = node.with(|world| fingerprint(world, node.index));
        let snapshot = node.with(|world| Snapshot::of(world, node.index));
        if let Some(snapshot) =
            snapshot.filter(|it| mover.is_due(node.clock(), &it.view(), &it.mirror.maintenance))
        {
            let round = mover.round(node.clock(), &snapshot.view());
            if !round.edits.is_empty() && node.transact(round.edits).await.is_ok() {
                round.log.iter().for_each(|line| node.note(&format!("mover: {line}")));
            }
            for call in round.calls {
                calls.push((call.vmid, node.spawn(Program::Had, make_call(node.clone(), call))));
            }
        }
        let has_news = |world: &mut World| {
            let count = calls.len();
            calls.retain(|(vmid, call)| {
                call.take().map(|result| mover.finished(*vmid, result.flatten())).is_none()
            });
            (calls.len() < count || fingerprint(world, node.index) != seen).then_some(())
        };
        node.within(SECOND, has_news).await;
    }
}

async fn make_call(node: Node, call: mover::Call) -> Result {
    node.note(&format!("mover: {call:?}"));
    let guest = node.with(|world| world.layout.guest(call.vmid));
    assert!(!call.is_ha, "without rebalancing and shutdowns, only the manager moves HA guests");
    let owner = node.mirror().owner(guest.sid).ok_or("the guest is unknown")?;
    let handler = async move |node: Node| match call.action {
        Action::Migrate(target) => node.migrate(guest, index(&target)).await,
        Action::Shutdown => node.shut_down(guest).await,
        Action::Start => node.start(guest).await,
    };
    node.call(owner, Program::Guestd, CALL_TIMEOUT, handler).await
}

impl Node {
    /// Calls this node's had to enable or disable a node's maintenance.
    pub(super) async fn set_maintenance(&self, of: usize, enabled: bool) -> Result {
        let handler = async move |node: Self| {
            let (of, via, user) = (name(of), node.name(), "root@pam");
            let mut result = Ok(());
            for _ in 0..8 {
                node.latest().await?;
                let snapshot =
                    node.with(|world| Snapshot::of(world, node.index)).ok_or("had has no quorum")?;
                let edits: std::result::Result<Vec<Edit>, _> = if enabled {
                    mover::enable(
                        &snapshot.view(),
                        &Enable { node: &of, user, via: &via, unplaced: Unplaced::Reject, immovable: &[] },
                    )
                    .map(|it| it.edits)
                } else {
                    mover::disable(&snapshot.view(), &of, user, &via, false)
                };
                result = node.transact(edits.map_err(|rejection| rejection.to_string())?).await.map(drop);
                if result.is_ok() {
                    break;
                }
            }
            result
        };
        self.call(self.index, Program::Had, REQUEST_TIMEOUT, handler).await
    }

    /// Why running guests cannot leave this node, as `PlacementService.PlanDrain` reports it.
    pub(super) fn drain_obstacles(&self) -> Vec<String> {
        let Some(Snapshot { mirror, cluster }) = self.with(|world| Snapshot::of(world, self.index)) else {
            return vec!["had has no quorum".to_owned()];
        };
        let (model, name) =
            (cluster.inputs.model(&mirror.files, &cluster.nodes, &cluster.members), self.name());
        let vmids: Vec<u32> = model
            .guests
            .iter()
            .filter(|(_, guest)| guest.node == name && guest.is_active)
            .map(|(vmid, _)| *vmid)
            .collect();
        let mut planner = Planner::new(&model);
        for vmid in &vmids {
            planner.set_guest(*vmid, &name, None, true);
        }
        planner.set_state(&name, NodeState::Maintenance);
        planner
            .place(&vmids, placement_core::Mode::Run, &[])
            .unplaced
            .iter()
            .map(ToString::to_string)
            .collect()
    }
}
