//! Placement: rules, groups, memory and maintenance, with agents that execute every command at once.

use placement_core::Memory;
use quorate_formats::ha::maintenance;

use super::*;
use crate::{
    files::config_path,
    model::NodeFacts,
    shutdown::{Evacuation, evacuation},
};

const APART: &str = "resource-affinity: apart\n\tresources vm:100,vm:101\n\taffinity negative\n";
const TOGETHER: &str = "resource-affinity: together\n\tresources vm:100,vm:101\n\taffinity positive\n";

fn only(vmid: u32, nodes: &str) -> String {
    format!("node-affinity: only\n\tresources vm:{vmid}\n\tnodes {nodes}\n\tstrict 1\n\n")
}

/// Three nodes with guests of 1 GiB.
struct Site {
    lab: Lab,
    leaving: BTreeSet<String>,
    /// Starts fail on this node.
    broken: &'static str,
    /// What the agents have done, such as `start 100 hp1`.
    actions: Vec<String>,
}

impl Site {
    fn new(guests: &[(&str, &str)], settings: &str, rules: &str) -> Self {
        let members = BTreeSet::from(["hp1", "hp2", "hp3"].map(str::to_owned));
        let cluster = ClusterView { nodes: members.clone(), members, ..ClusterView::default() };
        let mut lab = Lab {
            manager: Manager::new("hp1"),
            files: Files::default(),
            mirrored: Files::default(),
            cluster,
            now: 100 * S,
        };
        let resources: Vec<String> = guests.iter().map(|(sid, _)| format!("{sid}\n{settings}\n")).collect();
        lab.write("ha/resources.cfg", &resources.concat());
        lab.write("ha/rules.cfg", rules);
        for (sid, node) in guests {
            lab.write(&config_path(node, sid.parse().unwrap()), "memory: 1024\n");
        }
        Self { lab, leaving: BTreeSet::new(), broken: "", actions: Vec::new() }
    }

    /// VMs 100 and 101, running.
    fn pair(nodes: [&str; 2], rules: &str) -> Self {
        let mut site = Self::new(&[("vm:100", nodes[0]), ("vm:101", nodes[1])], "", rules);
        site.settle();
        site
    }

    fn set_memory(&mut self, gib: [u64; 3]) {
        let facts = Arc::make_mut(&mut self.lab.cluster.inputs.facts);
        for (name, gib) in ["hp1", "hp2", "hp3"].into_iter().zip(gib) {
            let memory = Some(Memory { capacity: gib << 30, measured_free: None });
            let node = placement_core::Node { memory, ..Default::default() };
            facts.nodes.insert(name.to_owned(), NodeFacts { node, ..NodeFacts::default() });
        }
    }

    fn agents_act(&mut self) {
        let services = self.lab.files.manager().service_status.clone();
        for node in self.lab.cluster.members.clone() {
            let mut results = BTreeMap::new();
            for (sid, service) in services.iter().filter(|(_, service)| service.node == node) {
                let (lease, vmid) = (format!("priv/lease/{}", sid.vmid()), sid.vmid());
                let (runs, mut exit_code) = (self.lab.files.lease_holder(*sid).is_some(), 0);
                match (service.state, &service.target) {
                    (State::Started, _) if !runs && node == self.broken => exit_code = 1,
                    (State::Started, _) if !runs => {
                        self.lab.write(&lease, &format!("node: {node}\nsince: 1\n"));
                        self.actions.push(format!("start {vmid} {node}"));
                    }
                    (State::Migrate, Some(target)) => {
                        self.lab.files.set(&config_path(&node, *sid), None);
                        self.lab.write(&config_path(target, *sid), "memory: 1024\n");
                        self.lab.write(&lease, &format!("node: {target}\nsince: 1\n"));
                        self.actions.push(format!("migrate {vmid} {target}"));
                    }
                    (State::Relocate | State::RequestStop, _) if runs => {
                        self.lab.files.set(&lease, None);
                        self.actions.push(format!("stop {vmid}"));
                    }
                    _ => {}
                }
                results.insert(service.uid.clone(), Outcome { sid: *sid, exit_code, message: String::new() });
            }
            let leaving = self.leaving.contains(&node);
            self.lab.agent(&node, |agent| {
                (agent.results, agent.leaving, agent.containers) = (results, leaving, true);
                agent.guarded = services.keys().copied().collect();
            });
        }
    }

    /// Runs until nothing changes, and returns what the agents did.
    fn settle(&mut self) -> String {
        self.actions.clear();
        for _ in 0..20 {
            let before = self.lab.files.clone();
            self.agents_act();
            self.lab.round();
            if self.lab.files.is_unchanged_since(&before) {
                return self.actions.join(", ");
            }
        }
        panic!("the manager oscillates: {:?}", self.actions);
    }

    fn after(&mut self, path: &str, text: &str) -> String {
        self.lab.write(path, text);
        self.settle()
    }

    fn after_the_death_of(&mut self, node: &str) -> String {
        self.lab.cluster.members.remove(node);
        self.lab.now += LEASE + MARGIN;
        self.settle()
    }

    fn service(&self, vmid: u32) -> &Service {
        &self.lab.files.manager().service_status[&vmid.to_string().parse().unwrap()]
    }

    #[track_caller]
    fn assert_reason(&self, vmid: u32, part: &str) {
        assert!(self.service(vmid).reason.contains(part), "{:?}", self.service(vmid));
    }

    fn check(&mut self, node: &str) -> Result<Vec<Sid>, String> {
        let Lab { manager, files, cluster, now, .. } = &mut self.lab;
        let health = manager.node_health(*now, files, cluster);
        let request = MoveRequest { sid: sid(), node: node.to_owned(), is_live: true };
        request.check(files, cluster, &health).map_err(|rejection| rejection.to_string())
    }
}

#[test]
fn a_guest_never_starts_where_a_rule_forbids_it() {
    let both = [("vm:100", "hp1"), ("vm:101", "hp1")];
    assert_eq!(Site::new(&both, "", &(only(100, "hp2") + APART)).settle(), "start 101 hp1, start 100 hp2");
    assert_eq!(Site::new(&both, "", APART).settle(), "start 100 hp1, start 101 hp2");
    let split = [("vm:100", "hp1"), ("vm:101", "hp2")];
    assert_eq!(Site::new(&split, "", TOGETHER).settle(), "start 100 hp1, start 101 hp1");

    let mut site = Site::new(&both[..1], "", &only(100, "hp3"));
    site.lab.cluster.members.remove("hp3");
    assert_eq!(site.settle(), "");
    site.assert_reason(100, "hp1: rule 'only' does not permit it");
    site.lab.cluster.members.insert("hp3".to_owned());
    assert_eq!((site.settle().as_str(), site.service(100).reason.as_str()), ("start 100 hp3", ""));
}

#[test]
fn a_locked_guest_is_not_relocated_for_its_start() {
    let mut site = Site::new(&[("vm:100", "hp1")], "", &only(100, "hp2"));
    assert_eq!(site.after("nodes/hp1/qemu-server/100.conf", "lock: clone\n"), "");
    site.assert_reason(100, "when its lock is released");
    assert_eq!(site.after("nodes/hp1/qemu-server/100.conf", ""), "start 100 hp2");
}

#[test]
fn a_new_rule_moves_as_few_running_guests_as_it_needs() {
    let mut site = Site::pair(["hp1", "hp1"], "");
    assert_eq!(site.after("ha/rules.cfg", APART), "migrate 100 hp2");
    assert_eq!(site.after("ha/rules.cfg", &format!("{APART}\n{TOGETHER}")), "", "both are disabled");
    assert_eq!(site.after("ha/rules.cfg", TOGETHER), "migrate 100 hp1");
    assert_eq!(
        site.after("ha/rules.cfg", &(only(101, "hp3") + TOGETHER)),
        "migrate 100 hp3, migrate 101 hp3"
    );
    assert_eq!(site.after("ha/rules.cfg", &only(101, "gone")), "");
    site.assert_reason(101, "cannot obey its rules");
    site.after("ha/rules.cfg", "");
    assert_eq!(site.service(101).reason, "");
}

#[test]
fn a_manual_move_takes_partners_along_and_is_rejected_against_rules_and_memory() {
    let mut site = Site::pair(["hp1", "hp1"], TOGETHER);
    site.set_memory([8, 1, 8]);
    assert!(site.check("hp2").unwrap_err().contains("2048 MiB are needed"));
    assert_eq!(site.check("hp3"), Ok(vec!["101".parse().unwrap()]));
    assert_eq!(
        site.after(COMMANDS, "migrate vm:100 hp3\nmigrate vm:101 hp3\n"),
        "migrate 100 hp3, migrate 101 hp3"
    );

    let mut site = Site::pair(["hp1", "hp2"], &(only(100, "hp1,hp2") + APART));
    assert_eq!(site.check("hp2").unwrap_err(), "it runs guest 101, which rule 'apart' keeps apart");
    assert_eq!(site.check("hp3").unwrap_err(), "rule 'only' does not permit it");
    assert_eq!(site.after(COMMANDS, "migrate vm:100 hp2\n"), "");
    site.assert_reason(100, "the move to 'hp2' was rejected");
}

#[test]
fn a_recovery_obeys_rules_and_waits_for_memory() {
    assert_eq!(Site::pair(["hp2", "hp1"], APART).after_the_death_of("hp2"), "start 100 hp3");
    assert_eq!(
        Site::pair(["hp2", "hp2"], TOGETHER).after_the_death_of("hp2"),
        "start 100 hp1, start 101 hp1"
    );

    let mut site = Site::pair(["hp2", "hp2"], "");
    site.set_memory([0, 8, 1]);
    assert_eq!(site.after_the_death_of("hp2"), "start 100 hp3");
    site.assert_reason(101, "no recovery node: guest 101 fits nowhere: hp1: it has 0 MiB of free memory");
    site.set_memory([1, 8, 1]);
    assert_eq!(site.settle(), "start 101 hp1");
}

#[test]
fn guests_return_after_maintenance_unless_they_were_moved() {
    let mut site = Site::new(&[("vm:100", "hp2"), ("ct:101", "hp2")], "\tfailback 0\n", "");
    site.settle();
    let enable = "enable-node-maintenance hp2\n";
    assert_eq!(site.after(COMMANDS, enable), "migrate 100 hp1, stop 101, start 101 hp3");
    site.set_memory([8, 1, 8]);
    assert_eq!(site.after(COMMANDS, "disable-node-maintenance hp2\n"), "migrate 100 hp2");
    site.assert_reason(101, "cannot return to 'hp2'");
    site.set_memory([8, 8, 8]);
    assert_eq!(site.settle(), "stop 101, start 101 hp2");

    site.after(COMMANDS, enable);
    site.after(COMMANDS, "migrate vm:100 hp3\n");
    assert_eq!(site.after(COMMANDS, "disable-node-maintenance hp2\n"), "stop 101, start 101 hp2");
    assert!([100, 101].iter().all(|vmid| site.service(*vmid).maintenance_node.is_none()));
}

#[test]
fn a_container_returns_although_its_home_failed_during_the_first_attempt() {
    let mut site = Site::new(&[("ct:100", "hp2")], "", "");
    site.settle();
    site.after(COMMANDS, "enable-node-maintenance hp2\n");
    site.lab.write(COMMANDS, "disable-node-maintenance hp2\n");
    site.lab.round();
    assert_eq!(site.after_the_death_of("hp2"), "stop 100, start 100 hp1");
    site.lab.cluster.members.insert("hp2".to_owned());
    assert_eq!(site.settle(), "stop 100, start 100 hp2");
}

#[test]
fn a_positive_set_continues_home_after_one_of_its_migrations_failed() {
    let mut site = Site::pair(["hp2", "hp2"], TOGETHER);
    site.after(COMMANDS, "enable-node-maintenance hp2\n");
    site.lab.write(COMMANDS, "disable-node-maintenance hp2\n");
    site.lab.round();
    site.lab.result(1);
    site.lab.round();
    assert_eq!(site.settle(), "migrate 101 hp2");
    site.lab.now += MIGRATION_BACKOFF;
    assert_eq!(site.settle(), "migrate 100 hp2");
}

#[test]
fn a_locked_container_is_not_moved() {
    let mut site = Site::new(&[("ct:100", "hp2")], "", "");
    site.settle();
    site.after("nodes/hp2/lxc/100.conf", "lock: backup\n");
    assert_eq!(site.check("hp1").unwrap_err(), "ct:100 is locked (backup)");
    assert_eq!(site.after(COMMANDS, "enable-node-maintenance hp2\n"), "");
    site.assert_reason(100, "locked (backup)");
    assert_eq!(site.after("nodes/hp2/lxc/100.conf", ""), "stop 100, start 100 hp1");
}

#[test]
fn a_locked_vm_is_neither_stopped_nor_unlocked_for_a_move() {
    const CONFIG: &str = "nodes/hp2/qemu-server/100.conf";
    let mut running = Site::new(&[("vm:100", "hp2")], "", "");
    running.settle();
    running.after(CONFIG, "lock: backup\n");
    // A live migration checks the lock itself, and leaves the VM running.
    assert_eq!(running.check("hp1"), Ok(Vec::new()));
    assert_eq!(running.after(COMMANDS, "relocate vm:100 hp1\n"), "");
    running.assert_reason(100, "vm:100 is locked (backup)");
    running.after(CONFIG, "");
    assert_eq!(running.after(COMMANDS, "relocate vm:100 hp1\n"), "stop 100, start 100 hp1");

    let mut stopped = Site::new(&[("vm:100", "hp2")], "\tstate stopped\n", "");
    stopped.settle();
    stopped.after(CONFIG, "lock: clone\n");
    assert_eq!(stopped.check("hp1").unwrap_err(), "vm:100 is locked (clone)");
}

#[test]
fn a_lock_that_is_taken_during_a_relocation_stays_with_the_guest_on_its_node() {
    const CONFIG: &str = "nodes/hp2/qemu-server/100.conf";
    let mut site = Site::new(&[("vm:100", "hp2")], "", "");
    site.settle();
    site.lab.write(COMMANDS, "relocate vm:100 hp1\n");
    site.lab.round();
    site.lab.write(CONFIG, "lock: backup\n");
    site.agents_act();
    site.lab.round();
    site.assert_reason(100, "relocation to 'hp1' failed: the guest is locked (backup)");
    assert_eq!(site.settle(), "start 100 hp2");
    assert_eq!(site.lab.files.text(CONFIG), "lock: backup\n");
}

#[test]
fn a_relocation_whose_stop_is_rejected_leaves_the_guest_running() {
    let mut site = Site::new(&[("vm:100", "hp2")], "", "");
    site.settle();
    site.lab.write(COMMANDS, "relocate vm:100 hp1\n");
    site.lab.round();
    site.lab.result(1);
    site.lab.round();
    assert_eq!(site.lab.is(), on(State::Started, "hp2"));
    site.assert_reason(100, "migration to 'hp1' failed");
    assert_eq!(site.settle(), "");
}

#[test]
fn a_drain_leaves_room_for_the_guests_without_ha() {
    let mut site = Site::new(&[("vm:100", "hp2")], "", "");
    site.set_memory([4, 8, 1]);
    site.lab.write("nodes/hp2/qemu-server/200.conf", "memory: 4096\n");
    site.after("priv/lease/200", "node: hp2\nsince: 1\n");
    let mut file = maintenance::Maintenance::default();
    file.nodes.entry("hp2".to_owned()).or_default().enabled = true;
    site.lab.write(maintenance::PATH, &file.print());
    assert_eq!(site.after(COMMANDS, "enable-node-maintenance hp2\n"), "migrate 100 hp3");
}

#[test]
fn a_guest_that_is_to_be_left_stays_and_takes_no_room() {
    let mut site = Site::new(&[("vm:100", "hp2"), ("vm:101", "hp2")], "", "");
    site.settle();
    site.lab.write("nodes/hp2/qemu-server/100.conf", "memory: 3072\n");
    site.lab.write("nodes/hp2/qemu-server/101.conf", "memory: 4096\n");
    site.set_memory([4, 8, 1]);
    let mut file = maintenance::Maintenance::default();
    let node = file.nodes.entry("hp2".to_owned()).or_default();
    (node.enabled, node.leave) = (true, [101].into());
    site.lab.write(maintenance::PATH, &file.print());
    assert_eq!(site.after(COMMANDS, "enable-node-maintenance hp2\n"), "migrate 100 hp1");
    site.assert_reason(101, "chosen to stay");
}

#[test]
fn four_guests_leave_a_node_at_a_time() {
    let guests = ["vm:100", "vm:101", "vm:102", "vm:103", "vm:104", "vm:105"].map(|sid| (sid, "hp2"));
    let mut site = Site::new(&guests, "", "");
    site.settle();
    site.lab.write(COMMANDS, "enable-node-maintenance hp2\n");
    site.lab.round();
    site.lab.round();
    assert_eq!((100..106).filter(|vmid| site.service(*vmid).state == State::Migrate).count(), 4);
    assert_eq!(site.settle().matches("migrate").count(), 6);
}

#[test]
fn maintenance_does_not_let_a_guest_start_against_its_rule() {
    let mut site = Site::new(&[("vm:100", "hp1")], "", &only(100, "gone"));
    assert_eq!(site.after(COMMANDS, "enable-node-maintenance hp1\n"), "");
    site.assert_reason(100, "cannot start");
}

#[test]
fn a_shutdown_waits_for_the_retry_of_a_failed_migration() {
    let mut site = Site::new(&[("vm:100", "hp2")], "", "");
    site.settle();
    site.lab.write(COMMANDS, "enable-node-maintenance hp2\n");
    site.lab.round();
    site.lab.result(1);
    site.lab.round();
    site.assert_reason(100, "failed");
    assert_eq!(evacuation(&site.lab.files, "hp2"), Evacuation::Moving);
}

#[test]
fn a_node_that_shuts_down_waits_for_the_guests_that_can_move() {
    let mut site = Site::pair(["hp2", "hp2"], &only(101, "hp2"));
    site.leaving.insert("hp2".to_owned());
    site.agents_act();
    assert_eq!(evacuation(&site.lab.files, "hp2"), Evacuation::Unnoticed);
    site.lab.round();
    assert_eq!(evacuation(&site.lab.files, "hp2"), Evacuation::Moving);
    assert_eq!(site.settle(), "migrate 100 hp1");
    assert_eq!(evacuation(&site.lab.files, "hp2"), Evacuation::Finished);

    assert_eq!(site.after_the_death_of("hp2"), "");
    site.leaving.clear();
    site.lab.cluster.members.insert("hp2".to_owned());
    assert_eq!(site.settle(), "migrate 100 hp2");
}

#[test]
fn a_group_moves_a_guest_only_for_failback() {
    for (group, actions) in [("", "start 100 hp1, migrate 100 hp2"), ("\tnofailback 1\n", "start 100 hp1")] {
        let mut site = Site::new(&[("vm:100", "hp1")], "\tgroup g\n", "");
        assert_eq!(
            site.after("ha/groups.cfg", &format!("group: g\n\tnodes hp2\n\trestricted 1\n{group}")),
            actions
        );
        assert_eq!(site.service(100).reason, "");
    }
}

#[test]
fn a_container_is_not_moved_again_to_where_it_failed_to_start() {
    let mut site = Site::new(&[("ct:100", "hp1")], "", "");
    site.broken = "hp2";
    site.settle();
    assert_eq!(
        site.after("ha/rules.cfg", "node-affinity: a\n\tresources ct:100\n\tnodes hp2\n"),
        "stop 100, start 100 hp1"
    );
    site.assert_reason(100, "cannot move to 'hp2', where its start failed");
    site.broken = "";
    assert_eq!(site.after(COMMANDS, "relocate ct:100 hp2\n"), "stop 100, start 100 hp2");
}

#[test]
fn a_start_leaves_a_full_node_and_is_rebalanced_on_request() {
    let both = [("vm:100", "hp1"), ("vm:101", "hp1")];
    let mut site = Site::new(&both, "", "");
    site.set_memory([1, 0, 1]);
    assert_eq!(site.settle(), "start 100 hp1, start 101 hp3");
    let mut site = Site::new(&both, "", "");
    site.set_memory([1, 0, 0]);
    assert_eq!(site.settle(), "start 100 hp1, start 101 hp1", "memory alone keeps no guest from starting");

    let mut site = Site::new(&both, "", "");
    site.set_memory([4, 2, 64]);
    let actions = site.after("datacenter.cfg", "crs: ha=static,ha-rebalance-on-start=1\n");
    assert_eq!(actions, "start 100 hp3, start 101 hp3");
}
