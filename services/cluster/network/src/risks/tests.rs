//! Which changes need an acceptance, and which are harmless beside fragile storage.

use std::path::Path;

use clusterd_base::files;
use quorate_daemon::Root;

use super::*;
use crate::{below, pending, scripts};

const REMEDY: &str = "migrate or shut them down first, or accept the interruption";
/// Guests use `vmbr0` on a VLAN of a bond, `vmbr1` on a NIC, and the routed `vmbr2`. The host uses `eth3`, and `eth4` is free.
const ACTIVE: &str = "iface bond0\n\
    auto vmbr0\niface vmbr0\n bridge-ports bond0.5\n\
    auto vmbr1\niface vmbr1\n bridge-ports eth1\n\
    auto eth3\niface eth3\n address 10.0.0.2/24\n gateway 10.0.0.1\n";

fn kernel() -> Snapshot {
    kernel_with(|_| {})
}

fn kernel_with(change: impl FnOnce(&mut serde_json::Value)) -> Snapshot {
    let address = |local: &str| serde_json::json!([{ "scope": "global", "local": local, "prefixlen": 24 }]);
    let mut kernel = serde_json::json!({
        "routes": [{ "dst": "default", "gateway": "10.0.0.1", "dev": "eth3" }],
        "links": {
            "vmbr0": { "ifname": "vmbr0" },
            "bond0.5": { "ifname": "bond0.5", "master": "vmbr0", "link": "bond0" },
            "vmbr1": { "ifname": "vmbr1" },
            "eth1": { "ifname": "eth1", "master": "vmbr1" },
            "vmbr2": { "ifname": "vmbr2", "addr_info": address("10.2.0.1") },
            "eth3": { "ifname": "eth3", "link_type": "ether", "addr_info": address("10.0.0.2") },
            "eth4": { "ifname": "eth4", "link_type": "ether" },
            "tap7i0": { "ifname": "tap7i0", "master": "vmbr1", "linkinfo": { "info_kind": "tun" } },
            "tap8i0": { "ifname": "tap8i0", "master": "vmbr2", "linkinfo": { "info_kind": "tun" } },
        },
    });
    kernel["links"].as_object_mut().unwrap().values_mut().for_each(|link| link["mtu"] = 1500.into());
    change(&mut kernel);
    serde_json::from_value(kernel).unwrap()
}

fn of_files(root: &Path, old: &str, new: &str) -> Risks {
    on_kernel(&kernel(), root, old, new)
}

fn on_kernel(kernel: &Snapshot, root: &Path, old: &str, new: &str) -> Risks {
    let root = Root::new(root);
    let [active, pending] = [old, new].map(|text| pending::parse(&root, text));
    let configs = pending::Configs { active, pending, is_outdated: false };
    Risks { effects: Effects::of(&root, &configs, kernel, scripts::find_local(&root)), ..Risks::default() }
}

/// The risks of adding stanzas, which extend those of the same interface.
fn adding(stanzas: &str) -> Risks {
    of_files(Path::new("/nonexistent"), ACTIVE, &format!("{ACTIVE}{stanzas}\n"))
}

/// A change of `bond0`, or with `is_added` a new bond.
pub(crate) fn changing(is_added: bool) -> Risks {
    adding(if is_added { "iface bond1" } else { "iface bond0\n mtu 1400" })
}

pub(crate) fn errors(risks: &Risks) -> String {
    let problems = risks.problems(&Acceptance::NONE);
    problems.iter().filter(|it| !it.warning).map(|it| it.message.as_str()).collect()
}

#[test]
fn only_a_change_that_can_interrupt_a_guest_needs_an_acceptance() {
    let (on_vmbr0, on_vmbr1, nat) =
        ("net0: virtio,bridge=vmbr0", "net0: virtio,bridge=vmbr1", "net0: virtio");
    let (new_bridge, new_vlan) =
        ("auto vmbr9\niface vmbr9\n bridge-ports eth4", "auto eth1.20\niface eth1.20");
    for (stanzas, config, interface) in [
        ("iface bond0\n mtu 1400", on_vmbr0, "bond0"),
        ("iface bond0\n mtu 1400", "net0: virtio,bridge=vmbr1\n[old]\nnet0: virtio,bridge=vmbr0", ""),
        ("iface bond0\n mtu 1400", "net0: virtio,bridge=private", ""),
        ("iface vmbr0\n#a comment", on_vmbr0, ""),
        (new_bridge, on_vmbr0, ""),
        ("iface vmbr9\n bridge-ports bond0.5", on_vmbr0, "vmbr9"),
        ("iface bond0.6", on_vmbr0, ""),
        (new_vlan, on_vmbr1, "eth1.20"),
        (new_vlan, "net0: virtio,bridge=vmbr1,tag=30", ""),
        ("iface vmbr9\n bridge-ports eth1.20", on_vmbr1, "vmbr9"),
        (new_bridge, nat, ""),
        ("iface eth3\n mtu 1400", nat, "eth3"),
        ("iface eth3\n mtu 1400", "net0: virtio,bridge=vmbr2", "eth3"),
        ("iface eth3\n mtu 1400", on_vmbr1, ""),
        ("iface eth4\n address 10.4.0.1/24", nat, "eth4"),
    ] {
        let mut risks = adding(stanzas);
        risks.add_nics(100, config, &kernel());
        let found: String = risks.problems(&Acceptance::NONE).into_iter().map(|it| it.interface).collect();
        assert_eq!(found, interface, "{stanzas}; {config}");
        assert_eq!(errors(&risks).ends_with(REMEDY), !interface.is_empty());
        assert!(risks.objection(&Acceptance::All).is_none() && !risks.involves_storage());
        let is_routed = config == nat || config.ends_with("vmbr2");
        assert_eq!(risks.exposed().is_some(), is_routed || !interface.is_empty(), "{stanzas}; {config}");
    }
}

#[test]
fn an_acceptance_covers_only_its_guests() {
    let mut risks = changing(false);
    for vmid in [100, 101] {
        risks.add_nics(vmid, "net0: virtio,bridge=vmbr0", &kernel());
    }
    let problem = risks.objection(&Acceptance::new(false, &[100])).unwrap();
    assert!(
        problem.message.starts_with("bond0: it can interrupt the uplink of running guests (101),"),
        "{problem}"
    );
    assert_eq!(problem.interrupted_guests, [100, 101]);
    let accepted = risks.problems(&Acceptance::new(false, &[100, 101]));
    assert!(matches!(&accepted[..], [it] if it.warning && it.message.contains("(100, 101)")), "{accepted:?}");
}

#[test]
fn the_kernel_counts_where_it_differs_from_the_files() {
    // Guest 7 has a port that its configuration does not name.
    let mut risks = adding("iface vmbr1\n mtu 1400");
    assert!(risks.add_nics(7, "", &kernel()) && !risks.add_nics(77, "", &kernel()));

    // The reload also applies an earlier edit of the active file.
    for (mtu, is_interrupted) in [(1400, true), (1500, false)] {
        let active = format!("{ACTIVE}iface vmbr1\n mtu {mtu}\n");
        let mut risks = of_files(Path::new("/nonexistent"), &active, &format!("{active}iface bond1\n"));
        assert_eq!(risks.add_nics(7, "", &kernel()), is_interrupted);
    }
}

#[test]
fn a_nic_with_virtual_functions_is_the_uplink_of_vms_with_passthrough() {
    let root = tempfile::tempdir().unwrap();
    for (count, is_interrupted) in [("0\n", false), ("4\n", true)] {
        let path = below(&Root::new(root.path()), "/sys/class/net/eth4/device/sriov_numvfs");
        files::replace(&path, count.as_bytes(), files::PUBLIC).unwrap();
        let mut risks = of_files(root.path(), ACTIVE, &format!("{ACTIVE}iface eth4\n mtu 1400\n"));
        assert_eq!(risks.add_nics(100, "hostpci0: 0000:01:10.0", &kernel()), is_interrupted);
    }
}

#[test]
fn a_new_interface_is_allowed_beside_fragile_storage_unless_it_can_take_its_route() {
    let nas = Some(vec![IpAddr::from([10, 9, 0, 9])]);
    for (options, servers, is_allowed) in [
        ("bridge-ports eth4", None, true),
        ("address 10.8.0.1/24", nas.clone(), true),
        ("address 10.8.0.1/24", None, false),
        ("address 10.9.0.1/24", nas.clone(), false),
        ("address 10.8.0.1/24\n address 10.9.0.1/24", nas.clone(), false),
        ("address 10.0.0.3/29", nas.clone(), false),
        ("address 10.8.0.1/24\n gateway 10.8.0.2", nas.clone(), false),
        ("bridge-ports eth3", nas.clone(), false),
    ] {
        let mut risks = Risks { servers, ..adding(&format!("iface vmbr9\n {options}")) };
        risks.add(Hazard::Fragile { subject: "on CIFS".to_owned(), remedy: None }, [100]);
        assert_eq!(risks.objection(&Acceptance::All).is_none(), is_allowed, "{options}");
    }
}

#[test]
fn a_change_of_the_way_to_a_guests_storage_needs_an_acceptance() {
    let nas = Some(vec![IpAddr::from([10, 9, 0, 9])]);
    for (stanzas, servers, on_share, on_device) in [
        ("iface eth3\n mtu 1400", nas.clone(), true, true),
        ("iface vmbr9\n bridge-ports eth3", nas.clone(), true, true),
        ("iface vmbr9\n address 10.9.0.1/24", nas.clone(), true, true),
        ("iface vmbr9\n address 10.8.0.1/24", None, true, true),
        ("iface vmbr9\n address 10.8.0.1/24", nas.clone(), false, true),
        ("iface bond0\n mtu 1400", None, false, false),
    ] {
        for (hazard, is_interrupted) in
            [(Hazard::Share, on_share), (Hazard::Device("iSCSI".to_owned()), on_device)]
        {
            let mut risks = Risks { servers: servers.clone(), ..adding(stanzas) };
            risks.add(hazard, [100]);
            assert_eq!(errors(&risks).ends_with(REMEDY), is_interrupted, "{stanzas}");
            assert!(risks.objection(&Acceptance::new(false, &[100])).is_none());
            assert!(risks.involves_storage() && risks.exposed().is_some());
        }
    }
}

#[test]
fn the_clients_of_the_hosts_own_server_need_an_acceptance_of_their_own() {
    for (stanzas, is_interrupted) in [("iface eth3\n mtu 1400", true), ("iface bond0\n mtu 1400", false)] {
        let mut risks = adding(stanzas);
        risks.add(Hazard::Exported("NFS".to_owned()), [STORAGE_CLIENTS]);
        let objection = risks.objection(&Acceptance::new(false, &[100])).map(|problem| problem.message);
        let expected = "eth3: it can interrupt the users of NFS on this node (unknown storage clients), which can lose \
                        writes in an outage; stop the storage server first, or accept the interruption";
        assert_eq!(objection.as_deref(), is_interrupted.then_some(expected));
        assert!(risks.objection(&Acceptance::new(false, &[STORAGE_CLIENTS])).is_none());
        assert!(!risks.involves_storage() && risks.exposed().is_some());
    }
}

#[test]
fn what_a_reload_would_remove_from_the_kernel_counts_as_a_change() {
    let second = serde_json::json!({ "scope": "global", "local": "10.9.0.1", "prefixlen": 24 });
    let add_address = |kernel: &mut serde_json::Value| {
        kernel["links"]["eth3"]["addr_info"].as_array_mut().unwrap().push(second.clone());
    };
    let add_port = |kernel: &mut serde_json::Value| {
        kernel["links"]["vmbr1"]["addr_info"] = [second.clone()].into();
        kernel["links"]["eth4"]["master"] = "vmbr1".into();
    };
    let unchanged = |_: &mut serde_json::Value| {};
    type Change<'a> = &'a dyn Fn(&mut serde_json::Value);
    let cases: [(Change<'_>, &str, &str); 8] = [
        (&unchanged, "", ""),
        (&add_address, "", "eth3"),
        (&add_address, "auto eth3:1\niface eth3:1\n address 10.9.0.1/24", ""),
        (&|kernel| kernel["links"]["eth3"]["mtu"] = 9000.into(), "", "eth3"),
        (&add_port, "iface vmbr1\n address 10.9.0.1/24", "vmbr1"),
        (&unchanged, "auto vmbr8\niface vmbr8\n bridge-ports eth3", "vmbr8"),
        (&unchanged, "iface vmbr8\n bridge-ports eth3", ""),
        (&unchanged, "auto vmbr8\niface vmbr8\n bridge-ports eth4", ""),
    ];
    for (change, stanzas, interface) in cases {
        let active = format!("{ACTIVE}{stanzas}\n");
        let pending = format!("{active}auto vmbr9\niface vmbr9\n bridge-ports none\n");
        let mut risks = on_kernel(&kernel_with(change), Path::new("/nonexistent"), &active, &pending);
        risks.servers = Some(vec![IpAddr::from([10, 9, 0, 9])]);
        risks.add(Hazard::Share, [100]);
        let found = risks.objection(&Acceptance::NONE).map(|problem| problem.interface);
        assert_eq!(found.unwrap_or_default(), interface, "{stanzas}");
    }
}

#[test]
fn a_link_without_an_address_can_carry_storage() {
    let (nas, link_local) = (IpAddr::from([10, 9, 0, 9]), "fe80::9".parse().unwrap());
    let multipath =
        serde_json::json!({ "dst": "10.9.0.9", "protocol": "ospf", "nexthops": [{ "dev": "eth4" }] });
    let own = serde_json::json!({ "dst": "fe80::/64", "protocol": "kernel", "dev": "eth4" });
    for (hazard, server, route, is_interrupted) in [
        (Hazard::Share, nas, &own, false),
        (Hazard::Share, nas, &multipath, true),
        (Hazard::Share, link_local, &own, true),
        (Hazard::Device("AoE".to_owned()), nas, &own, true),
    ] {
        let kernel = kernel_with(|kernel| {
            kernel["links"]["eth4"]["flags"] = ["UP"].into();
            kernel["routes"].as_array_mut().unwrap().push(route.clone());
        });
        let pending = format!("{ACTIVE}iface vmbr9\n bridge-ports eth4\n");
        let mut risks = on_kernel(&kernel, Path::new("/nonexistent"), ACTIVE, &pending);
        risks.servers = Some(vec![server]);
        risks.add(hazard, [100]);
        assert_eq!(risks.objection(&Acceptance::NONE).is_some(), is_interrupted, "{server} {route}");
    }
}

#[test]
fn a_hook_on_any_interface_can_interrupt_everything() {
    let active = format!("{ACTIVE}auto eth4\niface eth4\n post-up ip route replace 10.7.0.0/24 dev vmbr9\n");
    let pending = format!("{active}auto vmbr9\niface vmbr9\n bridge-ports none\n");
    for hazard in [None, Some(Hazard::Share), Some(Hazard::Routed), Some(Hazard::Device("iSCSI".into()))] {
        let mut risks = of_files(Path::new("/nonexistent"), &active, &pending);
        assert_eq!(errors(&risks), "", "no guest runs");
        risks.servers = Some(vec!["10.7.0.1".parse().unwrap()]);
        match hazard {
            Some(hazard) => risks.add(hazard, [100]),
            None => assert!(risks.add_nics(100, "net0: virtio,bridge=vmbr1", &kernel())),
        }
        let errors = errors(&risks);
        assert!(
            errors.starts_with("eth4: each reload runs its hooks") && errors.ends_with(REMEDY),
            "{errors}"
        );
        assert!(risks.objection(&Acceptance::All).is_none());
    }
}

#[test]
fn a_removed_hook_and_a_local_script_count_too() {
    let pending = format!("{ACTIVE}auto eth4\niface eth4\n");
    let hooked = format!("{pending} post-up ip route flush all\n");
    let directory = tempfile::tempdir().unwrap();
    let first_error = |active: &str| {
        let mut risks = of_files(directory.path(), active, &pending);
        risks.add(Hazard::Routed, [100]);
        risks.objection(&Acceptance::NONE).map(|problem| format!("{}: {}", problem.file, problem.message))
    };
    assert!(first_error(&hooked).unwrap().contains("eth4: each reload runs its hooks"));
    assert_eq!(first_error(ACTIVE), None);
    let scripts = directory.path().join("etc/network/if-up.d");
    std::fs::create_dir_all(&scripts).unwrap();
    std::os::unix::fs::symlink("/bin/sh", scripts.join("routes")).unwrap();
    let error = first_error(ACTIVE).unwrap();
    assert!(error.starts_with("/etc/network/if-up.d/routes: if-up.d: each reload runs its hooks"), "{error}");
}

#[test]
fn a_hook_that_sets_offloads_or_never_runs_is_harmless() {
    for (stanza, is_harmless) in [
        ("auto eth4\niface eth4\n post-up /sbin/ethtool -K eth4 tso off", true),
        ("auto eth4\niface eth4\n post-up ethtool -s eth4 speed 100", false),
        ("auto eth4\niface eth4\n post-up ethtool -K eth4 tso off; ip route flush all", false),
        ("iface eth4\n post-up ip route flush all", true),
        ("iface eth1\n post-up ip route flush all", false),
        ("iface bond0\n post-up ip route flush all", false),
    ] {
        let active = format!("{ACTIVE}{stanza}\n");
        let mut risks = of_files(Path::new("/nonexistent"), &active, &format!("{active}iface vmbr9\n"));
        risks.add(Hazard::Routed, [100]);
        assert_eq!(errors(&risks).is_empty(), is_harmless, "{stanza}");
    }
}
