//! From files and reports to decisions.

use placement_core::{Mode, Planner};

use super::*;
use crate::File;

const MIB: u64 = 1 << 20;

/// Three nodes, of which `hp1` and `hp2` have the shared storage `san`.
struct Lab {
    files: Files,
    inputs: Inputs,
}

impl Lab {
    fn new() -> Self {
        let mut lab = Self { files: Files::default(), inputs: Inputs::default() };
        lab.write("storage.cfg", "nfs: san\n\tpath /san\n\tnodes hp1,hp2\n\ndir: local\n\tpath /x\n");
        lab
    }

    fn write(&mut self, path: &str, text: &str) {
        self.files.write(path, text);
        self.inputs.inventory.set(path, Some(&File { text: text.into(), version: 1 }));
    }

    fn report(&mut self, node: &str) -> &mut NodeFacts {
        Arc::make_mut(&mut self.inputs.facts).nodes.entry(node.to_owned()).or_default()
    }

    fn model(&self) -> Cluster {
        let nodes = BTreeSet::from(["hp1", "hp2", "hp3"].map(str::to_owned));
        self.inputs.model(&self.files, &nodes, &nodes)
    }

    /// The nodes on which guest 100 of `hp1` could be recovered.
    fn survivors(&self) -> Vec<&'static str> {
        let model = self.model();
        let planner = Planner::new(&model);
        ["hp2", "hp3"].into_iter().filter(|node| planner.check(100, node, Mode::Recover).is_empty()).collect()
    }

    fn free_mib(&self, node: &str) -> Option<u64> {
        Planner::new(&self.model()).free_memory(node).map(|bytes| bytes / MIB)
    }
}

#[test]
fn a_guest_is_recovered_only_where_its_disks_are() {
    let mut lab = Lab::new();
    lab.write("ha/resources.cfg", "vm: 100\n");
    for (config, expected) in [
        ("cores: 1", &["hp2", "hp3"][..]),
        ("scsi0: local:100/vm-100-disk-0.raw", &[]),
        ("tpmstate0: local:100/a.raw", &[]),
        ("hostpci0: 01:00", &[]),
        ("scsi0: /dev/sdz", &[]),
        ("scsi0: /dev/sdz,shared=1", &["hp2", "hp3"]),
        ("ide2: local:100/vm-100-cloudinit.qcow2,media=cdrom", &["hp2", "hp3"]),
        ("scsi0: size=32G,file=san:100/vm-100-disk-0.raw", &["hp2"]),
    ] {
        lab.write("nodes/hp1/qemu-server/100.conf", config);
        assert_eq!(lab.survivors(), expected, "{config}");
    }
    lab.write("storage.cfg", "nfs: san\n\tpath /san\n");
    lab.write("storage.cfg", "nfs: san\n\tpath /san\n\nnfs: san\n\tpath /twice\n");
    assert_eq!(lab.survivors(), ["hp2", "hp3"], "the last valid file applies");
    lab.report("hp2").offline_storages.insert("san".to_owned());
    assert_eq!(lab.survivors(), ["hp3"]);
}

#[test]
fn a_node_that_sees_a_shared_directory_empty_is_chosen_last_and_keeps_its_guests() {
    let mut lab = Lab::new();
    lab.write("storage.cfg", "dir: nas\n\tpath /nas\n\tshared 1\n");
    lab.write("ha/resources.cfg", "vm: 100\n");
    lab.write("nodes/hp1/qemu-server/100.conf", "scsi0: nas:100/vm-100-disk-0.raw\n");
    let choose = |lab: &Lab, mode: Mode, excluded: &[&str]| {
        let (model, excluded) = (lab.model(), Vec::from_iter(excluded.iter().map(|node| (*node).to_owned())));
        let request =
            placement_core::Request { excluded: &excluded, ..placement_core::Request::new(100, mode) };
        Planner::new(&model).select(&request).unwrap().to_owned()
    };
    lab.report("hp2").has_volumes.insert("nas".to_owned(), false);
    assert_eq!(choose(&lab, Mode::Recover, &["hp1"]), "hp2", "no node is known to be better");
    lab.report("hp3").has_volumes.insert("nas".to_owned(), true);
    assert_eq!(choose(&lab, Mode::Recover, &["hp1"]), "hp3");
    assert_eq!(choose(&lab, Mode::Recover, &["hp1", "hp3"]), "hp2");

    lab.report("hp1").has_volumes.insert("nas".to_owned(), false);
    lab.write("ha/rules.cfg", "node-affinity: r\n\tresources vm:100\n\tnodes hp2:3,hp1:2,hp3:1\n");
    lab.write("priv/lease/100", "node: hp1\nsince: 1\n");
    assert_eq!(choose(&lab, Mode::Run, &[]), "hp1");
    lab.report("hp2").has_volumes.clear();
    assert_eq!(choose(&lab, Mode::Run, &[]), "hp2");
}

#[test]
fn the_failover_model_omits_only_guests_without_an_effect_on_the_plans() {
    let mut lab = Lab::new();
    for vmid in 100..105 {
        lab.write(&format!("nodes/hp2/qemu-server/{vmid}.conf"), "memory: 100\n");
    }
    lab.write("nodes/hp1/qemu-server/105.conf", "memory: 100\n");
    lab.write("ha/resources.cfg", "vm: 105\n");
    lab.write("priv/lease/100", "node: hp2\nsince: 1\n");
    lab.write("nodes/hp2/qemu-server/101.conf", "onboot: 1\n");
    lab.write("ha/rules.cfg", "node-affinity: r\n\tresources vm:102\n\tnodes hp2\n");
    let nodes = BTreeSet::from(["hp1", "hp2", "hp3"].map(str::to_owned));

    let (reduced, whole) = (lab.inputs.failover_model(&lab.files, &nodes, &nodes), lab.model());

    assert_eq!(reduced.guests.keys().copied().collect::<Vec<_>>(), [100, 101, 102, 105]);
    assert_eq!(Planner::new(&reduced).capacity(), Planner::new(&whole).capacity());
}

#[test]
fn running_wanted_and_arriving_guests_take_memory() {
    let mut lab = Lab::new();
    for node in ["hp1", "hp2"] {
        lab.report(node).node.memory = Some(Memory { capacity: 1000 * MIB, measured_free: None });
    }
    lab.write("nodes/hp1/qemu-server/100.conf", "memory: 100\n");
    lab.write("nodes/hp1/lxc/101.conf", "memory: 200\n");
    assert_eq!((lab.free_mib("hp1"), lab.free_mib("hp3")), (Some(1000), None));
    lab.write("priv/lease/100", "node: hp1\nsince: 1\n");
    lab.write("ha/resources.cfg", "ct: 101\n");
    assert_eq!(lab.free_mib("hp1"), Some(700));

    let record =
        r#"{"id":"m","vmid":100,"source":"hp1","target":"hp2","state":"precopy","online":true,"started":1}"#;
    lab.write("migrations/100.json", record);
    assert_eq!((lab.free_mib("hp1"), lab.free_mib("hp2")), (Some(700), Some(900)));
    lab.write("nodes/hp2/qemu-server/100.conf", "memory: 100\n");
    lab.inputs.inventory.set("nodes/hp1/qemu-server/100.conf", None);
    assert_eq!((lab.free_mib("hp1"), lab.free_mib("hp2")), (Some(800), Some(900)));
}

#[test]
fn a_booting_node_keeps_room_for_its_onboot_guests() {
    let mut lab = Lab::new();
    lab.report("hp1").node.memory = Some(Memory { capacity: 1000 * MIB, measured_free: None });
    lab.write("nodes/hp1/qemu-server/100.conf", "memory: 100\nonboot: 1\n");
    lab.write("nodes/hp1/qemu-server/101.conf", "memory: 200\n");
    assert_eq!(lab.free_mib("hp1"), Some(1000));
    lab.report("hp1").is_booting = true;
    assert_eq!(lab.free_mib("hp1"), Some(900));
}

#[test]
fn a_guest_that_arrived_live_counts_by_its_measured_memory() {
    let mut lab = Lab::new();
    lab.report("hp2").node.memory = Some(Memory { capacity: 1000 * MIB, measured_free: Some(950 * MIB) });
    lab.report("hp2").guests.insert(100, GuestFacts { is_measured: true, ..GuestFacts::default() });
    let record = r#"{"id":"m","vmid":100,"source":"hp1","target":"hp2","state":"switching","online":true,"started":1}"#;
    lab.write("migrations/100.json", record);
    lab.write("nodes/hp2/qemu-server/100.conf", "memory: 900\n");
    lab.write("priv/lease/100", "node: hp2\nsince: 1\n");
    lab.inputs.inventory.set("migrations/100.json", None);
    assert_eq!(lab.free_mib("hp2"), Some(950));
    lab.write("priv/lease/100", "node: hp2\nsince: 2\n");
    assert_eq!(lab.free_mib("hp2"), Some(100), "it was started anew");
}

#[test]
fn a_node_that_shuts_down_takes_no_guests() {
    let mut lab = Lab::new();
    lab.write("nodes/hp1/qemu-server/100.conf", "");
    lab.write("nodes/hp2/lrm_status", r#"{"mode":"reboot"}"#);
    assert_eq!(lab.survivors(), ["hp2", "hp3"], "without resources, the file is stale");
    lab.write("ha/resources.cfg", "vm: 100\n");
    assert_eq!(lab.survivors(), ["hp3"]);
}

#[test]
fn only_a_guest_that_maintenance_has_stopped_awaits_a_restart() {
    let mut lab = Lab::new();
    lab.write(maintenance::PATH, r#"{"format_version":1,"nodes":{"hp1":{"restart":[100],"leave":[101]}}}"#);
    assert_eq!([100, 101].map(|vmid| awaits_restart(&lab.files, vmid)), [true, false]);
}

#[test]
fn measured_memory_counts_unless_a_percentage_is_set() {
    let mut lab = Lab::new();
    lab.report("hp1").node.memory = Some(Memory { capacity: 1000 * MIB, measured_free: Some(950 * MIB) });
    lab.write("nodes/hp1/qemu-server/100.conf", "memory: 900\n");
    lab.write("priv/lease/100", "node: hp1\nsince: 1\n");
    assert_eq!(lab.free_mib("hp1"), Some(100), "it may not have touched its memory yet");
    lab.report("hp1").guests.insert(100, GuestFacts { is_settled: true, ..GuestFacts::default() });
    assert_eq!(lab.free_mib("hp1"), Some(950));
    lab.write("datacenter.cfg", "placement: memory-overcommit=150\n");
    assert_eq!(lab.free_mib("hp1"), Some(600));
}

#[test]
fn an_edit_without_effect_on_placement_changes_nothing() {
    let mut lab = Lab::new();
    lab.write("nodes/hp1/qemu-server/100.conf", "memory: 64\n");
    let before = lab.inputs.clone();
    lab.write("nodes/hp1/qemu-server/100.conf", "memory: 64\nname: web\n");
    assert_eq!(lab.inputs, before);
    lab.write("nodes/hp1/qemu-server/100.conf", "memory: 65\n");
    assert_ne!(lab.inputs, before);
}

#[test]
fn a_vm_that_writes_without_a_lock_between_hosts_needs_a_watchdog() {
    let mut lab = Lab::new();
    lab.write(
        "storage.cfg",
        "nfs: nas\n\nnfs: blind\n\toptions soft,nolock\n\nnfs: old\n\toptions vers=3\n\n\
         iscsi: lun\n\tshared 1\n\ncifs: smb\n\nrbd: ceph\n\nlvm: san\n\tvgname a\n\tshared 1\n\n\
         lvm: accepted\n\tvgname b\n\tshared 1\n\timage-locking 0\n",
    );
    for (disk, needs_watchdog) in [
        ("nas:100/vm-100-disk-0.raw", false),
        ("ceph:vm-100-disk-0", false),
        ("blind:100/vm-100-disk-0.raw", true),
        ("old:100/vm-100-disk-0.raw", true),
        ("lun:vm-100-disk-0", true),
        ("smb:100/vm-100-disk-0.raw", true),
        ("smb:100/vm-100-disk-0.raw,ro=1", false),
        ("smb:iso/a.iso,media=cdrom", false),
        ("san:vm-100-disk-0", true),
        ("accepted:vm-100-disk-0", false),
        ("/dev/sdb,shared=1", true),
    ] {
        lab.write("nodes/hp1/qemu-server/100.conf", &format!("scsi0: {disk}\nunused0: san:vm-100-disk-1\n"));
        let is_exempt = |has_watchdog| lab.inputs.inventory.pinned("hp1", has_watchdog).contains(&100);
        assert_eq!([false, true].map(is_exempt), [needs_watchdog, false], "{disk}");
        assert_eq!(
            lab.inputs.inventory.pinned("hp2", false).contains(&100),
            needs_watchdog,
            "{disk}, incoming"
        );
    }
}
