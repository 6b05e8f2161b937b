//! The node for a synchronous replica, and when a replica is replaced.

use std::{collections::BTreeSet, time::Duration};

use placement_core::{Cluster, DRAIN_DELAY, Healing, NodeState, Planner, Replica, Replicas, STALL, SyncJob};
use quorate_formats::replication::sync::State;

use crate::build::{GIB, apart, cluster, node, on_nodes, set_rules, together, vm};

const TIMEOUT: Duration = Duration::from_secs(1800);

/// Adds a VM with 4 GiB of memory and a local disk of 10 GiB.
fn local_vm(cluster: &mut Cluster, vmid: u32, on: &str, replica: Option<(&str, Replica)>) {
    let guest = vm(cluster, vmid, on, 4, &format!("scsi0: local:{vmid}/vm-{vmid}-disk-0.raw,size=10G\n"));
    guest.replicas = replica.map(|(node, replica)| Replicas {
        is_synchronous: true,
        nodes: [(node.to_owned(), replica)].into(),
        unprotected_since: None,
    });
}

fn stale(node: &str) -> Option<(&str, Replica)> {
    Some((node, Replica::Resyncing("it is stale".to_owned())))
}

fn set_space(cluster: &mut Cluster, name: &str, gib: u64) {
    node(cluster, name).free_space = [("local".to_owned(), gib * GIB)].into();
}

/// Equal nodes with 16 GiB of memory and 100 GiB of space, and VM 100 on `n1`.
fn lab(nodes: usize) -> Cluster {
    let mut lab = cluster(&vec![16; nodes]);
    (1..=nodes).for_each(|number| set_space(&mut lab, &format!("n{number}"), 100));
    local_vm(&mut lab, 100, "n1", None);
    lab
}

#[test]
fn a_replica_goes_to_the_node_with_room_memory_and_the_rules_consent() {
    type Case = (&'static str, fn(&mut Cluster), &'static str);
    let cases: [Case; 14] = [
        ("the noise of a measurement", |lab| set_space(lab, "n2", 99), "n2"),
        ("equal nodes", |_| {}, "n2"),
        ("offline", |lab| node(lab, "n2").state = NodeState::Offline, "n3"),
        ("in maintenance", |lab| node(lab, "n2").state = NodeState::Maintenance, "n3"),
        ("no such storage", |lab| node(lab, "n2").storages = Some([].into()), "n3"),
        ("less space", |lab| set_space(lab, "n2", 50), "n3"),
        ("less memory", |lab| vm(lab, 200, "n2", 8, "").is_ha = false, "n3"),
        ("a strict rule", |lab| set_rules(lab, &on_nodes("r", "vm:100", "n1,n3", true), &[]), "n3"),
        ("a priority", |lab| set_rules(lab, &on_nodes("r", "vm:100", "n2:1,n3:2", false), &[]), "n3"),
        (
            "a replica from the same node",
            |lab| local_vm(lab, 101, "n1", Some(("n2", Replica::Usable(None)))),
            "n3",
        ),
        (
            "memory is no use without space",
            |lab| {
                set_space(lab, "n2", 9);
                vm(lab, 200, "n3", 15, "");
            },
            "n3",
        ),
        (
            "an unfinished copy takes the space",
            |lab| {
                set_space(lab, "n2", 15);
                local_vm(lab, 101, "n3", stale("n2"));
            },
            "n3",
        ),
        (
            "a guest to keep apart",
            |lab| {
                vm(lab, 200, "n2", 1, "");
                vm(lab, 201, "n3", 8, "");
                set_rules(lab, &apart("r", "vm:100,vm:200"), &[]);
            },
            "n3",
        ),
        (
            "the replica of a guest to stay with",
            |lab| {
                local_vm(lab, 101, "n1", Some(("n3", Replica::Usable(None))));
                set_rules(lab, &together("r", "vm:100,vm:101"), &[]);
            },
            "n3",
        ),
    ];
    for (name, change, expected) in cases {
        let mut lab = lab(3);
        change(&mut lab);
        assert_eq!(Planner::new(&lab).replica_target(100, None).unwrap().node, expected, "{name}");
    }
}

#[test]
fn each_unsuitable_node_is_named_and_only_its_state_overrules_an_administrator() {
    assert_eq!(Planner::new(&lab(1)).replica_target(100, None).unwrap_err(), "the cluster has no other node");
    let mut lab = lab(3);
    node(&mut lab, "n2").state = NodeState::Maintenance;
    set_space(&mut lab, "n3", 1);
    let (planner, full) =
        (Planner::new(&lab), "its storage 'local' has 1024 MiB free, and the disks take 10G");
    assert_eq!(
        planner.replica_target(100, None).unwrap_err(),
        format!("no node is suitable (n2: it is in maintenance; n3: {full})")
    );
    assert!(planner.named_replica_target(100, "n2").is_err());
    assert_eq!(planner.named_replica_target(100, "n3").unwrap().concern.as_deref(), Some(full));
}

#[test]
fn a_stopped_vm_is_judged_as_if_it_ran() {
    let mut lab = lab(2);
    lab.guests.get_mut(&100).unwrap().is_active = false;
    vm(&mut lab, 200, "n2", 15, "");
    assert!(Planner::new(&lab).replica_target(100, None).unwrap().concern.unwrap().contains("free memory"));
}

/// VM 100 on `n1`, whose replica's node `n4` has been offline for the timeout.
struct Scene {
    lab: Cluster,
    jobs: Vec<SyncJob>,
    drained: BTreeSet<String>,
    is_overridden: bool,
}

impl Scene {
    fn new() -> Self {
        let mut scene =
            Self { lab: lab(4), jobs: Vec::new(), drained: BTreeSet::new(), is_overridden: false };
        node(&mut scene.lab, "n4").state = NodeState::Offline;
        set_space(&mut scene.lab, "n3", 50);
        scene.add(100, ("n1", "n4"), State::Stale, TIMEOUT);
        scene
    }

    fn add(&mut self, vmid: u32, (on, replica): (&str, &str), state: State, waited: Duration) {
        local_vm(&mut self.lab, vmid, on, stale(replica));
        let replica = replica.to_owned();
        self.jobs.push(SyncJob {
            vmid,
            replica,
            state,
            is_diverged: false,
            is_partial: false,
            waited,
            is_postponed: false,
        });
    }

    fn return_with(&mut self, free_gib: u64, waited: Duration) {
        node(&mut self.lab, "n4").state = NodeState::Available;
        set_space(&mut self.lab, "n4", free_gib);
        self.jobs[0].waited = waited;
    }

    fn decision(&self) -> String {
        let healing = Healing {
            node: "n1",
            jobs: &self.jobs,
            timeout: TIMEOUT,
            drained: &self.drained,
            is_overridden: self.is_overridden,
        };
        Planner::new(&self.lab).heal(&healing).map_or_else(
            || "wait".to_owned(),
            |it| format!("{} to {}", it.vmid, it.target.as_deref().unwrap_or("nowhere")),
        )
    }
}

#[test]
fn a_current_replica_leaves_a_node_that_stays_in_maintenance() {
    let mut scene = Scene::new();
    node(&mut scene.lab, "n4").state = NodeState::Maintenance;
    for (state, waited, expected) in [
        (State::Current, TIMEOUT / 2, "wait"),
        (State::Syncing, TIMEOUT, "wait"),
        (State::Current, TIMEOUT, "100 to n2"),
    ] {
        (scene.jobs[0].state, scene.jobs[0].waited) = (state, waited);
        assert_eq!(scene.decision(), expected, "{state} for {waited:?}");
    }
}

#[test]
fn a_replica_leaves_a_node_that_an_administrator_has_drained_without_the_timeout() {
    for (node_state, state, waited, expected) in [
        (NodeState::Maintenance, State::Current, DRAIN_DELAY / 2, "wait"),
        (NodeState::Maintenance, State::Current, DRAIN_DELAY, "100 to n2"),
        (NodeState::Maintenance, State::Stale, DRAIN_DELAY, "100 to n2"),
        (NodeState::Offline, State::Stale, DRAIN_DELAY, "100 to n2"),
    ] {
        let mut scene = Scene::new();
        scene.drained.insert("n4".to_owned());
        node(&mut scene.lab, "n4").state = node_state;
        (scene.jobs[0].state, scene.jobs[0].waited) = (state, waited);
        assert_eq!(scene.decision(), expected, "{node_state:?}, {state} for {waited:?}");
    }
}

#[test]
fn only_a_replica_on_a_lost_or_full_node_is_replaced_and_the_copies_are_queued() {
    type Case = (&'static str, fn(&mut Scene), &'static str);
    let cases: [Case; 26] = [
        ("gone for the timeout", |_| {}, "100 to n2"),
        ("gone for less", |it| it.jobs[0].waited -= Duration::from_secs(1), "wait"),
        (
            "removed",
            |it| {
                it.lab.nodes.remove("n4");
                it.jobs[0].waited = Duration::ZERO;
            },
            "100 to n2",
        ),
        ("full", |it| it.return_with(0, STALL), "100 to n2"),
        ("full, but it may catch up", |it| it.return_with(0, Duration::ZERO), "wait"),
        ("stalled for another cause", |it| it.return_with(100, TIMEOUT), "wait"),
        (
            "never copied, as beside a foreign volume of the same name",
            |it| {
                it.return_with(100, TIMEOUT);
                it.jobs[0].is_partial = true;
            },
            "100 to n2",
        ),
        ("current, as for a stopped VM", |it| it.jobs[0].state = State::Current, "100 to n2"),
        (
            "current on a full node",
            |it| {
                it.return_with(0, TIMEOUT);
                it.jobs[0].state = State::Current;
            },
            "wait",
        ),
        (
            "a stopped VM's, on a node that has just been drained",
            |it| {
                it.drained.insert("n4".to_owned());
                it.lab.guests.get_mut(&100).unwrap().is_active = false;
                it.jobs[0].waited = DRAIN_DELAY;
            },
            "wait",
        ),
        (
            "a running VM goes first",
            |it| {
                it.lab.guests.get_mut(&100).unwrap().is_active = false;
                it.add(101, ("n1", "n4"), State::Stale, TIMEOUT);
            },
            "101 to n2",
        ),
        (
            "the copy of a stopped VM",
            |it| {
                it.add(101, ("n1", "n3"), State::Syncing, Duration::ZERO);
                it.lab.guests.get_mut(&101).unwrap().is_active = false;
            },
            "100 to n2",
        ),
        ("syncing", |it| it.jobs[0].state = State::Syncing, "wait"),
        ("diverged", |it| it.jobs[0].is_diverged = true, "wait"),
        ("overridden quorum", |it| it.is_overridden = true, "wait"),
        ("the VM's node is offline", |it| node(&mut it.lab, "n1").state = NodeState::Offline, "wait"),
        ("another node's VM", |it| it.lab.guests.get_mut(&100).unwrap().node = "n3".to_owned(), "wait"),
        ("migrating", |it| it.lab.guests.get_mut(&100).unwrap().target = Some("n3".to_owned()), "wait"),
        (
            "no room anywhere",
            |it| ["n2", "n3"].into_iter().for_each(|n| set_space(&mut it.lab, n, 1)),
            "100 to nowhere",
        ),
        ("a copy from this node", |it| it.add(101, ("n1", "n3"), State::Syncing, Duration::ZERO), "wait"),
        ("a copy about to begin", |it| it.add(101, ("n1", "n3"), State::Stale, Duration::ZERO), "wait"),
        ("a copy that never begins", |it| it.add(101, ("n1", "n3"), State::Stale, STALL), "100 to n2"),
        ("a copy to the target", |it| it.add(101, ("n3", "n2"), State::Syncing, Duration::ZERO), "wait"),
        (
            "a copy between others",
            |it| it.add(101, ("n2", "n1"), State::Syncing, Duration::ZERO),
            "100 to n3",
        ),
        (
            "a copy from a dead node",
            |it| it.add(101, ("n4", "n2"), State::Syncing, Duration::ZERO),
            "100 to n2",
        ),
        (
            "a failure does not hold up the next VM",
            |it| {
                it.jobs[0].is_postponed = true;
                it.add(101, ("n1", "n4"), State::Stale, TIMEOUT);
            },
            "101 to n2",
        ),
    ];
    for (name, change, expected) in cases {
        let mut scene = Scene::new();
        change(&mut scene);
        assert_eq!(scene.decision(), expected, "{name}");
    }
}
