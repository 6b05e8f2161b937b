//! All disks stall for most of a lease, and are slow afterwards, as on overloaded hosts.

use std::time::Duration;

use quorate_types::GuestKind::Vm;

use super::{layout::Layout, task::Node, world::World};
use crate::{
    disk::DiskSpeed, fault::Fault, mutation::Mutation, rng::Rng, setup::Setup, simulation::Report,
    trace::Lines,
};

/// How long the guests are watched from the start of the stall.
const SPAN: Duration = Duration::from_secs(30);

/// Runs three nodes with an HA VM each. The `stall` begins `delay` into the story, and each later write to a disk takes the time
/// `write`. Suspending a VM is a violation.
#[must_use]
pub fn run(delay: Duration, stall: Duration, write: Duration, mutation: Option<Mutation>) -> Report {
    let mut layout = Layout::new(vec![8; 3]);
    let sids = [0, 1, 2].map(|node| layout.add(node, Vm, true, 1));
    let mut world = super::world(Setup { mutation, ..Setup::created(3) }, layout, Rng::new(1), Lines::Off);
    world.has_floating_address = false;
    let story = async move |node: Node| {
        node.sleep(delay).await;
        node.with(|world| {
            world.tally.faults += 1;
            for id in world.hosts.iter().map(|host| host.id) {
                world.cluster.fault(Fault::HangDisk(id, stall));
                world.cluster.fault(Fault::Disk(id, DiskSpeed { min: write, max: write }));
            }
        });
        let stopped = |world: &mut World| (0..3).find(|&index| !world.hosts[index].executes(sids[index]));
        if let Some(index) = node.within(SPAN, stopped).await {
            let what = format!("{} does not run", sids[index]);
            node.with(|world| world.fail("guests", "P22.3 the healthy node keeps its guests", what));
        }
        node.with(|world| {
            for id in world.hosts.iter().map(|host| host.id) {
                world.cluster.fault(Fault::Disk(id, DiskSpeed::FAST));
            }
        });
    };
    super::report(0, super::play(world, story))
}
