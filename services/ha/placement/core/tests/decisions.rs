//! Single decisions and small plans, with their explanations.

use std::collections::BTreeSet;

use placement_core::{
    HostCpu, Memory, Mode, Needs, NodeState, Planner, RebalancingOptions, Request, Scheduler, Usage,
};
use quorate_types::GuestKind;

use crate::build::{GIB, apart, cluster, node, on_nodes, set_rules, targets, together, vm};

fn names(list: &str) -> BTreeSet<String> {
    list.split_whitespace().map(str::to_owned).collect()
}

#[test]
fn every_node_gets_a_verdict() {
    let mut cluster = cluster(&[16, 16, 2, 16, 16, 16, 16, 16]);
    vm(&mut cluster, 100, "n1", 4, "scsi0: san:vm-100-disk-0\nnet0: virtio,bridge=vmbr1\n");
    vm(&mut cluster, 101, "n6", 1, "");
    vm(&mut cluster, 102, "n7", 1, "");
    node(&mut cluster, "n2").storages = Some(names("local"));
    node(&mut cluster, "n4").bridges = Some(names("vmbr0"));
    node(&mut cluster, "n5").state = NodeState::Maintenance;
    set_rules(&mut cluster, &apart("web", "100,101"), &[]);

    let explanation = Planner::new(&cluster).explain(&Request::new(100, Mode::Recover));

    let lines: Vec<String> =
        explanation.nodes.iter().map(|it| format!("{}: {}", it.node, it.outcome)).collect();
    let expected = [
        "n8: it runs the fewest HA guests",
        "n7: it runs more HA guests",
        "n1: it is offline",
        "n2: storage 'san' is not available there",
        "n3: it has 2048 MiB of free memory, and 4096 MiB are needed",
        "n4: it has no bridge 'vmbr1'",
        "n5: it is in maintenance",
        "n6: it runs guest 101, which rule 'web' keeps apart",
    ];
    assert_eq!(lines, expected);
    assert_eq!(explanation.candidates().collect::<Vec<_>>(), ["n8", "n7"]);
}

#[test]
fn disks_and_devices_decide_between_recovery_and_migration() {
    for (line, recovers, migrates) in [
        ("scsi0: size=32G,file=san:vm-100-disk-0", true, true),
        ("scsi0: local:100/vm-100-disk-0.raw", false, true),
        ("tpmstate0: local:100/a.raw", false, true),
        ("efidisk0: local:100/a.raw", true, true),
        ("efidisk0: local:100/a.raw\nbios: ovmf", false, true),
        ("unused0: elsewhere:100/a.raw", true, false),
        ("ide2: local:iso/a.iso,media=cdrom", true, true),
        ("ide2: elsewhere:iso/a.iso,media=cdrom", true, false),
        ("ide2: none,media=cdrom", true, true),
        ("ide2: local:100/vm-100-cloudinit.qcow2,media=cdrom", true, true),
        ("scsi0: /dev/sdz", false, false),
        ("scsi0: /dev/sdz,shared=1", true, true),
        ("scsi0: local:vm-100-disk-0\n\n[before]\nscsi0: local:vm-100-disk-0\nsnaptime: 1", false, false),
        ("scsi0: san:vm-100-disk-0\n\n[before]\nscsi0: san:vm-100-disk-0\nsnaptime: 1", true, true),
        ("hostpci0: 01:00", false, false),
        ("usb0: spice", true, true),
    ] {
        let mut cluster = cluster(&[8, 8]);
        node(&mut cluster, "n2").storages = Some(names("local san"));
        vm(&mut cluster, 100, "n1", 1, line);
        assert_eq!(Planner::new(&cluster).failover("n1").is_complete(), recovers, "{line}");
        for is_ha in [true, false] {
            vm(&mut cluster, 100, "n1", 1, line).is_ha = is_ha;
            let plan = Planner::new(&cluster).drain("n1", &[], false);
            assert_eq!(plan.is_complete(), migrates, "{line}");
            assert!(plan.unplaced.iter().all(|explanation| explanation.is_pinned()), "{line}");
        }
    }
}

#[test]
fn a_container_is_tied_to_its_node_by_bind_mounts_and_devices() {
    let config = "rootfs: san:vm-100-disk-0\nmp0: /srv,mp=/srv\nmp1: /nfs,mp=/nfs,shared=1\ndev0: /dev/kvm\n\
                  net0: name=eth0,bridge=vmbr2\ncores: 3\n";
    let needs = Needs::of(GuestKind::Container, config);
    assert_eq!(
        (needs.host_devices, needs.bridges),
        (vec!["dev0".to_owned(), "mp0".to_owned()], vec!["vmbr2".to_owned()])
    );
    assert_eq!((needs.memory, needs.cpus, needs.disks.len()), (512 << 20, 3, 1));
}

#[test]
fn the_host_cpu_limits_a_migration_and_a_model_limits_a_start_too() {
    let cpu = |flags: &str, unusable: &str| {
        Some(HostCpu { vendor: "GenuineIntel".into(), flags: names(flags), unusable_models: names(unusable) })
    };
    let v2 = "popcnt pni sse4_1 sse4_2 ssse3";
    for (line, recovers, migrates) in [
        ("cpu: host", true, false),
        ("cpu: x86-64-v2", true, true),
        ("cpu: cputype=x86-64-v2-AES", false, false),
        ("cpu: Skylake-Server", false, false),
        ("cpu: Skylake-Server\nkvm: 0", true, true),
        ("", true, true),
    ] {
        let mut cluster = cluster(&[8, 8]);
        node(&mut cluster, "n1").cpu = cpu(&format!("{v2} aes"), "");
        node(&mut cluster, "n2").cpu = cpu(v2, "Skylake-Server");
        vm(&mut cluster, 100, "n1", 1, line);
        let planner = Planner::new(&cluster);
        let result = (planner.failover("n1").is_complete(), planner.drain("n1", &[], false).is_complete());
        assert_eq!(result, (recovers, migrates), "{line}");
    }
}

#[test]
fn measured_memory_counts_until_new_guests_have_used_it_up() {
    let mut cluster = cluster(&[64, 16]);
    node(&mut cluster, "n2").memory = Some(Memory { capacity: 16 * GIB, measured_free: Some(9 * GIB) });
    vm(&mut cluster, 200, "n2", 32, "").is_settled = true;
    for vmid in 100..103 {
        vm(&mut cluster, vmid, "n1", 4, "");
    }
    let plan = Planner::new(&cluster).failover("n1");
    assert_eq!(targets(&plan), [(100, "n2"), (101, "n2")]);
    let expected = "guest 102 fits nowhere: n2: it has 1024 MiB of free memory, and 4096 MiB are needed; n1: it is offline";
    assert_eq!(plan.unplaced[0].to_string(), expected);
    assert!(!plan.unplaced[0].is_pinned());
}

#[test]
fn a_guest_that_would_stay_down_does_without_its_spare_memory() {
    let mut cluster = cluster(&[128, 16]);
    vm(&mut cluster, 200, "n2", 20, "").is_settled = true;
    vm(&mut cluster, 100, "n1", 32, "balloon: 8192");
    vm(&mut cluster, 101, "n1", 32, "");
    for (measured_free, recovered) in
        [(None, vec![]), (Some(7 * GIB), vec![]), (Some(8 * GIB), vec![(100, "n2")])]
    {
        node(&mut cluster, "n2").memory = Some(Memory { capacity: 16 * GIB, measured_free });
        let planner = Planner::new(&cluster);
        assert_eq!(targets(&planner.failover("n1")), recovered);
        assert!(planner.drain("n1", &[], false).moves.is_empty());
    }
    assert_eq!(Needs::of(GuestKind::Container, "memory: 4096").spare_memory, 3 * GIB);
}

#[test]
fn a_new_guest_does_not_count_twice_in_the_measured_memory() {
    let mut cluster = cluster(&[16]);
    node(&mut cluster, "n1").memory = Some(Memory { capacity: 16 * GIB, measured_free: Some(9 * GIB) });
    vm(&mut cluster, 200, "n1", 32, "").is_settled = true;
    vm(&mut cluster, 100, "n1", 4, "").usage = Some(Usage { cpus: 0.0, memory: 3 * GIB });
    assert_eq!(Planner::new(&cluster).free_memory("n1"), Some(8 * GIB));
}

#[test]
fn a_vm_with_the_host_cpu_goes_where_it_can_come_back_from() {
    let mut cluster = cluster(&[8, 8, 8]);
    for (name, flags) in [("n1", "avx"), ("n2", "avx avx2"), ("n3", "avx")] {
        node(&mut cluster, name).cpu =
            Some(HostCpu { vendor: "GenuineIntel".into(), flags: names(flags), ..HostCpu::default() });
    }
    vm(&mut cluster, 100, "n1", 1, "cpu: host");
    vm(&mut cluster, 200, "n3", 4, "");
    let planner = Planner::new(&cluster);
    assert_eq!(targets(&planner.drain("n1", &[], false)), [(100, "n3")]);
    for (target, is_one_way) in [("n2", true), ("n3", false)] {
        assert_eq!(planner.drain("n1", &[target.to_owned()], false).moves[0].is_one_way, is_one_way);
    }
    let expected = "guest 100 goes to 'n3': it has the same CPU features, so the VM can migrate back; \
                    n2: it has a newer CPU, from which the VM could not migrate back; n1: it is in maintenance";
    assert_eq!(planner.drain("n1", &[], false).moves[0].explanation.to_string(), expected);
}

#[test]
fn rebalancing_finds_two_moves_where_the_best_first_move_needs_three() {
    let mut cluster = cluster(&[32, 32]);
    for (vmid, gib) in (100..).zip([5, 4, 3, 1, 1]) {
        vm(&mut cluster, vmid, "n1", gib, &format!("cores: {gib}"));
    }
    let options = RebalancingOptions { threshold: 0.1, ..RebalancingOptions::default() };
    let proposal = Planner::new(&cluster).rebalance(&options);
    assert_eq!(proposal.moves.iter().map(|it| it.vmid).collect::<Vec<_>>(), [101, 102]);
}

#[test]
fn rebalancing_leaves_an_idle_cluster_and_on_request_local_disks_alone() {
    for (gib, includes_local_disks, moves) in [(8, true, 1), (8, false, 0), (1, true, 0)] {
        let mut cluster = cluster(&[32, 32]);
        cluster.scheduler = Scheduler::Dynamic;
        for vmid in [100, 101] {
            vm(&mut cluster, vmid, "n1", gib, "scsi0: local:vm-100-disk-0").is_ha = false;
        }
        let options = RebalancingOptions { includes_local_disks, ..RebalancingOptions::default() };
        assert_eq!(Planner::new(&cluster).rebalance(&options).moves.len(), moves);
    }
}

#[test]
fn guests_are_packed_if_spreading_them_leaves_one_out() {
    let mut cluster = cluster(&[64, 12, 12]);
    for (vmid, gib) in (100..).zip([6, 5, 4, 4, 3, 2]) {
        vm(&mut cluster, vmid, "n1", gib, "");
    }
    assert!(Planner::new(&cluster).failover("n1").is_complete());
}

#[test]
fn failback_and_the_node_left_for_maintenance() {
    let mut cluster = cluster(&[8, 8, 8]);
    vm(&mut cluster, 100, "n2", 1, "");
    vm(&mut cluster, 101, "n2", 1, "").no_failback = true;
    vm(&mut cluster, 102, "n2", 1, "");
    set_rules(&mut cluster, &on_nodes("a", "100,101", "n1:2,n2:1", false), &[]);
    let planner = Planner::new(&cluster);
    let select = |vmid, home| planner.select(&Request { home, ..Request::new(vmid, Mode::Run) });
    assert_eq!([100, 101, 102].map(|vmid| select(vmid, None)), [Some("n1"), Some("n2"), Some("n2")]);
    assert_eq!([100, 102].map(|vmid| select(vmid, Some("n3"))), [Some("n1"), Some("n3")]);
    assert_eq!(select(101, Some("n1")), Some("n1"));
}

#[test]
fn only_one_of_two_guests_that_must_be_apart_leaves() {
    let mut cluster = cluster(&[8, 8, 8]);
    vm(&mut cluster, 100, "n1", 1, "");
    vm(&mut cluster, 101, "n1", 1, "");
    set_rules(&mut cluster, &apart("a", "100,101"), &[]);
    let mut planner = Planner::new(&cluster);
    assert_eq!(planner.select(&Request::new(100, Mode::Run)), Some("n2"));
    planner.reserve(100, "n2");
    assert_eq!(planner.select(&Request::new(101, Mode::Run)), Some("n1"));
}

#[test]
fn guests_that_run_together_go_where_all_of_them_fit() {
    let mut cluster = cluster(&[16, 5, 8]);
    vm(&mut cluster, 100, "n1", 3, "");
    vm(&mut cluster, 101, "n1", 3, "");
    vm(&mut cluster, 102, "n2", 3, "").is_active = false;
    vm(&mut cluster, 200, "n3", 1, "");
    set_rules(&mut cluster, &together("t", "100,101,102"), &[]);
    let planner = Planner::new(&cluster);
    assert_eq!(targets(&planner.failover("n1")), [(100, "n3"), (101, "n3")]);
    assert_eq!(planner.partners(100), [101], "a stopped partner does not count");
    assert_eq!(planner.select(&Request::new(102, Mode::Start)), Some("n1"));
}

#[test]
fn stopped_guests_need_no_memory_and_are_spread_too() {
    let mut cluster = cluster(&[4, 4, 4]);
    for vmid in 100..104 {
        vm(&mut cluster, vmid, "n1", 8, "").is_active = false;
    }
    let planner = Planner::new(&cluster);
    assert!(planner.drain("n1", &[], false).moves.is_empty());
    assert_eq!(
        targets(&planner.drain("n1", &[], true)),
        [(100, "n2"), (101, "n3"), (102, "n2"), (103, "n3")]
    );
    assert!(planner.drain("n1", &["n3".to_owned()], true).moves.iter().all(|it| it.to == "n3"));
}

#[test]
fn rebalancing_moves_one_large_guest_rather_than_many_small_ones() {
    let mut cluster = cluster(&[32, 32]);
    for (vmid, gib) in (100..).zip([2, 2, 8, 2, 2]) {
        vm(&mut cluster, vmid, "n1", gib, "");
    }
    let proposal = Planner::new(&cluster).rebalance(&RebalancingOptions::default());
    assert_eq!(proposal.moves.iter().map(|it| it.vmid).collect::<Vec<_>>(), [102]);
    assert!((proposal.before - 1.0).abs() < 1e-9 && proposal.after < 0.1, "{proposal:?}");
}

#[test]
fn the_dynamic_scheduler_follows_the_measured_load() {
    let mut cluster = cluster(&[32, 32]);
    for (vmid, node, cpus) in [(100, "n1", 20.0), (101, "n1", 20.0), (102, "n2", 0.1), (103, "n2", 0.1)] {
        vm(&mut cluster, vmid, node, 2, "cores: 24").usage = Some(Usage { cpus, memory: GIB });
    }
    let moves = |cluster| Planner::new(cluster).rebalance(&RebalancingOptions::default()).moves.len();
    let dynamic = placement_core::Cluster { scheduler: Scheduler::Dynamic, ..cluster.clone() };
    assert_eq!((moves(&cluster), moves(&dynamic)), (0, 1));
}
