//! Step 8: the VM's node loses power, and HA restarts the VM on another node.

use std::{
    fs,
    future::ready,
    os::unix::fs::symlink,
    time::{Duration, Instant},
};

use super::{
    DemoError,
    guest::{VMID, counts},
    steps::Step,
};
use crate::{
    Error, Node, Playground,
    counter::printed,
    process::{Process, wait_until},
    shell::run_program,
};

/// Timeout of each wait for HA. A recovery takes about 15 s; the rest is for a loaded host.
const TIMEOUT: Duration = Duration::from_secs(90);
/// Pause between two runs of `ha-manager status`.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The shared storage's directory, below each node's root.
const SHARED: &str = "shared";

/// Kills `victim`, which runs the VM, and starts it again after the recovery.
pub(super) async fn run(playground: &Playground, victim: &Node) -> Result<(), DemoError> {
    let step = Step::begin(8, "the VM's node loses power: HA restarts the VM on another node");
    protect(&step, playground, victim).await?;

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
    started_on(&step, target).await?;
    let hosts: Vec<&str> = nodes.iter().filter(|node| runs_vm(node)).map(Node::name).collect();
    step.holds(hosts == [target.name()], || format!("VM {VMID} runs on {hosts:?}"))?;
    println!("\n{} has rejoined, and VM {VMID} runs only on {}", victim.name(), target.name());
    Ok(())
}

/// Moves the running VM's disk to shared storage, and adds the VM to HA.
async fn protect(step: &Step, playground: &Playground, node: &Node) -> Result<(), DemoError> {
    println!("\none directory that all nodes see as /{SHARED} stands in for an NFS export");
    // Below a node's root, so that `playground down` deletes it.
    let directory = node.root().as_path().join(SHARED);
    fs::create_dir(&directory).map_err(Error::file("create", &directory))?;
    for other in playground.nodes().iter().filter(|other| other.name() != node.name()) {
        let link = other.root().as_path().join(SHARED);
        symlink(&directory, &link).map_err(Error::file("create", &link))?;
    }
    let path = format!("/{SHARED}");
    let add = ["add", "dir", SHARED, "--path", &path, "--shared", "1", "--content", "images"];
    step.command(node, "pvesm", &add).await?;
    step.command(node, "qm", &["disk", "move", VMID, "virtio0", SHARED, "--delete", "1"]).await?;
    let resource = format!("vm:{VMID}");
    step.command(node, "ha-manager", &["add", &resource]).await?;
    // HA recovers only the guests that a node's lease covers.
    let lease = node.root().run_dir().join("ha-lease");
    let is_covered = || ready(fs::read_to_string(&lease).is_ok_and(|lease| lease.contains(&resource)));
    wait_until("the lease to cover the VM", TIMEOUT, is_covered).await.map_err(|error| step.broken(error))?;
    started_on(step, node).await
}

/// Waits until HA reports the VM as started on `node` and all nodes as alive, and shows that status.
async fn started_on(step: &Step, node: &Node) -> Result<(), DemoError> {
    let expected = format!("service vm:{VMID} ({}, started)", node.name());
    let is_reported = async || {
        tokio::time::sleep(POLL_INTERVAL).await;
        let status = run_program(node, "ha-manager", &["status"], "").await.out;
        let mut nodes = status.lines().filter(|line| line.starts_with("lrm "));
        status.contains(&expected) && nodes.all(|line| line.contains("(active") || line.contains("(idle"))
    };
    let waited = wait_until(&format!("'{expected}' with all nodes alive"), TIMEOUT, is_reported).await;
    step.command(node, "ha-manager", &["status"]).await?;
    waited.map_err(|error| step.broken(error))
}

fn runs_vm(node: &Node) -> bool {
    Process::of_guest(node.root().as_path(), &node.root().run_dir().join(format!("guests/{VMID}/pid")))
        .is_some()
}
