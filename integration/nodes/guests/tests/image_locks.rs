//! A VM whose image another process has locked, as an NFS server does on behalf of a dead node. `integration/nodes/kernel` has the real
//! server.

use std::process::Stdio;

use cluster_tests::{Lab, cli, wait};
use guest_tests::{counted, create, done, ha, has_qemu, refused, run, status_is};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    process::Command,
};

const STORAGE: &str = "dir: local\n\tpath /var/lib/vz\n\tcontent images\n";

#[tokio::test(flavor = "multi_thread")]
async fn ha_waits_for_a_locked_image_and_a_storage_can_turn_locking_off() {
    if !has_qemu() {
        return;
    }
    let lab = Lab::cluster(1).await;
    let node = lab.node(1);
    create(node, "100", &["--startup", "down=1"]).await;
    let mut holder = Command::new("qemu-io");
    holder.args(["-f", "raw"]).arg(node.root().as_path().join("var/lib/vz/images/100/vm-100-disk-0.raw"));
    let mut holder = holder.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut input = holder.stdin.take().unwrap();
    input.write_all(b"length\n").await.unwrap();
    let mut output = BufReader::new(holder.stdout.take().unwrap()).lines();
    assert!(output.next_line().await.unwrap().unwrap().contains("MiB"), "it has opened the image");

    let why = refused(node, &["start", "100"], "IMAGE_LOCKED").await;
    assert!(why.contains("vm-100-disk-0.raw"), "{why}");

    cli::put(node, "storage.cfg", &format!("{STORAGE}\timage-locking 0\n")).await;
    done(node, &["start", "100"]).await;
    done(node, &["stop", "100"]).await;
    cli::put(node, "storage.cfg", STORAGE).await;

    // One start that counted as failed would end in the state `error`.
    ha(node, &["add", "vm:100", "--max_restart", "0", "--max_relocate", "0"]).await;
    let notes = async |wanted: bool| {
        let status = run(node, "ha-manager", &["status"]).await;
        assert!(!status.out.contains("error"), "{status:?}");
        let waits = status.err.contains("vm:100: waiting: guest 100 cannot start until its disk is released");
        if waits == wanted { Ok(()) } else { Err(format!("{status:?}")) }
    };
    wait::until("the status names the lock", async || notes(true).await).await;

    holder.kill().await.unwrap();
    status_is(node, "100", "running").await;
    counted(node, "100", 3).await;
    wait::until("the status no longer names the lock", async || notes(false).await).await;
}
