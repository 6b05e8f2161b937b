//! HA's takeover of a synchronously replicated VM races its primary's commit of `stale`. Checks P23.
//!
//! The manager and the config store are real. Of the primary's driver, only that commit is modeled: `replication-core` has its
//! own simulation of the disks.

use std::{cell::Cell, rc::Rc, time::Duration};

use config_store_core::{Expect, Operation};
use ha_core::{Edit, status::AgentState};
use qdevice_core::Algorithm;
use quorate_formats::replication::{
    self, Mode,
    promotion::{Cluster, QuorumRule},
    sync::{Cause, Record, State},
};
use quorate_types::GuestKind::Vm;

use super::{
    Program, Strike, TICK,
    layout::{Guest, Layout},
    store,
    task::{Node, name},
    world::World,
};
use crate::{
    mutation::Mutation,
    rng::Rng,
    setup::{QuorumOptions, Setup, ring_votes},
    simulation::{Options, Report},
};

const PROPERTY: &str = "P23 a takeover and a commit of stale exclude each other";
/// The duration of the primary's fault, in milliseconds. It outlasts a takeover, also with a QDevice.
const ABSENCE: u64 = 50_000;
/// No story with a replica has an override, or a rule under which the config store can fork.
pub(super) const CLUSTER: Cluster = Cluster { rule: QuorumRule::Majority, is_overridden: false };

/// How the two commits meet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Race {
    /// The primary's had dies. Its guestd gives the replica up this many ticks after the fence.
    Fenced(u32),
    /// The primary is cut off from the other nodes, and tries to give the replica up.
    Partition,
    /// The replica dies and is given up. The primary then dies, and the replica returns with an outdated record.
    Outdated,
}

/// Runs a race on three nodes, or on two with a QDevice. The report counts one move if the takeover wins.
#[must_use]
pub fn race(race: Race, has_device: bool, options: Options) -> Report {
    let (mut rng, count) = (Rng::new(options.seed), if has_device { 2 } else { 3 });
    let primary = options.seed as usize % count;
    let replica = (primary + 1) % count;
    let mut layout = Layout::new(vec![16; count]);
    layout.add(primary, Vm, true, 1);
    layout.guests[0].replica = Some(replica);
    let guest = layout.guests[0];
    let quorum =
        QuorumOptions { device: has_device.then_some(Algorithm::Ffsplit), ..QuorumOptions::default() };
    let mut setup =
        Setup { seed: rng.next_u64(), mutation: options.mutation, quorum, ..Setup::created(count as u32) };
    setup.params.votes = Some(ring_votes(&setup.votes, quorum));
    let mut world = super::world(setup, layout, rng, options.lines);
    world.has_floating_address = false;
    world.ledger.displaced.insert(guest.sid);
    let story = async move |node: Node| {
        let (primary, replica) = (node.at(primary), node.at(replica));
        let is_alone = Rc::new(Cell::new(false));
        let give_up =
            || drop(primary.spawn(Program::Guestd, give_up(primary.clone(), guest, is_alone.clone())));
        match race {
            Race::Fenced(ticks) => {
                primary.strike(Strike::Kill(Program::Had, ABSENCE));
                let is_fenced = |world: &mut World| {
                    let agent = world.latest.files.agent(&name(primary.index));
                    agent.is_some_and(|(agent, _)| agent.state == AgentState::Fenced).then_some(())
                };
                node.until(is_fenced).await;
                node.sleep(TICK * ticks).await;
                give_up();
            }
            Race::Partition => {
                primary.strike(Strike::Partition(0, ABSENCE));
                give_up();
            }
            Race::Outdated => {
                replica.strike(Strike::Crash(30_000));
                give_up();
                node.until(|_| is_alone.get().then_some(())).await;
                primary.strike(Strike::Crash(2 * ABSENCE));
            }
        }
        let has_lost_writes = |world: &mut World| {
            let is_promoted = world.hosts[replica.index].mirror.owner(guest.sid) == Some(replica.index);
            (is_alone.get() && is_promoted).then_some(())
        };
        let rest = node.with(|world| world.faults_end.saturating_sub(world.now()));
        if node.within(rest + Duration::from_secs(5), has_lost_writes).await.is_some() {
            let what = format!("{} may continue alone, but {} is promoted", primary.name(), replica.name());
            node.with(|world| world.fail("replication", PROPERTY, what));
        }
    };
    super::report(options.seed, super::play(world, story))
}

/// Commits `stale` while the guest is this node's, and sets `is_alone` once that is certain.
async fn give_up(node: Node, guest: Guest, is_alone: Rc<Cell<bool>>) {
    let (path, mut mirror) = (path(guest), node.mirror());
    loop {
        let record = Record::parse(&path, mirror.text(&path).as_bytes()).expect("the layout has a record");
        if record.primary != node.name() {
            return;
        }
        let stale = mirror.put(&path, record.stale(Cause::ReplicaLost, 1).print());
        if record.state == State::Stale || node.transact(vec![stale]).await.is_ok() {
            node.note("the replica is stale");
            return is_alone.set(true);
        }
        mirror = loop {
            node.work(100, 500).await;
            if let Ok(latest) = node.latest().await {
                break latest;
            }
        };
    }
}

fn path(guest: Guest) -> String {
    replication::path(Mode::Sync, guest.sid.guest())
}

/// The path and text of a replicated guest's record, which is current.
pub(super) fn record(guest: &Guest) -> Option<(String, String)> {
    let volumes = [guest.volume()].into();
    let record = Record { volumes, ..Record::new(&name(guest.node), &name(guest.replica?), 0, 1) };
    Some((path(*guest), record.syncing().current().print()))
}

/// An edit of the manager as an operation.
pub(super) fn operation(world: &World, edit: Edit) -> Operation {
    match edit {
        Edit::Put { path, text, .. }
            if world.mutates(Mutation::PromoteUnchecked) && replication::parse_path(&path).is_some() =>
        {
            Operation::Put { path: store::path(&path), expect: Expect::Any, content: text.into() }
        }
        edit => store::operation(edit),
    }
}
