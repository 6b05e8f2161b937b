//! A guest with replicated disks moves only to a usable replica, and its record moves with it.

use placement_core::{Memory, Node};
use quorate_formats::replication::{
    promotion::{Cluster, QuorumRule},
    scheduled,
    sync::{Cause, Record},
};

use super::*;
use crate::model::NodeFacts;

const SYNC: &str = "priv/quorate/replication/sync/100.json";
const SCHEDULED: &str = "priv/quorate/replication/scheduled/100.json";
const LEASE_FILE: &str = "priv/lease/100";
const VOLUME: &str = "lvm:vm-100-disk-0";
const HEALTHY: Cluster = Cluster { rule: QuorumRule::Majority, is_overridden: false };

fn current() -> Record {
    Record { volumes: [VOLUME.to_owned()].into(), ..Record::new("hp2", "hp3", 0, 1).syncing().current() }
}

fn stale() -> Record {
    current().stale(Cause::ReplicaLost, 7)
}

/// Replicas on hp1 and hp3, of which the second is newer.
fn snapshots() -> String {
    let mut record = scheduled::Record::new("hp2");
    for (number, target, time) in [(0, "hp1", 100), (1, "hp3", 940)] {
        let mut state = scheduled::JobState::new(target);
        state.succeed(
            scheduled::Replica { snapshot: "s".into(), time, volumes: [VOLUME.to_owned()].into() },
            1,
        );
        record.jobs.insert(number, state);
    }
    record.print()
}

/// hp2 runs the guest.
fn lab(path: &str, record: &str) -> Lab {
    let mut lab = Lab::new("");
    let node = Node { memory: Some(Memory { capacity: 1 << 40, measured_free: None }), ..Node::default() };
    let facts = |name: &String| (name.clone(), NodeFacts { node: node.clone(), ..NodeFacts::default() });
    Arc::make_mut(&mut lab.cluster.inputs.facts).nodes = lab.cluster.members.iter().map(facts).collect();
    lab.cluster.clock = 1000;
    set_cluster(&mut lab, Some(HEALTHY));
    lab.write("storage.cfg", "lvm: lvm\n\tvgname vg\n\tcontent images\n");
    lab.write("nodes/hp2/qemu-server/100.conf", &format!("scsi0: {VOLUME}\n"));
    let jobs = if path == SYNC { "mode sync" } else { "\nlocal: 100-0\n\ttarget hp1" };
    lab.write("replication.cfg", &format!("local: 100-1\n\ttarget hp3\n\t{jobs}\n").replace("\t\n", "\n"));
    lab.write(path, record);
    lab.write("ha/resources.cfg", "vm: 100\n");
    lab.round();
    lab.write(LEASE_FILE, "node: hp2\nsince: 1\n");
    lab.result(0);
    lab.round();
    assert_eq!(lab.is(), on(State::Started, "hp2"));
    lab
}

fn set_cluster(lab: &mut Lab, cluster: Option<Cluster>) {
    lab.cluster.inputs.inventory = lab.cluster.inputs.inventory.in_cluster(cluster);
}

/// The agent of hp2 is silent until it is fenced. The next round is the takeover.
fn fence(lab: &mut Lab) {
    lab.now += LEASE + MARGIN + S;
    for node in ["hp1", "hp3"] {
        lab.agent(node, |_| ());
    }
    lab.round();
    assert_eq!(lab.files.agent("hp2").unwrap().0.state, AgentState::Fenced);
}

fn die(lab: &mut Lab) {
    lab.cluster.members.remove("hp2");
    fence(lab);
}

fn stored(lab: &Lab) -> Record {
    Record::parse(SYNC, lab.files.text(SYNC).as_bytes()).unwrap()
}

#[test]
fn a_takeover_swaps_the_roles_in_the_transaction_that_revokes_the_lease() {
    let mut lab = lab(SYNC, &current().print());
    die(&mut lab);
    lab.round();
    assert_eq!((lab.is(), lab.files.lease_holder(sid())), (on(State::Started, "hp3"), None));
    assert_eq!(stored(&lab), current().swapped());
}

#[test]
fn without_a_usable_replica_the_guest_waits_for_its_node() {
    let other_volume = Record { volumes: [].into(), ..current() };
    for (record, cluster, cause) in [
        (stale().print(), Some(HEALTHY), "the replica on 'hp3' is stale (the replica failed"),
        (stale().syncing().print(), Some(HEALTHY), "is syncing"),
        (current().swapped().handed_over(1).print(), Some(HEALTHY), "disk has failed"),
        (current().swapped().print(), Some(HEALTHY), "no replica"),
        (other_volume.print(), Some(HEALTHY), "lacks volume"),
        ("{".to_owned(), Some(HEALTHY), "is damaged"),
        (current().print(), Some(Cluster { is_overridden: true, ..HEALTHY }), "overridden"),
        (current().print(), None, "does not know"),
    ] {
        let mut lab = lab(SYNC, &record);
        set_cluster(&mut lab, cluster);
        die(&mut lab);
        lab.round();
        assert_eq!((lab.is(), lab.files.text(SYNC)), (on(State::Recovery, "hp2"), &*record), "{cause}");
        assert!(lab.service().reason.contains(cause), "{}", lab.service().reason);
        assert_eq!(lab.files.lease_holder(sid()), Some("hp2"));
    }
}

#[test]
fn an_exempt_guest_is_not_promoted() {
    for (record, cause) in
        [(current(), "--node-is-off"), (stale(), "waiting for 'hp2', because no other node")]
    {
        let mut lab = lab(SYNC, &record.print());
        lab.agent("hp2", |agent| agent.exempt = std::mem::take(&mut agent.guarded));
        lab.round();
        die(&mut lab);
        lab.round();
        assert_eq!((lab.is(), stored(&lab)), (on(State::Fence, "hp2"), record));
        assert!(lab.service().reason.contains(cause), "{}", lab.service().reason);
    }
}

#[test]
fn a_guest_is_exempt_unless_it_can_be_taken_over_or_soon_can() {
    for (path, record, cluster, is_exempt) in [
        (SYNC, current().print(), HEALTHY, false),
        (SYNC, current().print(), Cluster { is_overridden: true, ..HEALTHY }, false),
        (SYNC, stale().syncing().print(), HEALTHY, false),
        (SYNC, stale().print(), HEALTHY, true),
        (SYNC, "{".to_owned(), HEALTHY, true),
        (SYNC, current().print(), Cluster { rule: QuorumRule::TwoNode, ..HEALTHY }, true),
        (SCHEDULED, snapshots(), HEALTHY, false),
        (SCHEDULED, scheduled::Record::new("hp2").print(), HEALTHY, true),
    ] {
        let mut lab = lab(path, &record);
        set_cluster(&mut lab, Some(cluster));
        let inventory = &mut lab.cluster.inputs.inventory;
        assert_eq!(inventory.pinned("hp2", false).contains(&100), is_exempt, "{record} {cluster:?}");
        assert!(inventory.pinned("hp3", false).is_empty(), "a local LV needs no lock between hosts");
        inventory.set(path, None);
        assert!(inventory.pinned("hp2", false).contains(&100), "without its record");
    }
}

#[test]
fn the_newest_scheduled_replica_serves_only_once_the_node_is_gone() {
    let mut lab = lab(SCHEDULED, &snapshots());
    fence(&mut lab);
    lab.round();
    assert_eq!(lab.is(), on(State::Fence, "hp2"));
    assert!(lab.service().reason.contains("that node is online"), "{}", lab.service().reason);

    lab.cluster.members.remove("hp2");
    lab.write("ha/resources.cfg", "vm: 100\n\tstate stopped\n");
    lab.round();
    assert_eq!(lab.is(), on(State::Fence, "hp2"));

    lab.write("ha/resources.cfg", "vm: 100\n");
    lab.round();
    assert_eq!(lab.is(), on(State::Started, "hp3"));
    let record = scheduled::Record::parse(SCHEDULED, lab.files.text(SCHEDULED).as_bytes()).unwrap();
    assert_eq!((&*record.source, record.rollback.map(|replica| replica.time)), ("hp3", Some(940)));
    assert!(lab.manager.take_decisions().iter().any(|line| line.contains("which is 60 s old")));
}

#[test]
fn a_failed_start_relocates_only_to_a_synchronous_replica_that_is_still_current() {
    let fail = |path: &str, record: &str| {
        let mut lab = lab(path, record);
        lab.files.set(LEASE_FILE, None);
        lab.result(1);
        lab.round();
        lab
    };
    assert_eq!(fail(SCHEDULED, &snapshots()).is(), on(State::Error, "hp2"));
    for (record, node) in [(Some(current()), "hp3"), (Some(stale()), "hp2"), (None, "hp2")] {
        let mut lab = fail(SYNC, &current().print());
        assert_eq!((lab.is(), lab.service().target.as_deref()), (on(State::Relocate, "hp2"), Some("hp3")));
        match &record {
            Some(record) => lab.write(SYNC, &record.print()),
            None => lab.files.set(SYNC, None),
        }
        lab.result(0);
        lab.round();
        assert_eq!(lab.files.owner(sid()), Some(node), "{record:?}");
        assert!(record.is_none() || stored(&lab).primary == node);
    }
}

#[test]
fn maintenance_prefers_the_replica_and_the_return_waits_for_its_resync() {
    let mut lab = lab(SYNC, &current().print());
    lab.write(COMMANDS, "enable-node-maintenance hp2");
    lab.round();
    assert_eq!((lab.is(), lab.service().target.as_deref()), (on(State::Migrate, "hp2"), Some("hp3")));

    let moved = current().swapped();
    move_config(&mut lab, &moved.stale(Cause::Planned, 9));
    lab.write(LEASE_FILE, "node: hp3\nsince: 1\n");
    lab.write(COMMANDS, "disable-node-maintenance hp2");
    lab.round();
    lab.result(0);
    lab.round();
    assert_eq!(lab.is(), on(State::Started, "hp3"));
    assert!(lab.service().reason.starts_with("cannot return to 'hp2': the replica on 'hp2' is stale"));

    lab.write(SYNC, &moved.print());
    lab.round();
    assert_eq!((lab.is(), lab.service().target.as_deref()), (on(State::Migrate, "hp3"), Some("hp2")));
}

fn move_config(lab: &mut Lab, record: &Record) {
    lab.files.set("nodes/hp2/qemu-server/100.conf", None);
    lab.write("nodes/hp3/qemu-server/100.conf", &format!("scsi0: {VOLUME}\n"));
    lab.write(SYNC, &record.print());
}

#[test]
fn after_a_handover_the_lease_of_a_dead_node_is_revoked_only_if_it_was_guarded() {
    for is_guarded in [true, false] {
        let mut lab = lab(SYNC, &current().print());
        move_config(&mut lab, &current().handed_over(9));
        lab.agent("hp2", |agent| agent.guarded.retain(|_| is_guarded));
        lab.round();
        assert_eq!((lab.is(), lab.files.lease_holder(sid())), (on(State::Started, "hp3"), Some("hp2")));
        die(&mut lab);
        lab.round();
        assert_eq!(lab.files.lease_holder(sid()).is_none(), is_guarded);
        assert_eq!(lab.is(), on(State::Started, "hp3"));
    }
}
