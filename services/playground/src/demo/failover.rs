//! Step 8: the VM's node loses power, and HA restarts the VM from the replica of its local disk.

use std::{
    future::ready,
    time::{Duration, Instant},
};

use super::{
    DemoError,
    guest::{VMID, counts},
    steps::Step,
};
use crate::{
    Node, Playground,
    counter::printed,
    process::{Process, wait_until},
    shell::run_program,
};

/// Timeout of each wait for HA. A recovery takes about 15 s; the rest is for a loaded host.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Pause between two runs of `ha-manager status`.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Kills `victim`, which runs the VM, and starts it again after the recovery.
pub(super) async fn run(playground: &Playground, victim: &Node) -> Result<(), DemoError> {
    let step = Step::begin(
        8,
        "the VM's node loses power: HA restarts the VM from its replica, without shared storage",
    );
    protect(&step, victim).await?;

    let nodes = playground.nodes();
    let before: Vec<String> = nodes.iter().map(|node| printed(node, VMID)).collect();
    println!("\nkilling {}: SIGKILL to its daemons and to the VM", victim.name());
    let killed = Instant::now();
    victim.kill(None).await?;
    println!("the other nodes wait until its lease has expired, so that the VM cannot run twice");
    // The VM has left output on the node from which it was migrated.
    let recovered = || {
        let mut nodes = nodes.iter().zip(&before);
        nodes.find(|(node, before)| runs_vm(node) && printed(node, VMID) != **before).map(|(node, _)| node)
    };
    let waited = wait_until("the VM to boot on another node", TIMEOUT, || ready(recovered().is_some())).await;
    waited.map_err(|error| step.broken(error))?;
    let target = recovered().ok_or_else(|| step.broken("the recovered VM has exited"))?;
    let elapsed = killed.elapsed().as_secs_f32();
    counts(&step, target, "").await?;
    println!("VM {VMID} booted on {} {elapsed:.1} s after the kill, and is counting again", target.name());

    println!("\nstarting {}", victim.name());
    victim.start().await?;
    step.quorate_with(victim, &[1, 2, 3]).await?;
    protected_on(&step, target).await?;
    let hosts: Vec<&str> = nodes.iter().filter(|node| runs_vm(node)).map(Node::name).collect();
    step.holds(hosts == [target.name()], || format!("VM {VMID} runs on {hosts:?}"))?;
    let returned = victim.name();
    println!(
        "\n{returned} has rejoined and now has the replica, and VM {VMID} runs only on {}",
        target.name()
    );
    Ok(())
}

/// Adds the running VM to HA, which gives its disk a replica.
async fn protect(step: &Step, node: &Node) -> Result<(), DemoError> {
    println!("\nthe VM's disk is on the storage 'local' of {}, which no other node sees", node.name());
    step.command(node, "ha-manager", &["add", &format!("vm:{VMID}")]).await?;
    protected_on(step, node).await
}

/// Waits until HA reports the VM as started on `node` and as protected, and all nodes as alive. Shows that status and the job's.
async fn protected_on(step: &Step, node: &Node) -> Result<(), DemoError> {
    let verdict = format!("protection vm:{VMID} (protected)");
    let expected = format!("service vm:{VMID} ({}, started)", node.name());
    let is_reported = async || {
        tokio::time::sleep(POLL_INTERVAL).await;
        let status = run_program(node, "ha-manager", &["status", "--verbose"], "").await.out;
        let mut nodes = status.lines().filter(|line| line.starts_with("lrm "));
        status.contains(&expected)
            && status.contains(&verdict)
            && nodes.all(|line| line.contains("(active") || line.contains("(idle"))
    };
    let waited =
        wait_until(&format!("'{expected}' and '{verdict}', with all nodes alive"), TIMEOUT, is_reported)
            .await;
    step.command(node, "ha-manager", &["status"]).await?;
    step.command(node, "pvesr", &["status"]).await?;
    waited.map_err(|error| step.broken(error))
}

fn runs_vm(node: &Node) -> bool {
    Process::of_guest(node.root().as_path(), &node.root().run_dir().join(format!("guests/{VMID}/pid")))
        .is_some()
}
