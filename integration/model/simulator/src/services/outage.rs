//! HA through outages of the whole cluster: switch reboots, power cuts with any boot order, overrides and planned work.
//!
//! The seed selects the quorum and the first outage in turn, so 24 consecutive seeds cover all pairs. The second outage is any other.

use std::time::Duration;

use qdevice_core::Algorithm;
use quorate_formats::ha::disarm::{self, Disarm};
use quorate_types::GuestKind::{Container, Vm};

use super::{Program, Strike, layout::Layout, task::Node, world::World};
use crate::{
    fault::Fault,
    rng::Rng,
    setup::{Override, QuorumOptions, Setup, ring_votes},
    simulation::{Options, Report},
};

const SECOND: Duration = Duration::from_secs(1);
/// The ports of a switch return within this many milliseconds.
const PORT_SPREAD: u64 = 5000;
/// All guests run this long after the last host and the storage have booted, or after an override.
const RETURN_BOUND: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outage {
    /// All links fail.
    Switch,
    /// One node is cut off.
    Cable,
    /// All hosts and the storage lose power, or shut down at once, and boot in any order.
    Power,
    /// All nodes but one die, and the operator overrides quorum there.
    Override,
    /// HA is disarmed, and links fail.
    Disarmed,
    /// had is stopped on a node, which is then cut off.
    Stopped,
}

const OUTAGES: [Outage; 6] =
    [Outage::Switch, Outage::Cable, Outage::Power, Outage::Override, Outage::Disarmed, Outage::Stopped];

pub(super) fn run(options: Options) -> Report {
    let (mut rng, majority) = (Rng::new(options.seed), QuorumOptions::default());
    let (count, quorum) = match options.seed % 4 {
        0 => (3, majority),
        1 => (2, QuorumOptions { two_node: true, wait_for_all: true, ..majority }),
        2 => {
            (2, QuorumOptions { device: Some(*rng.pick(&[Algorithm::Ffsplit, Algorithm::Lms])), ..majority })
        }
        _ => (*rng.pick(&[3, 4, 5]), majority),
    };
    let first = (options.seed / 4 % 6) as usize;
    let outages = [first, (first + 1 + rng.index(5)) % 6].map(|number| OUTAGES[number]);
    let overridden = (quorum.two_node || outages.contains(&Outage::Override)).then_some(Override::Split);
    let mut setup = Setup {
        seed: rng.next_u64(),
        mutation: options.mutation,
        quorum,
        overridden,
        ..Setup::created(count)
    };
    setup.params.votes = Some(ring_votes(&setup.votes, quorum));
    setup.clock_ppm =
        setup.nodes().into_iter().map(|node| (node, rng.between(0, 10_000) as i64 - 5000)).collect();
    let mut layout = layout(&mut rng, count as usize);
    layout.guests[1].is_suspendable = !options.seed.is_multiple_of(3);
    let mut world = super::world(setup, layout, rng, options.lines);
    world.has_floating_address = false;
    let story = async move |node: Node| {
        for outage in outages {
            node.any_node().suffer(outage).await;
            node.come_to_rest().await;
            node.with(|world| (world.ledger.keeps_vms, world.ledger.exempts_all) = (false, false));
        }
    };
    super::report(options.seed, super::play(world, story))
}

/// The outage from which one of three nodes returns without its configd.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Return {
    /// All hosts lose power.
    PowerCut,
    /// All links fail, and that node takes all guests over under an override.
    Takeover,
}

/// Runs three nodes with an HA VM each through that outage. The missing configd starts 90 s later.
#[must_use]
pub fn return_without_replica(outage: Return, options: Options) -> Report {
    const ABSENCE: Strike = Strike::Kill(Program::Configd, 90_000);
    let (mut rng, mut layout) = (Rng::new(options.seed), Layout::new(vec![16; 3]));
    for node in 0..3 {
        layout.add(node, Vm, true, 1);
    }
    let overridden = (outage == Return::Takeover).then_some(Override::Split);
    let setup = Setup { seed: rng.next_u64(), mutation: options.mutation, overridden, ..Setup::created(3) };
    let mut world = super::world(setup, layout, rng, options.lines);
    world.has_floating_address = false;
    let story = async move |node: Node| {
        let node = node.any_node();
        node.with(|world| {
            world.tally.faults += 1;
            world.ledger.displaced.extend(world.layout.guests.iter().map(|guest| guest.sid));
        });
        let lacks = |world: &World, runs_on: &[usize]| {
            let runs = |sid| runs_on.iter().any(|host| world.hosts[*host].executes(sid));
            let stopped = world.layout.guests.iter().find(|guest| !runs(guest.sid));
            stopped.map(|guest| format!("{} does not run", guest.sid))
        };
        if outage == Return::PowerCut {
            node.all().iter().for_each(|node| node.strike(Strike::Crash(5000)));
            node.until(|world| world.hosts[node.index].runs(Program::System).then_some(())).await;
            node.strike(ABSENCE);
            node.expect("P19.1 after a power cut, what ran comes back", |world| lacks(world, &[0, 1, 2]))
                .await;
            return;
        }
        node.with(|world| (0..3).for_each(|host| world.set_port(host, false)));
        node.sleep(20 * SECOND).await;
        node.with(|world| world.cluster.set_expected(world.hosts[node.index].id, 1));
        node.expect("P19.2 after an override, the survivor runs the HA guests", |world| {
            lacks(world, &[node.index])
        })
        .await;
        node.strike(ABSENCE);
        node.with(|world| {
            world.ledger.expired_under_override = Some(node.index);
            (0..3).for_each(|host| world.set_port(host, true));
        });
    };
    super::report(options.seed, super::play(world, story))
}

/// A VM with a local disk, a container, a VM without HA, and a VM on each node. Any node has room for all.
fn layout(rng: &mut Rng, count: usize) -> Layout {
    let mut layout = Layout::new(vec![16; count]);
    for (kind, is_ha) in [(Vm, true), (Container, true), (Vm, false)] {
        layout.add(rng.index(count), kind, is_ha, 1);
    }
    layout.guests[0].is_pinned = true;
    for node in 0..count {
        layout.add(node, Vm, true, 1);
    }
    layout.shutdown_policy = *rng.pick(&["conditional", "failover", "freeze", "migrate"]);
    layout
}

impl World {
    /// Connects or disconnects a node's switch port, which also leads to the QDevice.
    fn set_port(&mut self, node: usize, is_up: bool) {
        let id = self.hosts[node].id;
        let others: Vec<_> = self.hosts.iter().map(|host| host.id).filter(|other| *other != id).collect();
        let fault = if is_up { Fault::Unblock } else { Fault::Block };
        self.cluster.fault(fault(vec![id], others.clone()));
        self.cluster.fault(fault(others, vec![id]));
        self.cluster.fault(Fault::DeviceLink(id, is_up));
    }
}

impl Node {
    fn all(&self) -> Vec<Self> {
        (0..self.with(|world| world.hosts.len())).map(|node| self.at(node)).collect()
    }

    fn draw(&self, least: u64, most: u64) -> u64 {
        self.with(|world| world.rng.between(least, most))
    }

    /// Disconnects this node for a number of milliseconds.
    fn unplug(&self, span: u64) {
        let (node, span) = (self.clone(), Duration::from_millis(span));
        self.with(|world| {
            world.tally.faults += 1;
            world.faults_end = world.faults_end.max(world.now() + span);
            world.set_port(self.index, false);
        });
        self.spawn_outside(async move {
            node.sleep(span).await;
            node.with(|world| world.set_port(node.index, true));
        });
    }

    async fn suffer(&self, outage: Outage) {
        self.note(&format!("OUTAGE {outage:?}"));
        let most = self.with(|world| *world.rng.pick(&[15_000, 30_000, 60_000]));
        let span = self.draw(most / 3, most);
        match outage {
            Outage::Switch => {
                self.with(|world| world.ledger.keeps_vms = true);
                self.all().iter().for_each(|node| node.unplug(span + self.draw(0, PORT_SPREAD)));
            }
            Outage::Cable => self.unplug(span),
            Outage::Power => self.cut_power(span).await,
            Outage::Override => self.survive_alone(span).await,
            Outage::Disarmed => {
                self.set_disarmed(true).await;
                self.with(|world| world.ledger.exempts_all = true);
                self.all().iter().for_each(|node| node.unplug(self.draw(1000, span)));
                self.come_to_rest().await;
                self.set_disarmed(false).await;
            }
            Outage::Stopped => {
                self.host(|host| host.programs[Program::Had as usize].is_stopping = true);
                self.until(|world| (!world.hosts[self.index].runs(Program::Had)).then_some(())).await;
                self.with(|world| (world.ledger.keeps_vms, world.ledger.exempts_all) = (true, true));
                // Now and then it outlasts the longest lease.
                let span = if self.draw(0, 7) == 0 { 650_000 } else { span };
                self.strike(Strike::Kill(Program::Had, span + self.draw(0, 10_000)));
                self.unplug(span + self.draw(0, 10_000));
            }
        }
    }

    async fn set_disarmed(&self, is_disarmed: bool) {
        let mirror = self.mirror();
        let edit = if is_disarmed {
            mirror.put(disarm::PATH, Disarm::Freeze.print())
        } else {
            mirror.delete(disarm::PATH)
        };
        self.transact(vec![edit]).await.expect("a cluster at rest accepts writes");
        self.until(|world| {
            let files = &world.latest.files;
            files
                .agents()
                .filter_map(|node| files.agent(node))
                .all(|(agent, _)| agent.disarmed == is_disarmed)
                .then_some(())
        })
        .await;
    }

    async fn cut_power(&self, span: u64) {
        let strike = if self.draw(0, 2) == 0 { Strike::Reboot } else { Strike::Crash };
        let lives = |world: &World| {
            world.hosts.iter().map(|host| host.programs[Program::System as usize].life).collect::<Vec<_>>()
        };
        let before = self.with(|world| lives(world));
        self.with(|world| {
            world.ledger.displaced.extend(world.layout.guests.iter().filter(|it| it.is_ha).map(|it| it.sid))
        });
        self.all().iter().for_each(|node| node.strike(strike(self.draw(1000, span))));
        let storage = Duration::from_millis(self.draw(0, 2 * span));
        self.with(|world| world.storage_boots_at = world.now() + storage);
        self.until(|world| {
            let have_booted = lives(world).iter().zip(&before).all(|(new, old)| new != old)
                && world.hosts.iter().all(|host| host.runs(Program::System));
            (have_booted && world.now() >= world.storage_boots_at).then_some(())
        })
        .await;
        self.expect("P19.1 after a power cut, what ran comes back", |world| {
            world.lacks().map(|(_, what)| what)
        })
        .await;
    }

    /// This node may be cut off first, so that the others take its guests over before they die.
    async fn survive_alone(&self, span: u64) {
        if self.draw(0, 1) == 0 {
            self.unplug(span + 1000);
            self.sleep(Duration::from_millis(span)).await;
        }
        for node in self.all().iter().filter(|node| node.index != self.index) {
            node.strike(Strike::Crash(self.draw(85_000, 95_000)));
        }
        self.work(3000, 20_000).await;
        self.with(|world| {
            // The votes that are present may include that of the QDevice.
            let id = world.hosts[self.index].id;
            world.cluster.set_expected(id, world.cluster.quorum(id).map_or(1, |status| status.total_votes));
        });
        self.expect("P19.2 after an override, the survivor runs the HA guests", |world| {
            let mut guests = world.layout.guests.iter().filter(|guest| guest.is_ha && !guest.is_pinned);
            guests
                .find(|guest| !world.hosts[self.index].executes(guest.sid))
                .map(|guest| format!("{} does not run", guest.sid))
        })
        .await;
    }

    /// Fails a property unless `lacks` finds nothing within [`RETURN_BOUND`].
    async fn expect(&self, property: &'static str, lacks: impl Fn(&World) -> Option<String>) {
        let end = self.with(|world| world.now()) + RETURN_BOUND;
        while let Some(what) = self.with(|world| lacks(world)) {
            if self.with(|world| world.now()) > end {
                return self.with(|world| world.fail("liveness", property, what));
            }
            self.sleep(SECOND).await;
        }
    }
}
