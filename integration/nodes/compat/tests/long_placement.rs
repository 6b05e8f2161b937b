//! Rules, HA containers, maintenance, the floating address and rolling updates in a cluster with a node of 709f926.

use cluster_tests::floating::{self, Client, Monitor};
use compat_tests::{
    nodes::{self, ok, run, until_prints},
    release::{Release, current_programs},
};
use guest_tests::{containers, create, pid, status_is};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of release 0.1.0"]
async fn an_old_node_serves_beside_the_new_features_and_as_master_keeps_their_state() {
    if !nodes::can_isolate() || !containers::has_lxc() {
        return;
    }
    let lab = nodes::isolated(&Release::first().programs()).await;
    nodes::start(&lab).await;
    lab.form().await;
    nodes::share_storage(&lab).await;
    let [first, second] = &[1, 2].map(|number| lab.node(number).with_bin_dir(&current_programs()));
    let old = lab.node(3);
    // This VM has the hardware of the release, so the old node can run it.
    create(lab.node(1), "100", &[]).await;
    create(old, "102", &[]).await;
    for node in [first, second] {
        node.stop().await.expect("the daemons stop");
        node.start().await.expect("the daemons start");
        lab.settled(&lab.all()).await;
    }

    // Without the old node, a new one becomes the master, and takes on a container.
    old.stop().await.expect("the daemons stop");
    lab.settled(&[first, second]).await;
    containers::create(second, "131", &[]).await;
    for line in [
        "ha-manager add vm:100",
        "ha-manager add ct:131",
        "ha-manager rules add node-affinity home --resources vm:100 --nodes hp1:2,hp3:1",
    ] {
        ok(first, line).await;
    }
    until_prints(first, "ha-manager status", "service ct:131 (hp2, started)").await;
    status_is(first, "100", "running").await;
    old.start().await.expect("the daemons start");
    lab.settled(&lab.all()).await;
    ok(old, "ha-manager add vm:102").await;
    status_is(old, "102", "running").await;
    let undisturbed = pid(old, "102").await;

    let said = run(first, "pvecm rolling-update start --nodes hp3", "").await;
    assert!(said.code == Some(255) && said.err.contains("older release"), "{said:?}");

    floating::connect(lab.playground());
    let monitor = Monitor::start(lab.playground());
    let client = Client::set_up(&lab.playground().with_bin_dir(&current_programs())).await;
    assert_ne!(client.holder(None).await.name(), old.name());
    // The old gateway accepts the certificates that were renewed for the address.
    until_prints(first, "qm status 102 --at hp3", "running").await;

    // The rule prefers the old node, to which a running VM cannot migrate. The manager then tries the other one.
    ok(first, "pvecm maintenance enable hp1").await;
    until_prints(old, "ha-manager status", "service vm:100 (hp2, started)").await;
    let status = ok(old, "pvecm cfg get ha/manager_status --linearizable").await;
    assert!(status.contains("maintenance_node") && status.contains("container_status"), "{status}");
    assert_eq!(client.holder(Some(first)).await.name(), second.name());
    assert_eq!(pid(old, "102").await, undisturbed);

    // The old node becomes the master, reads that status, and recovers the VM.
    for node in [first, second] {
        node.kill(None).await.expect("the node runs");
    }
    until_prints(old, "pvecm -o json status", "\"quorate\": false").await;
    ok(old, "pvecm expected 1").await;
    until_prints(old, "ha-manager status", "service vm:100 (hp3, started)").await;
    status_is(old, "100", "running").await;
    let status = ok(old, "pvecm cfg get ha/manager_status").await;
    assert!(status.contains("container_status"), "{status}");

    for node in [first, second] {
        node.start().await.expect("the daemons start");
    }
    lab.settled(&lab.all()).await;
    until_prints(second, "pvecm maintenance status", "hp1").await;
    // While hp2 is still fenced, its container would be recovered on hp1.
    until_prints(second, "ha-manager status", "lrm hp2 (active").await;
    ok(second, "pvecm maintenance disable hp1 --no-return").await;
    old.stop().await.expect("the daemons stop");
    until_prints(second, "ha-manager status", "service ct:131 (hp2, started)").await;
    containers::status_is(second, "131", "running").await;
    monitor.assert_never_two();
}
