//! Random sequences of operations, compared with a model: see `disk_model/README.md`.

use guest_tests::{containers::has_lxc, has_qemu};
use tokio::process::Command;

use super::Fixture;

async fn run_model(options: &str) {
    let fixture = Fixture::new(2).await;
    let mut python = Command::from(fixture.lab.node(1).command("python3"));
    python.args(["-B", "-m", "disk_model", "--storage", "nas", "--dir"]).arg(fixture.lab.playground().dir());
    python.args(options.split(' ')).current_dir(env!("CARGO_MANIFEST_DIR")).kill_on_drop(true);
    let output = python.output().await.unwrap();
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
        }
    }
}
