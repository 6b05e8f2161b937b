//! The findings of bridges, VLANs and MTUs that differ between nodes, and of a missing NIC.

use cluster_tests::{
    Lab,
    findings::{Row, Step::Manual, run_periodic, sh},
    networks,
};

const BRIDGES: &str = r"for number in 1 2 3; do ip link add vmbr$number type bridge; done
    mkdir -p etc/network; printf 'iface vmbr3\n bridge-ports eth1.20\n' >etc/network/interfaces";
const USERS: &str = r"echo migration: secure,network=10.10.10.0/24 | pvecm cfg put datacenter.cfg
    qm create 130 --kvm 0 --net0 virtio,bridge=vmbr1 --net1 virtio,bridge=vmbr3
    echo net0: name=eth0,bridge=vmbr2 | pvecm cfg put -p nodes/hp1/lxc/131.conf";

const ROWS: &[Row<'_>] = &[
    Row {
        id: "BRIDGE_MISSING",
        reason: "hp2 lacks bridge vmbr1 of guest 130",
        node: 2,
        fault: "ip link delete vmbr1",
        remedy: &[Manual("create the bridge", "ip link add vmbr1 type bridge")],
    },
    Row {
        id: "BRIDGE_DIFFERS",
        reason: "vmbr2 of guest 131 differs: MTU 1400 on hp2; MTU 1500 on hp1",
        node: 2,
        fault: "ip link set vmbr2 mtu 1400",
        remedy: &[Manual("set the same MTU", "ip link set vmbr2 mtu 1500")],
    },
    Row {
        id: "VLAN_DIFFERS",
        reason: "VLAN 20 on hp1; VLAN 30 on hp2",
        node: 2,
        fault: "sed -i s/20/30/ etc/network/interfaces",
        remedy: &[Manual("use the same VLANs", "sed -i s/30/20/ etc/network/interfaces")],
    },
    Row {
        id: "NIC_MISSING",
        reason: "hp2 has no NIC eth9, but /etc/network/interfaces builds vmbr9 on it",
        node: 2,
        fault: r"printf 'auto vmbr9\niface vmbr9\n bridge-ports eth9\n' >>etc/network/interfaces",
        remedy: &[Manual("in place of eth9", "sed -i s/eth9/eth1/ etc/network/interfaces")],
    },
    Row {
        id: "MTU_DIFFERS",
        reason: "the migration network 10.10.10.0/24",
        node: 2,
        fault: "ip link set eth1 mtu 1400",
        remedy: &[Manual("set the same MTU", "ip link set eth1 mtu 1500")],
    },
];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for periodic examinations"]
async fn long_differing_bridges_are_reported_until_they_match() {
    if !networks::possible() {
        return;
    }
    let lab = Lab::cluster_apart(2).await;
    for number in 1..=2 {
        sh(lab.node(number), BRIDGES).await;
    }
    sh(lab.node(1), USERS).await;
    run_periodic(&lab, ROWS).await;
}
