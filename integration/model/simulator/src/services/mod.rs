//! An optional layer on top of the [`Cluster`]: HA, maintenance, the rolling update and the floating address.
//!
//! Every node runs the real agent, manager, mover, placement engine, updater and address lease. They read and write through the
//! node's simulated configd, quorumd and membershipd. Their drivers follow those of had and clusterd; guests, guards, migrations,
//! update commands and reboots are models.
//!
//! | file | contents |
//! |---|---|
//! | `task.rs`, `world.rs` | deterministic tasks and calls; the state that they share |
//! | `host.rs` | power, the supervisor, faults |
//! | `store.rs` | the mirror of the config store, and transactions |
//! | `had.rs`, `update.rs`, `floating.rs` | the drivers of the real cores |
//! | `guestd.rs` | the model of guests, guards and migrations |
//! | `layout.rs`, `story.rs` | a seed's guests and rules; what the operator does |
//! | `outage.rs` | outages of the whole cluster, with `two_node`, a QDevice and overrides |
//! | `shutdown.rs` | all hosts power off at once, with slow guests |
//! | `replica.rs` | a member of the ring without a replica |
//! | `replication.rs` | the takeover of a replicated VM races a commit of `stale` |
//! | `distant.rs` | a node failure beside a slow link, and a sudden delay |
//! | `stall.rs` | all disks stall for most of a lease |
//! | `checker.rs` | the properties |
//! | `sweep.rs` | a fault at every step |

mod checker;
pub mod distant;
mod floating;
mod guestd;
mod had;
mod host;
mod layout;
mod outage;
mod replica;
pub mod replication;
mod shutdown;
pub mod stall;
mod store;
mod story;
pub mod sweep;
mod task;
mod update;
mod world;

use std::{cell::RefCell, rc::Rc, time::Duration};

pub use host::{Program, Strike};
use layout::Layout;
pub use outage::{Return, return_without_replica};
pub use shutdown::power_off_all;
use task::Node;
use world::World;

use crate::{
    cluster::Cluster,
    network::Quality,
    rng::Rng,
    setup::Setup,
    simulation::{self, Options, Report},
    trace::Lines,
};

/// The interval at which tasks are polled.
const TICK: Duration = Duration::from_millis(50);
/// A run that lasts longer is stuck.
const RUN_MAX: Duration = Duration::from_secs(3 * 3600);

/// How much happened in this layer.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Tally {
    /// Faults that struck.
    pub faults: u64,
    /// Nodes that the HA manager fenced.
    pub fences: u64,
    /// Times that a guest ran on another node than before.
    pub moves: u64,
    /// Update commands that succeeded.
    pub updated: u64,
    /// Times that a node took the floating address.
    pub takeovers: u64,
}

/// Runs a seed: 3 to 5 nodes, unless the options say otherwise.
pub(crate) fn run(options: Options) -> Report {
    if options.absent_replica {
        return replica::run(options);
    }
    if options.outages {
        return outage::run(options);
    }
    let mut rng = Rng::new(options.seed);
    let count = options.nodes.unwrap_or(*rng.pick(&[3, 3, 3, 4, 5]));
    let mut setup = Setup { seed: rng.next_u64(), mutation: options.mutation, ..Setup::created(count) };
    setup.clock_ppm =
        setup.nodes().into_iter().map(|node| (node, rng.between(0, 10_000) as i64 - 5000)).collect();
    setup.quality = Quality { loss: *rng.pick(&[0, 0, 10_000]), ..Quality::PERFECT };
    let layout = Layout::generate(&mut rng, count as usize);
    report(options.seed, play(world(setup, layout, rng, options.lines), Node::improvise))
}

fn world(setup: Setup, layout: Layout, rng: Rng, lines: Lines) -> World {
    // The supervisors of this layer start the daemons.
    let joining = setup.nodes().into_iter().collect();
    let mut cluster = Cluster::new(Setup { joining, store_clients: true, ..setup }, lines);
    cluster.note(None, &format!("{layout:?}"));
    World::new(cluster, layout, rng)
}

/// Sets the cluster up, plays a story, and waits until all is at rest or a property is violated.
fn play<F: Future<Output = ()>>(world: World, story: impl FnOnce(Node) -> F + 'static) -> World {
    let first = Node { world: Rc::new(RefCell::new(world)), index: 0 };
    let node = first.clone();
    first.spawn_outside(async move {
        node.set_up().await;
        story(node.clone()).await;
        node.come_to_rest().await;
        node.with(|world| world.is_finished = true);
    });
    let strike = || {
        for (node, strike) in first.with(|world| std::mem::take(&mut world.strikes)) {
            first.at(node).strike(strike);
        }
    };
    let mut tasks = Vec::new();
    while first.with(|world| !world.is_finished && world.cluster.violation().is_none()) {
        first.with(|world| {
            world.cluster.run_for(TICK);
            world.refresh();
            world.report_facts();
            world.observe_tick();
            if world.now() > RUN_MAX {
                world.fail("progress", "a run ends", format!("{:?}", world.lacks()));
            }
            tasks.append(&mut world.spawned);
        });
        tasks.retain_mut(|task| {
            strike();
            task.poll(&first.world)
        });
        strike();
    }
    // Tasks refer to the world that holds them.
    drop((tasks, first.with(|world| std::mem::take(&mut world.spawned))));
    Rc::into_inner(first.world).expect("all tasks have ended").into_inner()
}

/// Lets the checkers of the lower layers finish too.
fn report(seed: u64, mut world: World) -> Report {
    let healed_after =
        world.cluster.violation().is_none().then(|| world.now().saturating_sub(world.faults_end));
    if healed_after.is_some() {
        simulation::heal(&mut world.cluster);
    }
    let services = Tally { updated: world.ledger.updated.len() as u64, ..world.tally };
    Report { services, ..Report::of(seed, &world.cluster, healed_after) }
}
