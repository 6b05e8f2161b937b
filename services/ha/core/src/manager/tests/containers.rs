//! Containers as resources, also beside nodes of a release that does not manage them.

use super::*;

/// hp2 has container 100, and all agents manage containers.
fn lab(resources: &str) -> Lab {
    let mut lab = Lab::new("");
    lab.files.set("nodes/hp2/qemu-server/100.conf", None);
    lab.write("nodes/hp2/lxc/100.conf", "memory: 32\n");
    lab.write("ha/resources.cfg", resources);
    confirm(&mut lab, &["hp1", "hp2", "hp3"]);
    lab
}

fn confirm(lab: &mut Lab, nodes: &[&str]) {
    for node in nodes {
        lab.agent(node, |status| status.containers = true);
    }
}

#[test]
fn the_first_container_waits_until_every_member_manages_containers() {
    let mut lab = lab("ct: 100\n");
    lab.agent("hp3", |_| ());
    lab.round();
    assert_eq!(lab.files.blocks_containers(&lab.cluster.members), Some("hp3"));
    assert!(!lab.files.text(status::MANAGER).contains("ct:"));

    confirm(&mut lab, &["hp3"]);
    lab.round();
    assert_eq!(lab.is(), on(State::Started, "hp2"));
}

#[test]
fn a_container_is_recovered_only_on_a_node_that_manages_containers() {
    let mut lab = lab("ct: 100\n");
    lab.round();
    lab.write("priv/lease/100", "node: hp2\nsince: 1\n");
    lab.cluster.members.remove("hp2");
    for _ in 0..3 {
        lab.now += LEASE + MARGIN;
        lab.agent("hp1", |_| ());
        confirm(&mut lab, &["hp3"]);
        lab.round();
    }
    assert_eq!(lab.is(), on(State::Started, "hp3"));
    assert_eq!(lab.files.text("nodes/hp3/lxc/100.conf"), "memory: 32\n");
}

#[test]
fn a_migration_of_a_container_is_a_relocation() {
    let mut lab = lab("ct: 100\n");
    lab.round();
    lab.write("priv/lease/100", "node: hp2\nsince: 1\n");
    lab.write(COMMANDS, "migrate ct:100 hp3\n");
    lab.round();
    assert_eq!((lab.service().state, lab.service().target.as_deref()), (State::Relocate, Some("hp3")));
}

#[test]
fn a_master_that_does_not_manage_containers_is_replaced_at_once() {
    let mut lab = lab("ct: 100\n");
    lab.round();
    lab.agent("hp1", |_| ());
    for (name, master) in [("hp3", "hp1"), ("hp2", "hp2")] {
        lab.manager = Manager::new(name);
        lab.round();
        assert_eq!(lab.files.manager().master_node, master);
    }
}

#[test]
fn a_resource_of_the_wrong_kind_is_reported_until_it_is_corrected() {
    let mut lab = lab("vm: 100\n");
    lab.round();
    assert_eq!(lab.service().state, State::Stopped);
    assert!(lab.service().reason.ends_with("remove vm:100 and add ct:100"), "{:?}", lab.service());

    lab.write("ha/resources.cfg", "ct: 100\n");
    lab.round();
    assert_eq!(lab.is(), on(State::Started, "hp2"));
    assert!(lab.files.manager().has_containers());
}
