//! Scripts of an operator's commands and of faults, and the run that plays one and then waits for the recovery.

use std::fmt;

use replication_core::{State, primary::Intent, promotion::QuorumRule};

use crate::{
    checker::Violation,
    disk::Link,
    executor::Work,
    faults::Kind,
    gates::Device,
    world::{Node, Rng, SECOND, SLOTS, World},
};

/// A fault that ends before any timeout.
pub(crate) const SHORT: u32 = 2;
/// One that outlasts the watchdog and the takeover.
pub(crate) const LONG: u32 = 8 * SECOND;
/// A command that a fault prevents is skipped after this time.
const COMMAND_TIMEOUT: u32 = 10 * SECOND;
const RECOVERY_TIMEOUT: u32 = 20 * SECOND;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Primary,
    Replica,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Command {
    Start,
    Stop,
    /// An offline operation on the stopped VM.
    Write,
    Migrate,
    /// Takes the snapshot with this name.
    Snapshot(usize),
    DeleteSnapshot(usize),
    /// Rolls the stopped VM back.
    RollBack(usize),
    /// Promotes the copy on the replica's former node, if the primary is off.
    PromoteFormer,
    /// Gives up the copy that such a promotion has preserved.
    Discard,
    Wait(u32),
    Await(State),
    Inject(Kind, Role, u32),
}

#[derive(Debug, Clone)]
pub(crate) struct Run {
    pub(crate) world: World,
    /// The remaining commands, the next one last.
    script: Vec<Command>,
    /// The command in progress, and the tick of its start.
    active: Option<(Command, u32)>,
    /// The tick at which the last command ended.
    idle_since: u32,
    /// The tick and the position in it at which the script advances next.
    plays_at: (u32, usize),
    is_finished: bool,
}

impl Run {
    pub(crate) fn new(world: World, script: &[Command]) -> Self {
        let script = script.iter().rev().copied().collect();
        Self { world, script, active: None, idle_since: 0, plays_at: (0, 0), is_finished: false }
    }

    /// A run that begins with a running VM and a current replica.
    pub(crate) fn protected(rule: QuorumRule, seed: u64, script: &[Command]) -> Self {
        Self::after(World::new(rule, seed), &[], script)
    }

    /// A run that begins once the VM is protected after the commands of `setup`.
    pub(crate) fn after(world: World, setup: &[Command], script: &[Command]) -> Self {
        let mut setup = Self::new(world, setup);
        assert_eq!(setup.finish(), None);
        Self::new(World { work: Work::default(), ..setup.world }, script)
    }

    /// Random commands and overlapping faults.
    pub(crate) fn random(seed: u64) -> Self {
        let mut rng = Rng(!seed);
        let mut script = Vec::new();
        // A few kinds per run meet each other much more often than all of them would.
        let kinds = [(); 4].map(|()| Kind::ALL[rng.below(Kind::ALL.len())]);
        for _ in 0..16 {
            match rng.below(22) {
                0 => script.extend([Command::Stop, Command::Start]),
                1 => script.extend([Command::Stop, Command::Write, Command::Start]),
                9 => script.extend([Command::Stop, Command::Wait(rng.below(LONG as usize) as u32)]),
                10 => script.push(Command::Start),
                11 | 12 => script.push(Command::Snapshot(rng.below(2))),
                13 => script.push(Command::DeleteSnapshot(rng.below(2))),
                14 => script.extend([Command::Stop, Command::RollBack(rng.below(2)), Command::Start]),
                2 | 3 => script.push(Command::Migrate),
                4 | 5 => script.push(Command::Await(State::Current)),
                6 => script.push(Command::Await(State::Syncing)),
                7 | 8 => script.push(Command::Wait(rng.below(LONG as usize) as u32)),
                _ => {
                    let role = [Role::Primary, Role::Replica][rng.below(2)];
                    let longest = [2 * SHORT, 2 * LONG][rng.below(2)];
                    script.push(Command::Inject(
                        kinds[rng.below(4)],
                        role,
                        1 + rng.below(longest as usize) as u32,
                    ));
                    script.push(Command::Wait(rng.below(4) as u32));
                }
            }
        }
        let rule = [QuorumRule::Majority, QuorumRule::FfSplit][rng.below(2)];
        let state_disk = [None, Some(Device::Flash), Some(Device::Tpm)][rng.below(3)];
        Self::after(World { state_disk, ..World::new(rule, seed) }, &[], &script)
    }

    pub(crate) fn inject(&mut self, kind: Kind, role: Role, ticks: u32) {
        let node = self.world.store.latest.owner() ^ usize::from(role == Role::Replica);
        self.world.inject(kind, node, ticks);
    }

    /// Continues to the next step in which something happens. Returns false at the end.
    pub(crate) fn advance(&mut self) -> bool {
        while !self.is_finished && self.world.checker.violation.is_none() {
            if (self.world.tick, self.world.slot) >= self.plays_at {
                self.plays_at = (self.world.tick + 1, self.world.rng.below(SLOTS));
                self.play();
            }
            if self.world.step() {
                return true;
            }
        }
        false
    }

    pub(crate) fn finish(&mut self) -> Option<Violation> {
        while self.advance() {}
        self.world.checker.violation
    }

    /// Finishes a run that must violate nothing, and returns its end. A failure is repeated with a trace.
    pub(crate) fn verify(mut self, name: fmt::Arguments<'_>) -> World {
        let mut replay = self.clone();
        if let Some(violation) = self.finish() {
            replay.world.is_traced = true;
            replay.finish();
            panic!("{name}: {violation:?} at tick {}", self.world.tick);
        }
        self.world
    }

    fn play(&mut self) {
        let tick = self.world.tick;
        while self.active.is_none_or(|(command, since)| self.is_done(command, tick - since)) {
            if self.active.take().is_some() {
                self.idle_since = tick;
            }
            let Some(command) = self.script.pop() else { return self.recover() };
            self.world.log(format_args!("{command:?}"));
            self.active = Some((command, tick));
            match command {
                Command::Start => self.world.goal = Intent::Run,
                Command::Stop => self.world.goal = Intent::Stop,
                Command::Write => (self.world.goal, self.world.rollback) = (Intent::Write, None),
                Command::RollBack(name) => {
                    (self.world.goal, self.world.rollback) = (Intent::Write, Some(name))
                }
                Command::Snapshot(name) => self.world.take_snapshot(self.world.store.latest.owner(), name),
                Command::DeleteSnapshot(name) => {
                    self.world.delete_snapshot(self.world.store.latest.owner(), name)
                }
                Command::Migrate => self.world.begin_migration(),
                Command::PromoteFormer => self.world.promote_former(),
                Command::Discard => self.world.discard_preserved(),
                Command::Inject(kind, role, ticks) => self.inject(kind, role, ticks),
                Command::Wait(_) | Command::Await(_) => {}
            }
        }
    }

    fn is_done(&self, command: Command, elapsed: u32) -> bool {
        let world = &self.world;
        elapsed >= COMMAND_TIMEOUT
            || match command {
                Command::Start | Command::Inject(..) | Command::PromoteFormer | Command::Discard => true,
                Command::Stop => world.nodes.iter().all(|node| node.qemu.is_none()),
                Command::Snapshot(_) | Command::DeleteSnapshot(_) => {
                    (0..2).all(|node| world.snapshot_change(node).is_none())
                }
                Command::Write | Command::RollBack(_) => {
                    world.goal != Intent::Write && world.operation.is_none()
                }
                Command::Migrate => world.migration.is_none(),
                Command::Wait(ticks) => elapsed >= ticks,
                Command::Await(state) => world.store.latest.record.state == state,
            }
    }

    /// Ends the run once the faults are over and the guest writes to two copies again.
    fn recover(&mut self) {
        let world = &mut self.world;
        let since = world.healed_at.max(self.idle_since);
        if world.restarts_at.is_none() {
            world.goal = Intent::Run;
        }
        if world.tick <= since {
            return;
        }
        let (owner, is_current) =
            (world.store.latest.owner(), world.store.latest.record.state == State::Current);
        // As without replication, only a restart helps after a failed flush of the only copy.
        if !is_current && world.nodes[owner].qemu.as_ref().is_some_and(|qemu| qemu.has_lost_writes) {
            world.kill_qemu(owner);
        }
        let is_quiet = |node: &Node| {
            node.daemon
                .as_ref()
                .is_some_and(|it| it.late_calls.is_empty() && it.snapshot.is_none() && it.change.is_none())
        };
        let is_protected = world.store.latest.record.unprotected.is_none()
            && world.nodes.iter().all(is_quiet)
            && (!world.has_had_snapshots || world.is_tidy())
            && world.checker.progressed_at >= since.max(world.tick - 1)
            && world.qemu_link(owner) == Link::Up
            && world.migration.is_none()
            && world.former.is_none()
            && world.store.delayed.is_empty();
        // The only current copy was destroyed, and the guest must stay stopped.
        let is_destroyed =
            !is_current && world.nodes[owner].volume.is_replaced && world.tick > since + SECOND;
        let is_late = world.tick > since + RECOVERY_TIMEOUT;
        world.checker.require(!is_late, Violation::NoRecovery);
        self.is_finished = is_protected || is_destroyed || is_late;
    }
}
