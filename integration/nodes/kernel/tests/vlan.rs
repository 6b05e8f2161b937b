//! 802.1Q interfaces and a VLAN-aware bridge.

use kernel_tests::{Namespace, require_vm, wait_until};

#[test]
fn an_access_port_reaches_only_its_own_vlan_on_the_trunk() {
    require_vm();
    let [switch, guest, router] = ["vlan-switch", "vlan-guest", "vlan-router"].map(Namespace::new);
    switch.connect("access", &guest, "eth0");
    switch.connect("trunk", &router, "eth0");
    switch.sh("ip link add br0 up type bridge vlan_filtering 1 vlan_default_pvid 0
               ip link set access master br0
               ip link set trunk master br0
               bridge vlan add dev trunk vid 10-20
               bridge vlan add dev access vid 10 pvid untagged");
    guest.sh("ip address add 192.0.2.2/24 dev eth0");
    router.sh("ip link add link eth0 name eth0.10 up type vlan id 10
               ip address add 192.0.2.1/24 dev eth0.10");
    let ping = || guest.try_sh("ping -c 1 -W 1 192.0.2.1");
    wait_until("the router responds in VLAN 10", ping);

    switch.sh("bridge vlan del dev access vid 10; bridge vlan add dev access vid 20 pvid untagged");
    let failure = ping().expect_err("VLAN 20 does not reach VLAN 10");
    assert!(failure.contains("1 packets transmitted, 0 received"), "{failure}");
}
