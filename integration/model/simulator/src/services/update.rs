//! clusterd's driver of the rolling update, as in `services/cluster/src/update`, and a model of the two commands.

use std::time::Duration;

use ha_core::Edit;
use quorate_formats::ha::maintenance::{self, Phase};
use update_core::{Action, Facts, Job, JobKind, Local, Maintenance, Member, PATH, Record, Report, Updater};

use super::{
    host::{Program, Stop},
    store::Mirror,
    task::{Node, Result, name},
    world::World,
};
use crate::mutation::Mutation;

/// The intervals between rounds in this node's turn and in another node's.
const OWN_TURN: Duration = Duration::from_millis(500);
const OTHER_TURN: Duration = Duration::from_secs(3);

pub(super) async fn drive(node: Node) {
    let mut updater = Updater::new(&node.name());
    loop {
        let seen = node.until(|world| {
            let mirror = &world.hosts[node.index].mirror;
            mirror.update.as_ref().filter(|record| record.state.is_active()).map(|_| mirror.version_of(PATH))
        });
        let seen = seen.await;
        let interval = round(&node, &mut updater).await.unwrap_or_else(|_| {
            updater.disconnected();
            OTHER_TURN
        });
        node.within(interval, |world| {
            (world.hosts[node.index].mirror.version_of(PATH) != seen).then_some(())
        })
        .await;
    }
}

/// The edit that replaces the mirror's record.
pub(super) fn put(mirror: &Mirror, record: &Record) -> Edit {
    mirror.put(PATH, String::from_utf8_lossy(&record.to_bytes()).into_owned())
}

/// Returns the time until the next round.
async fn round(node: &Node, updater: &mut Updater) -> Result<Duration> {
    let mirror = node.latest().await?;
    let Some(record) = mirror.update.as_deref().filter(|record| record.state.is_active()) else {
        return Ok(OTHER_TURN);
    };
    let is_own_turn = record.current().is_some_and(|current| current.name == node.name());
    let observed = node.with(|world| world.now());
    let local = if is_own_turn { local(node, record) } else { Local::default() };
    let facts = node.with(|world| facts(world, node.index, local)).ok_or("no quorum")?;
    // The queries take time, in which the facts may change.
    node.tick().await;
    match updater.step(node.clock(), record, &facts) {
        None => {}
        Some(Action::Write(next)) => _ = node.transact(vec![put(&mirror, &next)]).await,
        Some(Action::Return) if node.with(|world| world.mutates(Mutation::SkipReturn)) => {
            updater.called(Ok(()))
        }
        Some(action @ (Action::Drain | Action::Return)) => {
            updater.called(node.set_maintenance(node.index, action == Action::Drain).await)
        }
        Some(Action::Launch { job, .. })
            if node.host(|host| host.jobs.get(&job).is_some_and(|known| *known != Job::NotStarted)) => {}
        Some(Action::Launch { job, kind }) => {
            node.with(|world| world.observe_launch(node.index, kind, observed));
            node.host(|host| host.jobs.insert(job.clone(), Job::Running));
            node.spawn(Program::System, run_job(node.clone(), job, kind));
        }
    }
    Ok(if is_own_turn { OWN_TURN } else { OTHER_TURN })
}

fn facts(world: &World, node: usize, local: Local) -> Option<Facts> {
    let members = world.members(node)?;
    let report = |other: usize| {
        let host = &world.hosts[other];
        let healthy = Report { has_command: true, can_reboot: true, ..Report::default() };
        if !members.contains(&name(other))
            || !world.connects(node, other)
            || !host.responds(Program::Clusterd)
        {
            return if world.mutates(Mutation::AssumeHealthy) {
                Ok(healthy)
            } else if members.contains(&name(other)) {
                Err("does not respond".to_owned())
            } else {
                Err(update_core::OFFLINE.to_owned())
            };
        }
        let down = Program::DAEMONS.into_iter().filter(|program| !host.responds(*program));
        let mut problems: Vec<String> =
            down.map(|program| format!("{program:?} is not responding")).collect();
        problems.extend((!world.is_writable(other)).then(|| "its config store is not in sync".to_owned()));
        Ok(Report { problems, is_busy: host.jobs.values().any(|job| *job == Job::Running), ..healthy })
    };
    let count = world.hosts.len();
    let members = (0..count).map(|other| (name(other), Member { votes: 1, report: report(other) })).collect();
    Some(Facts { members, quorum: count as u32 / 2 + 1, local })
}

fn local(node: &Node, record: &Record) -> Local {
    let step = record.current().map(|current| current.step);
    let drain_obstacles =
        if step == Some(update_core::Step::Check) { node.drain_obstacles() } else { Vec::new() };
    node.with(|world| {
        let host = &world.hosts[node.index];
        let maintenance = match host.mirror.maintenance.nodes.get(&node.name()).map_or(Maintenance::Off, mode)
        {
            _ if !host.responds(Program::Had) || !world.is_writable(node.index) => {
                Maintenance::Unknown("had is not ready".to_owned())
            }
            Maintenance::Draining(_) if world.mutates(Mutation::AssumeDrained) => Maintenance::Drained,
            Maintenance::Drained
                if world.mutates(Mutation::SkipReturn) && step == Some(update_core::Step::Return) =>
            {
                Maintenance::Off
            }
            // The stored phase lags behind a start, and a node that has just booted only looks empty.
            Maintenance::Drained if world.is_booting(node.index) || !host.responds(Program::Guestd) => {
                Maintenance::Unknown("guestd is not ready".to_owned())
            }
            Maintenance::Drained if !host.boot.guests.is_empty() => {
                Maintenance::Draining(host.boot.guests.len())
            }
            mode => mode,
        };
        Local {
            boot: host.programs[Program::System as usize].life.to_string(),
            reboot_required: host.boot.reboot_required,
            maintenance,
            drain_obstacles,
            job: record.job().and_then(|job| host.jobs.get(&job).cloned()).unwrap_or_default(),
            ..Local::default()
        }
    })
}

/// What clusterd makes of `MaintenanceService.GetMaintenanceStatus`.
fn mode(node: &maintenance::Node) -> Maintenance {
    use maintenance::State::{Blocked, Left, Moved, ShutDown};
    let stuck = node.guests.iter().filter(|(_, guest)| matches!(guest.state, Blocked | Left));
    let stuck: Vec<_> = stuck.map(|(vmid, guest)| format!("guest {vmid}: {}", guest.cause)).collect();
    let left = node.guests.values().filter(|guest| !matches!(guest.state, Moved | ShutDown)).count();
    match (node.enabled, node.phase) {
        (true, Phase::Drained) if stuck.is_empty() => Maintenance::Drained,
        (true, Phase::Drained | Phase::Blocked) => Maintenance::DrainFailed(stuck.join("; ")),
        (true, _) => Maintenance::Draining(left),
        (false, Phase::Blocked) => Maintenance::ReturnFailed(stuck.join("; ")),
        (false, _) => Maintenance::Returning(node.guests.len()),
    }
}

/// The update command restarts all daemons, as a package upgrade does, and asks for a reboot.
async fn run_job(node: Node, job: String, kind: JobKind) {
    let step = |what: &str| node.step(format!("update of {}: {what}", node.name()));
    if kind == JobKind::Reboot {
        step("reboot command started").await;
        node.stop_daemons(Stop::Reboot).await;
        step("powering off").await;
        return node.power_off(Duration::from_millis(node.with(|world| world.rng.between(3000, 8000))));
    }
    step("command started").await;
    node.work(500, 2000).await;
    if node.with(|world| world.failing_command.take_if(|failing| *failing == node.index)).is_some() {
        return node.host(|host| _ = host.jobs.insert(job, Job::Failed("exited with status 1".to_owned())));
    }
    node.stop_daemons(Stop::Upgrade).await;
    step("command stopped the daemons").await;
    node.host(|host| host.boot.stop = None);
    node.work(500, 4000).await;
    node.with(|world| world.ledger.updated.insert(node.index));
    node.host(|host| {
        host.boot.reboot_required = true;
        host.jobs.insert(job, Job::Succeeded);
    });
    step("command succeeded").await;
}
