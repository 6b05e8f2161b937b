//! HA beside a distant node: its link slows down, and then the HA master crashes and returns.

use std::time::Duration;

use quorate_types::GuestKind::Container;

use super::{Strike, layout::Layout, task::Node};
use crate::{fault::Fault, network::Quality, rng::Rng, setup::Setup, simulation::Report, trace::Lines};

/// The one-way delay grows by this much per [`INTERVAL`].
const STEP: Duration = Duration::from_millis(10);
const INTERVAL: Duration = Duration::from_millis(200);
/// Round trips for which the crashed node stays off: longer than a failover.
const OUTAGE_ROUND_TRIPS: u64 = 120;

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
