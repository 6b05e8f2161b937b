//! Network trials with bonds, VLANs and a VLAN-aware bridge.

use cluster_tests::{Lab, findings::sh, networks};
use kernel_tests::require_vm;

#[tokio::test]
#[ignore = "needs a boot of its own; run-tests --long"]
async fn long_guests_keep_their_vlans_through_changes_of_a_bond_and_a_rollback() {
    require_vm();
    let lab = Lab::nodes_apart(1).await;
    if networks::install_ifupdown2(lab.node(1), "") {
        sh(lab.node(1), concat!("sh ", env!("CARGO_MANIFEST_DIR"), "/tests/host_network.sh")).await;
    }
}
