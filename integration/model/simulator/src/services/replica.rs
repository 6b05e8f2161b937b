//! HA while one of two nodes is in the ring without a replica. The cases are those of [`ReplicaCase`].

use std::time::Duration;

use quorate_types::GuestKind::{Container, Vm};

use super::{Program, Strike, layout::Layout, task::Node, world::World};
use crate::{
    fault::Fault,
    outages::{Absence, Pair, ReplicaCase},
    rng::Rng,
    setup::Setup,
    simulation::{Options, Report},
};

const SECOND: Duration = Duration::from_secs(1);

pub(super) fn run(options: Options) -> Report {
    let (case, mut rng) = (ReplicaCase::of(options.seed), Rng::new(options.seed));
    let setup = Setup { seed: rng.next_u64(), mutation: options.mutation, ..case.setup() };
    let mut layout = Layout::new(vec![16; 2]);
    for node in 0..2 {
        layout.add(node, Vm, true, 1);
        layout.add(node, Container, true, 1);
    }
    let mut world = super::world(setup, layout, rng, options.lines);
    world.has_floating_address = false;
    let story = async move |node: Node| node.any_node().outlast_replica(case).await;
    super::report(options.seed, super::play(world, story))
}

fn millis(span: Duration) -> u64 {
    span.as_millis() as u64
}

impl Node {
    /// This node is healthy while the other has no replica.
    async fn outlast_replica(&self, case: ReplicaCase) {
        let stale = self.at(1 - self.index);
        stale.note(&format!("{case:?}"));
        if case.absence == Absence::LateStart {
            self.outlast_reboot(&stale, case.pair).await;
        }
        let (seconds, gap) = self.with(|world| case.draw_times(&mut world.rng));
        let absence = seconds * SECOND + gap;
        self.with(|world| world.ledger.spared = Some(self.index));
        if case.absence == Absence::HungDisk {
            self.with(|world| {
                world.tally.faults += 1;
                world.faults_end = world.faults_end.max(world.now() + absence);
                world.cluster.fault(Fault::HangDisk(world.hosts[stale.index].id, absence));
            });
        } else {
            stale.strike(Strike::Kill(Program::Configd, millis(absence)));
        }
        self.forbid(seconds * SECOND, "P22.1 the healthy node continues to write", |world| {
            let since = world.hosts[self.index].absent_since;
            since.is_some_and(|since| world.now() > since + ReplicaCase::STALL_MAX)
        })
        .await;
        if !case.loses_writer {
            return;
        }

        self.with(|world| {
            world.ledger.spared = None;
            world.ledger.displaced.extend(world.layout.guests.iter().map(|guest| guest.sid));
        });
        let span = gap + ReplicaCase::ALONE * SECOND;
        self.strike(Strike::Crash(millis(span)));
        self.forbid(span, "P22.2 a stale replica does not write", |world| world.is_writable(stale.index))
            .await;
    }

    /// The other node loses power. Returns when it boots, before its supervisor starts any daemon.
    async fn outlast_reboot(&self, other: &Self, pair: Pair) {
        other.strike(Strike::Crash(self.with(|world| world.rng.between(20_000, 40_000))));
        if pair == Pair::Override {
            self.sleep(4 * SECOND).await;
            self.with(|world| world.cluster.set_expected(world.hosts[self.index].id, 1));
        }
        self.until(|world| world.hosts[other.index].runs(Program::System).then_some(())).await;
    }

    /// Lets `span` pass, and fails a property as soon as `is_broken` holds.
    async fn forbid(&self, span: Duration, property: &'static str, is_broken: impl Fn(&World) -> bool) {
        if self.within(span, |world| is_broken(world).then_some(())).await.is_some() {
            self.with(|world| {
                world.fail("outages", property, format!("{} is the healthy node", self.name()))
            });
        }
    }
}
