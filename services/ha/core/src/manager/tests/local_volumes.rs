//! Guests with local volumes move by a migration, never by a relocation of their config alone.

use placement_core::{Memory, Node};

use super::*;
use crate::{files::config_path, manager::service::SHUTDOWN_BACKOFF, model::NodeFacts};

const VM: &str = "scsi0: local:100/vm-100-disk-0.raw\n";
const CONTAINER: &str = "rootfs: local:100/vm-100-disk-0.raw\n";
const LEASE_FILE: &str = "priv/lease/100";

/// hp2 has the guest, in its requested state.
fn lab(sid: &str, state: &str) -> Lab {
    let mut lab = Lab::new("");
    let node = Node { memory: Some(Memory { capacity: 1 << 40, measured_free: None }), ..Node::default() };
    let facts = |name: &String| (name.clone(), NodeFacts { node: node.clone(), ..NodeFacts::default() });
    Arc::make_mut(&mut lab.cluster.inputs.facts).nodes = lab.cluster.members.iter().map(facts).collect();
    lab.files.set("nodes/hp2/qemu-server/100.conf", None);
    lab.write("storage.cfg", "dir: local\n\tpath /var/lib/vz\n");
    lab.write(&config_path("hp2", sid.parse().unwrap()), if sid == "vm:100" { VM } else { CONTAINER });
    lab.write("ha/resources.cfg", &format!("{sid}\n\tstate {state}\n"));
    report(&mut lab, None);
    if state == "started" {
        start(&mut lab);
    }
    lab
}

/// All agents renew, the owner's with the result of its command, and the manager reacts.
fn report(lab: &mut Lab, exit_code: Option<u8>) {
    let result = |exit_code| (lab.service().uid, Outcome { sid: sid(), exit_code, message: "full".into() });
    let results: BTreeMap<_, _> = exit_code.map(result).into_iter().collect();
    for node in lab.cluster.members.clone() {
        lab.agent(&node, |agent| (agent.containers, agent.results) = (true, results.clone()));
    }
    lab.round();
}

fn start(lab: &mut Lab) {
    assert_eq!(lab.service().state, State::Started);
    lab.write(LEASE_FILE, &format!("node: {}\nsince: 1\n", lab.service().node));
    report(lab, Some(0));
}

fn command(lab: &mut Lab, line: &str) {
    lab.write(COMMANDS, line);
    lab.round();
}

/// The migration commits.
fn arrive(lab: &mut Lab) {
    let (sid, service) = lab.files.manager().service_status.clone().pop_first().unwrap();
    let text = lab.files.text(&config_path(&service.node, sid)).to_owned();
    lab.files.set(&config_path(&service.node, sid), None);
    lab.files.set(LEASE_FILE, None);
    lab.write(&config_path(&service.target.unwrap(), sid), &text);
    report(lab, None);
}

#[test]
fn only_a_running_vm_migrates_live() {
    for (sid, state, line, is_offline, end) in [
        ("vm:100", "started", "migrate vm:100 hp3", false, State::Started),
        ("vm:100", "started", "enable-node-maintenance hp2", false, State::Started),
        ("vm:100", "started", "relocate vm:100 hp3", true, State::Started),
        ("vm:100", "stopped", "migrate vm:100 hp3", true, State::Stopped),
        ("ct:100", "started", "migrate ct:100 hp3", true, State::Started),
        ("ct:100", "started", "enable-node-maintenance hp2", true, State::Started),
        ("ct:100", "stopped", "relocate ct:100 hp3", true, State::Stopped),
    ] {
        let mut lab = lab(sid, state);
        command(&mut lab, line);
        lab.round();
        assert_eq!((lab.is(), lab.service().is_offline()), (on(State::Migrate, "hp2"), is_offline), "{line}");
        let target = lab.service().target.unwrap();
        arrive(&mut lab);
        assert_eq!((lab.is(), lab.service().is_offline()), (on(end, &target), false), "{line}");
    }
}

#[test]
fn a_failed_migration_leaves_the_guest_in_its_requested_state() {
    for (state, end) in [("started", State::Started), ("stopped", State::Stopped)] {
        let mut lab = lab("vm:100", state);
        command(&mut lab, "relocate vm:100 hp3");
        lab.files.set(LEASE_FILE, None);
        report(&mut lab, Some(1));
        lab.round();
        assert_eq!(lab.is(), on(end, "hp2"));
        assert_eq!(lab.service().reason, "migration to 'hp3' failed: full");
    }
}

#[test]
fn each_failure_after_a_shutdown_doubles_the_time_until_a_container_is_tried_again() {
    let mut lab = lab("ct:100", "started");
    command(&mut lab, "enable-node-maintenance hp2");
    for (target, backoff) in [("hp1", SHUTDOWN_BACKOFF), ("hp3", 2 * SHUTDOWN_BACKOFF)] {
        assert_eq!(lab.service().target.as_deref(), Some(target));
        lab.files.set(LEASE_FILE, None);
        report(&mut lab, Some(1));
        lab.now += backoff - S;
        start(&mut lab);
        assert_eq!(lab.is(), on(State::Started, "hp2"));
        assert_eq!(lab.service().reason, format!("migration to '{target}' failed: full"));
        lab.now += S;
        report(&mut lab, Some(0));
    }
    assert_eq!(lab.is(), on(State::Migrate, "hp2"));
}

#[test]
fn a_guest_that_a_rule_keeps_from_starting_moves_only_on_request_and_never_starts_in_place() {
    let mut lab = lab("vm:100", "stopped");
    lab.cluster.nodes = lab.cluster.members.clone();
    lab.write("ha/rules.cfg", "node-affinity: only\n\tresources vm:100\n\tnodes hp3\n\tstrict 1\n");
    lab.write("ha/resources.cfg", "vm: 100\n");
    lab.round();
    assert_eq!(lab.is(), on(State::Stopped, "hp2"));
    command(&mut lab, "migrate vm:100 hp3");
    report(&mut lab, Some(1));
    lab.round();
    assert_eq!(lab.is(), on(State::Stopped, "hp2"));
    command(&mut lab, "migrate vm:100 hp3");
    arrive(&mut lab);
    assert_eq!(lab.is(), on(State::Started, "hp3"));
}

#[test]
fn a_node_that_reports_no_resources_is_not_asked_to_copy_disks() {
    let mut lab = lab("vm:100", "started");
    Arc::make_mut(&mut lab.cluster.inputs.facts).nodes.remove("hp2");
    command(&mut lab, "enable-node-maintenance hp2");
    assert_eq!(lab.is(), on(State::Started, "hp2"));
    assert!(lab.service().reason.contains("local storage 'local'"), "{}", lab.service().reason);
}

#[test]
fn the_next_command_of_an_older_manager_is_not_an_offline_migration() {
    let mut lab = lab("vm:100", "started");
    command(&mut lab, "relocate vm:100 hp3");
    assert!(lab.service().is_offline());
    assert!(!Service { uid: "99".to_owned(), ..lab.service() }.is_offline());
}

#[test]
fn a_recovery_ejects_only_the_iso_images_that_the_new_node_cannot_read() {
    const SHARED: &str = "ide0: nas:iso/a.iso,media=cdrom";
    let mut lab = lab("vm:100", "started");
    let storages = "dir: local\n\tpath /a\n\nnfs: nas\n\nnfs: own\n\tnodes hp2\n";
    lab.write("storage.cfg", storages);
    let drives =
        format!("{SHARED}\nide1: own:iso/a.iso,media=cdrom\nide2: local:iso/a.iso,media=cdrom,size=1M\n");
    let pending = |medium: &str| format!("\n[PENDING]\nsata0: {medium},media=cdrom\n");
    lab.write(&config_path("hp2", sid()), &(drives + &pending("local:iso/b.iso")));
    lab.cluster.nodes = lab.cluster.members.clone();
    lab.cluster.members.remove("hp2");
    for _ in 0..3 {
        lab.now += LEASE + MARGIN;
        report(&mut lab, None);
    }
    let (state, node) = lab.is();
    assert!(state == State::Started && node != "hp2", "{:?}", lab.service());
    let expected = format!("{SHARED}\nide1: none,media=cdrom\nide2: none,media=cdrom\n");
    assert_eq!(lab.files.text(&config_path(&node, sid())), expected + &pending("none"));
}
