//! The time of a linked clone, and the overhead of `qm start`.
//!
//! Both are timed around the `qm` process. The baseline of a start is the VM's own command line, run without Quorate until
//! the guest is resumed. The two alternate, so that other load on the host affects both.

use std::{path::Path, time::Instant};

use anyhow::{Context as _, ensure};
use playground::{Node, Playground, shell};
use serde_json::Value;
use tokio::process::Command;

use crate::{qemu::Qemu, report::median};

/// The template. Its clones get the following VMIDs.
const TEMPLATE: u32 = 9000;
/// A VM as the cloud image tutorials create it, but without a NIC, which would need a bridge.
const OPTIONS: &str = "--memory 256 --kvm 0 --scsihw virtio-scsi-single --scsi0 local:32,format=qcow2";

pub(crate) async fn run(playground: &Playground, rounds: u32) -> anyhow::Result<()> {
    let node = playground.node("hp1")?;
    let directory = playground.dir().join("bench-guests");
    tokio::fs::create_dir_all(&directory).await?;
    qm(node, &format!("create {TEMPLATE} {OPTIONS}")).await?;
    qm(node, &format!("template {TEMPLATE}")).await?;
    let (mut clones, mut starts, mut baselines) = (Vec::new(), Vec::new(), Vec::new());
    for vmid in (TEMPLATE + 1..).take(rounds as usize) {
        let begun = Instant::now();
        qm(node, &format!("clone {TEMPLATE} {vmid} --full 0")).await?;
        clones.push(millis_since(begun));
        baselines.push(start_alone(node, vmid, &directory).await.context("QEMU alone")?);
        let begun = Instant::now();
        qm(node, &format!("start {vmid}")).await?;
        starts.push(millis_since(begun));
        qm(node, &format!("stop {vmid}")).await?;
        qm(node, &format!("destroy {vmid}")).await?;
    }
    qm(node, &format!("destroy {TEMPLATE}")).await?;
    println!("a VM with a disk of 32 GiB, medians of {rounds}");
    let slowest = clones.iter().copied().fold(0.0, f64::max);
    println!("linked clone: {:.0} ms, at most {slowest:.0} ms", median(clones));
    let (ours, alone) = (median(starts), median(baselines));
    println!("qm start: {ours:.0} ms, QEMU alone {alone:.0} ms; {:.0} ms more", ours - alone);
    Ok(())
}

/// Starts and ends a VM's QEMU with its sockets in `directory`, and returns the time of the start in milliseconds.
async fn start_alone(node: &Node, vmid: u32, directory: &Path) -> anyhow::Result<f64> {
    let shown: Value = serde_json::from_str(&qm(node, &format!("-o json showcmd {vmid}")).await?)?;
    let run_dir = node.root().run_dir().join(format!("guests/{vmid}"));
    let words = shown["words"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let mut words = words.map(|word| word.replace(&*run_dir.to_string_lossy(), &directory.to_string_lossy()));
    let mut command = Command::from(node.command(&words.next().context("the command line is empty")?));
    command.args(words);
    let begun = Instant::now();
    let mut qemu = Qemu::spawn(command, directory).await?;
    qemu.execute("cont", Value::Null).await?;
    let millis = millis_since(begun);
    qemu.quit().await;
    Ok(millis)
}

/// Runs `qm`, and returns its standard output.
async fn qm(node: &Node, line: &str) -> anyhow::Result<String> {
    let output = shell::run_program(node, "qm", &line.split(' ').collect::<Vec<_>>(), "").await;
    ensure!(output.code == Some(0), "qm {line}: {}", output.err);
    Ok(output.out)
}

fn millis_since(begun: Instant) -> f64 {
    begun.elapsed().as_secs_f64() * 1000.0
}
