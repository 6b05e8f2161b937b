//! Starts after a merge that has discarded what the other node did alone.

use super::*;

const RUNS: &[u32] = &[100];

/// Both nodes, which have met at 100 s. The history of hp1 has won, in which it is to start guest 100.
struct Pair {
    agents: [Agent; 2],
    files: Files,
    second: u32,
}

impl Pair {
    fn new() -> Self {
        let agents = [("hp1", "hp2"), ("hp2", "hp1")].map(|(name, peer)| {
            let mut agent = Agent::new(name, LEASE, LocalLease::default());
            agent.set_peer(Some(peer.to_owned()));
            agent.set_quorum(100 * S, Quorum::WholePair);
            agent
        });
        let mut pair = Self { agents, files: files(State::Started), second: 100 };
        pair.files.write("nodes/hp2/lrm_status", r#"{"state":"active","timestamp":7,"running":[]}"#);
        assert!(!pair.starts(), "the takeover time has passed, but hp2 has not renewed");
        pair
    }

    /// Whether hp1 starts the guest within 20 s.
    fn starts(&mut self) -> bool {
        (0..10).any(|_| {
            self.second += 2;
            let outputs = self.agents[0].round(self.second * S, &self.files, &BTreeMap::new(), 0);
            renewed(&mut self.agents[0], &mut self.files, &outputs);
            outputs.contains(&Output::Start(sid()))
        })
    }

    /// One renewal of hp2, on which these guests run without a guard.
    fn peer_renews(&mut self, vmids: &[u32]) {
        let process = |vmid: &u32| (vmid.to_string().parse().unwrap(), Process { guarded: false });
        let processes: BTreeMap<Sid, Process> = vmids.iter().map(process).collect();
        let outputs = self.agents[1].round(self.second * S, &self.files, &processes, self.second.into());
        renewed(&mut self.agents[1], &mut self.files, &outputs);
    }

    /// Replaces the agent of hp1 with one that finds this local lease, and has its first round without the status of quorumd.
    fn restart(&mut self, lease: LocalLease, waits_for_all: bool, quorum: Quorum) {
        let mut agent = Agent::new("hp1", LEASE, lease);
        agent.set_quorum(self.second * S, Quorum::None);
        agent.round(self.second * S, &self.files, &BTreeMap::new(), 0);
        assert_eq!(agent.handle_write_result(WriteResult::Unknown), []);
        agent.set_peer(Some("hp2".to_owned()));
        agent.set_waits_for_all(waits_for_all);
        agent.set_quorum(self.second * S, quorum);
        self.agents[0] = agent;
    }

    /// A restart of had while hp2 is absent.
    fn restart_alone(&mut self) {
        self.restart(self.agents[0].lease().clone(), true, Quorum::Partial);
    }

    /// A write by guestd or a manager.
    fn edit_peer(&mut self, change: impl FnOnce(&mut AgentStatus)) {
        let path = status::agent_path("hp2");
        let mut agent = status::parse::<AgentStatus>(self.files.text(&path)).unwrap();
        change(&mut agent);
        self.files.write(&path, &status::print(&agent));
    }

    fn cause(&self) -> &str {
        &self.files.agent("hp1").unwrap().0.waiting["1"]
    }
}

/// Shortens the lists as in a full config store.
fn omit_list(agent: &mut AgentStatus) {
    let stored = agent.clone();
    peer::shrink(agent, &stored);
}

#[test]
fn a_start_waits_until_the_other_node_has_reported_that_it_does_not_run_the_guest() {
    let mut pair = Pair::new();
    assert!(pair.cause().contains("'hp2' has not reported"), "{}", pair.cause());
    pair.edit_peer(|agent| agent.guarded.clear());
    assert!(!pair.starts(), "only its agent knows its guests");

    pair.peer_renews(RUNS);
    assert!(!pair.starts(), "a restarted agent has not seen the merge, and kills nothing");
    assert!(pair.cause().contains("'hp2' last reported an instance"), "{}", pair.cause());

    pair.peer_renews(&[101]);
    assert!(pair.starts());
}

#[test]
fn only_an_override_ends_the_wait_for_a_node_that_has_left_again() {
    for has_reported in [false, true] {
        let mut pair = Pair::new();
        if has_reported {
            pair.peer_renews(RUNS);
        }
        pair.agents[0].set_quorum(pair.second * S, Quorum::Partial);
        assert!(!pair.starts());
        pair.agents[0].set_quorum(pair.second * S, Quorum::Overridden { may_be_stale: true });
        assert!(pair.starts());
    }
}

#[test]
fn a_guest_that_has_its_lease_or_is_fenced_is_recovered_as_usual() {
    let mut pair = Pair::new();
    pair.peer_renews(RUNS);
    pair.files.write("priv/lease/100", "node: hp2\nsince: 1\n");
    pair.agents[0].peer.observe(&pair.files);
    pair.files.set("priv/lease/100", None);
    assert!(pair.starts());

    let mut pair = Pair::new();
    pair.peer_renews(RUNS);
    pair.edit_peer(|agent| agent.state = AgentState::Fenced);
    assert!(!pair.starts(), "the fence covers only guarded guests");
    pair.edit_peer(|agent| agent.guarded = [sid()].into());
    assert!(pair.starts());
}

#[test]
fn a_list_that_did_not_fit_permits_no_start_but_a_renewal_of_an_older_release_does() {
    let mut pair = Pair::new();
    pair.peer_renews(&[]);
    pair.edit_peer(omit_list);
    assert!(!pair.starts());

    pair.files.write("nodes/hp2/lrm_status", r#"{"state":"active","timestamp":9}"#);
    assert!(pair.starts());
}

#[test]
fn a_meeting_before_the_first_use_of_ha_delays_no_start() {
    let mut pair = Pair::new();
    (pair.agents[0], pair.files) = (Agent::new("hp1", LEASE, LocalLease::default()), files(State::Started));
    pair.agents[0].set_peer(Some("hp2".to_owned()));
    pair.agents[0].set_quorum(100 * S, Quorum::WholePair);
    assert_eq!(pair.agents[0].round(100 * S, &Files::default(), &BTreeMap::new(), 0), []);

    pair.agents[0].set_quorum(pair.second * S, Quorum::Partial);
    assert!(pair.starts());
}

#[test]
fn the_last_renewal_before_a_shutdown_does_not_list_a_guest_that_has_exited() {
    let mut pair = Pair::new();
    pair.agents[1].set_mode(Mode::Shutdown);
    pair.agents[1].in_flight.insert(sid(), String::new());
    pair.peer_renews(&[]);
    pair.agents[0].set_quorum(pair.second * S, Quorum::Partial);
    assert!(pair.starts());
}

#[test]
fn a_node_that_has_booted_and_is_alone_waits_although_its_agent_has_missed_the_meeting() {
    for is_overridden in [false, true] {
        let mut pair = Pair::new();
        pair.peer_renews(&[]);
        assert!(pair.starts());
        pair.restart(LocalLease::default(), true, Quorum::Partial);
        assert!(!pair.starts());
        assert!(pair.cause().contains("pvecm expected 1"), "{}", pair.cause());
        pair.restart_alone();
        assert!(!pair.starts(), "its own renewals prove nothing about hp2");

        if is_overridden {
            pair.agents[0].set_quorum(pair.second * S, Quorum::Overridden { may_be_stale: true });
        } else {
            pair.agents[0].set_quorum(pair.second * S, Quorum::WholePair);
            assert!(!pair.starts());
            pair.peer_renews(&[101]);
        }
        assert!(pair.starts());
        pair.restart_alone();
        assert!(pair.starts(), "a restart on a lone survivor begins no wait");
    }
}

#[test]
fn a_boot_begins_no_wait_after_an_override_without_wait_for_all_or_at_the_first_use_of_ha() {
    let mut pair = Pair::new();
    pair.restart(LocalLease::default(), true, Quorum::Overridden { may_be_stale: true });
    pair.agents[0].set_quorum(pair.second * S, Quorum::Partial);
    assert!(pair.starts(), "the override has expired");

    let mut pair = Pair::new();
    pair.restart(LocalLease::default(), false, Quorum::Partial);
    assert!(pair.starts());

    pair.files = files(State::Started);
    pair.restart(LocalLease::default(), true, Quorum::Partial);
    assert!(pair.starts());
}

#[test]
fn a_restarted_agent_waits_for_the_same_guests() {
    let mut pair = Pair::new();
    pair.files.write("ha/resources.cfg", "vm: 100\n\nvm: 101\n");
    pair.peer_renews(RUNS);
    assert!(!pair.starts());
    pair.restart_alone();
    assert!(!pair.starts());
    assert_eq!(pair.agents[0].peer.objection("vm:101".parse().unwrap()), None);
}

#[test]
fn a_renewal_before_the_first_status_of_quorumd_keeps_the_list_and_the_wait() {
    for has_booted in [false, true] {
        let mut pair = Pair::new();
        if has_booted {
            pair.peer_renews(&[]);
            assert!(pair.starts());
        }
        let lease = if has_booted { LocalLease::default() } else { pair.agents[0].lease().clone() };
        pair.agents[0] = Agent::new("hp1", LEASE, lease);
        pair.agents[0].set_quorum(pair.second * S, Quorum::None);
        let outputs = pair.agents[0].round(pair.second * S, &pair.files, &BTreeMap::new(), 0);
        renewed(&mut pair.agents[0], &mut pair.files, &outputs);
        assert!(pair.files.agent("hp1").unwrap().0.other.contains_key("running"));

        pair.restart_alone();
        assert!(!pair.starts(), "has_booted: {has_booted}");
    }
}

#[test]
fn a_renewal_with_a_list_is_still_a_heartbeat_and_does_not_grow_in_a_full_store() {
    let (mut pair, path) = (Pair::new(), status::agent_path("hp2"));
    pair.peer_renews(&[]);
    let earlier = pair.files.clone();
    pair.second += 10;
    pair.peer_renews(&[]);
    assert!(pair.files.is_unchanged_since(&earlier));

    pair.second += 60;
    pair.agents[1].no_room = Some((2, pair.second * S));
    pair.peer_renews(RUNS);
    assert!(pair.files.text(&path).len() <= earlier.text(&path).len());
    assert!(!pair.starts(), "the list that did not fit is current");
}

#[test]
fn the_first_renewal_after_an_upgrade_adds_no_key_in_a_full_store() {
    let mut pair = Pair::new();
    pair.edit_peer(|agent| agent.other.clear());
    pair.agents[1].no_room = Some((2, pair.second * S));
    pair.peer_renews(RUNS);
    assert!(pair.files.agent("hp2").unwrap().0.other.is_empty());
}

#[test]
fn after_a_split_a_start_waits_for_the_other_replica_and_then_for_the_takeover_time() {
    let mut pair = Pair::new();
    pair.agents[0].set_quorum(pair.second * S, Quorum::Overridden { may_be_stale: true });
    pair.agents[0].set_quorum(pair.second * S, Quorum::UnsyncedPair);
    assert!(!pair.starts());
    pair.peer_renews(&[]);
    assert!(!pair.starts(), "a merge may have changed the timestamp");

    let met = pair.second * S;
    pair.agents[0].set_quorum(met, Quorum::WholePair);
    assert_eq!(pair.agents[0].merge.hold_end(), met + takeover(LEASE));
    assert!(!pair.starts());
    pair.peer_renews(&[]);
    assert!(pair.starts());
}

#[test]
fn a_replica_that_leaves_without_a_split_delays_no_start() {
    let mut pair = Pair::new();
    pair.peer_renews(&[]);
    pair.agents[0].peer.observe(&pair.files);
    pair.agents[0].set_quorum(pair.second * S, Quorum::UnsyncedPair);
    assert!(pair.agents[0].merge.may_launch(pair.second * S));
    assert!(pair.starts());
}
