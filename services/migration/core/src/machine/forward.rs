//! From the beginning to the moment at which the guest stops: it runs at the source, and nothing is decided.

use std::time::Duration;

use super::{
    Failure, Input, Migration, Output, Phase, Ready, Side, Timer,
    backlog::Backlog,
    convergence::{Advice, Convergence},
    job, remote,
    switching::Switching,
};
use crate::{
    qmp::{self, Command, Event, MigrateInfo},
    record::State,
};

impl Migration {
    pub(super) fn forward(&mut self, input: Input) {
        // Out of step with QEMU: as long as nothing was sent, its end is the end.
        if let Some(failure) = Self::breakage(&input) {
            // Before the disks are through the connection for them is all there is; QEMU says more of its own.
            return self.fail(failure);
        }
        match input {
            Input::Prepared(Ok(ready)) => self.prepared(ready),
            Input::Prepared(Err(failure)) | Input::Copied(Err(failure)) => self.fail(failure),
            Input::Copying { done, total, storing } => {
                (self.disk_done, self.disk_total) = (done, total);
                self.target_stores = storing;
                self.tell();
            }
            Input::Copied(Ok(())) => self.take_next_step(),
            Input::Wrote(state, Ok(())) => self.step(state),
            Input::Wrote(_, Err(why)) => self.fail(Failure::not_written(&why)),
            Input::Reply { side, command, result } => {
                match self.script_reply(side, &command, &result) {
                    Some(Err(failure)) => self.fail(failure),
                    Some(Ok(_)) => {}
                    None => self.seen(side, &command, &result.unwrap_or_default()),
                };
            }
            Input::Event { side: Side::Source, event } => self.event_forward(event),
            _ => {}
        }
    }

    pub(super) fn preparing_takes_too_long(&mut self) {
        let (target, limit) = (&self.plan.target, self.timings.prepare.as_secs());
        let message = format!("node '{target}' was not ready to take the guest within {limit} s");
        self.fail(Failure::new("PREPARE_TIMEOUT", message));
    }

    fn prepared(&mut self, ready: Ready) {
        self.sockets = ready.sockets;
        for disk in &mut self.plan.disks {
            if let Some(node) = ready.nodes.get(&disk.key) {
                disk.target_node.clone_from(node);
            }
        }
        if self.plan.loose || (!self.plan.online && !self.plan.disks.is_empty()) {
            self.enter(Phase::Copying);
            self.set(Timer::Stall, self.timings.stall);
            return self.output(Output::Copy);
        }
        self.take_next_step();
    }

    /// All files are there.
    fn take_next_step(&mut self) {
        let next = match (self.plan.online, !self.plan.disks.is_empty()) {
            (false, _) => State::Switching,
            (true, true) => State::Mirroring,
            (true, false) => State::Precopy,
        };
        self.output(Output::Write(next));
    }

    /// The tree says so: the step may be taken.
    fn step(&mut self, state: State) {
        match state {
            State::Mirroring => self.begin_mirroring(),
            State::Precopy => self.begin_precopy(),
            // Nothing runs: the disks are there, only the owner is to change.
            State::Switching => self.begin_commit(),
            _ => {}
        }
    }

    fn begin_mirroring(&mut self) {
        self.enter(Phase::Mirroring { ready: false, backlog: Backlog::default() });
        self.migrating = true;
        let mut script =
            vec![(Side::Target, Command::NbdStart { socket: self.sockets.target_disks.clone() })];
        for disk in &self.plan.disks {
            script.push((Side::Target, Command::ExportAdd { node: disk.target_node.clone() }));
        }
        for (index, disk) in self.plan.disks.iter().enumerate() {
            let (name, socket) = (remote(index), self.sockets.source_disks.clone());
            script.push((
                Side::Source,
                Command::BlockdevAdd { name, socket, export: disk.target_node.clone() },
            ));
            let (device, target) = (disk.source_node.clone(), remote(index));
            script.push((Side::Source, Command::Mirror { job: job(index), device, target }));
        }
        self.run(script);
        self.watch();
    }

    fn begin_precopy(&mut self) {
        let convergence = Convergence::new(millis(self.plan.downtime));
        let downtime_ms = convergence.downtime_ms();
        self.enter(Phase::Precopy(convergence));
        self.migrating = true;
        let (lent, multifd) = (self.sockets.lent.clone(), self.sockets.multifd);
        let uri = |socket: &str| lent.as_ref().map_or(format!("unix:{socket}"), |name| format!("fd:{name}"));
        let incoming = Command::Incoming { uri: uri(&self.sockets.target_memory) };
        let migrate = Command::Migrate { uri: uri(&self.sockets.source_memory) };
        // The source first: the connection is made when it asks.
        let take = |name: &String| {
            [Side::Source, Side::Target].map(|side| (side, Command::GetFd { name: name.clone() }))
        };
        self.run(lent.iter().flat_map(take).chain([
            (Side::Target, Command::SetCapabilities { multifd }),
            (Side::Source, Command::SetCapabilities { multifd }),
            (Side::Target, incoming),
            (Side::Source, Command::SetParameters { downtime_ms }),
            (Side::Source, migrate),
        ]));
        self.watch();
    }

    /// The guest is stopped. QEMU says so with an event, and to who asks: an event may be missed.
    fn begin_switching(&mut self) {
        self.stopped = Some(self.now);
        self.enter(Phase::Switching(Switching::default()));
        // The commit waits for it, the rest of the memory does not: the guest is stopped.
        self.output(Output::Write(State::Switching));
        self.start_switching();
    }

    fn watch(&mut self) {
        self.moved = 0;
        self.set(Timer::Poll, self.timings.poll);
        self.set(Timer::Stall, self.timings.stall);
    }

    pub(super) fn poll_forward(&mut self) {
        self.set(Timer::Poll, self.timings.poll);
        // Until it is told to begin, QEMU tells how the migration before this one ended.
        if !self.script.is_empty() {
            return;
        }
        let query = match self.phase {
            Phase::Mirroring { .. } => Command::QueryJobs,
            _ => Command::QueryMigrate,
        };
        self.qmp(Side::Source, query);
    }

    /// Nothing was moved since the last look: the network is cut, or the other end hangs.
    pub(super) fn look_for_stall(&mut self) {
        let moved = self.ram.transferred + self.disk_done;
        // When all of a file was sent, the target's disk may take its time.
        let copied = matches!(self.phase, Phase::Copying) && self.target_stores;
        if moved == self.moved && !copied {
            let message = format!(
                "nothing was transferred for {} s; is the migration network cut?",
                self.timings.stall.as_secs()
            );
            return self.fail(Failure::new("MIGRATION_STALLED", message));
        }
        if let Phase::Mirroring { ready: false, backlog } = &mut self.phase
            && backlog.look(self.disk_done, self.disk_total)
        {
            let (sent, left) = (self.disk_done >> 20, self.disk_total.saturating_sub(self.disk_done) >> 20);
            let message = format!(
                "the guest writes to its disks faster than they can be sent: {left} MiB are left after {sent} MiB; \
                 give it more bandwidth, or move it when it writes less"
            );
            return self.fail(Failure::new("NOT_CONVERGING", message));
        }
        self.moved = moved;
        self.set(Timer::Stall, self.timings.stall);
    }

    fn event_forward(&mut self, event: Event) {
        match (&self.phase, event) {
            // Ready, or ended though it should go on until it is told to end: query-jobs says what it is, and why.
            (_, Event::JobReady(_) | Event::JobConcluded(_)) => self.qmp(Side::Source, Command::QueryJobs),
            (Phase::Precopy(_), Event::Migration(status)) => match status.as_str() {
                "pre-switchover" => self.begin_switching(),
                "failed" | "cancelled" => self.qmp(Side::Source, Command::QueryMigrate),
                _ => {}
            },
            _ => {}
        }
    }

    fn seen(&mut self, side: Side, command: &Command, answer: &serde_json::Value) {
        match (side, command) {
            (Side::Source, Command::QueryJobs) => self.seen_jobs(answer),
            (Side::Source, Command::QueryMigrate) => self.seen_migration(&qmp::migrate_info(answer)),
            _ => {}
        }
    }

    fn seen_jobs(&mut self, answer: &serde_json::Value) {
        let jobs: Vec<_> = qmp::jobs(answer).into_iter().filter(|job| job.id.starts_with("mig")).collect();
        self.disk_done = jobs.iter().map(|job| job.current_progress).sum();
        self.disk_total = jobs.iter().map(|job| job.total_progress).sum();
        if let Some(failed) = jobs.iter().find(|job| job.status == "concluded") {
            let index: usize = failed.id.trim_start_matches("mig").parse().unwrap_or(0);
            let why = failed.error.clone().unwrap_or_else(|| "it ended early".to_owned());
            return self.fail(self.mirror_failed(index, &why));
        }
        self.tell();
        let all = jobs.len() == self.plan.disks.len() && jobs.iter().all(|job| job.status == "ready");
        if let Phase::Mirroring { ready, .. } = &mut self.phase
            && all
            && !std::mem::replace(ready, true)
        {
            self.output(Output::Write(State::Precopy));
        }
    }

    fn mirror_failed(&self, index: usize, why: &str) -> Failure {
        let (key, storage) =
            self.plan.disks.get(index).map_or(("", ""), |disk| (disk.key.as_str(), disk.storage.as_str()));
        let target = &self.plan.target;
        let message = format!("disk {key} cannot be copied to storage '{storage}' of node '{target}': {why}");
        Failure::new("MIRROR_FAILED", message)
    }

    fn seen_migration(&mut self, info: &MigrateInfo) {
        match info.status.as_str() {
            "failed" | "cancelled" => {
                let why = info.error_desc.clone().unwrap_or_else(|| info.status.clone());
                self.fail(Failure::new("MIGRATION_FAILED", format!("QEMU cannot send the memory: {why}")));
            }
            "pre-switchover" if matches!(self.phase, Phase::Precopy(_)) => self.begin_switching(),
            "active" => {
                self.ram = info.ram;
                self.expected_downtime_ms = info.expected_downtime;
                self.tell();
                self.judge_convergence(info);
            }
            _ => {}
        }
    }

    /// The guest changes its memory faster than it can be sent: it may be stopped for longer, up to what is accepted.
    fn judge_convergence(&mut self, info: &MigrateInfo) {
        let most = millis(self.plan.downtime_max);
        let Phase::Precopy(convergence) = &mut self.phase else { return };
        match convergence.look(self.now, info, most) {
            Advice::Wait => {}
            Advice::StopFor(downtime_ms) => {
                self.qmp(Side::Source, Command::SetParameters { downtime_ms });
            }
            Advice::GiveUp => {
                let rate = info.ram.dirty_pages_rate * info.ram.page_size.max(1) / (1 << 20);
                let message = format!(
                    "the guest changes {rate} MiB/s of its memory, faster than it can be sent; it would have to be stopped for \
                     {} ms, {most} ms are accepted; give it more bandwidth, or a longer migrate_downtime",
                    info.expected_downtime
                );
                self.fail(Failure::new("NOT_CONVERGING", message));
            }
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
