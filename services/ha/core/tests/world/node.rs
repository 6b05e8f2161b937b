//! One node: its clock, its daemon, its guards and guests, and what is under way.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use ha_core::{
    Agent, Edit, Files, LocalLease, Manager, Sid,
    agent::{Output, WriteResult},
    status::Mode,
};

use super::{LEASE, rng::Rng};

/// A guest's process.
pub(crate) struct Qemu {
    /// It ends with the lease of this epoch.
    pub(crate) guarded: Option<u64>,
    /// Since when its guard should have ended it.
    pub(crate) overdue: Option<Duration>,
    pub(crate) is_suspended: bool,
}

impl Qemu {
    pub(crate) fn new(guarded: Option<u64>) -> Self {
        Self { guarded, overdue: None, is_suspended: false }
    }
}

/// Something that takes its time.
pub(crate) enum Act {
    /// The manager's transaction.
    Manage(Vec<Edit>),
    /// The agent's renewal, with when it was sent.
    Renew(Duration, Edit),
    /// Its answer.
    Answer(Duration, WriteResult),
    /// The guests whose lease the node held when the agent read them.
    Leases(BTreeSet<Sid>),
    /// What the agent wants of guestd or migrationd.
    Obey(Output),
    /// A guest that has its lease, started in this epoch, and needs a while until it runs.
    Launch(Sid, u64),
}

/// A node.
pub(crate) struct Node {
    pub(crate) name: String,
    pub(crate) agent: Agent,
    pub(crate) manager: Manager,
    /// The file for the guards.
    pub(crate) lease: LocalLease,
    pub(crate) processes: BTreeMap<Sid, Qemu>,
    /// This node's replica of the tree.
    pub(crate) seen: Files,
    pub(crate) acts: Vec<(Duration, Act)>,
    pub(crate) off_until: Duration,
    pub(crate) cut_until: Duration,
    pub(crate) agent_sleeps_until: Duration,
    ahead: Duration,
    pub(crate) rate: f64,
}

impl Node {
    pub(crate) fn new(number: usize, rng: &mut Rng) -> Self {
        let name = format!("hp{number}");
        Self {
            agent: Agent::new(&name, LEASE, LocalLease::default()),
            manager: Manager::new(&name),
            lease: LocalLease::default(),
            processes: BTreeMap::new(),
            seen: Files::default(),
            acts: Vec::new(),
            off_until: Duration::ZERO,
            cut_until: Duration::ZERO,
            agent_sleeps_until: Duration::ZERO,
            ahead: Duration::from_secs(rng.below(100_000) as u64),
            rate: 0.995 + rng.below(100) as f64 / 10_000.0,
            name,
        }
    }

    /// This node's clock.
    pub(crate) fn clock(&self, now: Duration) -> Duration {
        self.ahead + now.mul_f64(self.rate)
    }

    pub(crate) fn is_up(&self, now: Duration) -> bool {
        self.off_until <= now
    }

    /// Everything in memory is gone.
    pub(crate) fn crash(&mut self, until: Duration) {
        self.off_until = until;
        self.processes.clear();
        self.lease = LocalLease::default();
        self.acts.clear();
        self.agent = Agent::new(&self.name, LEASE, LocalLease::default());
        self.manager = Manager::new(&self.name);
    }

    /// The daemon alone is killed and started again; what it had begun goes on without it.
    pub(crate) fn restart_agent(&mut self, now: Duration) {
        self.agent = Agent::new(&self.name, LEASE, self.lease.clone());
        self.manager = Manager::new(&self.name);
        self.agent_sleeps_until = now;
        for (_, act) in &mut self.acts {
            // The write may still commit, but the new agent gets no response.
            if let Act::Renew(_, edit) = act {
                *act = Act::Manage(vec![edit.clone()]);
            }
        }
        self.acts.retain(|(_, act)| !matches!(act, Act::Answer(..) | Act::Leases(_)));
    }

    /// The agent says that it will be back.
    pub(crate) fn leaves(&mut self, until: Duration) {
        self.agent.set_mode(Mode::Restart);
        let _ = until;
    }

    pub(crate) fn is_starting(&self, sid: Sid) -> bool {
        self.acts.iter().any(|(_, act)| matches!(act, Act::Launch(starting, _) if *starting == sid))
    }

    /// What is due, in the order in which it is.
    pub(crate) fn due(&mut self, now: Duration) -> Vec<Act> {
        self.acts.sort_by_key(|(at, _)| *at);
        let due = self.acts.iter().take_while(|(at, _)| *at <= now).count();
        self.acts.drain(..due).map(|(_, act)| act).collect()
    }

    /// All faults are over.
    pub(crate) fn mend(&mut self, now: Duration) {
        self.off_until = self.off_until.min(now);
        self.cut_until = now;
        self.agent_sleeps_until = now;
        self.agent.set_mode(Mode::Active);
    }
}
