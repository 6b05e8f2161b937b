//! The checks before a trial.

use super::*;
use crate::{Needs, PATH, Port, check};

fn problems(text: &str, script: &str, host: &Host, running: bool) -> Vec<String> {
    let port = |guest: &str, bridge: &str| Port {
        guest: guest.into(),
        bridge: bridge.into(),
        tag: Some(20),
        running,
    };
    let needs = Needs {
        addresses: vec![("192.0.2.11".parse().unwrap(), "link 0".into())],
        networks: vec![("10.1.1.0/24".parse().unwrap(), "migration".into())],
        foreign: vec![("10.9.0.2".parse().unwrap(), "node hp2".into())],
        ports: vec![port("VM 100", "vmbr0"), port("VM 101", "vmbr1")],
    };
    let found = check(&parse(text), &edit(text, script).unwrap(), host, &needs);
    found
        .iter()
        .map(|it| it.to_string().replacen(PATH, if it.warning { "warning" } else { "error" }, 1))
        .collect()
}

#[test]
fn each_problem_names_its_line() {
    let mut host = host();
    host.links.extend(["bond0", "vmbr0", "vmbr1"].map(|name| (name.to_owned(), Link::default())));
    for (script, expected) in [
        ("set vmbr0 cidr=192.0.2.12/24", "error:3: vmbr0: 192.0.2.11 would be removed, but link 0"),
        ("set eth1 cidr=", "error:10: eth1: 10.1.1.11 would be removed, but migration"),
        ("delete vmbr1", "error:22: vmbr1: the bridge would be removed, but VM 101"),
        ("set vmbr1 autostart=0", "error:22: vmbr1: the bridge would be removed"),
        ("set eth4 cidr=10.1.2.11/24", "error.new:29: eth4: duplicate address 10.1.2.11: eth1"),
        ("set eth4 cidr=10.9.0.2/24", "error.new:29: eth4: duplicate address 10.9.0.2: node hp2"),
        ("set eth4 cidr=10.1.2.12/24", "warning.new:29: eth4: eth1 is in 10.1.2.0/24"),
        ("set eth1 gateway=10.1.1.1", "error.new:14: eth1: second default gateway 10.1.1.1: vmbr0"),
        ("set vmbr0 gateway=192.0.3.1", "warning.new:4: vmbr0: the gateway 192.0.3.1 is outside"),
        ("set eth4 method=dhcp cidr6=fd00::1/64", "error.new:31: eth4: ifupdown2 cannot combine"),
        ("bridge vmbr2 bridge_ports=eth9", "error.new:29: vmbr2: eth9 does not exist"),
        ("bridge vmbr2 bridge_ports=eth2", "error.new:29: vmbr2: eth2 is already a port of bond0"),
        ("bridge vmbr2 bridge_ports=eth1", "error.new:10: eth1: a port of vmbr2 cannot have an address"),
        ("bridge vmbr2 bridge_ports=vmbr2.5", "error.new:29: vmbr2: it is built on itself"),
        ("bridge vmbr2 bridge_vlan_aware=1", "error.new:29: vmbr2: ifupdown2 ignores a second"),
        ("vlan eth4.5 mtu=9000", "error.new:29: eth4.5: its MTU 9000 exceeds"),
        ("vlan vmbr1.5", "warning.new:28: vmbr1.5: the ports of vmbr1 do not carry VLAN 5"),
        ("delete bond0", "error.new:18: vmbr1: it is built on bond0"),
        ("set vmbr1 bridge_ports=", "error.new:25: vmbr1: VM 101 would lose its uplink"),
        ("set vmbr1 bridge_vids=10", "error.new:25: vmbr1: VM 101 would lose VLAN 20"),
        ("set vmbr1 bridge_vlan_aware=0", "error.new:22: vmbr1: VM 101 would lose VLAN 20"),
        ("set vmbr0 bridge_ports=eth4", "error.new:5: vmbr0: VM 100 would lose VLAN 20"),
        ("vlan bond0.20", "error.new:28: bond0.20: bond0.20 shares VLAN 20 with VM 101"),
        ("bridge vmbr2 bridge_ports=eth0.20", "error.new:28: vmbr2: eth0.20 shares VLAN 20 with VM 100"),
    ] {
        let found = problems(NODE, script, &host, true);
        assert!(found.len() == 1 && found[0].starts_with(expected), "{script}: {found:?}");
    }
}

#[test]
fn harmless_changes_pass() {
    for (text, script, running) in [
        (NODE, "set eth1 cidr=10.1.1.12/24; vlan vmbr1.20; bridge vmbr2 bridge_ports=eth0.21", true),
        (NODE, "set vmbr0 cidr= gateway=; set eth4 cidr=192.0.2.11/24 gateway=192.0.2.1", true),
        (NODE, "set bond0 autostart=0; set vmbr1 bridge_vids=2-4094", true),
        (NODE, "set vmbr1 bridge_vlan_aware=0", false),
        (FRESH, "convert vmbr0", false),
    ] {
        assert_eq!(problems(text, script, &host(), running), [""; 0], "{script}");
    }
}

#[test]
fn an_old_fault_is_a_warning_unless_every_reload_fails_with_it() {
    let text = format!("{NODE}\taddress 10.1.2.11/24\niface eth1 inet6 bootp\n");
    let found = problems(&text, "bridge vmbr2", &host(), true);
    assert!(
        found[0].starts_with("error.new:27: eth1: Debian's") && found[1].starts_with("warning.new:26"),
        "{found:?}"
    );
    assert_eq!(problems(&text, "set eth1 method6=", &host(), true), found[1..]);
}

#[test]
fn a_leased_address_follows_the_mac_address() {
    let mut host = host();
    host.links.get_mut("eth0").unwrap().addresses.push("192.0.2.11/24".parse().unwrap());
    let after = |script| problems("auto eth0\niface eth0 inet dhcp\n", script, &host, false).concat();
    assert_eq!(after("convert vmbr0") + &after("set eth0 cidr=192.0.2.11/24"), "");
    for script in ["delete eth0", "set eth0 method=manual", "convert vmbr0 hwaddress=02:00:00:00:00:09"] {
        assert!(after(script).contains("192.0.2.11 would be removed"), "{script}");
    }
    assert!(
        after("set eth0 autostart=0").contains("error.new:1: eth0: the host would lose its default route")
    );
    assert!(after("set eth1 cidr=10.0.0.2/8 gateway=10.0.0.1").contains("second default gateway"));
}

#[test]
fn a_nic_that_only_names_its_bond_is_an_error_until_the_bond_lists_it() {
    let text = "auto eth1 bond0\niface eth1 inet manual\n\tbond-master bond0\n\tbond-primary eth1\n\
                iface bond0 inet manual\n\tbond-mode active-backup\n";
    let kinds: Vec<_> = parse(text).interfaces().iter().map(|it| it.kind.as_str()).collect();
    assert_eq!(kinds, ["bond", "eth"]);
    let after = |script| problems(text, script, &host(), false).concat();
    assert!(
        after("bridge vmbr2 bridge_ports=eth1")
            .starts_with("error.new:3: eth1: ifupdown2 ignores 'bond-master'")
    );
    assert_eq!(after("set bond0 slaves=eth1"), "");
    assert!(
        after("set bond0 slaves=eth1; bridge vmbr2 bridge_ports=eth1").contains("already a port of bond0")
    );
}
