//! Every operation meets every fault at every step, its cleanup included. Further commands then reuse its VMID, volume names
//! and snapshot names while its record is pending. Nothing may be lost, leaked or left locked.
//!
//! `QUORATE_ENGINE_SEEDS=N` repeats that with N choices of those commands.

mod checker;
mod driver;
mod operations;
mod world;

use quorate_formats::guest::{VmConfig, config::without_lock};

use crate::{
    checker::{Checker, check_leftovers},
    operations::{CLONE, Command, GUEST},
    world::{Fault, World, disks},
};

const COMMANDS: [Command; 12] = [
    Command::Move,
    Command::Restore(CLONE),
    Command::Restore(GUEST),
    Command::Clone,
    Command::Destroy(GUEST),
    Command::SetDisk,
    Command::Unlink,
    Command::Backup,
    Command::StopModeBackup,
    Command::Snapshot("a"),
    Command::DeleteSnapshot("a"),
    Command::RollBack("a"),
];
const LATE_WRITES: [Fault; 3] = [Fault::LateWrite(0), Fault::LateWrite(1), Fault::LateWrite(2)];

/// What happens before the interrupted operation is reconciled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Sequel {
    Nothing,
    /// The operator removes locks and unreferenced volumes by hand, and runs further commands.
    Repair,
    /// The same, on another node that has taken the guests over.
    Failover,
}

/// A rule of the engine that is switched off.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mutation {
    EffectBeforeRecord,
    NoClosing,
    NoReceipt,
    NoReservation,
    NoRestart,
    NoRevocation,
    NoRollback,
    NoSnapshotDeletion,
}

#[derive(Clone)]
struct Run {
    world: World,
    checker: Checker,
}

impl Run {
    /// A guest on which `command` succeeds.
    fn prepare(command: Command) -> Self {
        let mut run = Self { world: World::default(), checker: Checker::new() };
        run.command("a", Command::Restore(GUEST));
        if let Command::DeleteSnapshot(name) | Command::RollBack(name) | Command::RollBackByCopy(name) =
            command
        {
            run.command("a", Command::Snapshot(name));
            run.command("a", Command::SetDisk);
        }
        if !matches!(command, Command::Restore(_) | Command::Destroy(_) | Command::Template) {
            run.world.start(GUEST);
        }
        run
    }

    fn command(&mut self, node: &str, command: Command) -> bool {
        let has_succeeded = self.world.run(node, command).is_some();
        self.world.deliver();
        (self.world.planned, self.world.fault) = (None, None);
        self.checker.note(command, has_succeeded);
        self.checker.check(&mut self.world);
        has_succeeded
    }

    fn interrupt(&mut self, command: Command, sequel: Sequel, mut seed: u32) {
        // A first write that arrives after the cleanup has no receipt.
        let may_warn =
            sequel == Sequel::Failover || matches!(self.world.planned, Some((_, Fault::LateWrite(1..))));
        // A restore can reuse the names in a pending conversion, which is then abandoned with a warning.
        let may_warn = may_warn || command == Command::Template && sequel == Sequel::Repair;
        let was_running = self.world.vms.contains_key(&GUEST);
        self.command("a", command);
        if let Some(store) = self.world.forked.take() {
            let before = self.world.volumes.clone();
            self.world.store = store;
            self.world.reconcile_all();
            return self
                .world
                .require(self.world.volumes == before, "loss: a revived record changed a volume");
        }
        if sequel != Sequel::Nothing {
            let node = if sequel == Sequel::Failover { "b" } else { "a" };
            self.repair(node);
            let mut draw = |below: usize| {
                seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
                (seed >> 16) as usize % below
            };
            let again = if let Command::Destroy(vmid) = command { Command::Restore(vmid) } else { command };
            for command in [again, COMMANDS[draw(COMMANDS.len())], COMMANDS[draw(COMMANDS.len())]] {
                let at = self.world.time + draw(12) as u32;
                self.world.wake_at = (draw(3) > 0).then_some(at);
                self.command(node, command);
            }
        }
        (self.world.wake_at, self.world.time) = (None, self.world.time + 100);
        self.world.reconcile_all();
        self.checker.check(&mut self.world);
        check_leftovers(&mut self.world);
        let world = &mut self.world;
        world.require(may_warn || world.warnings.is_empty(), "leak: work was left to the operator");
        if sequel == Sequel::Nothing {
            world.require(world.vms.contains_key(&GUEST) == was_running, "power: the state was not restored");
            let disks = disks(&world.config(GUEST).unwrap_or_default());
            let bases = disks.iter().filter(|disk| disk.is_base()).count();
            world.require(bases == 0 || bases == disks.len(), "leak: a conversion was not completed");
        }
    }

    /// Removes locks as HA does, without a look at the records.
    fn repair(&mut self, node: &'static str) {
        let world = &mut self.world;
        world.store.guests.retain(|_, guest| !disks(&guest.config).is_empty());
        for guest in world.store.guests.values_mut() {
            let unlocked = without_lock(&guest.config.to_string());
            guest.config = VmConfig::parse(unlocked.as_bytes()).expect("a valid configuration");
            if std::mem::replace(&mut guest.owner, node) != node {
                world.vms.clear();
            }
        }
        for volume in world.unreferenced() {
            if !world.is_open(&volume) {
                world.volumes.remove(&volume);
            }
        }
    }
}

/// Returns the first violation; with a mutation, the first of the given kind.
fn explore(commands: &[Command], faults: &[Fault], mutation: Option<(Mutation, &str)>) -> Result<(), String> {
    let (mutation, kind) = mutation.unzip();
    let seeds = std::env::var("QUORATE_ENGINE_SEEDS").map_or(1, |text| text.parse().expect("a number"));
    let mut seed = 0_u32;
    for &command in commands.iter().cycle().take(commands.len() * seeds) {
        let prepared = Run::prepare(command);
        let mut whole = prepared.clone();
        assert!(whole.command("a", command) && whole.world.store.records.is_empty(), "{command:?}");
        for time in prepared.world.time + 2..=whole.world.time {
            for (&fault, sequel) in faults.iter().flat_map(|fault| {
                [Sequel::Nothing, Sequel::Repair, Sequel::Failover].map(|sequel| (fault, sequel))
            }) {
                let mut run = prepared.clone();
                (run.world.planned, run.world.mutation) = (Some((time, fault)), mutation);
                seed = seed.wrapping_add(0x9e37_79b9);
                run.interrupt(command, sequel, seed);
                if let Some(violation) =
                    run.world.violations.iter().find(|one| one.starts_with(kind.unwrap_or_default()))
                {
                    let warnings = &run.world.warnings;
                    return Err(format!(
                        "{violation}: {command:?}, {fault:?} at {time}, {sequel:?}, {warnings:?}"
                    ));
                }
            }
        }
    }
    Ok(())
}

#[test]
fn every_operation_survives_a_crash_or_a_cancel_at_every_step() {
    explore(&COMMANDS, &[Fault::Crash, Fault::Cancel], None).unwrap();
}

#[test]
fn every_operation_survives_a_full_or_lost_storage_at_every_step() {
    explore(&COMMANDS, &[Fault::FullDisk, Fault::LostStorage], None).unwrap();
}

#[test]
fn every_operation_survives_lost_quorum_or_a_late_write_at_every_step() {
    explore(&COMMANDS, &[Fault::LostQuorum], None).unwrap();
    explore(&COMMANDS, &LATE_WRITES, None).unwrap();
}

#[test]
fn a_rollback_without_a_lock_restores_the_power_state() {
    let faults = [Fault::Crash, Fault::Cancel, Fault::FullDisk, Fault::LostStorage, Fault::LostQuorum];
    explore(&[Command::RollBackByCopy("a")], &faults, None).unwrap();
}

#[test]
fn a_conversion_to_a_template_survives_every_fault_at_every_step() {
    let faults =
        [Fault::Crash, Fault::Cancel, Fault::FullDisk, Fault::LostStorage, Fault::LostQuorum, Fault::Merge];
    explore(&[Command::Template], &faults, None).unwrap();
    explore(&[Command::Template], &LATE_WRITES, None).unwrap();
}

#[test]
fn a_record_that_a_merge_revives_destroys_nothing() {
    explore(&COMMANDS, &[Fault::Merge], None).unwrap();
}

#[test]
fn the_checker_finds_each_missing_rule() {
    let crash = &[Fault::Crash][..];
    for (mutation, command, faults, expected) in [
        (Mutation::EffectBeforeRecord, Command::SetDisk, crash, "leak"),
        (Mutation::NoClosing, Command::SetDisk, &LATE_WRITES, "loss"),
        (Mutation::NoReceipt, Command::Move, &[Fault::Merge], "loss"),
        (Mutation::NoReservation, Command::Clone, crash, "theft"),
        (Mutation::NoRestart, Command::RollBack("a"), crash, "power"),
        (Mutation::NoRestart, Command::RollBackByCopy("a"), crash, "power"),
        (Mutation::NoRestart, Command::StopModeBackup, crash, "power"),
        (Mutation::NoRevocation, Command::Clone, crash, "theft"),
        (Mutation::NoRollback, Command::RollBack("a"), crash, "loss"),
        (Mutation::NoSnapshotDeletion, Command::Snapshot("a"), crash, "leak"),
    ] {
        assert!(explore(&[command], faults, Some((mutation, expected))).is_err(), "{mutation:?}");
    }
}
