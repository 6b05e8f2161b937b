//! A round of the primary: it observes a view and executes the core's action, until there is none.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::FutureExt as _;
use guest_core::command_line::replication::Endpoint;
use guestd_qemu::{
    replication::{
        self as qemu, graph,
        observe::{Observed, observe},
        power,
    },
    vm::Vm,
};
use guestd_registry::{Error as GuestError, Registry};
use quorate_daemon::{
    clock::{now, since_boot},
    telemetry::chain,
};
use quorate_types::Vmid;
use replication_core::{
    Cause, LocalCopy, Record, State,
    primary::{Action, Graph, Intent, Launch, Outcome, Primary, Run, View},
};
use tokio::time::timeout;

use super::{
    actions,
    catch_up::{self, Need},
    driver::Driver,
    local, refused,
    resync::Job,
    upkeep, witness,
};
use crate::{Result, error::failed, store::Stored};

/// The pause between rounds while the replica is not current, or an action has failed.
const BUSY_INTERVAL: Duration = Duration::from_secs(1);
/// The pause between rounds while the replica is current or the job is inactive. A failure begins a round at once.
const CALM_INTERVAL: Duration = Duration::from_secs(10);
/// How long a stop waits for the record. It then continues without one, because a stop must work without quorum.
const STOP_READ_TIMEOUT: Duration = Duration::from_secs(2);
/// The most actions in one round. A resync needs about ten.
const ACTIONS_MAX: usize = 64;

/// The primary's state machine, and the state of the actions that it has started.
#[derive(Default)]
pub(super) struct Machine {
    pub(super) primary: Primary,
    /// The export that was opened last.
    pub(super) endpoint: Option<Endpoint>,
    /// The ID of that export, while the replica of the stopped VM catches up through it.
    pub(super) catch_up_export: Option<u64>,
    /// The comparison or the copy that is running.
    pub(super) job: Option<Job>,
    /// A VM has exited since the last complete round, or still runs.
    pub(super) had_vm: bool,
}

/// The goal with which a caller runs a round.
#[derive(Clone, Copy)]
pub(super) struct Goal<'a> {
    /// `None` follows the VM: it is to run until it is stopped or powers off.
    pub(super) intent: Option<Intent>,
    /// For a launch: the ID of each replicated disk's volume, by its key.
    pub(super) disks: Option<&'a BTreeMap<String, String>>,
    /// The ID of the migration that this node receives.
    pub(super) migration_id: &'a str,
}

impl Goal<'_> {
    pub(super) const FOLLOW: Self = Self { intent: None, disks: None, migration_id: "" };

    pub(super) const fn of(intent: Intent) -> Self {
        Self { intent: Some(intent), ..Self::FOLLOW }
    }
}

/// How a round has ended.
pub(super) enum End {
    /// There is nothing to do until the next event.
    Idle,
    /// There is nothing to do until the next event, or until this pause has passed.
    Wait(Duration),
    /// The caller launches QEMU on this copy, and reports the outcome to the core.
    Launch(Launch, Record, LocalCopy),
    /// The caller may write to the volumes.
    Write,
    /// The migration commits this record in place of that version.
    Switch(Stored<Record>),
}

/// The context in which an action was chosen.
pub(super) struct Step<'a> {
    pub(super) registry: &'a Registry,
    pub(super) driver: &'a Arc<Driver>,
    pub(super) goal: Goal<'a>,
    pub(super) intent: Intent,
    stored: Option<&'a Stored<Record>>,
    pub(super) vm: Option<&'a Arc<Vm>>,
}

impl Step<'_> {
    pub(super) fn vmid(&self) -> Vmid {
        self.driver.vmid
    }

    pub(super) fn stored(&self) -> Result<&Stored<Record>> {
        self.stored.ok_or_else(|| failed(self.vmid(), "its replication record cannot be read"))
    }

    pub(super) fn vm(&self) -> Result<&Arc<Vm>> {
        self.vm.ok_or(GuestError::NotRunning(self.vmid().get()).into())
    }
}

/// The guest's QEMU, unless it has exited. It stays registered during its cleanup.
pub(super) fn live_vm(registry: &Registry, vmid: Vmid) -> Option<Arc<Vm>> {
    registry.vm(vmid).filter(|vm| vm.process.exited().now_or_never().is_none())
}

/// Runs a round for which no request is waiting, and returns the pause until the next.
pub(super) async fn in_background(driver: &Arc<Driver>) -> Option<Duration> {
    let mut machine = driver.machine.lock().await;
    match run(driver, &mut machine, Goal::FOLLOW).await {
        Ok(End::Wait(pause)) => Some(pause),
        Ok(_) => None,
        Err(error) => {
            tracing::debug!(vmid = driver.vmid.get(), error = chain(&error), "replication: will retry");
            Some(BUSY_INTERVAL)
        }
    }
}

/// Runs a round. It fails if the core rejects the goal, or if the same action fails twice in a row.
pub(super) async fn run(driver: &Arc<Driver>, machine: &mut Machine, goal: Goal<'_>) -> Result<End> {
    let (registry, vmid) = (&driver.registry, driver.vmid);
    let (mut last_failure, mut read_error) = (None, None);
    for _ in 0..ACTIONS_MAX {
        let vm = live_vm(registry, vmid);
        let observed = match &vm {
            _ if registry.hung(vmid).is_some() && vm.is_none() => return Ok(End::Wait(BUSY_INTERVAL)),
            Some(vm) if !vm.replication.is_enabled() => return Ok(End::Idle),
            Some(vm) if vm.run_state().incoming.is_some() => return Ok(End::Wait(BUSY_INTERVAL)),
            Some(vm) => Some(observe(vm).await?),
            None => None,
        };
        let mut is_idle = false;
        if vm.is_none() && goal.intent.is_none() && !machine.had_vm {
            match catch_up::need(driver, machine).await? {
                _ if driver.is_claimed() => return Ok(End::Wait(BUSY_INTERVAL)),
                Need::Now => is_idle = true,
                // The core has to end its attempt.
                _ if machine.primary.is_catching_up() => {}
                Need::Later(pause) => return Ok(End::Wait(pause)),
                Need::None => return Ok(End::Idle),
            }
        }
        machine.had_vm |= vm.is_some();
        let is_stopping = vm.as_ref().is_none_or(|vm| vm.replication.stopping.is_cancelled())
            || observed.is_some_and(|observed| observed.has_shut_down);
        let intent = goal.intent.unwrap_or(if is_stopping { Intent::Stop } else { Intent::Run });
        // The driver leaves the VM alone while a migration has deactivated its disks, or while a start may be loading its memory.
        if let Some((vm, observed)) = vm.as_ref().zip(observed).filter(|_| goal.intent.is_none()) {
            if observed.is_inactive && is_stopping {
                vm.quit().await?;
            }
            if observed.is_inactive || vm.run_state().starting && !is_stopping {
                return Ok(End::Wait(BUSY_INTERVAL));
            }
        }
        let stored = match read_error {
            None => match read(driver, intent).await {
                Ok(None) => {
                    return retire(driver, machine, vm.as_deref().zip(observed), intent).await;
                }
                Ok(stored) => stored,
                Err(error) => {
                    read_error = Some(error);
                    None
                }
            },
            Some(_) => None,
        };
        let step = Step { registry, driver, goal, intent, stored: stored.as_ref(), vm: vm.as_ref() };
        let (action, copy) = choose(&step, machine, observed, is_idle).await?;
        if stored.is_some() || action.is_some() {
            machine.cancel_job_unless(action.as_ref());
        }
        catch_up::follow(driver, machine);
        let Some(action) = action else {
            return read_error.map_or_else(|| Ok(conclude(&step, machine, observed)), Err);
        };
        let outcome = match action {
            Action::Reject(error) => return Err(refused(vmid, &error)),
            Action::Launch(launch) => return Ok(End::Launch(launch, step.stored()?.value.clone(), copy)),
            Action::AllowWrite => return Ok(End::Write),
            Action::CommitMigration(value) => {
                return Ok(End::Switch(Stored { value, version: step.stored()?.version }));
            }
            // A start must not wait for a replica that hangs.
            Action::Call(_) | Action::FlushReplica(_) if is_idle => tokio::select! {
                outcome = Box::pin(actions::execute(&step, machine, &action)) => outcome,
                () = driver.claimed() => Ok(Outcome::Failed),
            },
            _ => Box::pin(actions::execute(&step, machine, &action)).await,
        };
        tracing::debug!(vmid = vmid.get(), ?action, ?outcome, "replication");
        machine.primary.report(since_boot(), &action, *outcome.as_ref().unwrap_or(&Outcome::Failed));
        catch_up::follow(driver, machine);
        match outcome {
            Ok(Outcome::Running) if is_idle => return Ok(End::Wait(catch_up::INTERVAL)),
            Ok(Outcome::Running) => return Ok(End::Wait(BUSY_INTERVAL)),
            Ok(_) => last_failure = None,
            Err(error) => {
                driver.note_failure(&error);
                let kind = std::mem::discriminant(&action);
                if last_failure.replace(kind) == Some(kind) {
                    return Err(error);
                }
            }
        }
    }
    Err(failed(vmid, "its replication does not settle; retry"))
}

/// The record, from a linearizable read. It also refreshes the job's settings, which change with it.
async fn read(driver: &Driver, intent: Intent) -> Result<Option<Stored<Record>>> {
    let read = async {
        let stored = upkeep::corrected_record(driver).await?;
        driver.apply(&upkeep::job(&driver.registry, driver.vmid).await?, stored.as_ref().map(|it| &it.value));
        Ok(stored)
    };
    if intent != Intent::Stop {
        return read.await;
    }
    let expired = |_| GuestError::Unavailable("the config store does not respond".to_owned());
    timeout(STOP_READ_TIMEOUT, read).await.map_err(expired)?
}

/// Completes the view, and returns the action that the core chooses for it.
async fn choose(
    step: &Step<'_>,
    machine: &mut Machine,
    observed: Option<Observed>,
    is_idle: bool,
) -> Result<(Option<Action>, LocalCopy)> {
    let (registry, vmid, record) = (step.registry, step.vmid(), step.stored.map(|stored| &stored.value));
    let open_volumes = step.vm.map(|vm| vm.replication.state().volumes);
    let (mut copy, mut saved_bitmap, mut is_exporting) = (LocalCopy::default(), None, false);
    let mut is_unchanged = false;
    match record {
        // A running VM uses its stamp only to renew it, so an unreadable one must not keep it paused.
        Some(_) if step.vm.is_some() => copy.stamp = local::stamp(registry, vmid).await.unwrap_or_default(),
        Some(record) => {
            copy = local::copy(registry, vmid, record).await?;
            saved_bitmap = local::saved_bitmap(registry, vmid).await?;
            is_exporting = step.driver.export().await.is_some();
            is_unchanged = witness::is_unchanged(registry, vmid).await;
        }
        None => {}
    }
    let is_detached = observed.is_some_and(|observed| observed.vm.graph == Graph::Detached);
    let has_other_volumes =
        record.zip(open_volumes.as_ref()).is_some_and(|(record, open)| !open.keys().eq(&record.volumes));
    let lacks_relay = match step.vm {
        Some(vm) => super::gates::lacks_relay(registry, vm).await,
        None => false,
    };
    let needs_restart = has_other_volumes || lacks_relay;
    step.driver.status.lock().needs_restart = needs_restart;
    let changes_snapshot = step.driver.settings.lock().snapshot_changes > 0;
    let is_suspended = step.driver.settings.lock().is_suspended()
        || changes_snapshot && record.is_some_and(replication_core::snapshots::suspends)
        || needs_restart
        || record.is_some_and(|record| record.is_diverged)
        || is_detached && observed.is_some_and(|observed| observed.is_migrating);
    // The record may not expect a detached VM on this node. The lease decides about such a VM, which may be the only instance.
    let is_stray = is_detached && record.is_some_and(|record| record.primary != registry.node);
    let view = View {
        node: &registry.node,
        now: since_boot(),
        unix_time: now(),
        record: record.filter(|_| !is_stray),
        intent: step.intent,
        vm: observed.map(|observed| observed.vm),
        open_volumes: open_volumes.as_ref(),
        copy: &copy,
        is_unchanged,
        is_idle,
        saved_bitmap,
        is_exporting,
        is_suspended,
    };
    let action = match machine.primary.next(&view) {
        None if is_stray && view.vm.is_some_and(|vm| vm.run == Run::Held && vm.fault.is_none()) => {
            Some(Action::Resume)
        }
        // Nobody has asked for this detach. HA's verdict names the reboot for this cause, which release 0.2.1 can read too.
        Some(Action::Commit(mut next))
            if lacks_relay && record.is_some_and(|it| it.unprotected.is_none()) =>
        {
            if let Some(unprotected) = next.unprotected.as_mut().filter(|it| it.cause == Cause::Planned) {
                unprotected.cause = Cause::Outdated;
            }
            Some(Action::Commit(next))
        }
        action => action,
    };
    Ok((action, copy))
}

/// Ends a round in which the core has nothing more to do.
fn conclude(step: &Step<'_>, machine: &mut Machine, observed: Option<Observed>) -> End {
    let is_current = step.stored.is_some_and(|stored| stored.value.state == State::Current);
    let Some(Observed { vm, .. }) = observed else {
        return match std::mem::take(&mut machine.had_vm) {
            _ if is_current => End::Idle,
            true => End::Wait(catch_up::INTERVAL),
            false => End::Wait(catch_up::pause(machine)),
        };
    };
    let is_calm = (is_current || step.driver.settings.lock().is_inactive) && vm.run != Run::Held;
    End::Wait(if is_calm { CALM_INTERVAL } else { BUSY_INTERVAL })
}

/// Turns the VM into one without replication. Its job has ended or its replica is stale, so no node can promote that.
pub(super) async fn retire(
    driver: &Driver,
    machine: &mut Machine,
    vm: Option<(&Vm, Observed)>,
    intent: Intent,
) -> Result<End> {
    *machine = Machine::default();
    let Some((vm, observed)) = vm else { return Ok(End::Idle) };
    if intent == Intent::Stop {
        vm.quit().await?;
        return Ok(End::Idle);
    }
    if observed.is_inactive {
        return Ok(End::Wait(BUSY_INTERVAL));
    }
    if observed.vm.graph != Graph::Detached {
        graph::detach(vm).await?;
    }
    if observe(vm).await?.vm.run == Run::Held {
        power::resume(vm).await?;
    }
    qemu::disable(vm).await?;
    // The VM may have powered off or been stopped just before, while it still relied on the driver to end QEMU.
    vm.query_status().await.map_err(GuestError::qmp(driver.vmid))?;
    if vm.replication.stopping.is_cancelled() || observe(vm).await?.has_shut_down {
        vm.quit().await?;
    }
    driver.registry.notify_changed(driver.vmid);
    Ok(End::Idle)
}
