//! Disks stall: all for most of a lease, as on overloaded hosts, or that of a learner for much longer.

use std::time::Duration;

use ha_core::{
    Edit,
    status::{self, AgentStatus},
    times,
};
use quorate_types::GuestKind::Vm;

use super::{
    layout::Layout,
    task::{self, Node},
    world::World,
};
use crate::{
    disk::DiskSpeed,
    fault::{Daemon, Fault},
    mutation::Mutation,
    rng::Rng,
    setup::Setup,
    simulation::Report,
    trace::Lines,
};

/// How long the guests are watched from the start of the last stall.
const SPAN: Duration = Duration::from_secs(30);

/// Runs three nodes with an HA VM each. The `stall` begins `delay` into the story, and each later write to a disk takes the time
/// `write`. Suspending a VM is a violation.
#[must_use]
pub fn run(delay: Duration, stall: Duration, write: Duration, mutation: Option<Mutation>) -> Report {
    play(3, mutation, async move |node: Node| {
        node.sleep(delay).await;
        node.with(|world| stall_disks(world, stall, write));
    })
}

/// The same with a fourth node, which fails as the `stall` begins, so that renewals wait unsent for the next epoch. The disks stall
/// for as long again when the first renewal is acknowledged.
#[must_use]
pub fn run_twice(delay: Duration, stall: Duration, mutation: Option<Mutation>) -> Report {
    let write = Duration::from_millis(100);
    play(4, mutation, async move |node: Node| {
        node.sleep(delay).await;
        node.with(|world| {
            world.cluster.fault(Fault::Kill(world.hosts[3].id, Daemon::Config));
            stall_disks(world, stall, write);
        });
        node.sleep(stall).await;
        let expiry = |world: &mut World| world.hosts[0].boot.lease.until;
        let before = node.with(expiry);
        node.within(SPAN, |world| (expiry(world) != before).then_some(())).await.expect("a renewal");
        node.with(|world| stall_disks(world, stall, write));
    })
}

/// The last of three nodes loses its store `delay` into the story, and its new disk stalls, which keeps it a learner.
/// Its HA status file has `padding` more bytes, as with many guests.
#[must_use]
pub fn run_learner(delay: Duration, stall: Duration, padding: usize, mutation: Option<Mutation>) -> Report {
    play(3, mutation, async move |node: Node| {
        // More than a learner fetches ahead of its disk.
        for index in 0..36 {
            let edit = Edit::Put { path: format!("large-{index}"), text: "x".repeat(500_000), expected: 0 };
            node.transact(vec![edit]).await.expect("the store is writable");
        }
        if padding > 0 {
            pad_status(&node, 2, padding).await;
        }
        node.sleep(delay).await;
        node.with(|world| {
            let id = world.hosts[2].id;
            world.tally.faults += 1;
            for fault in [Fault::WipeStore(id), Fault::HangDisk(id, stall), Fault::Start(id, Daemon::Config)]
            {
                world.cluster.fault(fault);
            }
        });
    })
}

/// Adds an unknown key to a node's HA status, and waits until its agent has copied that into a renewal.
async fn pad_status(node: &Node, index: usize, bytes: usize) {
    let path = status::agent_path(&task::name(index));
    loop {
        let mirror = node.mirror();
        let mut agent: AgentStatus = status::parse(mirror.text(&path)).expect("the agent has renewed");
        agent.other.insert("padding".to_owned(), "x".repeat(bytes).into());
        if node.transact(vec![mirror.put(&path, status::print(&agent))]).await.is_ok() {
            break;
        }
    }
    node.sleep(times::RENEW * 2).await;
    assert!(node.mirror().text(&path).len() > bytes, "a renewal has dropped the padding");
}

fn stall_disks(world: &mut World, stall: Duration, write: Duration) {
    world.tally.faults += 1;
    for id in world.hosts.iter().map(|host| host.id) {
        world.cluster.fault(Fault::HangDisk(id, stall));
        world.cluster.fault(Fault::Disk(id, DiskSpeed { min: write, max: write }));
    }
}

/// The first three nodes have a VM each, which is watched during the `faults` and for [`SPAN`] after them.
fn play(nodes: u32, mutation: Option<Mutation>, faults: impl AsyncFnOnce(Node) + 'static) -> Report {
    let mut layout = Layout::new(vec![8; nodes as usize]);
    let sids = [0, 1, 2].map(|node| layout.add(node, Vm, true, 1));
    let mut world =
        super::world(Setup { mutation, ..Setup::created(nodes) }, layout, Rng::new(1), Lines::Off);
    world.has_floating_address = false;
    let story = async move |node: Node| {
        let epochs = |world: &mut World| [0, 1, 2].map(|index| world.hosts[index].boot.lease.epoch);
        let before = node.with(epochs);
        faults(node.clone()).await;
        let stopped = |world: &mut World| {
            (0..3).find(|&index| {
                !world.hosts[index].executes(sids[index]) || epochs(world)[index] != before[index]
            })
        };
        if let Some(index) = node.within(SPAN, stopped).await {
            let what = format!("{} was suspended", sids[index]);
            node.with(|world| world.fail("guests", "P22.3 the healthy node keeps its guests", what));
        }
        node.with(|world| {
            for id in world.hosts.iter().map(|host| host.id) {
                world.cluster.fault(Fault::Disk(id, DiskSpeed::FAST));
                world.cluster.fault(Fault::Start(id, Daemon::Config));
            }
        });
    };
    super::report(0, super::play(world, story))
}
