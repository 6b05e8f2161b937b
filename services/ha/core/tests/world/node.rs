//! One node: its clock, its daemon, its guards and guests, and its pending events.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use ha_core::{
    Agent, Edit, Files, LocalLease, Manager, Sid,
    agent::{Deferral, Output, WriteResult},
    status::Mode,
};

use super::{LEASE, rng::Rng};

/// A guest's process.
pub(crate) struct Qemu {
    /// The lease epoch in which its guard was armed.
    pub(crate) guarded: Option<u64>,
    /// Since when its guard should have fenced it.
    pub(crate) overdue: Option<Duration>,
    pub(crate) is_suspended: bool,
}

impl Qemu {
    pub(crate) fn new(guarded: Option<u64>) -> Self {
        Self { guarded, overdue: None, is_suspended: false }
    }
}

/// An agent for which guest 101 needs a longer lease. That is shorter than the longest faults.
fn agent(name: &str, lease: LocalLease) -> Agent {
    let mut agent = Agent::new(name, LEASE, lease);
    agent.set_deferral(Deferral { vmids: [101].into(), lifetime: LEASE * 2, ..Deferral::default() });
    agent
}

/// A delayed event.
pub(crate) enum Event {
    /// The manager's transaction.
    Manage(Vec<Edit>),
    /// The agent's renewal, with when it was sent.
    Renew(Duration, Edit),
    /// The response to a renewal.
    Response(Duration, WriteResult),
    /// The guests whose lease the node held when the agent read them.
    Leases(BTreeSet<Sid>),
    /// The agent's command for guestd or migrationd.
    Command(Output),
    /// The completion of a start that began in this epoch.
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
    /// This node's replica of the config store.
    pub(crate) replica: Files,
    pub(crate) events: Vec<(Duration, Event)>,
    pub(crate) off_until: Duration,
    pub(crate) cut_until: Duration,
    pub(crate) agent_stalled_until: Duration,
    offset: Duration,
    pub(crate) rate: f64,
}

impl Node {
    pub(crate) fn new(number: usize, rng: &mut Rng) -> Self {
        let name = format!("hp{number}");
        Self {
            agent: agent(&name, LocalLease::default()),
            manager: Manager::new(&name),
            lease: LocalLease::default(),
            processes: BTreeMap::new(),
            replica: Files::default(),
            events: Vec::new(),
            off_until: Duration::ZERO,
            cut_until: Duration::ZERO,
            agent_stalled_until: Duration::ZERO,
            offset: Duration::from_secs(rng.below(100_000) as u64),
            rate: 0.995 + rng.below(100) as f64 / 10_000.0,
            name,
        }
    }

    /// This node's clock.
    pub(crate) fn clock(&self, now: Duration) -> Duration {
        self.offset + now.mul_f64(self.rate)
    }

    pub(crate) fn is_up(&self, now: Duration) -> bool {
        self.off_until <= now
    }

    /// A power loss: all volatile state is lost.
    pub(crate) fn crash(&mut self, until: Duration) {
        self.off_until = until;
        self.processes.clear();
        self.lease = LocalLease::default();
        self.events.clear();
        self.agent = agent(&self.name, LocalLease::default());
        self.manager = Manager::new(&self.name);
    }

    /// Kills and restarts only the daemon; its pending requests continue.
    pub(crate) fn restart_agent(&mut self, now: Duration) {
        self.agent = agent(&self.name, self.lease.clone());
        self.manager = Manager::new(&self.name);
        self.agent_stalled_until = now;
        for (_, event) in &mut self.events {
            // The write may still commit, but the new agent gets no response.
            if let Event::Renew(_, edit) = event {
                *event = Event::Manage(vec![edit.clone()]);
            }
        }
        self.events.retain(|(_, event)| !matches!(event, Event::Response(..) | Event::Leases(_)));
    }

    /// The agent announces a restart, or a stop that is meant to last.
    pub(crate) fn announce_restart(&mut self, has_successor: bool) {
        self.agent.set_has_successor(has_successor);
        self.agent.set_mode(Mode::Restart);
    }

    pub(crate) fn is_starting(&self, sid: Sid) -> bool {
        self.events.iter().any(|(_, event)| matches!(event, Event::Launch(starting, _) if *starting == sid))
    }

    /// Removes and returns the due events, in order.
    pub(crate) fn due(&mut self, now: Duration) -> Vec<Event> {
        self.events.sort_by_key(|(at, _)| *at);
        let due = self.events.iter().take_while(|(at, _)| *at <= now).count();
        self.events.drain(..due).map(|(_, event)| event).collect()
    }

    /// Ends all faults.
    pub(crate) fn heal(&mut self, now: Duration) {
        self.off_until = self.off_until.min(now);
        self.cut_until = now;
        self.agent_stalled_until = now;
        self.agent.set_mode(Mode::Active);
    }
}
