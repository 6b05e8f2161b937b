//! What the daemons need of their units and of the package. `integration/packaging/systemd` runs both under systemd.

use std::{fs, path::Path, process::Command};

fn read(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(path)).unwrap()
}

/// Whether a daemon's unit lists `value` for `key`.
fn has(daemon: &str, key: &str, value: &str) -> bool {
    let unit = read(&format!("systemd/quorate-{daemon}.service"));
    let lists = unit.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix('='));
    lists.flat_map(str::split_whitespace).any(|word| word == value)
}

#[test]
fn hardened_daemons_can_list_interfaces_and_bind_their_ports() {
    for daemon in
        ["membershipd", "quorumd", "configd", "clusterd", "gatewayd", "filterd", "migrationd", "had"]
    {
        assert!(has(daemon, "RestrictAddressFamilies", "AF_NETLINK"), "{daemon}");
    }
    for daemon in ["membershipd", "clusterd", "gatewayd"] {
        assert!(has(daemon, "CapabilityBoundingSet", "CAP_NET_BIND_SERVICE"), "{daemon}");
    }
}

#[test]
fn guestd_survives_an_oom_kill_and_stops_between_had_and_lxcfs() {
    assert!(has("guestd", "OOMPolicy", "continue"));
    assert!(has("had", "After", "quorate-guestd.service"));
    for unit in ["lxc.service", "lxcfs.service", "var-lib-lxcfs.mount"] {
        assert!(has("guestd", "After", unit), "{unit}");
    }
}

#[test]
fn had_gets_sigterm_only_if_it_is_started_again() {
    for (key, value) in [("KillSignal", "SIGINT"), ("RestartKillSignal", "SIGTERM"), ("Restart", "always")] {
        assert!(has("had", key, value), "{key}");
    }
    let postinst = read("debian/postinst");
    assert!(postinst.contains("try-restart $others") && !postinst.contains("invoke stop"));
}

#[test]
fn had_can_load_and_open_softdog_and_see_that_it_runs_on_a_host() {
    let unit = read("systemd/quorate-had.service");
    for key in [
        "ProtectKernelModules",
        "CapabilityBoundingSet",
        "SystemCallFilter",
        "PrivateDevices",
        "DevicePolicy",
        "PrivatePIDs",
        "User",
    ] {
        assert!(!unit.contains(&format!("\n{key}=")), "{key}");
    }
}

#[test]
fn a_repeated_shutdown_step_has_the_sandbox_and_the_dependencies_of_had() {
    let (had, fallback) = (read("systemd/quorate-had.service"), read("systemd/quorate-ha-shutdown.service"));
    let sandbox = had
        .lines()
        .skip_while(|line| !line.starts_with("TimeoutStopSec"))
        .take_while(|line| *line != "[Install]");
    for line in sandbox
        .chain(had.lines().filter(|line| line.starts_with("After=")))
        .filter(|line| !line.starts_with('#'))
    {
        assert!(fallback.lines().any(|other| other == line), "{line}");
    }
    assert!(has("had", "Wants", "quorate-ha-shutdown.service"));
}

#[test]
fn the_package_recommends_bridge_support_but_no_network_manager() {
    let control = read("debian/control");
    let list = control.lines().find_map(|line| line.strip_prefix("Recommends: ")).unwrap();
    // apt installs the first of several alternatives.
    let installed: Vec<_> = list.split(", ").filter_map(|entry| entry.split(' ').next()).collect();
    assert!(installed.contains(&"bridge-utils"));
    for manager in ["ifupdown", "ifupdown2", "ifupdown-ng", "network-manager", "netplan.io"] {
        assert!(!installed.contains(&manager), "{manager}");
    }
}

#[test]
fn root_gets_the_ids_of_containers_once_whatever_other_ranges_it_has() {
    const RANGE: &str = "root:100000:65536\n";
    let postinst = read("debian/postinst");
    let (_, rest) = postinst.split_once("grant_container_ids() {").unwrap();
    let (body, _) = rest.split_once("\n}\n").unwrap();
    let script = format!("grant() {{{body}\n}}; grant subuid; grant subuid");
    for (before, added) in [
        ("", RANGE),
        ("root:1000000:1000000000\n", RANGE),
        ("root:100000:65535\n", RANGE),
        ("user:100000:65536\n", RANGE),
        ("root:1000:1", "\nroot:100000:65536\n"),
        (RANGE, ""),
        ("0:90000:1000000\n", ""),
    ] {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("subuid");
        if !before.is_empty() {
            fs::write(&path, before).unwrap();
        }
        assert!(
            Command::new("sh").args(["-ec", &script]).current_dir(&directory).status().unwrap().success()
        );
        assert_eq!(fs::read_to_string(path).unwrap(), format!("{before}{added}"));
    }
}
