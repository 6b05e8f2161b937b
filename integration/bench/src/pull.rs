//! A running VM is pulled from a second cluster: its first copy beside `ssh` piping the same data, and its downtime beside an
//! offline copy by that pipe. Each copy ends on stable storage.

use std::{
    fs::{self, File},
    io::Read as _,
    os::unix::fs::{FileExt as _, PermissionsExt as _},
    path::Path,
    time::Instant,
};

use anyhow::{Context as _, ensure};
use playground::{Node, Playground, shell::run_program};
use test_support::sshd::{LOGIN, SERVER, Sshd};

use crate::{disks::execute, report::median};

const DISK: &str = "var/lib/vz/images/902/vm-902-disk-0.raw";
/// The disk's size in GiB. All but its data is a hole.
const SIZE: u64 = 64;
const LIMIT: &str = "tc qdisc add dev eth0 root tbf rate 1gbit burst 1mb latency 20ms";

/// Pulls from hp2 to hp1, which are in no common cluster.
pub(crate) async fn run(playground: &Playground, rounds: usize, mebibytes: u64) -> anyhow::Result<()> {
    let (here, source) = (playground.node("hp1")?, playground.node("hp2")?);
    let directory = source.root().as_path().join("sshd");
    // Only the mount namespace of the node's daemons has its /etc/pve.
    let (mut server, configd) = (source.command("nsenter"), source.pid("configd").context("hp2 is down")?);
    server.args(["--mount", "--target", &configd.to_string(), SERVER]);
    let sshd = Sshd::start(server, source.address(), &directory).await;
    execute(source, &format!("qm create 902 --memory 16 --kvm 0 --scsi0 local:{SIZE}")).await?;
    let disk = source.root().as_path().join(DISK);
    let (file, mut data) = (File::options().write(true).open(&disk)?, vec![0; 1 << 20]);
    File::open("/dev/urandom")?.read_exact(&mut data)?;
    (0..mebibytes).try_for_each(|number| file.write_all_at(&data, number << 20))?;
    // The VM has no system to shut down, so it stops at once.
    stand_in(&directory, "qm", r#"[ "$1" != shutdown ] || exec qm stop 902"#)?;
    // A pull describes the VM once more between the first copy and the shutdown. Then every hundredth MiB gets new data.
    let change = format!(
        "for at in $(seq 0 100 {}); do\n\
         dd if=/dev/urandom of={} bs=1M count=1 seek=$at iflag=fullblock conv=notrunc status=none\ndone",
        mebibytes.saturating_sub(1),
        disk.display()
    );
    stand_in(&directory, "pvesm", &change)?;
    execute(source, "qm start 902").await?;
    println!("| link | `ssh`, MB/s | first copy, MB/s | ratio | offline copy, s | downtime, s | ratio |");
    println!("|---|---:|---:|---:|---:|---:|---:|");
    let mut all_steps = Vec::new();
    for link in ["unlimited", "1 Gbit/s"] {
        if link != "unlimited" {
            execute(source, LIMIT).await?;
        }
        let mut figures = [const { Vec::new() }; 4];
        for _ in 0..rounds {
            let peer = offline(here, source, &sshd, mebibytes).await?;
            let (own, steps) = pull(here, &sshd, mebibytes.div_ceil(100)).await?;
            all_steps.push(format!("- {link}: {steps}"));
            let measured = [peer, own];
            figures.iter_mut().zip(measured.concat()).for_each(|(all, one)| all.push(one));
        }
        let [pipe, offline, first, downtime] = figures.map(median);
        let [theirs, ours] = [pipe, first].map(|seconds| (mebibytes << 20) as f64 / 1e6 / seconds);
        let (speed, share) = (ours / theirs, downtime / offline);
        println!(
            "| {link} | {theirs:.0} | {ours:.0} | {speed:.2} | {offline:.2} | {downtime:.2} | {share:.2} |"
        );
    }
    println!("\nThe steps of each downtime:\n\n{}", all_steps.join("\n"));
    Ok(())
}

/// Puts a script in front of a command of the source.
fn stand_in(directory: &Path, program: &str, script: &str) -> anyhow::Result<()> {
    let path = directory.join("bin").join(program);
    fs::write(&path, format!("#!/bin/sh -e\nPATH=${{PATH#*:}}\n{script}\nexec {program} \"$@\"\n"))?;
    Ok(fs::set_permissions(path, fs::Permissions::from_mode(0o755))?)
}

/// The seconds of the pipe, and those from the VM's stop until its start.
async fn offline(here: &Node, source: &Node, sshd: &Sshd, mebibytes: u64) -> anyhow::Result<[f64; 2]> {
    let (disk, copy) = (source.root().as_path().join(DISK), here.root().as_path().join("copy"));
    let pipe = format!(
        "ssh -F {} -c aes128-gcm@openssh.com {LOGIN} dd if={} bs=1M count={mebibytes} status=none >{2} && sync {2}",
        sshd.config(),
        disk.display(),
        copy.display()
    );
    let (stop, began) = (execute(source, "qm stop 902").await?, Instant::now());
    let piped = run_program(here, "sh", &["-c", &pipe], "").await;
    let seconds = began.elapsed().as_secs_f64();
    ensure!(piped.code == Some(0), "{pipe}: {}", piped.err);
    fs::remove_file(copy)?;
    Ok([seconds, stop + seconds + execute(source, "qm start 902").await?])
}

/// The seconds of the first copy and of the downtime, and the steps of the downtime. The VM ends on the source.
async fn pull(here: &Node, sshd: &Sshd, changed_mebibytes: u64) -> anyhow::Result<([f64; 2], String)> {
    let line = format!("pull {LOGIN} 902 --ssh-config {}", sshd.config());
    execute(here, "true").await?;
    let pulled = run_program(here, "pvecm", &Vec::from_iter(line.split(' ')), "").await;
    let number = |marker: &str, from_end: usize| {
        let word = pulled.out.lines().find(|line| line.contains(marker))?.rsplit(' ').nth(from_end)?;
        word.parse::<f64>().ok()
    };
    let figures = number("copied the disks", 1).zip(number("(downtime", 1));
    let (first, downtime_ms) =
        figures.with_context(|| format!("pvecm {line}: {}{}", pulled.out, pulled.err))?;
    let difference = format!("copied the difference: {changed_mebibytes} MiB");
    ensure!(pulled.out.contains(&difference), "expected '{difference}' in: {}", pulled.out);
    let steps = pulled.out.lines().find_map(|line| line.split_once("steps of the downtime: "));
    let (_, steps) =
        steps.with_context(|| format!("expected the steps of the downtime in: {}", pulled.out))?;
    for line in ["qm stop 902", &format!("pvecm {line} --undo"), "qm unlock 902", "qm destroy 902"] {
        execute(here, line).await?;
    }
    Ok(([first, downtime_ms / 1000.0], steps.to_owned()))
}
