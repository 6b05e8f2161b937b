//! The life cycle of a node: power, the supervisor, orderly shutdowns, and fault injection.

use std::time::Duration;

use membership_core::stack::{Input, LeaveReason};
use update_core::Job;

use super::{
    floating, guestd, had,
    task::Node,
    update,
    world::{Boot, World},
};
use crate::{
    fault::{Daemon, Fault},
    mutation::Mutation,
    rng::Rng,
};

/// How long an orderly stop waits for one daemon, beyond the guests' shutdown timeout.
const STOP_MARGIN: Duration = Duration::from_secs(120);

/// A program on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Program {
    /// membershipd.
    Membershipd,
    /// quorumd.
    Quorumd,
    /// configd.
    Configd,
    /// guestd and migrationd.
    Guestd,
    /// had.
    Had,
    /// clusterd.
    Clusterd,
    /// The processes that only a power loss terminates: the supervisor, the guards and the update command.
    System,
}

impl Program {
    /// In dependency order.
    pub(super) const DAEMONS: [Self; 6] =
        [Self::Membershipd, Self::Quorumd, Self::Configd, Self::Guestd, Self::Had, Self::Clusterd];

    fn daemon(self) -> Option<Daemon> {
        Daemon::ALL.get(self as usize).copied()
    }
}

/// The process of a program.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Process {
    /// Incarnation number; incremented on every exit.
    pub(super) life: u32,
    pub(super) is_running: bool,
    pub(super) is_paused: bool,
    /// A graceful shutdown was requested.
    pub(super) is_stopping: bool,
    /// The supervisor does not start it before this time.
    held_until: Duration,
}

/// The reason for an orderly stop of the daemons.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stop {
    Upgrade,
    Reboot,
}

/// A fault of one node. Each lasts for a number of milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Strike {
    /// A power loss.
    Crash(u64),
    /// An orderly reboot, which follows the shutdown policy.
    Reboot(u64),
    /// A daemon is killed.
    Kill(Program, u64),
    /// A daemon is paused.
    Pause(Program, u64),
    /// All daemons are paused; guests and guards continue.
    PauseAll(u64),
    /// The node and the next N nodes are partitioned from the rest; the first field is N.
    Partition(usize, u64),
}

impl Strike {
    /// A random node and fault. Most last about as long as one of the protocols' timeouts.
    pub(super) fn draw(rng: &mut Rng, nodes: usize) -> (usize, Self) {
        let most = *rng.pick(&[1000, 5000, 15_000, 25_000, 60_000]);
        let (span, daemon) = (rng.between(most / 4, most), *rng.pick(&Program::DAEMONS));
        let strike = match rng.below(11) {
            0..=2 => Self::Crash(span),
            3 => Self::Reboot(span),
            4 | 5 => Self::Kill(daemon, span),
            6 | 7 => Self::Pause(daemon, span),
            8 => Self::PauseAll(span),
            _ => Self::Partition(rng.index(nodes / 2), span),
        };
        (rng.index(nodes), strike)
    }

    fn span(self) -> Duration {
        let (Self::Crash(span)
        | Self::Reboot(span)
        | Self::Kill(_, span)
        | Self::Pause(_, span)
        | Self::PauseAll(span)
        | Self::Partition(_, span)) = self;
        Duration::from_millis(span)
    }
}

impl World {
    fn kill(&mut self, node: usize, program: Program, span: Duration) {
        let (held_until, host) = (self.now() + span, &mut self.hosts[node]);
        let process = &mut host.programs[program as usize];
        *process = Process { life: process.life + 1, held_until, ..Process::default() };
        if let Some(daemon) = program.daemon() {
            self.cluster.fault(Fault::Kill(host.id, daemon));
        } else if let Some(client) = host.boot.group.take_if(|_| program == Program::Clusterd) {
            self.cluster
                .group_request(host.id, Input::GroupLeave { client, reason: LeaveReason::ProcessDown });
        }
    }

    fn set_paused(&mut self, node: usize, program: Program, is_paused: bool) {
        let host = &mut self.hosts[node];
        host.programs[program as usize].is_paused = is_paused && host.runs(program);
        if let Some(daemon) = program.daemon() {
            self.cluster.fault(if is_paused {
                Fault::Pause(host.id, daemon)
            } else {
                Fault::Resume(host.id, daemon)
            });
        }
    }
}

impl Node {
    /// Injects a fault, which heals after its duration.
    pub(super) fn strike(&self, strike: Strike) {
        let (node, span) = (self.clone(), strike.span());
        self.note(&format!("FAULT {strike:?}"));
        self.with(|world| {
            world.tally.faults += 1;
            world.faults_end = world.faults_end.max(world.now() + span);
        });
        match strike {
            _ if !self.host(|host| host.runs(Program::System)) => {}
            Strike::Crash(_) => self.power_off(span),
            Strike::Reboot(_) => _ = self.spawn(Program::System, async move { node.reboot(span).await }),
            Strike::Kill(program, _) => self.with(|world| world.kill(self.index, program, span)),
            Strike::Pause(program, _) => self.pause(program, span),
            Strike::PauseAll(_) => Program::DAEMONS.into_iter().for_each(|program| self.pause(program, span)),
            Strike::Partition(more, _) => {
                let mut inside = self.with(|world| world.cluster.setup().nodes());
                inside.rotate_left(self.index);
                let outside = inside.split_off(more + 1);
                let sides = [(inside.clone(), outside.clone()), (outside, inside)];
                for (from, to) in sides.clone() {
                    self.with(|world| world.cluster.fault(Fault::Block(from, to)));
                }
                self.spawn_outside(async move {
                    node.sleep(span).await;
                    for (from, to) in sides {
                        node.with(|world| world.cluster.fault(Fault::Unblock(from, to)));
                    }
                });
            }
        }
    }

    fn pause(&self, program: Program, span: Duration) {
        self.with(|world| {
            world.set_paused(self.index, program, true);
            world.ledger.hung.extend((program == Program::Guestd).then_some(self.index));
        });
        let node = self.clone();
        self.spawn_outside(async move {
            node.sleep(span).await;
            node.with(|world| world.set_paused(node.index, program, false));
        });
    }

    /// The node is off for `span`, and then boots.
    pub(super) fn power_off(&self, span: Duration) {
        self.with(|world| {
            // Unlike the death of quorumd, a power loss does not close its connection.
            if world.cluster.setup().quorum.device.is_some() {
                world.cluster.fault(Fault::DeviceLink(world.hosts[self.index].id, false));
            }
            for program in Program::DAEMONS.into_iter().chain([Program::System]) {
                world.kill(self.index, program, Duration::ZERO);
            }
            let forgets = world.mutates(Mutation::ForgetJob);
            let host = &mut world.hosts[self.index];
            host.boot = Boot::default();
            for job in host.jobs.values_mut().filter(|job| **job == Job::Running) {
                *job = if forgets { Job::NotStarted } else { Job::Interrupted };
            }
        });
        let node = self.clone();
        self.spawn_outside(async move {
            node.sleep(span).await;
            node.note("boots");
            node.with(|world| {
                if world.cluster.setup().quorum.device.is_some() {
                    world.cluster.fault(Fault::DeviceLink(world.hosts[node.index].id, true));
                }
            });
            node.host(|host| host.programs[Program::System as usize].is_running = true);
            node.spawn(Program::System, node.clone().supervise());
            node.spawn(Program::System, guestd::guard(node.clone()));
        });
    }

    /// Starts stopped daemons, in random order.
    async fn supervise(self) {
        loop {
            self.work(100, 400).await;
            for program in Program::DAEMONS {
                let starts = self.with(|world| {
                    let (now, is_its_turn) = (world.now(), world.rng.below(2) == 0);
                    let host = &mut world.hosts[self.index];
                    let process = &mut host.programs[program as usize];
                    let runs = program
                        .daemon()
                        .map_or(process.is_running, |daemon| world.cluster.is_running(host.id, daemon));
                    let starts =
                        !runs && is_its_turn && host.boot.stop.is_none() && now >= process.held_until;
                    process.is_running = runs || starts;
                    if let Some(daemon) = program.daemon().filter(|_| starts) {
                        world.cluster.fault(Fault::Start(host.id, daemon));
                    }
                    starts
                });
                match program {
                    Program::Guestd if starts => guestd::start_daemon(&self),
                    Program::Had if starts => had::start_daemon(&self),
                    Program::Clusterd if starts => {
                        self.spawn(program, update::drive(self.clone()));
                        if self.with(|world| world.has_floating_address) {
                            self.spawn(program, floating::drive(self.clone()));
                        }
                    }
                    _ => {}
                }
            }
        }
    }

    /// Whether a graceful shutdown of the program was requested.
    pub(super) fn is_stopping(&self, program: Program) -> bool {
        self.host(|host| host.programs[program as usize].is_stopping)
    }

    pub(super) fn exit(&self, program: Program) {
        self.note(&format!("{program:?} exits"));
        self.with(|world| world.kill(self.index, program, Duration::ZERO));
    }

    /// Stops the daemons in order. They stay stopped until `Boot::stop` is cleared.
    pub(super) async fn stop_daemons(&self, stop: Stop) {
        self.until(|world| {
            let current = &mut world.hosts[self.index].boot.stop;
            current.is_none().then(|| *current = Some(stop))
        })
        .await;
        let timeout = self.with(|world| world.down()) + STOP_MARGIN;
        for program in [Program::Clusterd, Program::Had, Program::Guestd] {
            self.host(|host| host.programs[program as usize].is_stopping = true);
            self.within(timeout, |world| (!world.hosts[self.index].runs(program)).then_some(())).await;
            self.with(|world| world.kill(self.index, program, Duration::ZERO));
        }
        self.with(|world| world.cluster.fault(Fault::Leave(world.hosts[self.index].id)));
    }

    /// An orderly reboot, during which the node is off for `span`.
    pub(super) async fn reboot(&self, span: Duration) {
        self.stop_daemons(Stop::Reboot).await;
        self.power_off(span);
    }
}
