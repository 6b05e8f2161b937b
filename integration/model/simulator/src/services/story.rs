//! What the operator does in a run, and how every run begins and ends.

use std::time::Duration;

use ha_core::{
    Sid,
    manager::{COMMANDS, Command},
};
use quorate_formats::ha::maintenance::Phase;
use update_core::{Options, Reboot, Record, Request, State};

use super::{
    host::{Program, Strike},
    task::{Node, Result, index, name},
    update,
};
use crate::rng::MILLION;

const SECOND: Duration = Duration::from_secs(1);
/// The cluster must be at rest this long after the last fault. An interrupted restart of had delays a failover by ten minutes.
const LIVENESS_BOUND: Duration = Duration::from_secs(1200);
/// A failure of the update within this time after the last fault may still be due to it.
const AFTERMATH: Duration = Duration::from_secs(30);
/// Resumptions after that: one for a failure that the faults left behind, and one for a command that fails by itself.
const RESUMES_MAX: u32 = 2;
/// How long the cluster must stay at rest.
const REST: Duration = Duration::from_secs(5);

impl Node {
    /// Boots the nodes, fills the config store, and waits until all guests run.
    pub(super) async fn set_up(&self) {
        for node in 0..self.with(|world| world.hosts.len()) {
            self.at(node).power_off(Duration::ZERO);
        }
        self.until(|world| (0..world.hosts.len()).all(|node| world.is_writable(node)).then_some(())).await;
        let reply = self.submit(self.with(|world| world.layout.operations())).await;
        assert!(matches!(reply, Some(Ok(_))), "the layout is rejected: {reply:?}");
        self.come_to_rest().await;
        self.with(|world| world.steps = Some(Vec::new()));
    }

    /// Waits until the cluster is at rest. Meanwhile the operator does what the product's messages ask for, and nothing else.
    pub(super) async fn come_to_rest(&self) {
        let (begin, mut resumes, mut rest) = (self.with(|world| world.now()), 0, Duration::ZERO);
        while rest < REST {
            self.sleep(SECOND).await;
            let (calm, lacks, latest) = self.with(|world| {
                (world.now().checked_sub(world.faults_end.max(begin)), world.lacks(), world.latest.clone())
            });
            rest = if calm.is_some() && lacks.is_none() { rest + SECOND } else { Duration::ZERO };
            let (Some(calm), Some((property, what))) = (calm, lacks) else { continue };
            let record = latest.update.as_deref();
            let has_failed = record.is_some_and(|record| record.state == State::Failed);
            let has_cause = self.with(|world| {
                world.tally.faults > 0
                    || world
                        .hosts
                        .iter()
                        .any(|host| host.jobs.values().any(|job| matches!(job, update_core::Job::Failed(_))))
            });
            if calm > LIVENESS_BOUND || (has_failed && (resumes == RESUMES_MAX || !has_cause)) {
                return self.with(|world| world.fail("liveness", property, what));
            }
            let reasons = latest.files.manager().service_status.values().map(|service| &service.reason);
            let causes = latest
                .maintenance
                .nodes
                .values()
                .flat_map(|node| node.guests.values().map(|guest| &guest.cause));
            let lacks_memory = reasons
                .chain(causes)
                .chain(record.map(|record| &record.failure))
                .any(|text| text.contains("memory"));
            if lacks_memory && has_cause && (has_failed || calm > AFTERMATH) {
                self.add_memory();
            }
            if record.is_some_and(|record| matches!(record.state, State::Failed | State::Paused)) {
                let is_resumed = self.request(Request::Resume).await.is_ok();
                resumes += u32::from(is_resumed && has_failed && calm > AFTERMATH);
            } else if record.is_none() && calm.as_secs().is_multiple_of(10) {
                for (node, _) in latest
                    .maintenance
                    .nodes
                    .iter()
                    .filter(|(_, node)| node.enabled || node.phase == Phase::Blocked)
                {
                    _ = self.set_maintenance(index(node), false).await;
                }
            }
        }
    }

    /// Failovers may leave the guests so distributed that a drain or a return has no room.
    fn add_memory(&self) {
        self.note("the operator adds memory to all nodes");
        self.with(|world| world.layout.capacities.iter_mut().for_each(|capacity| *capacity += 4));
    }

    /// Replaces the update's record through this node's clusterd.
    async fn change_update(
        &self,
        change: impl FnOnce(Option<&Record>) -> Option<Record> + 'static,
    ) -> Result {
        let handler = async move |node: Self| {
            let mirror = node.latest().await?;
            let next = change(mirror.update.as_deref()).ok_or("the request is rejected")?;
            node.transact(vec![update::put(&mirror, &next)]).await.map(drop)
        };
        self.call(self.index, Program::Clusterd, 10 * SECOND, handler).await
    }

    /// Starts an update of these nodes, unless there is one.
    pub(super) async fn start_update(&self, nodes: Vec<String>, reboot: Reboot, node_timeout: u64) -> Result {
        let record = Record::new(
            "u1",
            "root@pam",
            &nodes,
            Options { reboot: Some(reboot), node_timeout, shutdown_unplaced: false },
        );
        self.change_update(move |old| old.is_none().then_some(record)).await
    }

    /// Cancelling a failed update leaves its node in maintenance on purpose, so the operator does not do that.
    async fn request(&self, request: Request) -> Result {
        let is_sensible = move |record: &&Record| request != Request::Cancel || record.state != State::Failed;
        self.change_update(move |old| old.filter(is_sensible)?.request(request, "root@pam").ok()).await
    }

    /// Asks the HA manager for a migration.
    pub(super) async fn request_migration(&self, sid: Sid, target: usize) -> Result {
        self.with(|world| world.ledger.displaced.insert(sid));
        let mirror = self.latest().await?;
        let text = format!("{}{}\n", mirror.text(COMMANDS), Command::Migrate(sid, name(target)));
        self.transact(vec![mirror.put(COMMANDS, text)]).await?;
        self.step(format!("{sid} migration requested")).await;
        Ok(())
    }

    pub(super) fn any_node(&self) -> Self {
        self.at(self.with(|world| world.rng.index(world.hosts.len())))
    }

    /// The story of a seed: random faults during an update, or during migrations and maintenance.
    pub(super) async fn improvise(self) {
        let draw = |choices: &[u64]| self.with(|world| *world.rng.pick(choices));
        let (updates, interval) = (draw(&[0, 1, 1]) == 1, draw(&[8000, 30_000, 90_000, 300_000]));
        let end = self.with(|world| world.now()) + Duration::from_secs(draw(&[60, 120, 180]));
        let is_stormy = move |node: &Self| node.with(|world| world.now() < end);
        let node = self.clone();
        self.spawn_outside(async move {
            node.work(0, interval).await;
            while is_stormy(&node) {
                let (victim, strike) = node.with(|world| Strike::draw(&mut world.rng, world.hosts.len()));
                node.at(victim).strike(strike);
                node.work(0, 2 * interval).await;
            }
        });
        self.with(|world| {
            world.ambush = *world.rng.pick(&[0, MILLION / 100, MILLION / 30]);
            world.failing_command = Some(world.rng.index(4 * world.hosts.len()));
        });
        let reboot = self.with(|world| *world.rng.pick(&[Reboot::IfNeeded, Reboot::Always, Reboot::Never]));
        let node_timeout = draw(&[45, 120]);
        let mut nodes = Vec::from_iter(self.with(|world| world.names()));
        self.with(|world| world.rng.shuffle(&mut nodes));
        while is_stormy(&self) {
            let (via, other, choice) = (self.any_node(), self.any_node().index, draw(&[0, 1, 1, 2, 2, 3]));
            let (latest, guest) =
                self.with(|world| (world.latest.clone(), *world.rng.pick(&world.layout.guests)));
            // Requests fail during faults, as they would for a user.
            _ = match (updates, choice) {
                (true, _) if latest.update.is_none() => {
                    via.start_update(nodes.clone(), reboot, node_timeout).await
                }
                (true, 0) if draw(&[0, 0, 0, 0, 0, 0, 0, 1]) == 1 => via.request(Request::Cancel).await,
                (true, 0) => via.request(Request::Pause).await,
                (true, _) => via.request(Request::Resume).await,
                (false, 0) if guest.is_ha => via.request_migration(guest.sid, other).await,
                (false, 0 | 1) => via.set_maintenance(other, true).await,
                (false, _) => {
                    via.set_maintenance(latest.maintenance.enabled().next().map_or(other, index), false).await
                }
            };
            self.work(1000, 20_000).await;
        }
        self.with(|world| world.ambush = 0);
    }
}
