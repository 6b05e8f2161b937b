//! HA beside a distant node: its link slows down gradually or at once, and a node may crash.

use std::time::Duration;

use quorate_types::GuestKind::{Container, Vm};

use super::{Strike, layout::Layout, task::Node, world::World};
use crate::{
    fault::Fault, mutation::Mutation, network::Quality, rng::Rng, setup::Setup, simulation::Report,
    trace::Lines,
};

/// The one-way delay grows by this much per [`INTERVAL`].
const STEP: Duration = Duration::from_millis(10);
const INTERVAL: Duration = Duration::from_millis(200);
/// Round trips for which the crashed node stays off: longer than a failover.
const OUTAGE_ROUND_TRIPS: u64 = 120;
/// With [`JUMP_ROUND_TRIPS`], longer than any readmission, and than any deferral of a takeover.
const JUMP_SPAN: Duration = Duration::from_secs(30);
const JUMP_ROUND_TRIPS: u32 = 70;
/// The packet loss of a lossy jump, and its duration: longer than a failover.
const LOSS: u32 = crate::rng::MILLION * 4 / 10;
const LOSS_SPAN: Duration = Duration::from_secs(15);
/// A node that dies in quarantine is fenced this soon after the jump: the usual 13 s after a last renewal that was in flight.
const FENCE_BOUND: Duration = Duration::from_secs(15);

/// Runs three nodes with an HA container each and this `totem.token`. The last one recedes to a round trip of this many
/// milliseconds. Fencing any running guest is a violation.
#[must_use]
pub fn run(token: u32, round_trip: u64, lines: Lines) -> Report {
    let mut layout = Layout::new(vec![8; 3]);
    for node in 0..3 {
        layout.add(node, Container, true, 1);
    }
    let mut world = super::world(Setup::with_token(3, token), layout, Rng::new(1), lines);
    // Its lease does not follow the delay.
    world.has_floating_address = false;
    let story = async move |node: Node| {
        node.with(|world| {
            world.tally.faults += 1;
            world.ledger.exempts_all = true;
        });
        let mut delay = Duration::ZERO;
        while delay * 2 < Duration::from_millis(round_trip) {
            delay += STEP;
            let quality = Some(Quality { delay_min: delay * 9 / 10, delay_max: delay, ..Quality::PERFECT });
            node.with(|world| {
                let far = world.hosts[2].id;
                for near in [world.hosts[0].id, world.hosts[1].id] {
                    world.cluster.fault(Fault::Link(near, far, quality));
                    world.cluster.fault(Fault::Link(far, near, quality));
                }
            });
            node.sleep(INTERVAL).await;
        }
        node.sleep(Duration::from_secs(30)).await;
        node.strike(Strike::Crash(OUTAGE_ROUND_TRIPS * round_trip));
    };
    super::report(0, super::play(world, story))
}

/// Runs three nodes with an HA VM each. The delay toward the node with the index `far` jumps to this many milliseconds, and that
/// node may crash soon after. Suspending the VM of another node is a violation.
#[must_use]
pub fn jump(far: usize, delay: u64, crashes_after: Option<Duration>, mutation: Option<Mutation>) -> Report {
    play_jump(far, delay, Duration::ZERO, crashes_after, mutation)
}

/// Like [`jump`], but the link also loses packets at first, which keeps the node quarantined for longer than its lease.
#[must_use]
pub fn lossy_jump(far: usize, delay: u64, mutation: Option<Mutation>) -> Report {
    play_jump(far, delay, LOSS_SPAN, None, mutation)
}

fn play_jump(
    far: usize,
    delay: u64,
    lossy_for: Duration,
    crashes_after: Option<Duration>,
    mutation: Option<Mutation>,
) -> Report {
    let mut layout = Layout::new(vec![8; 3]);
    let sids = [0, 1, 2].map(|node| layout.add(node, Vm, true, 1));
    let mut world = super::world(Setup { mutation, ..Setup::created(3) }, layout, Rng::new(1), Lines::Off);
    world.has_floating_address = false;
    let delay = Duration::from_millis(delay);
    let quality = Quality { delay_min: delay * 9 / 10, delay_max: delay, ..Quality::PERFECT };
    let story = async move |node: Node| {
        node.with(|world| {
            world.tally.faults += 1;
            world.ledger.keeps_vms = crashes_after.is_none();
        });
        let stopped =
            |world: &mut World| (0..3).find(|&near| near != far && !world.hosts[near].executes(sids[near]));
        let span = crashes_after.unwrap_or(JUMP_SPAN + delay * JUMP_ROUND_TRIPS);
        let phases = [(lossy_for, Quality { loss: LOSS, ..quality }), (span, quality)];
        for (span, quality) in phases.into_iter().filter(|(span, _)| !span.is_zero()) {
            node.with(|world| world.set_inbound(far, Some(quality)));
            if let Some(near) = node.within(span, stopped).await {
                let what = format!("{} does not run", sids[near]);
                node.with(|world| world.fail("guests", "P22.3 the healthy node keeps its guests", what));
            }
        }
        if let Some(elapsed) = crashes_after {
            node.at(far).strike(Strike::Crash(30_000));
            node.with(|world| world.set_inbound(far, None));
            let is_fenced = |world: &mut World| (world.tally.fences > 0).then_some(());
            if node.within(FENCE_BOUND.saturating_sub(elapsed), is_fenced).await.is_none() {
                let what = "the dead node is not fenced in time".to_owned();
                node.with(|world| world.fail("liveness", "P17.1 all nodes and guests run", what));
            }
        }
    };
    super::report(0, super::play(world, story))
}

impl World {
    /// Sets the quality of the links toward a node.
    fn set_inbound(&mut self, node: usize, quality: Option<Quality>) {
        let far = self.hosts[node].id;
        for near in self.hosts.iter().map(|host| host.id).filter(|id| *id != far) {
            self.cluster.fault(Fault::Link(near, far, quality));
        }
    }
}
