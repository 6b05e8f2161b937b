//! Containers as resources.

use super::*;

/// hp2 has container 100.
fn lab(resources: &str) -> Lab {
    let mut lab = Lab::new("");
    lab.files.set("nodes/hp2/qemu-server/100.conf", None);
    lab.write("nodes/hp2/lxc/100.conf", "memory: 32\n");
    lab.write("ha/resources.cfg", resources);
    lab
}

#[test]
fn a_container_is_recovered() {
    let mut lab = lab("ct: 100\n");
    lab.round();
    lab.write("priv/lease/100", "node: hp2\nsince: 1\n");
    lab.cluster.members.remove("hp2");
    for _ in 0..3 {
        lab.now += LEASE + MARGIN;
        lab.agent("hp1", |_| ());
        lab.agent("hp3", |_| ());
        lab.round();
    }
    assert_eq!(lab.is(), on(State::Started, "hp1"));
    assert_eq!(lab.files.text("nodes/hp1/lxc/100.conf"), "memory: 32\n");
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
