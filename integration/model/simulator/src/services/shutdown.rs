//! All hosts power off at once, as a UPS makes them, while their HA guests are slow to shut down. Checks P19.3.
//!
//! The idle hosts leave first and take quorum with them, so the guests depend on the lease that had has extended.

use std::{collections::BTreeSet, time::Duration};

use ha_core::Sid;
use quorate_types::GuestKind::Vm;

use super::{
    Program, Strike,
    layout::Layout,
    task::{Node, Result},
    world::World,
};
use crate::{
    rng::Rng,
    setup::Setup,
    simulation::{Options, Report},
};

const PROPERTY: &str = "P19.3 an HA guest gets its full shutdown time";
/// The default of `startup: down`.
const DEFAULT_DOWN: Duration = Duration::from_secs(60);

/// A power-off of all hosts that is in progress.
#[derive(Debug)]
pub(super) struct PowerOff {
    /// The shutdown timeout of every guest. Each needs all of it.
    down: Duration,
    /// The guests that have completed their shutdown.
    completed: BTreeSet<Sid>,
}

/// Powers off three or four hosts, of which half or fewer have HA VMs, under this `shutdown_policy`. They boot again later.
#[must_use]
pub fn power_off_all(policy: &'static str, down: Duration, options: Options) -> Report {
    let (mut rng, count) = (Rng::new(options.seed), 3 + (options.seed % 2) as u32);
    let mut layout = Layout { shutdown_policy: policy, ..Layout::new(vec![16; count as usize]) };
    for node in [0, count as usize / 2 - 1] {
        layout.add(node, Vm, true, 1);
    }
    let mut setup = Setup { seed: rng.next_u64(), mutation: options.mutation, ..Setup::created(count) };
    setup.clock_ppm =
        setup.nodes().into_iter().map(|node| (node, rng.between(0, 10_000) as i64 - 5000)).collect();
    let mut world = super::world(setup, layout, rng, options.lines);
    world.has_floating_address = false;
    let story = async move |node: Node| {
        node.with(|world| {
            world.power_off = Some(PowerOff { down, completed: BTreeSet::new() });
            world.ledger.displaced.extend(world.layout.guests.iter().map(|guest| guest.sid));
        });
        // No host returns before the last one is off.
        let off_time = (down + 2 * DEFAULT_DOWN).as_secs() * 1000;
        (0..count as usize).for_each(|host| node.at(host).strike(Strike::Reboot(off_time)));
        node.until(|world| world.hosts.iter().all(|host| !host.runs(Program::System)).then_some(())).await;
        node.with(World::finish_power_off);
    };
    super::report(options.seed, super::play(world, story))
}

impl World {
    /// The guests' shutdown timeout.
    pub(super) fn down(&self) -> Duration {
        self.power_off.as_ref().map_or(DEFAULT_DOWN, |power_off| power_off.down)
    }

    fn finish_power_off(&mut self) {
        let PowerOff { completed, .. } = self.power_off.take().expect("the story has begun it");
        if let Some(sid) = self.layout.guests.iter().map(|it| it.sid).find(|sid| !completed.contains(sid)) {
            self.fail("guests", PROPERTY, format!("all hosts are off, but {sid} has not shut down"));
        }
    }
}

impl Node {
    /// During a power-off, the guest's operating system uses its whole shutdown time, and must execute throughout.
    pub(super) async fn await_guest_os(&self, sid: Sid) -> Result {
        let Some(down) = self.with(|world| world.power_off.as_ref().map(|it| it.down)) else { return Ok(()) };
        if !self.host(|host| host.executes(sid)) {
            return Err(format!("{sid} does not execute"));
        }
        let began = self.with(|world| world.now());
        let is_interrupted = |world: &mut World| (!world.hosts[self.index].executes(sid)).then_some(());
        let interruption = self.within(down, is_interrupted).await;
        self.with(|world| {
            if interruption.is_some() {
                let used = world.now().saturating_sub(began);
                world.fail("guests", PROPERTY, format!("{sid} is stopped after {used:?} of {down:?}"));
            } else if let Some(power_off) = &mut world.power_off {
                power_off.completed.insert(sid);
            }
        });
        Ok(())
    }
}
