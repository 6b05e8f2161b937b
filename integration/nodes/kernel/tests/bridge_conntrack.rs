//! Connection tracking in the bridge family of nftables.

use kernel_tests::{Namespace, require_vm, wait_until};

#[test]
fn a_stateful_bridge_passes_replies_and_drops_new_inbound_connections() {
    require_vm();
    let [host, inside, outside] = ["ct-host", "ct-inside", "ct-outside"].map(Namespace::new);
    host.connect("inside", &inside, "eth0");
    host.connect("outside", &outside, "eth0");
    inside.sh("ip address add 192.0.2.1/24 dev eth0");
    outside.sh("ip address add 192.0.2.2/24 dev eth0");
    host.sh("ip link add br0 up type bridge
             ip link set inside master br0
             ip link set outside master br0
             nft -f - <<END
             table bridge test {
                 counter dropped {}
                 chain forward {
                     type filter hook forward priority 0; policy drop;
                     ether type arp accept
                     ct state established accept
                     iifname inside ct state new accept
                     ip protocol icmp counter name dropped
                 }
             }\nEND");

    wait_until("a reply passes the bridge", || inside.try_sh("ping -c 1 -W 1 192.0.2.2"));
    outside.try_sh("ping -c 1 -W 1 192.0.2.1").expect_err("a new inbound connection is dropped");
    let counter = host.sh("nft list counter bridge test dropped");
    assert!(counter.contains("packets 1 "), "{counter}");
}
