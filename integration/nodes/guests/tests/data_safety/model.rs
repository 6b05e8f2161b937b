//! Random sequences of operations, compared with a model: see `disk_model/README.md`.

use std::net::Ipv4Addr;

use ceph_fixture::Ceph;
use cluster_tests::{Lab, cli};
use guest_tests::{containers::has_lxc, has_qemu};
use tokio::process::Command;

use super::{Fixture, SmallDisk};

fn model(lab: &Lab, storage: &str, options: &str) -> Command {
    let mut python = Command::from(lab.node(1).command("python3"));
    python.args(["-B", "-m", "disk_model", "--storage", storage, "--dir"]).arg(lab.playground().dir());
    python.args(options.split_whitespace()).current_dir(env!("CARGO_MANIFEST_DIR")).kill_on_drop(true);
    python
}

async fn run_model(options: &str) {
    // A synchronous job needs a third vote.
    let fixture = Fixture::new(if options.contains("--replicated") { 3 } else { 2 }).await;
    let mut disks = Vec::new();
    if options.contains("--full") {
        let local = fixture.lab.all().into_iter().map(|node| node.root().as_path().join("var/lib/vz"));
        for directory in local.chain([fixture.path("nas")]) {
            std::fs::create_dir_all(&directory).unwrap();
            disks.push(SmallDisk::mount(directory));
        }
    }
    let output = model(&fixture.lab, "nas", options).output().await.unwrap();
    println!("{}", String::from_utf8_lossy(&output.stdout));
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_short_random_sequence_loses_no_data() {
    if has_qemu() {
        run_model("--seed 40 --steps 40 --repeatable --require snapshot rollback clone move backup restore")
            .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes over an hour"]
async fn long_random_sequences_with_containers_and_crashes_lose_no_data() {
    if !has_qemu() || !has_lxc() {
        return;
    }
    match std::env::var("QUORATE_MODEL") {
        Ok(options) => run_model(&format!("--containers {options}")).await,
        Err(_) => {
            for seed in 1..=10 {
                run_model(&format!("--containers --seed {seed} --steps 500")).await;
            }
            run_model("--containers --full 0.4 --steps 300").await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn long_no_data_is_lost_on_replicas() {
    if has_qemu() {
        let options = std::env::var("QUORATE_MODEL").unwrap_or_default();
        run_model(&format!("--replicated --require replica migrate {options}")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes minutes"]
async fn long_no_data_is_lost_on_librbd() {
    let Some(ceph) = has_qemu().then(|| Ceph::start(Ipv4Addr::LOCALHOST)).flatten() else { return };
    let lab = Lab::cluster(2).await;
    let local = "dir: local\n\tpath /var/lib/vz\n\tcontent images,backup\n\n";
    cli::put(lab.node(1), "priv/ceph/s.keyring", &ceph.keyring()).await;
    cli::put(lab.node(1), "storage.cfg", &format!("{local}{}", ceph.section("s"))).await;
    let options = std::env::var("QUORATE_MODEL").unwrap_or_default();

    // It inherits the output, so that a run that is cut off shows its last step.
    let status = model(&lab, "s", &options).status().await.unwrap();

    assert!(status.success(), "the model has failed: {status}");
    assert_eq!(ceph.rbd(&["ls"]), "", "every guest was destroyed");
}
