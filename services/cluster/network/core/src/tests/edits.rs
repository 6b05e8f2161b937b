//! The text that edits produce, and the edits that are rejected.

use super::*;

#[test]
fn an_edit_changes_only_its_own_lines() {
    for (script, old, new) in [
        ("set vmbr0 bridge_ports=eth0,eth4", "bridge_ports eth0", "bridge_ports eth0 eth4"),
        ("set vmbr0 mtu=9000 comments=a\nb", "#public", "\tmtu 9000\n#a\n#b"),
        ("set vmbr0 autostart=0", "auto vmbr0 eth1", "auto eth1"),
        (
            "set vmbr0 method=dhcp cidr= gateway=",
            "static\n\taddress 192.0.2.11/24\n\tgateway 192.0.2.1",
            "dhcp",
        ),
        (
            "set vmbr0 cidr6=FD00::1/64",
            "#public\n",
            "#public\n\niface vmbr0 inet6 static\n\taddress fd00::1/64\n",
        ),
        ("set eth1 cidr=10.1.1.12/255.255.0.0", "10.1.1.11/24", "10.1.1.12/16"),
        ("set eth1 mtu=9000", "s3cret\n", "s3cret\n\tmtu 9000\n"),
        ("set bond0 slaves=eth2", " \\\n\t\teth3", ""),
        ("set bond0 comments=lacp", "# guests", "#lacp\n\n# guests"),
        ("set vmbr1 bridge_vlan_aware=0", "\tbridge-vlan-aware yes\n\tbridge-vids 10 20-29\n", ""),
        ("vlan bond0.7", "20-29\n", "20-29\n\nauto bond0.7\niface bond0.7 inet manual\n"),
        ("set bond0 bond_mode=802.3ad slaves=eth2,eth3", "", ""),
        ("set vmbr0 cidr6=fd00::1/64; set vmbr0 cidr6=", "", ""),
        ("bridge vmbr2 cidr6=fd00::1/64 comments=x; delete vmbr2", "", ""),
        ("ensure vmbr0 bridge_ports=eth0", "", ""),
    ] {
        for end in ["\n", "\r\n"] {
            let edited = edit(&NODE.replace('\n', end), script).unwrap();
            assert_eq!(edited.text(), NODE.replacen(old, new, 1).replace('\n', end), "{script}");
        }
    }
}

#[test]
fn a_new_address_drops_the_old_netmask_and_broadcast_address() {
    let expected = FRESH
        .replace("allow-hotplug", "auto")
        .replace("192.0.2.11\n    netmask 255.255.255.0\n    broadcast 192.0.2.255", "192.0.2.12/25")
        .replace("\n    netmask 64", "/64");
    assert_eq!(edit(FRESH, "set eth0 cidr=192.0.2.12/25").unwrap().text(), expected);
}

#[test]
fn a_conversion_moves_the_addresses_and_keeps_the_mac_address() {
    let options = "    hwaddress 02:00:00:00:00:00\n    bridge-ports eth0\n    bridge-stp off\n    bridge-fd 0\n    \
                   bridge-ports-condone-regex ^(tap|veth|fwpr)[0-9]\n    ip-forward off\n    ip6-forward off\n";
    let expected = FRESH
        .replace(
            "allow-hotplug eth0\niface eth0",
            "auto eth0\niface eth0 inet manual\n\nauto vmbr0\niface vmbr0",
        )
        .replace("iface eth0 inet6", &format!("{options}\niface vmbr0 inet6"));
    assert_eq!(edit(FRESH, "convert vmbr0").unwrap().text(), expected);
    assert_eq!(edit(&expected, "convert vmbr0").unwrap().text(), expected);

    assert_eq!(edit(NODE, "convert vmbr2 bridge_ports=eth4"), edit(NODE, "bridge vmbr2 bridge_ports=eth4"));

    let port = "auto eth0\niface eth0 inet dhcp\n mtu 9000\n up ethtool -K $IFACE tso off\n";
    let converted = edit(&format!("{port}iface eth0 inet6 auto\n"), "convert vmbr0").unwrap();
    assert!(
        converted.text().starts_with(&port.replace("dhcp", "manual")) && !converted.text().contains("inet6")
    );
    let bridge = &converted.interfaces()[1].settings;
    assert_eq!([&bridge["method"], &bridge["mtu"]], ["dhcp", "9000"]);
}

#[test]
fn an_invalid_edit_is_rejected_with_its_cause() {
    for (script, cause) in [
        ("set eth1 post-up=reboot", "unknown setting 'post-up'"),
        ("set eth1 mtu=1500\nup\treboot", "invalid mtu"),
        ("set eth1 comments=${1}", "invalid comments"),
        ("set eth1 comments=100%", "invalid comments"),
        ("set eth1 comments=a\\", "invalid comments"),
        ("set eth1 comments=a\rup", "invalid comments"),
        ("set eth1 cidr=10.1.1.0/24", "a host's address"),
        ("set eth1 cidr=10.1.1.1/255.255.250.0", "invalid cidr"),
        ("set eth1 cidr=fd00::1/64", "invalid cidr"),
        ("set eth1 method=dhcp", "excludes 'cidr'"),
        ("set eth1 slaves=eth4", "does not apply"),
        ("set eth9 mtu=1500", "does not define"),
        ("set vmbr0 cidr=", "'gateway' needs 'cidr'"),
        ("set vmbr0 bridge_ports=regex,e", "invalid bridge_ports"),
        ("set vmbr0 bridge_ports=tap100i0", "invalid bridge_ports"),
        ("set vmbr0 bridge_vids=5", "needs 'bridge_vlan_aware'"),
        ("set bond0 bond-primary=eth2", "active-backup"),
        ("bridge a;b", "invalid name"),
        ("bridge eth1:0", "invalid name"),
        ("bridge all", "invalid name"),
        ("bridge eth4", "a NIC has this name"),
        ("bridge vmbr0", "already exists"),
        ("ensure vmbr0 mtu=9000", "another value of 'mtu'"),
        ("bond bond1", "needs 'slaves'"),
        ("vlan eth4.4095", "from 1 to 4094"),
        ("vlan eth4.5 vlan-id=6", "contradicts"),
        ("delete eth1", "line 12 has a 'post-up' command"),
        ("convert vmbr2 bridge_ports=eth1", "line 12 has a 'post-up' command"),
    ] {
        let message = edit(NODE, script).unwrap_err().message;
        assert!(message.contains(cause), "{script}: {message}");
    }
}

#[test]
fn a_conversion_moves_the_commands_for_routes_and_addresses_and_no_others() {
    let convert = |hook: &str| {
        edit(
            &format!("auto eth0\niface eth0 inet static\n address 192.0.2.11/24\n {hook}\n"),
            "convert vmbr0",
        )
    };
    for hook in [
        "up route add -net 192.0.2.0 netmask 255.255.255.0 gw 192.0.2.1 dev eth0",
        "post-up /sbin/ip -family inet6 route add 2001:db8::ff dev eth0 || true",
        "pre-down /sbin/ip -6 route del default via 2001:db8::ff",
        "up ip addr add 198.51.100.7/32 dev $IFACE",
    ] {
        let converted = convert(hook).unwrap();
        let (port, bridge) = converted.text().split_once("iface vmbr0").unwrap();
        assert_eq!(port, "auto eth0\niface eth0 inet manual\n\nauto vmbr0\n");
        assert!(bridge.contains(&format!(" {}\n", hook.replace("eth0", "vmbr0"))), "{bridge}");
    }
    for hook in
        ["up ip route add default dev eth0; notify", "up ip link set eth0 up", "up /opt/route add eth0"]
    {
        assert!(convert(hook).unwrap_err().message.contains("line 4 has a 'up' command"), "{hook}");
    }
}
