//! A cluster as it is, one round, and what the manager makes of it.

mod containers;
mod local_volumes;
mod outage;
mod replicas;
mod rules;
mod two_node;

use std::{collections::BTreeSet, sync::Arc};

use super::*;
use crate::{
    model::Inventory,
    status::{Mode, Outcome},
    times::{LEASE, MARGIN},
};

const S: Duration = Duration::from_secs(1);

fn sid() -> Sid {
    "vm:100".parse().unwrap()
}

/// Three nodes; hp1 decides and hp2 has guest 100.
struct Lab {
    manager: Manager,
    files: Files,
    /// The files as the inventory has them.
    mirrored: Files,
    cluster: ClusterView,
    now: Moment,
}

impl Lab {
    fn new(resource: &str) -> Self {
        let members = BTreeSet::from(["hp1", "hp2", "hp3"].map(str::to_owned));
        let cluster = ClusterView { members, ..ClusterView::default() };
        let mut lab = Self {
            manager: Manager::new("hp1"),
            files: Files::default(),
            mirrored: Files::default(),
            cluster,
            now: 100 * S,
        };
        lab.write("ha/resources.cfg", resource);
        lab.write("nodes/hp2/qemu-server/100.conf", "cores: 1\nlock: backup\n");
        lab.agents_renew();
        lab.round();
        lab
    }

    fn write(&mut self, path: &str, text: &str) {
        self.files.write(path, text);
    }

    fn agent(&mut self, node: &str, change: impl FnOnce(&mut AgentStatus)) {
        let mut status = AgentStatus {
            state: AgentState::Active,
            lifetime_ms: LEASE.as_millis().try_into().unwrap(),
            guarded: [sid()].into(),
            ..AgentStatus::default()
        };
        change(&mut status);
        self.write(&status::agent_path(node), &status::print(&status));
    }

    /// All that are in the ring.
    fn agents_renew(&mut self) {
        for node in self.cluster.members.clone() {
            self.agent(&node, |_| ());
        }
    }

    /// How the guest's last order ended.
    fn result(&mut self, exit_code: u8) {
        let service = self.service();
        let outcome = Outcome { sid: sid(), exit_code, message: "no disk".repeat(exit_code.into()) };
        self.agent(&service.node, |status| status.results = [(service.uid, outcome)].into());
    }

    /// Updates the inventory, as the daemon's mirror does.
    fn mirror(&mut self) {
        for path in self.files.paths().chain(self.mirrored.paths()) {
            if Inventory::wants(path) && self.files.get(path) != self.mirrored.get(path) {
                self.cluster.inputs.inventory.set(path, self.files.get(path));
            }
        }
        self.mirrored = self.files.clone();
    }

    /// One round, carried out.
    fn round(&mut self) {
        self.mirror();
        let edits = self.manager.round(self.now, &self.files, &self.cluster);
        let bytes = |edit: &Edit| if let Edit::Put { text, .. } = edit { text.len() } else { 0 };
        assert!(edits.len() <= 256, "the config store rejects {} operations", edits.len());
        assert!(edits.iter().map(bytes).sum::<usize>() <= 4 << 20, "the config store rejects this size");
        for edit in edits {
            match edit {
                Edit::Put { path, text, expected } => {
                    assert_eq!(expected, self.files.version(&path), "{path}");
                    self.write(&path, &text);
                }
                Edit::Rename { from, to } => {
                    let file = self.files.get(&from).unwrap().clone();
                    self.write(&to, &file.text);
                    self.files.set(&from, None);
                }
                Edit::Delete { path, expected } => {
                    assert_eq!(self.files.get(&path).unwrap().version, expected);
                    self.files.set(&path, None);
                }
                Edit::Check { path, expected } => assert_eq!(self.files.version(&path), expected, "{path}"),
            }
        }
    }

    fn service(&self) -> Service {
        self.files.manager().service_status[&sid()].clone()
    }

    fn is(&self) -> (State, String) {
        let service = self.service();
        (service.state, service.node)
    }
}

fn on(state: State, node: &str) -> (State, String) {
    (state, node.to_owned())
}

#[test]
fn a_guest_of_a_dead_node_goes_elsewhere_when_its_lease_has_ended_and_not_before() {
    let mut lab = Lab::new("vm: 100\n");
    lab.round();
    assert_eq!(lab.is(), on(State::Started, "hp2"));
    lab.write("priv/lease/100", "node: hp2\nsince: 1\n");
    lab.cluster.members.remove("hp2");
    lab.now += LEASE + MARGIN - S / 10;
    lab.agents_renew();
    lab.round();
    assert_eq!(lab.is(), on(State::Fence, "hp2"), "it may still run");
    lab.now += S / 10;
    lab.round();
    assert_eq!(lab.files.agent("hp2").unwrap().0.state, AgentState::Fenced);
    lab.round();
    assert_eq!(lab.is(), on(State::Started, "hp1"));
    assert_eq!(lab.files.text("nodes/hp1/qemu-server/100.conf"), "cores: 1\n", "moved, and its lock is gone");
    assert_eq!(lab.files.version("priv/lease/100"), 0);
}

#[test]
fn a_node_with_many_guests_is_recovered_in_several_transactions() {
    for (count, description) in [(200, 0), (12, 500_000)] {
        let sids: BTreeSet<Sid> = (100..100 + count).map(|vmid| format!("{vmid}").parse().unwrap()).collect();
        let mut lab = Lab::new(&sids.iter().map(|sid| format!("vm: {}\n", sid.vmid())).collect::<String>());
        for sid in &sids {
            lab.write(&crate::files::config_path("hp2", *sid), &format!("#{}\n", "x".repeat(description)));
            lab.write(&format!("priv/lease/{}", sid.vmid()), "node: hp2\nsince: 1\n");
        }
        lab.agent("hp2", |status| status.guarded.clone_from(&sids));
        lab.round();
        lab.cluster.members.remove("hp2");
        lab.now += LEASE + MARGIN;
        lab.agents_renew();

        for _ in 0..5 {
            lab.round();
        }

        let services = &lab.files.manager().service_status;
        let started = |node| {
            let is_there = |sid: &&Sid| lab.files.owner(**sid) == Some(node);
            sids.iter().filter(is_there).filter(|sid| services[*sid].state == State::Started).count()
        };
        assert_eq!([started("hp1"), started("hp3")], [count / 2; 2]);
    }
}

#[test]
fn rounds_at_its_deadlines_alone_fence_a_silent_node_on_time() {
    let mut lab = Lab::new("vm: 100\n");
    let silent_since = lab.now;
    let mut rounds = 0;
    while lab.files.agent("hp2").unwrap().0.state != AgentState::Fenced {
        // The first sees the manager's own write.
        lab.round();
        lab.now = lab.manager.next_deadline(lab.now, &lab.files).unwrap();
        lab.round();
        rounds += 1;
    }
    assert_eq!(lab.now - silent_since, LEASE + MARGIN);
    assert_eq!(rounds, 4, "a heartbeat, the grace period, the expiry with a heartbeat, the takeover");
}

#[test]
fn a_failed_migration_is_retried_after_the_backoff_although_no_file_has_changed() {
    let mut lab = Lab::new("vm: 100\n");
    lab.result(0);
    lab.write(COMMANDS, "enable-node-maintenance hp2\n");
    lab.round();
    lab.result(1);
    lab.round();
    for _ in 0..30 {
        assert_eq!(lab.is(), on(State::Started, "hp2"));
        lab.now += 2 * S;
        lab.agents_renew();
        lab.result(0);
        lab.round();
    }
    assert_eq!(lab.is(), on(State::Migrate, "hp2"));
}

#[test]
fn a_guest_that_must_leave_tries_each_node_in_turn_while_its_migrations_fail() {
    let mut lab = Lab::new("vm: 100\n");
    lab.result(0);
    lab.write(COMMANDS, "enable-node-maintenance hp2\n");
    lab.round();
    for target in ["hp1", "hp3", "hp1", "hp3"] {
        assert_eq!((lab.is(), lab.service().target.as_deref()), (on(State::Migrate, "hp2"), Some(target)));
        lab.result(1);
        lab.round();
        for _ in 0..30 {
            lab.now += 2 * S;
            lab.agents_renew();
            lab.result(0);
            lab.round();
        }
    }
}

#[test]
fn a_guest_counts_as_having_run_through_a_recovery_until_it_is_stopped() {
    let mut lab = Lab::new("vm: 100\n");
    lab.round();
    assert!(!lab.service().has_run, "it was only ordered to start");
    lab.result(0);
    lab.round();
    lab.cluster.members.remove("hp2");
    lab.now += 100 * S;
    lab.agents_renew();
    for _ in 0..3 {
        lab.round();
    }
    assert_eq!((lab.is(), lab.service().has_run), (on(State::Started, "hp1"), true));
    lab.write("ha/resources.cfg", "vm: 100\n\tstate stopped\n");
    lab.round();
    assert!(!lab.service().has_run);
}

#[test]
fn a_guest_for_which_nobody_vouched_stays_until_an_operator_says_so() {
    let mut lab = Lab::new("vm: 100\n");
    lab.round();
    lab.write("priv/lease/100", "node: hp2\nsince: 1\n");
    lab.agent("hp2", |status| status.guarded.clear());
    lab.round();
    lab.cluster.members.remove("hp2");
    lab.now += 100 * S;
    lab.agents_renew();
    for _ in 0..4 {
        lab.round();
    }
    assert_eq!(lab.is(), on(State::Fence, "hp2"));
    assert!(lab.service().reason.contains("was not guarded"), "{}", lab.service().reason);
}

#[test]
fn a_guest_whose_disks_are_nowhere_else_waits_for_its_node() {
    let mut lab = Lab::new("vm: 100\n");
    lab.round();
    lab.write("nodes/hp2/qemu-server/100.conf", "scsi0: local:100/vm-100-disk-0.raw\n");
    lab.cluster.members.remove("hp2");
    lab.now += 20 * S;
    lab.agents_renew();
    lab.round();
    lab.round();
    assert_eq!(lab.is(), on(State::Recovery, "hp2"));
    assert!(lab.service().reason.contains("local storage 'local'"), "{}", lab.service().reason);
    lab.cluster.members.insert("hp2".to_owned());
    lab.agents_renew();
    lab.round();
    assert_eq!(lab.is(), on(State::Started, "hp2"));
}

#[test]
fn a_guest_that_cannot_be_started_tries_other_nodes_and_is_given_up() {
    let mut lab = Lab::new("vm: 100\n\tmax_relocate 1\n");
    lab.write("nodes/hp2/qemu-server/100.conf", "cores: 1\n");
    lab.round();
    lab.result(1);
    lab.round();
    assert_eq!(lab.is(), on(State::Relocate, "hp2"));
    lab.result(0);
    lab.round();
    assert_eq!(lab.is(), on(State::Started, "hp1"));
    lab.result(1);
    lab.round();
    assert_eq!(lab.is(), on(State::Error, "hp1"));
    assert_eq!(lab.service().reason, "no disk");
    lab.write("ha/resources.cfg", "vm: 100\n\tstate disabled\n");
    lab.round();
    lab.round();
    lab.write("ha/resources.cfg", "vm: 100\n");
    lab.round();
    assert_eq!(lab.is(), on(State::Started, "hp1"), "disabled is the way out");
}

#[test]
fn maintenance_empties_a_node_and_a_restart_of_its_agent_does_not() {
    let mut lab = Lab::new("vm: 100\n");
    lab.round();
    lab.agent("hp2", |status| (status.mode, status.lifetime_ms) = (Mode::Restart, 600_000));
    lab.round();
    assert_eq!(lab.is(), on(State::Freeze, "hp2"));
    lab.agent("hp2", |_| ());
    lab.round();
    assert_eq!(lab.is(), on(State::Started, "hp2"));
    lab.result(0);
    lab.write(COMMANDS, "enable-node-maintenance hp2\n");
    lab.round();
    assert_eq!((lab.is(), lab.service().target), (on(State::Migrate, "hp2"), Some("hp1".to_owned())));
    assert_eq!(lab.files.version(COMMANDS), 0, "it was obeyed once");
}

#[test]
fn a_guest_goes_back_to_the_node_that_its_group_prefers() {
    let mut lab = Lab::new("vm: 100\n\tgroup web\n");
    lab.write("ha/groups.cfg", "group: web\n\tnodes hp3:2,hp2:1\n");
    lab.round();
    lab.result(0);
    lab.round();
    assert_eq!(lab.service().target.as_deref(), Some("hp3"));
}

#[test]
fn who_is_not_the_manager_does_nothing_while_it_lives_and_goes_on_when_it_is_gone() {
    let mut lab = Lab::new("vm: 100\n");
    let mut other = Manager::new("hp2");
    assert_eq!(other.round(lab.now, &lab.files, &lab.cluster), []);
    lab.cluster.members.remove("hp1");
    assert!(!other.round(lab.now, &lab.files, &lab.cluster).is_empty());
}

#[test]
fn after_a_time_without_quorum_the_living_get_time_to_renew() {
    let mut lab = Lab::new("vm: 100\n");
    lab.round();
    lab.manager.store_not_writable();
    lab.manager.node_health(lab.now, &lab.files, &lab.cluster);
    lab.now += 60 * S;
    lab.round();
    assert!(lab.files.agents().all(|node| lab.files.agent(node).unwrap().0.state == AgentState::Active));
    lab.now += 10 * S;
    lab.round();
    assert_eq!(lab.files.agent("hp2").unwrap().0.state, AgentState::Fenced, "that was time enough");
}

#[test]
fn status_files_of_a_newer_release_are_neither_used_nor_replaced() {
    for path in [status::MANAGER.to_owned(), status::agent_path("hp2")] {
        let mut lab = Lab::new("vm: 100\n");
        let acts = |lab: &mut Lab| {
            // A manager without news writes only when its file is a beat old.
            let decides = (0..2).any(|_| {
                lab.now += MANAGER_HEARTBEAT;
                !lab.manager.round(lab.now, &lab.files, &lab.cluster).is_empty()
            });
            let mut agent = crate::Agent::new("hp2", LEASE, Default::default());
            let outputs = agent.round(lab.now, &lab.files, &Default::default(), 0);
            [decides, !outputs.is_empty()]
        };
        assert_eq!(acts(&mut lab), [true, true]);

        let newer = lab.files.text(&path).replacen('{', r#"{"format_version":2,"#, 1);
        lab.write(&path, &newer);

        assert_eq!(acts(&mut lab), [false, false], "{path}");
        assert_eq!(lab.files.newer().map(|newer| newer.file.clone()).collect::<Vec<_>>(), [path]);
    }
}

#[test]
fn a_fence_stays_on_record_until_the_next_start_although_its_node_rejoins() {
    for (has_run, is_protected, expected) in
        [(true, true, vec![("hp2", true)]), (true, false, vec![("hp2", false)]), (false, true, vec![])]
    {
        let mut lab = Lab::new("vm: 100\n");
        if has_run {
            lab.write("priv/lease/100", "node: hp2\nsince: 1\n");
        }
        let protection = is_protected.then(|| (MountProtection::Enabled, [100].into()));
        lab.agent("hp2", |status| status.protection.extend(protection));
        lab.round();
        lab.cluster.members.remove("hp2");
        lab.now += LEASE + MARGIN;
        lab.agents_renew();
        lab.round();
        lab.round();
        assert_eq!(lab.is(), on(State::Started, "hp1"));

        lab.cluster.members.insert("hp2".to_owned());
        lab.agents_renew();
        lab.result(1);
        lab.round();
        for resources in ["", "vm: 100\n"] {
            lab.write("ha/resources.cfg", resources);
            lab.round();
        }
        let fenced = lab.files.manager().fenced.get(&100).cloned().unwrap_or_default();
        let found = Vec::from_iter(fenced.iter().map(|(node, fence)| (node.as_str(), fence.may_write)));
        assert_eq!(found, expected, "after a failed start, and its removal from HA");
        lab.result(0);
        lab.round();
        assert!(lab.files.manager().fenced.is_empty());
    }
}

#[test]
fn a_node_whose_file_is_only_touched_keeps_its_guest_and_gets_no_commands() {
    let mut lab = Lab::new("vm: 100\n");
    lab.write("priv/lease/100", "node: hp2\nsince: 1\n");
    let mut renew = |seconds: u32, timestamp: u64| {
        for _ in 0..seconds {
            lab.now += S;
            lab.agents_renew();
            lab.agent("hp2", |status| status.timestamp = timestamp);
            lab.round();
        }
        lab.is()
    };
    assert_eq!(renew(10, 1), on(State::Started, "hp2"));
    assert_eq!(renew(60, 1), on(State::Freeze, "hp2"));
    assert_eq!(renew(1, 2), on(State::Started, "hp2"));
}
