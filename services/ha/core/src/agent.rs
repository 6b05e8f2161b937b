//! The agent of a node: holds the node's lease, and does with its guests what the manager wants.
//!
//! # The lease
//!
//! A renewal is a write of `nodes/NODE/lrm_status` in the version that was there. Acknowledged, it is a lease of its lifetime, from
//! the moment *before* it was sent. Not acknowledged, it may be in the tree all the same; so whatever a renewal takes back
//! (time, or a guest that is not vouched for any more) is taken back here before it is sent, and what it gives is used when
//! it was acknowledged. A renewal that is refused was written in vain: a manager had been faster.
//!
//! While the config store is not writable, no renewal that would shorten the lease is sent: it could only fail, and would cost the
//! guests the long lease of an upgrade.
//!
//! # The run loop
//!
//! Call [`Agent::round`] when something has changed, and at least once a second; carry out its outputs in order; tell [`Agent::wrote`] and
//! [`Agent::done`] what became of them, however late.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    local_lease::LocalLease,
    sid::Sid,
    status::{self, AgentState, AgentStatus, Mode, Outcome, Service, State},
    times::{IDLE, Moment, RENEW, RESTART, START},
    tree::{Edit, Files},
};

/// A guest's process on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Process {
    /// A guard will end it with the lease.
    pub guarded: bool,
}

/// What must be done.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Output {
    /// Tell the guards, before anything that follows.
    Hold(LocalLease),
    /// Change the tree; the answer goes to [`Agent::wrote`].
    Write(Edit),
    /// Start a guest; the answer goes to [`Agent::done`].
    Start(Sid),
    /// Switch a guest off, by force if it does not obey.
    Stop(Sid),
    /// End a guest at once: it has no business here.
    Kill(Sid),
    /// Move a guest to a node while it runs.
    Migrate(Sid, String),
}

/// What became of a write.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Written {
    /// It is in the tree for good, in this version.
    Acknowledged(u64),
    /// Somebody else has changed the file.
    Refused,
    /// Nobody knows, or it was never made.
    Unknown,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Renewal {
    sent: Moment,
    epoch: u64,
    status: AgentStatus,
}

/// The agent of one node.
#[derive(Debug, Clone)]
pub struct Agent {
    name: String,
    /// How long a lease lasts.
    lifetime: Duration,
    mode: Mode,
    /// Whether the config store accepts writes, as far as this node knows.
    writable: bool,
    /// What the guards know.
    lease: LocalLease,
    /// The last renewal that was acknowledged.
    last: Option<Renewal>,
    /// The version to which the next renewal refers, if that is newer than what was read.
    version: u64,
    /// The newest version that was acknowledged: what is read may be older.
    acknowledged: u64,
    writing: Option<Renewal>,
    busy: BTreeMap<Sid, String>,
    results: BTreeMap<String, Outcome>,
    failures: BTreeMap<Sid, u32>,
}

impl Agent {
    /// The agent of a node, with what an earlier one told the guards.
    #[must_use]
    pub fn new(name: &str, lifetime: Duration, lease: LocalLease) -> Self {
        Self {
            name: name.to_owned(),
            lifetime,
            mode: Mode::Active,
            writable: true,
            lease,
            last: None,
            version: 0,
            acknowledged: 0,
            writing: None,
            busy: BTreeMap::new(),
            results: BTreeMap::new(),
            failures: BTreeMap::new(),
        }
    }

    /// How long its next leases last.
    pub fn set_lifetime(&mut self, lifetime: Duration) {
        self.lifetime = lifetime;
    }

    /// What it is about to do; told to the manager with the next renewal.
    pub fn set_mode(&mut self, mode: Mode) {
        self.mode = mode;
    }

    /// Reports whether the config store accepts writes. Only a hint: safety does not depend on it.
    pub fn set_writable(&mut self, writable: bool) {
        self.writable = writable;
    }

    /// The lease as the guards know it.
    #[must_use]
    pub fn lease(&self) -> &LocalLease {
        &self.lease
    }

    /// Looks at everything, and says what is to be done. `now` must be taken before any of it is.
    pub fn round(
        &mut self,
        now: Moment,
        files: &Files,
        processes: &BTreeMap<Sid, Process>,
        clock: u64,
    ) -> Vec<Output> {
        // Orders or a lease in a newer format cannot be read. Without renewals, the guards stop the guests in time.
        if files
            .check_format(status::MANAGER)
            .and(files.check_format(&status::agent_path(&self.name)))
            .is_err()
        {
            return Vec::new();
        }
        let resources = files.resources().all();
        let status = files.manager();
        let mine = |service: &Service| {
            service.node == self.name || service.target.as_ref().is_some_and(|target| *target == self.name)
        };
        let services: BTreeMap<Sid, Service> = status
            .service_status
            .into_iter()
            .filter(|(sid, service)| resources.contains_key(sid) && mine(service))
            .collect();
        let wanted: BTreeSet<Sid> = services
            .iter()
            .filter(|(_, service)| !matches!(service.state, State::Ignored | State::Error))
            .map(|(sid, _)| *sid)
            .collect();
        let mut outputs = Vec::new();
        if self.is_lost(now, files) {
            self.lose(&mut outputs);
        }
        if self.lease.left(now).is_zero() {
            // A new lease is for guests that start anew: nothing of an old one may run on into it.
            let old = processes.iter().filter(|(_, process)| process.guarded);
            let old: Vec<Output> = old.map(|(sid, _)| Output::Kill(*sid)).collect();
            if !old.is_empty() {
                outputs.extend(old);
                return outputs;
            }
        }
        let leaves = matches!(self.mode, Mode::Shutdown | Mode::Reboot);
        if leaves {
            self.leave(processes, &mut outputs);
        }
        let mut vouched = self.vouched(&wanted, files, processes);
        if leaves {
            vouched.retain(|sid| processes.contains_key(sid));
        }
        let has_guests = if leaves { !vouched.is_empty() } else { !wanted.is_empty() };
        self.prune(&services);
        if self.writing.is_none() {
            let is_needed = !resources.is_empty() || !self.lease.guarded.is_empty();
            if is_needed {
                self.renew(now, files, vouched, has_guests, clock, &mut outputs);
            }
        }
        if self.lease.left(now) > START && self.mode == Mode::Active {
            let name = self.name.clone();
            for (sid, service) in services.iter().filter(|(_, service)| service.node == name) {
                self.obey(*sid, service, files, processes, &mut outputs);
            }
        }
        outputs
    }

    /// The machine is being switched off: its guests are first.
    fn leave(&mut self, processes: &BTreeMap<Sid, Process>, outputs: &mut Vec<Output>) {
        for (sid, _) in processes.iter().filter(|(_, process)| process.guarded) {
            if !self.busy.contains_key(sid) {
                self.busy.insert(*sid, String::new());
                outputs.push(Output::Stop(*sid));
            }
        }
    }

    /// Whether nothing of this node is anybody's business any more: its guests are off, or go on under a lease that is long enough, and
    /// the manager knows it.
    #[must_use]
    pub fn has_left(&self) -> bool {
        if self.last.is_none() && self.writing.is_none() && self.lease.guarded.is_empty() {
            return true;
        }
        let told = self.last.as_ref().filter(|last| last.status.mode == self.mode);
        told.is_some_and(|last| {
            self.mode == Mode::Restart || last.status.state == AgentState::WaitForAgentLock
        })
    }

    /// Whether a manager has taken the lease.
    fn is_lost(&self, now: Moment, files: &Files) -> bool {
        let fenced = files
            .agent(&self.name)
            .is_some_and(|(agent, version)| agent.state == AgentState::Fenced && version > self.acknowledged);
        fenced && !self.lease.left(now).is_zero()
    }

    fn lose(&mut self, outputs: &mut Vec<Output>) {
        self.lease.until = Duration::ZERO;
        self.last = None;
        outputs.push(Output::Hold(self.lease.clone()));
    }

    /// Guests for which this node can vouch: they have a guard, or do not run.
    fn vouched(
        &self,
        wanted: &BTreeSet<Sid>,
        files: &Files,
        processes: &BTreeMap<Sid, Process>,
    ) -> BTreeSet<Sid> {
        let is_safe = |sid: &Sid| match processes.get(sid) {
            Some(process) => process.guarded,
            // Its lease is taken before it has a process; one that was vouched for is started under a guard.
            None => {
                self.lease.guarded.contains(sid)
                    || files.holder(*sid).is_none_or(|holder| holder != self.name)
            }
        };
        wanted.iter().copied().filter(is_safe).collect()
    }

    /// Forgets what nobody will ask for any more.
    fn prune(&mut self, services: &BTreeMap<Sid, Service>) {
        let uids: BTreeSet<&String> = services.values().map(|service| &service.uid).collect();
        self.results.retain(|uid, _| uids.contains(uid));
        self.failures.retain(|sid, _| services.contains_key(sid));
    }

    /// Writes the agent's file, if it is time or something has changed.
    fn renew(
        &mut self,
        now: Moment,
        files: &Files,
        guarded: BTreeSet<Sid>,
        has_guests: bool,
        clock: u64,
        outputs: &mut Vec<Output>,
    ) {
        let (state, lifetime, pause) = match self.mode {
            _ if !has_guests && self.lease.guarded.is_empty() => {
                (AgentState::WaitForAgentLock, Duration::ZERO, IDLE)
            }
            Mode::Restart => (AgentState::Active, RESTART, RENEW),
            _ => (AgentState::Active, self.lifetime, RENEW),
        };
        let (old, version) = files.agent(&self.name).unwrap_or_default();
        let status = AgentStatus {
            state,
            mode: self.mode,
            timestamp: clock,
            lifetime_ms: lifetime.as_millis().try_into().unwrap_or(u64::MAX),
            guarded,
            results: self.results.clone(),
            other: old.other,
        };
        let is_due = self.last.as_ref().is_none_or(|last| {
            let same = AgentStatus { timestamp: clock, ..last.status.clone() } == status;
            !same || now.saturating_sub(last.sent) >= pause
        });
        if !is_due || (!self.writable && self.lease.left(now) > lifetime) {
            return;
        }
        let until = now + lifetime;
        let both: BTreeSet<Sid> = self.lease.guarded.union(&status.guarded).copied().collect();
        if self.lease.until > until || self.lease.guarded != both {
            self.lease.until = self.lease.until.min(until);
            self.lease.guarded = both;
            outputs.push(Output::Hold(self.lease.clone()));
        }
        let path = status::agent_path(&self.name);
        let text = status::print(&status);
        outputs.push(Output::Write(Edit::Put { path, text, expected: version.max(self.version) }));
        let epoch = self.lease.epoch + u64::from(self.lease.left(now).is_zero());
        self.writing = Some(Renewal { sent: now, epoch, status });
    }

    /// What became of the write.
    #[must_use]
    pub fn wrote(&mut self, written: Written) -> Vec<Output> {
        let Some(renewal) = self.writing.take() else { return Vec::new() };
        let Written::Acknowledged(version) = written else {
            // Try again with the version that is there then.
            self.version = 0;
            self.last = None;
            return Vec::new();
        };
        (self.version, self.acknowledged) = (version, version);
        self.lease.until = renewal.sent + renewal.status.lifetime();
        self.lease.epoch = renewal.epoch;
        self.lease.guarded.clone_from(&renewal.status.guarded);
        self.last = Some(renewal);
        vec![Output::Hold(self.lease.clone())]
    }

    /// Does what the manager wants of a guest.
    fn obey(
        &mut self,
        sid: Sid,
        service: &Service,
        files: &Files,
        processes: &BTreeMap<Sid, Process>,
        outputs: &mut Vec<Output>,
    ) {
        let vouches = self.last.as_ref().is_some_and(|last| last.status.guarded.contains(&sid));
        if !vouches
            || self.busy.contains_key(&sid)
            || self.results.contains_key(&service.uid) && service.state != State::Started
        {
            return;
        }
        let runs = processes.contains_key(&sid);
        let is_off = !runs && files.holder(sid).is_none();
        let failed = self.results.get(&service.uid).is_some_and(|result| result.exit_code != 0);
        let output = match service.state {
            State::Started if failed => return,
            State::Started if runs => {
                self.failures.remove(&sid);
                return self.answer(sid, &service.uid, Ok(()));
            }
            State::Started if files.place(sid) == Some(self.name.as_str()) => Output::Start(sid),
            State::RequestStop | State::Relocate if is_off => return self.answer(sid, &service.uid, Ok(())),
            State::RequestStop | State::Relocate if runs => Output::Stop(sid),
            State::Migrate if !runs => {
                return self.answer(sid, &service.uid, Err("it does not run".to_owned()));
            }
            State::Migrate => {
                let target = service.target.clone().unwrap_or_default();
                // The target vouches for the guest before it arrives.
                let expects = files.agent(&target).is_some_and(|(agent, _)| agent.guarded.contains(&sid));
                if !expects {
                    return;
                }
                Output::Migrate(sid, target)
            }
            _ => return,
        };
        self.busy.insert(sid, service.uid.clone());
        outputs.push(output);
    }

    /// A guest was started, stopped or moved, or could not be. `max_restart`: starts that may fail beside the first.
    pub fn done(&mut self, sid: Sid, what: &Output, result: Result<(), String>, max_restart: u32) {
        let Some(uid) = self.busy.remove(&sid) else { return };
        match (what, result) {
            (Output::Start(_), Err(why)) => {
                let failures = self.failures.entry(sid).or_default();
                *failures += 1;
                if *failures > max_restart {
                    self.failures.remove(&sid);
                    self.answer(sid, &uid, Err(why));
                }
            }
            (Output::Migrate(..), result) => self.answer(sid, &uid, result),
            // Whether it worked is seen by what runs.
            _ => {}
        }
    }

    fn answer(&mut self, sid: Sid, uid: &str, result: Result<(), String>) {
        match result {
            Ok(()) => {
                self.results.entry(uid.to_owned()).or_insert(Outcome {
                    sid,
                    exit_code: 0,
                    message: String::new(),
                });
            }
            // Also after it had run for a while.
            Err(message) => {
                self.results.insert(uid.to_owned(), Outcome { sid, exit_code: 1, message });
            }
        }
    }
}

#[cfg(test)]
mod tests;
