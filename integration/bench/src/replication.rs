//! Synchronous replication: a VM's disk beside an unreplicated one and beside the same QEMU graph built by hand, the first copy
//! beside a migration of that disk, and the comparison after a crash beside reading both disks.
//!
//! An emulated guest would be the bottleneck, so the requests reach each disk's top node through QEMU's own NBD server.

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, symlink},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use playground::{Node, Playground, shell::run_program};
use serde_json::json;
use tokio::{process::Command, time::Instant};

use crate::{
    disks::{execute, write_image},
    idle,
    nbd::{self, Access, Load},
    qemu::{PATIENCE, Qemu},
    report::median,
};

const PLAIN: u32 = 902;
const REPLICATED: u32 = 903;
/// The size of the disks under load.
const DISK_MEBIBYTES: u64 = 64;
/// Outside the range of Quorate's exports.
const PORT: &str = "10809";

/// The rows of the table, with the requests of a round at full scale.
const LOADS: [(&str, Load); 5] = [
    ("read 4 KiB, depth 32", Load { access: Access::Read, bytes: 4096, depth: 32, requests: 10_000 }),
    ("read 1 MiB, depth 4", Load { access: Access::Read, bytes: 1 << 20, depth: 4, requests: 400 }),
    ("write 4 KiB, flushed", Load { access: Access::FlushedWrite, bytes: 4096, depth: 1, requests: 600 }),
    ("write 4 KiB, depth 32", Load { access: Access::Write, bytes: 4096, depth: 32, requests: 4_000 }),
    ("write 1 MiB, depth 4", Load { access: Access::Write, bytes: 1 << 20, depth: 4, requests: 150 }),
];

/// `mebibytes` is the data of the first copy. Below 512, the loads shrink with it.
pub(crate) async fn run(
    playground: &Playground,
    rounds: usize,
    mebibytes: u64,
    second_disk: Option<&Path>,
) -> anyhow::Result<()> {
    let nodes = [playground.node("hp1")?, playground.node("hp2")?];
    let directory = nodes[0].root().as_path().join("bench");
    fs::create_dir_all(&directory)?;
    if let Some(second_disk) = second_disk {
        let (storage, moved) = (storage(nodes[1]), second_disk.join("vz"));
        fs::create_dir_all(moved.join("images"))?;
        if storage.exists() {
            fs::rename(&storage, storage.with_extension("unused"))?;
        }
        symlink(moved, storage)?;
    }
    nodes.iter().try_for_each(|node| fs::create_dir_all(storage(node)))?;
    let are_apart = storage(nodes[0]).metadata()?.dev() != storage(nodes[1]).metadata()?.dev();
    println!("The copies are on {}.\n", if are_apart { "separate file systems" } else { "one file system" });
    // Firmware that only halts.
    fs::write(directory.join("halt"), [0xf4; 1 << 16])?;
    requests(nodes, &directory, rounds, mebibytes.min(512)).await?;
    first_copy(nodes, &directory, rounds, mebibytes).await?;
    Ok(fs::remove_dir_all(directory)?)
}

/// The directory of a node's storage `local`.
fn storage(node: &Node) -> PathBuf {
    node.root().as_path().join("var/lib/vz")
}

fn read_pid(path: &Path) -> anyhow::Result<i32> {
    Ok(fs::read_to_string(path).with_context(|| path.display().to_string())?.trim().parse()?)
}

fn qemu_pid(node: &Node, vmid: u32) -> anyhow::Result<i32> {
    read_pid(&node.root().run_dir().join(format!("guests/{vmid}/pid")))
}

/// The CPU seconds of a QEMU, of its main loop, and of its export.
fn cpu_seconds((qemu, export): (i32, Option<i32>)) -> anyhow::Result<[f64; 3]> {
    let whole = |pid| idle::usage(pid).map(|usage| usage.cpu.as_secs_f64());
    let main = fs::read_to_string(format!("/proc/{qemu}/task/{qemu}/schedstat"))?;
    let nanoseconds: f64 = main.split(' ').next().unwrap_or_default().parse()?;
    Ok([whole(qemu)?, nanoseconds / 1e9, export.map_or(Ok(0.0), whole)?])
}

async fn requests(nodes: [&Node; 2], directory: &Path, rounds: usize, scale: u64) -> anyhow::Result<()> {
    let [primary, replica] = nodes;
    let image = directory.join("full.raw");
    fs::write(&image, vec![7; (DISK_MEBIBYTES << 20) as usize])?;
    for vmid in [PLAIN, REPLICATED] {
        create(primary, vmid, directory, &image).await?;
    }
    execute(primary, &format!("pvesr create-local-job {REPLICATED}-0 {} --mode sync", replica.name()))
        .await?;
    let mut sockets = Vec::new();
    for (vmid, top) in [(PLAIN, "drive-virtio0"), (REPLICATED, "replica-both-virtio0")] {
        execute(primary, &format!("qm start {vmid}")).await?;
        if vmid == REPLICATED {
            execute(primary, &format!("pvesr schedule-now {vmid}-0 --wait")).await?;
        }
        let own = directory.join(vmid.to_string());
        sockets.push(serve(&mut Qemu::connect(&own).await?, &own, top).await?);
    }
    let by_hand = directory.join("by-hand");
    let (mut qemu, mut export) = build_by_hand(nodes, &by_hand, &image).await?;
    sockets.push(serve(&mut qemu, &by_hand, "both").await?);

    let export_file = replica.root().replicas_run_dir().join(format!("{REPLICATED}/export.pid"));
    let processes = [
        (qemu_pid(primary, PLAIN)?, None),
        (qemu_pid(primary, REPLICATED)?, Some(read_pid(&export_file)?)),
        (read_pid(&by_hand.join("pid"))?, export.id().map(u32::cast_signed)),
    ];
    let mut costs = Vec::new();

    println!("| requests per second | unreplicated | by hand | replicated | to unreplicated | to by hand |");
    println!("|---|---:|---:|---:|---:|---:|");
    for (name, load) in LOADS {
        let load = Load { requests: (load.requests * scale).div_ceil(512), ..load };
        let mut rates = [const { Vec::new() }; 3];
        let mut cpu = [[0.0; 3]; 3];
        for round in 0..rounds {
            // None is always the first.
            for index in (0..3).map(|index| (index + round) % 3) {
                let before = cpu_seconds(processes[index])?;
                rates[index].push(nbd::rate(&sockets[index], load)?);
                let after = cpu_seconds(processes[index])?;
                cpu[index] = std::array::from_fn(|part| cpu[index][part] + after[part] - before[part]);
            }
        }
        let [plain, ours, theirs] = rates.map(median);
        let (to_plain, to_theirs) = (ours / plain, ours / theirs);
        println!("| {name} | {plain:.0} | {theirs:.0} | {ours:.0} | {to_plain:.2} | {to_theirs:.2} |");
        if load.access != Access::Read {
            let gibibytes =
                (load.requests * u64::from(load.bytes) * rounds as u64) as f64 / f64::from(1 << 30);
            costs.push((name, cpu.map(|parts| parts.map(|seconds| seconds / gibibytes))));
        }
    }
    println!(
        "\n| CPU seconds per GiB: QEMU (its main loop) + export | unreplicated | by hand | replicated | added, to by hand |"
    );
    println!("|---|---:|---:|---:|---:|");
    for (name, all) in costs {
        let [plain, ours, theirs] =
            all.map(|[qemu, main, export]| format!("{qemu:.2} ({main:.2}) + {export:.2}"));
        let [_, added, added_by_hand] = all.map(|[qemu, _, export]| qemu + export - all[0][0]);
        println!("| {name} | {plain} | {theirs} | {ours} | {:.2} |", added / added_by_hand);
    }
    // A replica that was detached meanwhile would have made the writes cheap.
    execute(primary, &format!("pvesr verify {REPLICATED}-0")).await?;
    qemu.quit().await;
    export.kill().await?;
    for line in
        [PLAIN, REPLICATED].iter().flat_map(|vmid| ["stop", "destroy"].map(|it| format!("qm {it} {vmid}")))
    {
        execute(primary, &line).await?;
    }
    Ok(())
}

/// Creates a VM that does nothing, with a second control socket in its own subdirectory.
async fn create(node: &Node, vmid: u32, directory: &Path, image: &Path) -> anyhow::Result<()> {
    let own = directory.join(vmid.to_string());
    fs::create_dir_all(&own)?;
    let disk = format!("local:0,import-from={},cache=none,aio=threads", image.display());
    execute(node, &format!("qm create {vmid} --memory 16 --vga none --kvm 0 --virtio0 {disk}")).await?;
    let arguments = format!(
        "-bios {}/halt -global virtio-blk-device.share-rw=on -qmp unix:{}/qmp.sock,server=on,wait=off",
        directory.display(),
        own.display()
    );
    let set = run_program(node, "qm", &["set", &vmid.to_string(), "--args", &arguments], "").await;
    ensure!(set.code == Some(0), "cannot configure VM {vmid}: {}", set.err);
    Ok(())
}

/// Starts an export on the second node, and on the first a QEMU with the node `both` over it and a local file.
async fn build_by_hand(
    [primary, replica]: [&Node; 2],
    directory: &Path,
    image: &Path,
) -> anyhow::Result<(Qemu, tokio::process::Child)> {
    fs::create_dir_all(directory)?;
    fs::write(directory.join("keys.psk"), format!("qemu:{}\n", "5a".repeat(32)))?;
    let file = |name: &str| -> anyhow::Result<_> {
        let path = storage(if name == "far" { replica } else { primary }).join(name);
        fs::copy(image, &path)?;
        let file = json!({ "driver": "file", "filename": path, "cache": { "direct": true } });
        Ok(json!({ "driver": "raw", "node-name": name, "file": file }).to_string())
    };
    // The cipher of Quorate's exports.
    let priority = "NORMAL:-CHACHA20-POLY1305";
    let key = |endpoint: &str| {
        json!({ "qom-type": "tls-creds-psk", "id": "key", "endpoint": endpoint, "dir": directory, "priority": priority })
            .to_string()
    };
    let address = json!({ "type": "inet", "host": replica.address().to_string(), "port": PORT });
    let mut export = Command::from(replica.command("qemu-storage-daemon"));
    export.args(["--object", &key("server"), "--blockdev", &file("far")?]);
    export.args(["--nbd-server", &json!({ "addr": address, "tls-creds": "key" }).to_string()]);
    export.args(["--export", "type=nbd,id=far,node-name=far,writable=on"]);
    let export = export.kill_on_drop(true).spawn().context("cannot run qemu-storage-daemon")?;

    let remote = json!({
        "driver": "nbd", "node-name": "far", "export": "far", "tls-creds": "key", "server": address,
        "open-timeout": PATIENCE.as_secs(),
    });
    let both = json!({
        "driver": "quorum", "node-name": "both", "children": ["near", "far"], "vote-threshold": 2, "read-pattern": "fifo",
    });
    let mut command = Command::from(primary.command("qemu-system-x86_64"));
    command.args(["-daemonize", "-nodefaults", "-no-user-config", "-display", "none", "-machine", "none"]);
    command.arg("-pidfile").arg(directory.join("pid"));
    command.args(["-qmp", "unix:qmp.sock,server=on,wait=off", "-object", &key("client")]);
    for node in [file("near")?, remote.to_string(), both.to_string()] {
        command.args(["-blockdev", &node]);
    }
    Ok((Qemu::spawn(command, directory).await?, export))
}

/// Exports a block node, and returns the socket.
async fn serve(qemu: &mut Qemu, directory: &Path, node: &str) -> anyhow::Result<PathBuf> {
    let socket = directory.join("nbd.sock");
    qemu.execute("nbd-server-start", json!({ "addr": { "type": "unix", "data": { "path": socket } } }))
        .await?;
    let export = json!({ "type": "nbd", "id": "bench", "name": "", "node-name": node, "writable": true });
    qemu.execute("block-export-add", export).await?;
    Ok(socket)
}

/// Both copies are encrypted, and end on stable storage.
async fn first_copy(
    mut nodes: [&Node; 2],
    directory: &Path,
    rounds: usize,
    mebibytes: u64,
) -> anyhow::Result<()> {
    let (image, job) = (directory.join("half.raw"), format!("{REPLICATED}-0"));
    write_image(&image, mebibytes)?;
    create(nodes[0], REPLICATED, directory, &image).await?;
    // Two QEMUs cannot share a control socket.
    let firmware = format!("-bios {}/halt", directory.display());
    let set = run_program(nodes[0], "qm", &["set", &REPLICATED.to_string(), "--args", &firmware], "").await;
    ensure!(set.code == Some(0), "cannot configure VM {REPLICATED}: {}", set.err);
    let [mut copies, mut migrations, mut comparisons, mut reads] = [const { Vec::new() }; 4];
    for _ in 0..rounds {
        let [source, target] = nodes;
        let name = target.name();
        execute(source, &format!("pvesr create-local-job {job} {name} --mode sync --disable 1")).await?;
        execute(source, &format!("qm start {REPLICATED}")).await?;
        let enabled = execute(source, &format!("pvesr enable {job}")).await?;
        copies.push(enabled + wait_for_resync(source, &job).await?);
        execute(source, &format!("pvesr verify {job}")).await?;
        comparisons.push(compare_after_crash(source, &job).await?);
        let (ours, theirs) = tokio::try_join!(read_disk(source), read_disk(target))?;
        reads.push(ours.max(theirs));
        execute(source, &format!("pvesr delete {job}")).await?;
        let deadline = Instant::now() + PATIENCE;
        while run_program(source, "pvesr", &["list"], "").await.out.contains(&job) {
            ensure!(Instant::now() < deadline, "the job {job} does not end");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        migrations.push(
            execute(source, &format!("qm migrate {REPLICATED} {name} --online --with-local-disks")).await?,
        );
        execute(target, &format!("qm stop {REPLICATED}")).await?;
        nodes.reverse();
    }
    execute(nodes[0], &format!("qm destroy {REPLICATED}")).await?;
    let megabytes = (mebibytes << 20) as f64 / 1e6;
    let [ours, theirs] = [copies, migrations].map(|seconds| megabytes / median(seconds));
    println!(
        "\nfirst copy: {ours:.0} MB/s; migration with the disk: {theirs:.0} MB/s; ratio {:.2}",
        ours / theirs
    );
    let [ours, theirs] = [comparisons, reads].map(|seconds| megabytes / median(seconds));
    println!("comparison: {ours:.0} MB/s; reading both disks: {theirs:.0} MB/s; ratio {:.2}", ours / theirs);
    Ok(())
}

/// Kills the VM, starts it again, and returns the seconds from the beginning of the resync until the replica is current.
async fn compare_after_crash(node: &Node, job: &str) -> anyhow::Result<f64> {
    execute(node, &format!("pvesr disable {job}")).await?;
    execute(node, &format!("kill -KILL {}", qemu_pid(node, REPLICATED)?)).await?;
    execute(node, &format!("qm wait {REPLICATED}")).await?;
    execute(node, &format!("qm start {REPLICATED}")).await?;
    let enabled = execute(node, &format!("pvesr enable {job}")).await?;
    Ok(enabled + wait_for_resync(node, job).await?)
}

/// Returns the seconds until the replica is current. [`execute`] would first flush the file systems, and not count that time.
async fn wait_for_resync(node: &Node, job: &str) -> anyhow::Result<f64> {
    let began = Instant::now();
    let waited = run_program(node, "pvesr", &["schedule-now", job, "--wait"], "").await;
    ensure!(waited.code == Some(0), "the job {job} has failed: {}", waited.err);
    Ok(began.elapsed().as_secs_f64())
}

/// The seconds in which a node reads the data of its copy, past the cache and with as many requests in flight as a comparison.
async fn read_disk(node: &Node) -> anyhow::Result<f64> {
    let mut files = fs::read_dir(storage(node).join(format!("images/{REPLICATED}")))?.flatten();
    let disk = files.find(|file| file.path().extension().is_some_and(|it| it == "raw")).context("no disk")?;
    let (bytes, path) = (disk.metadata()?.len(), disk.path());
    let target = format!("--target-image-opts driver=null-co,size={bytes}");
    execute(node, &format!("qemu-img convert -U -n -W -m 8 -T none -f raw {} {target}", path.display())).await
}
