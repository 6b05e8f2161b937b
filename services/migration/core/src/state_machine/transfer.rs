//! Preparation, disk copy, mirroring and precopy. The guest keeps running on the source.

use std::time::Duration;

use quorate_formats::migration::State;
use quorate_types::Reason;

use super::{
    Failure, Input, Migration, Output, Phase, Ready, Side, Timer,
    backlog::{Backlog, WriteThrottle},
    convergence::{Convergence, Decision},
    held_node, job_id, nbd_node,
    switching::Switching,
};
use crate::qmp::{self, Command, Event, MigrateInfo};

/// The bytes per second at which the target must at least flush the mirrored disks.
const FLUSH_RATE_MIN: u64 = 20 << 20;
/// The bytes that a resumed mirror job may lag behind when the memory transfer begins.
const BACKLOG_MAX: u64 = 16 << 20;

impl Migration {
    pub(super) fn handle_transfer_input(&mut self, input: Input) {
        if let Some(failure) = Self::fatal_input(&input) {
            return self.fail(failure);
        }
        match input {
            Input::Prepared(Ok(ready)) => self.prepared(ready),
            Input::Prepared(Err(failure)) | Input::Copied(Err(failure)) => self.fail(failure),
            Input::Copying { done, total, storing } => {
                (self.disk_done, self.disk_total) = (done, total);
                self.target_flushing = storing;
                self.report_transfer();
            }
            Input::Copied(Ok(())) if matches!(self.phase, Phase::Sending) => {
                self.enter(Phase::Preparing);
                self.request_prepare();
            }
            Input::Copied(Ok(())) => self.record_next_state(),
            Input::RecordWritten(state, Ok(())) => self.begin_state(state),
            Input::RecordWritten(_, Err(why)) => self.fail(Failure::not_written(&why)),
            Input::Reply { command: Command::LimitWrites { disk, .. }, result: Err(why), .. } => {
                self.output(Output::Notice(format!("cannot throttle the writes to {disk}: {why}")));
            }
            Input::Reply { side, command, result } => {
                match self.script_reply(side, &command, &result) {
                    Some(Err(failure)) => self.fail(failure),
                    Some(Ok(_)) => {}
                    None => self.handle_query_reply(side, &command, &result.unwrap_or_default()),
                };
            }
            Input::Event { side: Side::Source, event } => self.handle_transfer_event(event),
            _ => {}
        }
    }

    pub(super) fn request_prepare(&mut self) {
        self.set_timer(Timer::Limit, self.timings.prepare);
        self.output(Output::Prepare);
    }

    pub(super) fn prepare_timed_out(&mut self) {
        let (target, limit) = (&self.plan.target, self.timings.prepare.as_secs());
        let message = format!("node '{target}' was not ready to receive the guest within {limit} s");
        self.fail(Failure::new(Reason::PrepareTimeout, message));
    }

    fn prepared(&mut self, ready: Ready) {
        self.sockets = ready.sockets;
        for disk in &mut self.plan.disks {
            if let Some(node) = ready.nodes.get(&disk.key) {
                disk.target_node.clone_from(node);
            }
        }
        if self.plan.has_detached_volumes || (!self.plan.online && !self.plan.disks.is_empty()) {
            self.enter(Phase::Copying);
            self.set_timer(Timer::Stall, self.timings.stall);
            return self.output(Output::Copy);
        }
        self.record_next_state();
    }

    /// Records the state that follows the offline copy.
    fn record_next_state(&mut self) {
        let next = match (self.plan.online, !self.plan.disks.is_empty()) {
            (false, _) => State::Switching,
            (true, true) => State::Mirroring,
            (true, false) => State::Precopy,
        };
        self.output(Output::WriteRecord(next));
    }

    /// The state is recorded, so its step may begin.
    fn begin_state(&mut self, state: State) {
        match state {
            State::Mirroring => self.begin_mirroring(),
            State::Precopy => self.begin_precopy(),
            // Offline: the disks are copied and only the commit remains.
            State::Switching => self.begin_commit(),
            _ => {}
        }
    }

    fn begin_mirroring(&mut self) {
        self.enter(Phase::Mirroring {
            ready: false,
            backlog: Backlog::default(),
            throttle: WriteThrottle::default(),
        });
        self.migrating = true;
        let mut script =
            vec![(Side::Target, Command::NbdStart { socket: self.sockets.target_disks.clone() })];
        for disk in &self.plan.disks {
            script.push((Side::Target, Command::ExportAdd { node: disk.target_node.clone() }));
        }
        for (index, disk) in self.plan.disks.iter().enumerate() {
            let (name, socket) = (nbd_node(index), self.sockets.source_disks.clone());
            script.push((
                Side::Source,
                Command::BlockdevAdd { name, socket, export: disk.target_node.clone() },
            ));
            let (device, target) = (disk.source_node.clone(), nbd_node(index));
            if disk.is_sent {
                script.push((Side::Source, Command::Redirect { node: held_node(index), to: target }));
                script.push((Side::Source, Command::JobResume { job: job_id(index) }));
            } else {
                script.push((Side::Source, Command::Mirror { job: job_id(index), device, target }));
            }
        }
        self.run_script(script);
        self.start_polling();
    }

    fn begin_precopy(&mut self) {
        let convergence = Convergence::new(millis(self.plan.downtime));
        let downtime_ms = convergence.downtime_ms();
        self.enter(Phase::Precopy(convergence));
        self.migrating = true;
        let (passed_fd, multifd) = (self.sockets.passed_fd.clone(), self.sockets.multifd);
        let uri =
            |socket: &str| passed_fd.as_ref().map_or(format!("unix:{socket}"), |name| format!("fd:{name}"));
        let incoming = Command::Incoming { uri: uri(&self.sockets.target_memory) };
        let migrate = Command::Migrate { uri: uri(&self.sockets.source_memory) };
        let capabilities = Command::SetCapabilities { multifd, late_activation: !self.plan.paused };
        // The source first: its `getfd` opens the connection.
        let take = |name: &String| {
            [Side::Source, Side::Target].map(|side| (side, Command::GetFd { name: name.clone() }))
        };
        self.run_script(passed_fd.iter().flat_map(take).chain([
            (Side::Target, capabilities.clone()),
            (Side::Source, capabilities),
            (Side::Target, incoming),
            (Side::Source, Command::SetParameters { downtime_ms }),
            (Side::Source, migrate),
        ]));
        self.start_polling();
        let flush = Duration::from_secs(self.disk_done / FLUSH_RATE_MIN);
        self.set_timer(Timer::Limit, 2 * self.timings.stall + flush);
    }

    /// Whether the target has yet to execute `migrate-incoming`, before which it flushes mirrored disks with `cache=unsafe`.
    fn awaits_target_flush(&self) -> bool {
        !self.plan.disks.is_empty() && matches!(self.script.front(), Some((_, Command::Incoming { .. })))
    }

    pub(super) fn check_target_flushed(&mut self) {
        if self.awaits_target_flush() {
            let message = format!(
                "node '{}' has not flushed the mirrored disks in time; check its storage and the migration network",
                self.plan.target
            );
            self.fail(Failure::new(Reason::MigrationStalled, message));
        }
    }

    /// QEMU reached `pre-switchover`. Detected by event and by polling, since an event may be missed.
    fn begin_switching(&mut self) {
        self.paused_at = Some(self.now);
        self.enter(Phase::Switching(Switching::default()));
        // Only the commit waits for this write. The final memory copy does not, because the guest is paused.
        self.output(Output::WriteRecord(State::Switching));
        self.start_switching();
    }

    fn start_polling(&mut self) {
        self.bytes_at_stall_check = 0;
        self.set_timer(Timer::Poll, self.timings.poll);
        self.set_timer(Timer::Stall, self.timings.stall);
    }

    pub(super) fn poll_transfer(&mut self) {
        self.set_timer(Timer::Poll, self.timings.poll);
        // Until `migrate` is sent, QEMU reports the result of its previous migration.
        if !self.script.is_empty() {
            return;
        }
        let query = match self.phase {
            Phase::Mirroring { .. } => Command::QueryJobs,
            _ => Command::QueryMigrate,
        };
        self.qmp(Side::Source, query);
    }

    /// Aborts if nothing was transferred since the previous check, or if the mirror does not converge.
    pub(super) fn check_for_stall(&mut self) {
        if self.awaits_target_flush() {
            return self.set_timer(Timer::Stall, self.timings.stall);
        }
        let transferred = self.ram.transferred + self.disk_done;
        // Flushing a complete file on the target is not a stall.
        let copied = matches!(self.phase, Phase::Sending | Phase::Copying) && self.target_flushing;
        if transferred == self.bytes_at_stall_check && !copied {
            let message = format!(
                "no data was transferred for {} s; check the migration network",
                self.timings.stall.as_secs()
            );
            return self.fail(Failure::new(Reason::MigrationStalled, message));
        }
        if let Phase::Mirroring { ready: false, backlog, .. } = &mut self.phase
            && backlog.is_diverging(self.disk_done, self.disk_total)
        {
            let (sent, left) = (self.disk_done >> 20, self.disk_total.saturating_sub(self.disk_done) >> 20);
            let message = format!(
                "the guest writes to its disks faster than they can be mirrored: {left} MiB remain after {sent} MiB; \
                 raise the bandwidth limit or migrate under a lower write load"
            );
            return self.fail(Failure::new(Reason::NotConverging, message));
        }
        self.bytes_at_stall_check = transferred;
        self.set_timer(Timer::Stall, self.timings.stall);
    }

    fn handle_transfer_event(&mut self, event: Event) {
        match (&self.phase, event) {
            // A job that concludes by itself has failed; `query-jobs` has the error.
            (_, Event::JobReady(_) | Event::JobConcluded(_)) => self.qmp(Side::Source, Command::QueryJobs),
            (Phase::Precopy(_), Event::Migration(status)) => match status.as_str() {
                "pre-switchover" => self.begin_switching(),
                "failed" | "cancelled" => self.qmp(Side::Source, Command::QueryMigrate),
                _ => {}
            },
            _ => {}
        }
    }

    fn handle_query_reply(&mut self, side: Side, command: &Command, answer: &serde_json::Value) {
        match (side, command) {
            (Side::Source, Command::QueryJobs) => self.handle_mirror_jobs(answer),
            (Side::Source, Command::QueryMigrate) => self.handle_precopy_status(&qmp::migrate_info(answer)),
            _ => {}
        }
    }

    fn handle_mirror_jobs(&mut self, answer: &serde_json::Value) {
        let jobs: Vec<_> = qmp::jobs(answer).into_iter().filter(|job| job.id.starts_with("mig")).collect();
        self.disk_done = jobs.iter().map(|job| job.current_progress).sum();
        self.disk_total = jobs.iter().map(|job| job.total_progress).sum();
        if let Some(failed) = jobs.iter().find(|job| job.status == "concluded") {
            let index: usize = failed.id.trim_start_matches("mig").parse().unwrap_or(0);
            let why = failed.error.clone().unwrap_or_else(|| "the mirror job ended prematurely".to_owned());
            return self.fail(self.mirror_failed(index, &why));
        }
        self.report_transfer();
        let all = jobs.len() == self.plan.disks.len() && jobs.iter().all(|job| job.status == "ready");
        // A job that was paused while it was ready says so at once, whatever it has recorded since.
        let lags = self.plan.disks.iter().any(|disk| disk.is_sent)
            && self.disk_total.saturating_sub(self.disk_done) > BACKLOG_MAX;
        if let Phase::Mirroring { ready, .. } = &mut self.phase
            && all
            && !lags
            && !std::mem::replace(ready, true)
        {
            self.output(Output::WriteRecord(State::Precopy));
        }
        self.throttle_writes();
    }

    /// Limits the guest's writes if the mirror does not catch up.
    fn throttle_writes(&mut self) {
        let Phase::Mirroring { ready: false, backlog, throttle } = &mut self.phase else { return };
        let Some(limit) = throttle.observe(self.now, self.disk_done, self.disk_total) else { return };
        *backlog = Backlog::default();
        let bytes_per_second = limit / self.plan.disks.len().max(1) as u64;
        for disk in self.plan.disks.clone() {
            self.qmp(Side::Source, Command::LimitWrites { disk: disk.key, bytes_per_second });
        }
        self.output(Output::Notice(format!(
            "the guest writes faster than its disks are mirrored; throttling its writes to {} KiB/s",
            limit >> 10
        )));
    }

    fn mirror_failed(&self, index: usize, why: &str) -> Failure {
        let (key, storage) =
            self.plan.disks.get(index).map_or(("", ""), |disk| (disk.key.as_str(), disk.storage.as_str()));
        let target = &self.plan.target;
        let message = format!("disk {key} cannot be copied to storage '{storage}' of node '{target}': {why}");
        Failure::new(Reason::MirrorFailed, message)
    }

    fn handle_precopy_status(&mut self, info: &MigrateInfo) {
        match info.status.as_str() {
            "failed" | "cancelled" => {
                let why = info.error_desc.clone().unwrap_or_else(|| info.status.clone());
                self.fail(Failure::new(
                    Reason::MigrationFailed,
                    format!("QEMU failed to transfer the memory: {why}"),
                ));
            }
            "pre-switchover" if matches!(self.phase, Phase::Precopy(_)) => self.begin_switching(),
            "active" => {
                self.ram = info.ram;
                self.expected_downtime_ms = info.expected_downtime;
                self.report_transfer();
                self.check_convergence(info);
            }
            _ => {}
        }
    }

    /// Raises the downtime limit, or aborts, if memory is dirtied faster than it is sent.
    fn check_convergence(&mut self, info: &MigrateInfo) {
        let max = millis(self.plan.downtime_max);
        let Phase::Precopy(convergence) = &mut self.phase else { return };
        let is_slower = convergence.note_throttle(self.now, info);
        let (decision, percent) = (convergence.observe(self.now, info, max), info.cpu_throttle_percentage);
        if is_slower {
            self.output(Output::Notice(format!(
                "the guest dirties memory faster than it is sent; throttling its CPUs by {percent}%"
            )));
        }
        match decision {
            Decision::Wait => {}
            Decision::SetDowntime(downtime_ms) => {
                self.qmp(Side::Source, Command::SetParameters { downtime_ms });
            }
            Decision::Abort => {
                let rate = info.ram.dirty_pages_rate * info.ram.page_size.max(1) / (1 << 20);
                let message = format!(
                    "the guest dirties {rate} MiB/s of its memory with its CPUs throttled by {percent}%, faster than it can be \
                     sent: the expected downtime is {} ms, the limit is {max} ms; raise the bandwidth limit or migrate_downtime",
                    info.expected_downtime
                );
                self.fail(Failure::new(Reason::NotConverging, message));
            }
        }
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
