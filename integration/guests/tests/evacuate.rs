//! `pvecm evacuate`: everything moves off a node, what cannot is told with its reason, and the node can be removed.

use cluster_tests::{Lab, cli, wait};
use guest_tests::{counted, create, done, has_qemu, status};

#[tokio::test(flavor = "multi_thread")]
async fn a_node_is_emptied_and_removed_with_two_commands() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(3).await;
    let [first, second, third] = [1, 2, 3].map(|number| lab.node(number));
    create(third, "100", &[]).await;
    done(third, &["start", "100"]).await;
    counted(third, "100", 3).await;

    // What somebody takes back is not tried with the next node.
    let slow = ["evacuate", "hp3", "--bwlimit", "50"];
    let cancel = async {
        wait::until("the guest is on its way", async || {
            let listed = done(third, &["migrations"]).await;
            if listed.contains("mirroring") || listed.contains("precopy") { Ok(()) } else { Err(listed) }
        })
        .await;
        done(third, &["migrate-cancel", "100"]).await;
    };
    let (said, ()) = tokio::join!(cli::pvecm(first, &slow), cancel);
    assert!(said.err.contains("cancelled") && said.out.matches("100: to hp").count() == 1, "{said:?}");

    for vmid in ["101", "102"] {
        create(third, vmid, &[]).await;
    }
    let path = "nodes/hp3/qemu-server/102.conf";
    let conf = cli::done(third, &["cfg", "get", path]).await;
    cli::put(third, path, &format!("lock: backup\n{conf}")).await;

    let dry = cli::pvecm(first, &["evacuate", "hp3", "--dry-run"]).await;
    assert!(dry.out.contains("100: would go to hp") && dry.out.contains("102: would go to hp"), "{dry:?}");
    assert_eq!(status(third, "100").await, "running");

    let said = cli::pvecm(first, &["evacuate", "hp3"]).await;
    assert_eq!(said.code, Some(255), "{said:?}");
    assert!(said.err.starts_with("error[GUESTS_LEFT]: 1 guest(s)") && said.err.contains("102: "), "{said:?}");
    assert!(said.out.contains("2 guest(s) moved, 1 stay"), "{said:?}");

    done(third, &["unlock", "102"]).await;
    cli::done(first, &["evacuate", "hp3"]).await;
    let where_they_are = cli::done(second, &["guests"]).await;
    assert!(!where_they_are.contains("hp3") && where_they_are.lines().count() == 4, "{where_they_are}");
    // Each has gone where less was: the first two to different nodes. The one that ran counts on.
    let runs = if where_they_are.contains("100   hp1") { first } else { second };
    counted(runs, "100", 3).await;

    third.stop().await.expect("it runs");
    wait::quorate_with(&[first, second], &[1, 2]).await;
    cli::done(first, &["delnode", "hp3"]).await;
}
