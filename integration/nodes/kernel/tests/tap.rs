//! The commands with which guestd connects a NIC, on a kernel with VLANs and traffic policing. A veth stands for each tap.

use guest_core::tap::{LIST_LINKS, Links};
use kernel_tests::{Namespace, require_vm, wait_until};
use quorate_formats::syntax::property::Properties;

fn links(host: &Namespace) -> Links {
    Links::parse(host.sh(&format!("ip {}", LIST_LINKS.join(" "))).as_bytes()).expect("JSON")
}

/// A guest with the address 192.0.2.NUMBER on `vmbr0` of a host.
fn guest(host: &Namespace, number: u32, options: &str) -> Namespace {
    let (guest, tap) = (Namespace::new(&format!("{}-{number}", host.name())), format!("tap{number}i0"));
    host.connect(&tap, &guest, "eth0");
    guest.sh(&format!("ip address add 192.0.2.{number}/24 dev eth0"));
    let options = Properties::parse(options, None).expect("options");
    let commands = links(host).connect(&tap, "vmbr0", &options).expect("a bridge");
    host.sh(&commands.iter().map(|command| command.join(" ") + "\n").collect::<String>());
    guest
}

#[track_caller]
fn assert_reaches(from: &Namespace, address: &str, but_not: &str) {
    let ping = |address: &str| from.try_sh(&format!("ping -c 1 -W 1 {address}"));
    wait_until(&format!("{address} responds"), || ping(address));
    assert!(ping(but_not).expect_err("it is in another VLAN").contains(" 0 received"));
}

#[test]
fn guests_in_different_vlans_of_a_vlan_aware_bridge_cannot_reach_each_other() {
    require_vm();
    let host = Namespace::new("tap-aware");
    host.sh("ip link add vmbr0 up type bridge vlan_filtering 1");
    let [first, _second, third, untagged, trunk] =
        [(1, "tag=10"), (2, "tag=10"), (3, "tag=20"), (4, ""), (5, "trunks=7;9-10")]
            .map(|(number, options)| guest(&host, number, options));
    trunk.sh("for id in 10 20; do ip link add link eth0 name v$id up type vlan id $id; ip address add 10.0.$id.5/24 dev v$id; done");
    first.sh("ip address add 10.0.10.1/24 dev eth0");
    third.sh("ip address add 10.0.20.3/24 dev eth0");

    assert_reaches(&first, "192.0.2.2", "192.0.2.3");
    assert_reaches(&untagged, "192.0.2.5", "192.0.2.1");
    assert_reaches(&trunk, "10.0.10.1", "10.0.20.3");
}

#[test]
fn a_tag_on_a_plain_bridge_reaches_that_vlan_of_the_uplink() {
    require_vm();
    let [host, router] = ["tap-plain", "tap-router"].map(Namespace::new);
    // An uplink must be a physical, bond or VLAN interface.
    host.connect("wire", &router, "wire");
    for side in [&host, &router] {
        side.sh("ip link add link wire name eno1 up type vlan id 2");
    }
    host.sh("ip link add vmbr0 up type bridge; ip link set eno1 master vmbr0");
    router.sh("ip link add link eno1 name v10 up type vlan id 10; ip address add 192.0.2.9/24 dev v10");
    let [first, _second, _third, _untagged] = [(1, "tag=10"), (2, "tag=10"), (3, "tag=20"), (4, "")]
        .map(|(number, options)| guest(&host, number, options));

    assert_reaches(&first, "192.0.2.9", "192.0.2.3");
    assert_reaches(&first, "192.0.2.2", "192.0.2.4");

    // A guest does not take a VLAN away from the host.
    host.sh("ip link add link eno1 name ring up type vlan id 30; ip address add 10.0.30.1/24 dev ring");
    let options = Properties::parse("tag=30", None).expect("options");
    let error = links(&host).connect("tap5i0", "vmbr0", &options).expect_err("the host uses it");
    assert!(error.contains("VLAN 30 on 'ring'"), "{error}");
}

#[test]
fn a_rate_limits_both_directions() {
    require_vm();
    let host = Namespace::new("tap-rate");
    host.sh("ip link add vmbr0 up type bridge");
    let [limited, free] = [(1, "rate=0.001"), (2, "")].map(|(number, options)| guest(&host, number, options));
    wait_until("the limited guest has a network", || limited.try_sh("ping -c 1 -W 1 192.0.2.2"));

    // Datagrams that nobody answers, of more than the burst of 1 MiB in total.
    for (sender, address) in [(&limited, "192.0.2.2"), (&free, "192.0.2.1")] {
        sender.sh(&format!(
            "bash -c 'for i in $(seq 40); do head -c 60000 /dev/zero >/dev/udp/{address}/9 || true; done'"
        ));
    }

    for direction in ["root", "ingress"] {
        let statistics = host.sh(&format!("tc -s qdisc show dev tap1i0 {direction}"));
        assert!(!statistics.contains("(dropped 0, overlimits 0"), "{statistics}");
    }
}
