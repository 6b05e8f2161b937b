//! The agent (Proxmox VE's LRM): renews the node's lease and executes the manager's commands.
//!
//! # The lease
//!
//! A renewal is a compare-and-swap of `nodes/NODE/lrm_status`. Once acknowledged, it grants a lease for its lifetime,
//! counted from *before* it was sent. An unacknowledged renewal may still have been applied. So the local lease never lasts
//! longer, and never guards fewer guests, than any renewal that a manager may have seen, and an extension takes effect only
//! after the acknowledgement. A conflict means that a manager wrote the file first.
//!
//! A long lease, such as that of an upgrade, is shortened in two steps, so that a failed renewal costs the guests nothing.
//! Renewals publish the remaining time until one is acknowledged. Only then does the local lease shrink, and the next
//! renewal publishes the short lifetime.
//!
//! # Driving the agent
//!
//! Call [`Agent::round`] on every change, after every result, and at [`Agent::next_deadline`]. Execute its outputs in
//! order, and report their results to [`Agent::handle_write_result`] and [`Agent::handle_command_result`], however late.

mod merge;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use self::merge::Merge;
pub use self::merge::Quorum;
use crate::{
    files::{Edit, Files},
    local_lease::LocalLease,
    sid::Sid,
    status::{self, AgentState, AgentStatus, Mode, Outcome, Service, State},
    times::{IDLE, Moment, RENEW, RESTART, START, takeover},
};

/// The most retry causes that a renewal publishes. Thousands could exceed the file size limit and fail the renewal.
const WAITING_MAX: usize = 100;

/// A guest's process on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Process {
    /// A guard kills it when the lease expires.
    pub guarded: bool,
}

/// An action for the driver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Write the lease file for the guards, before executing any later output.
    PublishLease(LocalLease),
    /// Write to the config store; report to [`Agent::handle_write_result`].
    Write(Edit),
    /// Start a guest; report to [`Agent::handle_command_result`].
    Start(Sid),
    /// Shut a guest down, forcibly after a timeout.
    Stop(Sid),
    /// Kill a guest that must not run on this node.
    Kill(Sid),
    /// Migrate a guest to a node, with its local disks. A running VM migrates live, and a container is shut down.
    Migrate(Sid, String),
}

/// The result of a lease renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteResult {
    /// Committed with this version.
    Acknowledged(u64),
    /// Rejected, because the file changed concurrently.
    Conflict,
    /// Not sent, or the outcome is unknown.
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Renewal {
    sent: Moment,
    epoch: u64,
    /// The lifetime of the local lease. The status may publish a longer one.
    lifetime: Duration,
    status: AgentStatus,
}

/// The agent of one node.
#[derive(Debug, Clone)]
pub struct Agent {
    name: String,
    /// The lifetime of the next lease.
    lifetime: Duration,
    /// The time that a watchdog needs after the lease's expiry to reset the node.
    fence_delay: Duration,
    mode: Mode,
    /// The guests are to migrate before the host shuts down.
    leaving: bool,
    /// The lease as published to the guards.
    lease: LocalLease,
    /// The last renewal that was acknowledged.
    last: Option<Renewal>,
    /// The expected version of the next renewal, if newer than the snapshot's.
    version: u64,
    /// The newest acknowledged version; the snapshot may be older.
    acknowledged: u64,
    pending_renewal: Option<Renewal>,
    in_flight: BTreeMap<Sid, String>,
    results: BTreeMap<String, Outcome>,
    /// Why commands are being retried, by their IDs.
    waiting: BTreeMap<String, String>,
    failures: BTreeMap<Sid, u32>,
    /// When guests were last killed.
    last_kill: Option<Moment>,
    merge: Merge,
}

impl Agent {
    /// Creates an agent. `lease` is the content of the lease file that a previous agent left.
    #[must_use]
    pub fn new(name: &str, lifetime: Duration, lease: LocalLease) -> Self {
        Self {
            name: name.to_owned(),
            lifetime,
            fence_delay: Duration::ZERO,
            mode: Mode::Active,
            leaving: false,
            lease,
            last: None,
            version: 0,
            acknowledged: 0,
            pending_renewal: None,
            in_flight: BTreeMap::new(),
            results: BTreeMap::new(),
            waiting: BTreeMap::new(),
            failures: BTreeMap::new(),
            last_kill: None,
            merge: Merge::default(),
        }
    }

    /// Sets the lifetime of future leases.
    pub fn set_lifetime(&mut self, lifetime: Duration) {
        self.lifetime = lifetime;
    }

    /// Sets the quorum. Call it after [`Agent::set_lifetime`].
    pub fn set_quorum(&mut self, now: Moment, quorum: Quorum) {
        self.merge.set_quorum(now + takeover(self.lifetime), quorum);
    }

    /// Reports two successive snapshots of the config store, so that a merge that has discarded writes is noticed.
    pub fn compare_snapshots(&mut self, now: Moment, before: &Files, after: &Files) {
        self.merge.compare(now + takeover(self.lifetime), &self.name, before, after);
    }

    /// Sets the mode, which the next renewal announces to the manager.
    pub fn set_mode(&mut self, mode: Mode) {
        self.mode = mode;
    }

    /// Asks the manager to move this node's guests away: see [`crate::shutdown`]. The next renewal announces it.
    pub fn set_leaving(&mut self, leaving: bool) {
        self.leaving = leaving;
    }

    /// Sets the time that a watchdog needs after the lease's expiry to reset the node. It is added to the published lifetime,
    /// so managers of every release wait for it, but not to the guards' lease.
    pub fn set_fence_delay(&mut self, fence_delay: Duration) {
        self.fence_delay = fence_delay;
    }

    /// When the next round is due if nothing changes. `now` is the time of the last round.
    #[must_use]
    pub fn next_deadline(&self, now: Moment) -> Moment {
        let renewals = self.last.iter().flat_map(|last| [last.sent + RENEW, last.sent + IDLE]);
        renewals
            .chain([self.lease.until, self.merge.hold_end()])
            .filter(|at| *at > now)
            .fold(now + RENEW, Moment::min)
    }

    /// The lease as published to the guards.
    #[must_use]
    pub fn lease(&self) -> &LocalLease {
        &self.lease
    }

    /// Runs one reconciliation round. `now` must be sampled before any of its outputs is executed.
    pub fn round(
        &mut self,
        now: Moment,
        files: &Files,
        processes: &BTreeMap<Sid, Process>,
        clock: u64,
    ) -> Vec<Output> {
        // Commands or a lease in a newer format cannot be read. Without renewals, the guards stop the guests in time.
        if files.is_newer(status::MANAGER) || files.is_newer(&status::agent_path(&self.name)) {
            return Vec::new();
        }
        let resources = files.resources();
        let status = files.manager();
        let is_local = |service: &Service| {
            service.node == self.name || service.target.as_ref().is_some_and(|target| *target == self.name)
        };
        let services: BTreeMap<Sid, &Service> = status
            .service_status
            .iter()
            .filter(|(sid, service)| is_local(service) && resources.contains_key(sid))
            .map(|(sid, service)| (*sid, service))
            .collect();
        let wanted: BTreeSet<Sid> = services
            .iter()
            .filter(|(_, service)| !matches!(service.state, State::Ignored | State::Error))
            .map(|(sid, _)| *sid)
            .collect();
        let mut outputs = Vec::new();
        if self.is_fenced(now, files) {
            self.drop_lease(&mut outputs);
        }
        // No process from an expired lease or a discarded history may survive into a new lease.
        let has_expired = self.lease.left(now).is_zero();
        let old = processes.iter().filter(|(sid, process)| {
            process.guarded && (has_expired || self.merge.has_lost(&self.name, **sid, files))
        });
        let old: Vec<Output> = old.map(|(sid, _)| Output::Kill(*sid)).collect();
        if !old.is_empty() {
            // Each result starts a round, so unpaced kills would multiply while guestd is down.
            if self.last_kill.is_none_or(|last| now >= last + RENEW) {
                self.last_kill = Some(now);
                outputs.extend(old);
            }
            return outputs;
        }
        self.merge.expire(now);
        let host_is_stopping = matches!(self.mode, Mode::Shutdown | Mode::Reboot);
        if host_is_stopping {
            self.stop_guests(processes, &mut outputs);
        }
        let mut guardable = self.guardable(&wanted, files, processes);
        if host_is_stopping {
            guardable.retain(|sid| processes.contains_key(sid));
        }
        // A guest that has left HA, or is ignored, would be killed if the lease ended while it still has its guard.
        let has_guards = processes.values().any(|process| process.guarded);
        let has_guests =
            if host_is_stopping { !guardable.is_empty() } else { !wanted.is_empty() || has_guards };
        self.prune(&services);
        // Before the renewal, which publishes the results that this records.
        let mut commands = Vec::new();
        if self.lease.left(now) > START && self.mode == Mode::Active {
            let name = self.name.clone();
            let may_launch = self.merge.may_launch(now);
            for (sid, service) in services.iter().filter(|(_, service)| service.node == name) {
                let command = self.reconcile(*sid, service, files, processes);
                if let Some(command) = command.filter(|it| may_launch || matches!(it, Output::Stop(_))) {
                    self.in_flight.insert(*sid, service.uid.clone());
                    commands.push(command);
                }
            }
        }
        if self.pending_renewal.is_none() {
            let is_needed = !resources.is_empty() || !self.lease.guarded.is_empty() || has_guards;
            // A claim to manage containers is withdrawn, because an agent of release 0.1.0 would keep it after a downgrade.
            if is_needed || files.manages_containers(&self.name) {
                self.renew(now, files, guardable, has_guests, clock, &mut outputs);
            }
        }
        outputs.extend(commands);
        outputs
    }

    /// Stops all guarded guests, because the host is shutting down.
    fn stop_guests(&mut self, processes: &BTreeMap<Sid, Process>, outputs: &mut Vec<Output>) {
        for (sid, _) in processes.iter().filter(|(_, process)| process.guarded) {
            if !self.in_flight.contains_key(sid) {
                self.in_flight.insert(*sid, String::new());
                outputs.push(Output::Stop(*sid));
            }
        }
    }

    /// Whether the daemon may exit: the guests are stopped or hold the extended lease, and the manager has been notified.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        if self.last.is_none() && self.pending_renewal.is_none() && self.lease.guarded.is_empty() {
            return true;
        }
        let announced = self.last.as_ref().filter(|last| last.status.mode == self.mode);
        announced.is_some_and(|last| {
            self.mode == Mode::Restart || last.status.state == AgentState::WaitForAgentLock
        })
    }

    /// Whether a manager has fenced this node while its lease still appears valid.
    fn is_fenced(&self, now: Moment, files: &Files) -> bool {
        let fenced = files
            .agent(&self.name)
            .is_some_and(|(agent, version)| agent.state == AgentState::Fenced && version > self.acknowledged);
        fenced && !self.lease.left(now).is_zero()
    }

    fn drop_lease(&mut self, outputs: &mut Vec<Output>) {
        self.lease.until = Duration::ZERO;
        self.last = None;
        outputs.push(Output::PublishLease(self.lease.clone()));
    }

    /// The guests that the lease can cover: they have a guard or no process.
    fn guardable(
        &self,
        wanted: &BTreeSet<Sid>,
        files: &Files,
        processes: &BTreeMap<Sid, Process>,
    ) -> BTreeSet<Sid> {
        let is_safe = |sid: &Sid| match processes.get(sid) {
            Some(process) => process.guarded,
            // The guest lease is taken before the process appears. A guest that is already listed starts with a guard.
            None => {
                self.lease.guarded.contains(sid)
                    || files.lease_holder(*sid).is_none_or(|holder| holder != self.name)
            }
        };
        wanted.iter().copied().filter(is_safe).collect()
    }

    /// Drops the results of obsolete commands.
    fn prune(&mut self, services: &BTreeMap<Sid, &Service>) {
        self.results
            .retain(|uid, result| services.get(&result.sid).is_some_and(|service| service.uid == *uid));
        if !self.waiting.is_empty() {
            let uids: BTreeSet<&String> = services.values().map(|service| &service.uid).collect();
            self.waiting.retain(|uid, _| uids.contains(uid));
        }
        self.failures.retain(|sid, _| services.contains_key(sid));
    }

    /// Sends a renewal if one is due or the status has changed.
    fn renew(
        &mut self,
        now: Moment,
        files: &Files,
        guarded: BTreeSet<Sid>,
        has_guests: bool,
        clock: u64,
        outputs: &mut Vec<Output>,
    ) {
        let (state, lifetime, interval) = match self.mode {
            _ if !has_guests && self.lease.guarded.is_empty() => {
                (AgentState::WaitForAgentLock, Duration::ZERO, IDLE)
            }
            Mode::Restart => (AgentState::Active, RESTART, RENEW),
            _ => (AgentState::Active, self.lifetime, RENEW),
        };
        let published = match state {
            AgentState::Active => lifetime.max(self.lease.left(now)) + self.fence_delay,
            _ => lifetime,
        };
        let other = files.agent(&self.name).map(|(old, _)| old.other.clone()).unwrap_or_default();
        let status = AgentStatus {
            state,
            mode: self.mode,
            leaving: self.leaving,
            timestamp: clock,
            lifetime_ms: published.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX),
            guarded,
            results: self.results.clone(),
            waiting: self.waiting.clone(),
            containers: files.resources().keys().any(|sid| sid.is_container()),
            other,
        };
        let is_due = self.last.as_ref().is_none_or(|last| {
            let same = AgentStatus { timestamp: clock, ..last.status.clone() } == status;
            !same || now.saturating_sub(last.sent) >= interval
        });
        if !is_due {
            return;
        }
        let until = now + published.saturating_sub(self.fence_delay);
        let both: BTreeSet<Sid> = self.lease.guarded.union(&status.guarded).copied().collect();
        if self.lease.until > until || self.lease.guarded != both {
            self.lease.until = self.lease.until.min(until);
            self.lease.guarded = both;
            outputs.push(Output::PublishLease(self.lease.clone()));
        }
        let path = status::agent_path(&self.name);
        let text = status::print(&status);
        let expected = files.version(&path).max(self.version);
        outputs.push(Output::Write(Edit::Put { path, text, expected }));
        let epoch = self.lease.epoch + u64::from(self.lease.left(now).is_zero());
        self.pending_renewal = Some(Renewal { sent: now, epoch, lifetime, status });
    }

    /// Processes the result of the pending renewal.
    #[must_use]
    pub fn handle_write_result(&mut self, written: WriteResult) -> Vec<Output> {
        let Some(renewal) = self.pending_renewal.take() else { return Vec::new() };
        let WriteResult::Acknowledged(version) = written else {
            // Retry with the version of the next snapshot.
            self.version = 0;
            self.last = None;
            return Vec::new();
        };
        (self.version, self.acknowledged) = (version, version);
        self.lease.until = renewal.sent + renewal.lifetime;
        self.lease.epoch = renewal.epoch;
        self.lease.guarded.clone_from(&renewal.status.guarded);
        self.last = Some(renewal);
        vec![Output::PublishLease(self.lease.clone())]
    }

    /// The next action for the manager's current command. Records the result if none is needed.
    fn reconcile(
        &mut self,
        sid: Sid,
        service: &Service,
        files: &Files,
        processes: &BTreeMap<Sid, Process>,
    ) -> Option<Output> {
        let is_guarded = self.last.as_ref().is_some_and(|last| last.status.guarded.contains(&sid));
        if !is_guarded
            || self.in_flight.contains_key(&sid)
            || self.results.contains_key(&service.uid) && service.state != State::Started
        {
            return None;
        }
        let runs = processes.contains_key(&sid);
        let is_off = !runs && files.lease_holder(sid).is_none();
        let failed = self.results.get(&service.uid).is_some_and(|result| result.exit_code != 0);
        let result = match service.state {
            State::Started if failed => return None,
            State::Started if runs => {
                self.failures.remove(&sid);
                Ok(())
            }
            State::Started if files.owner(sid) == Some(self.name.as_str()) => {
                return Some(Output::Start(sid));
            }
            State::RequestStop | State::Relocate if is_off => Ok(()),
            State::RequestStop | State::Relocate if runs => return Some(Output::Stop(sid)),
            State::Migrate if !runs && !service.is_offline() => Err("the guest is not running".to_owned()),
            State::Migrate if runs || is_off => {
                let target = service.target.clone().unwrap_or_default();
                // The target's lease must cover the guest before it arrives.
                let target_is_ready =
                    files.agent(&target).is_some_and(|(agent, _)| agent.guarded.contains(&sid));
                // migrationd shuts a container down itself, after its checks.
                let stops_first = runs && service.is_offline() && !sid.is_container();
                return target_is_ready.then_some(if stops_first {
                    Output::Stop(sid)
                } else {
                    Output::Migrate(sid, target)
                });
            }
            _ => return None,
        };
        self.record_result(sid, &service.uid, result);
        None
    }

    /// Publishes why a command is being retried. Call it before [`Agent::handle_command_result`].
    pub fn report_waiting(&mut self, sid: Sid, cause: String) {
        if let Some(uid) = self.in_flight.get(&sid)
            && (self.waiting.len() < WAITING_MAX || self.waiting.contains_key(uid))
        {
            self.waiting.insert(uid.clone(), cause);
        }
    }

    /// Processes the result of a start, stop or migration. `max_restart` is the number of retries after a failed start.
    pub fn handle_command_result(
        &mut self,
        sid: Sid,
        command: &Output,
        result: Result<(), String>,
        max_restart: u32,
    ) {
        // A kill runs beside the command in flight, whose late result would otherwise count for the next one.
        if matches!(command, Output::Kill(_)) {
            return;
        }
        let Some(uid) = self.in_flight.remove(&sid) else { return };
        match (command, result) {
            (Output::Start(_), Err(why)) => {
                let failures = self.failures.entry(sid).or_default();
                *failures += 1;
                if *failures > max_restart {
                    self.failures.remove(&sid);
                    self.record_result(sid, &uid, Err(why));
                }
            }
            (Output::Migrate(..), result) => self.record_result(sid, &uid, result),
            // The process list shows whether these succeeded.
            _ => {}
        }
    }

    fn record_result(&mut self, sid: Sid, uid: &str, result: Result<(), String>) {
        self.waiting.remove(uid);
        match result {
            Ok(()) => {
                self.results.entry(uid.to_owned()).or_insert(Outcome {
                    sid,
                    exit_code: 0,
                    message: String::new(),
                });
            }
            // A failure replaces an earlier success: the guest may have crashed and failed to restart.
            Err(message) => {
                self.results.insert(uid.to_owned(), Outcome { sid, exit_code: 1, message });
            }
        }
    }
}

#[cfg(test)]
mod tests;
