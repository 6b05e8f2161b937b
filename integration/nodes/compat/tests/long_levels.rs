//! The protocol level in a cluster with replicas of 709f926, which announce none.

use cluster_tests::{Lab, cli, replicas, wait};
use compat_tests::{
    nodes::{self, until_prints},
    release::{Release, current_programs},
};
use playground::{Node, Setup};

/// Writes a corosync.conf that 709f926 rejects, and returns the error output.
async fn put_domain_name(node: &Node) -> String {
    let conf = cli::done(node, &["cfg", "get", "corosync.conf"]).await;
    let conf =
        conf.replace("config_version: ", "config_version: 10").replace("name: hp2", "name: hp2.example.test");
    cli::pipe(node, &conf, &["cfg", "put", "corosync.conf"]).await.err
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: builds the programs of 709f926"]
async fn the_level_follows_upgrades_and_a_downgrade_and_old_replicas_log_no_warning() {
    let (old, new) = (Release::first().programs(), current_programs());
    let lab = Lab::stopped(&Setup::default(), &old).await;
    nodes::start(&lab).await;
    lab.form().await;
    let upgraded = lab.node(1).with_bin_dir(&new);

    for (number, programs, level) in [(1, &new, 1), (2, &new, 1), (3, &new, 4), (2, &old, 1), (2, &new, 4)] {
        let node = lab.node(number).with_bin_dir(programs);
        node.stop().await.expect("the daemons stop");
        node.start().await.expect("the daemons start");
        wait::quorate_with(&lab.all(), &[1, 2, 3]).await;
        lab.settled(&lab.all()).await;
        cli::put(&node, &format!("written-{number}-{level}"), "content\n").await;
        lab.settled(&lab.all()).await;

        until_prints(&upgraded, "pvecm cfg status", &format!("Cluster level:    {level}\n")).await;
        let status = replicas::status(&upgraded).await.expect("configd answers");
        assert_eq!((status.local_level, status.level_note.is_empty()), (4, level == 4), "{status:?}");
        if level == 1 {
            let said = put_domain_name(&upgraded).await;
            assert!(said.contains("a member may still run release 0.1.0"), "{said}");
        }
    }
    assert!(!put_domain_name(&upgraded).await.contains("error"));

    for node in lab.all() {
        let log = std::fs::read_to_string(node.log("configd")).expect("a log");
        assert!(log.contains("replica state"), "{log}");
        // The wording of 709f926, then the current ones.
        for failure in ["cannot be read", "cannot decode", "cannot parse"] {
            assert!(!log.contains(failure), "{log}");
        }
    }
}
