//! What `qm` does beside starting and stopping, with real QEMU, typed on a node that has not the guest.

use std::process::Stdio;

use cluster_tests::{Lab, networks};
use guest_tests::{counted, counts, create_qcow2, done, has_qemu, qm, refused, run_ok, status, status_is};
use tokio::io::{AsyncBufReadExt as _, BufReader};

#[tokio::test(flavor = "multi_thread")]
async fn a_guest_is_held_kept_taken_back_copied_and_enlarged_from_another_node() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(2).await;
    let (here, there) = (lab.node(1), lab.node(2));
    create_qcow2(there, "100").await;
    assert_eq!(done(here, &["list"]).await, "");
    done(here, &["start", "100"]).await;
    // What migrations leave set in its QEMU must be in the way of nothing.
    for (from, to) in [(there, here), (here, there)] {
        run_ok(from, "qm", &["migrate", "100", to.name(), "--online", "--with-local-disks"]).await;
    }
    counted(there, "100", 5).await;

    done(here, &["suspend", "100"]).await;
    assert_eq!(status(here, "100").await, "paused");
    let held = counts(there, "100").len();
    done(here, &["resume", "100"]).await;
    counted(there, "100", 3).await;
    assert!(counts(there, "100").len() > held);

    // Its memory comes back with the snapshot: it counts again from where it was.
    let last = || *counts(there, "100").last().expect("it counts");
    let before = last();
    done(here, &["snapshot", "100", "running", "--vmstate", "--description", "as it ran"]).await;
    let after = last();
    counted(there, "100", 8).await;
    done(here, &["resize", "100", "virtio0", "+5M"]).await;
    done(here, &["snapshot", "100", "later"]).await;
    refused(here, &["snapshot", "100", "later"], "SNAPSHOT_EXISTS").await;
    let listed = done(here, &["listsnapshot", "100"]).await;
    assert!(listed.contains("`-> running") && listed.contains("\n `-> later"), "{listed}");
    done(here, &["delsnapshot", "100", "later"]).await;
    done(here, &["rollback", "100", "running"]).await;
    status_is(here, "100", "running").await;
    counted(there, "100", 2).await;
    let first = counts(there, "100")[0];
    assert!((before..after + 3).contains(&first), "resumed at {first}; snapshot taken in {before}..={after}");

    println!("{}", run_ok(here, "qm", &["clone", "100", "101", "--name", "twin"]).await);
    done(here, &["reset", "100"]).await;
    done(here, &["stop", "100"]).await;
    done(here, &["resize", "100", "virtio0", "20M"]).await;
    refused(here, &["snapshot", "999", "x"], "GUEST_UNKNOWN").await;
    let config = done(here, &["config", "101"]).await;
    assert!(
        config.contains("name: twin\n") && config.contains("virtio0: local:101/vm-101-disk-0.qcow2"),
        "{config}"
    );

    // A serial port in place of the file that the others print to.
    done(here, &["set", "101", "--delete", "args", "--serial0", "socket"]).await;
    done(here, &["start", "101"]).await;
    let mut command = tokio::process::Command::from(here.command("qm"));
    command.args(["terminal", "101"]).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut terminal = command.spawn().expect("qm can be run");
    let mut lines = BufReader::new(terminal.stdout.take().expect("piped")).lines();
    let line = tokio::time::timeout(cluster_tests::PATIENCE, async {
        while let Ok(Some(line)) = lines.next_line().await {
            if line.starts_with("C=") {
                return Some(line);
            }
        }
        None
    });
    assert!(line.await.expect("in time").is_some(), "the guest prints");
    done(here, &["stop", "101"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_guests_card_is_plugged_into_the_bridge_of_its_node() {
    if !has_qemu() || !networks::possible() {
        return;
    }
    let lab = Lab::in_networks(&["hp1"], &["10.77.1"]).await;
    let node = lab.node(1);
    lab.form().await;
    let ip = async |arguments: &str| {
        let mut command = tokio::process::Command::from(node.command("/sbin/ip"));
        let output = command.args(arguments.split(' ')).output().await.expect("ip can be run");
        String::from_utf8_lossy(&output.stdout).into_owned()
    };
    guest_tests::create(node, "100", &["--net0", "virtio,bridge=vmbr0"]).await;
    let missing = qm(node, &["start", "100"]).await;
    assert!(missing.err.contains("vmbr0"), "{missing:?}");
    ip("link add vmbr0 type bridge").await;
    done(node, &["start", "100"]).await;
    let plugged = ip("link show master vmbr0").await;
    assert!(plugged.contains("tap100i0") && plugged.contains(",UP"), "{plugged}");
    done(node, &["stop", "100"]).await;
    assert_eq!(ip("link show master vmbr0").await, "");
}
