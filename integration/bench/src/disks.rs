//! A disk is copied between two storages: by `qm disk move`, and by `qemu-img convert` between the same files, in turns. Both
//! end with the copy on stable storage.

use std::{
    fs::{self, File},
    io::Read as _,
    os::unix::fs::FileExt as _,
    path::Path,
    time::Instant,
};

use anyhow::ensure;
use playground::{Node, Playground, shell::run_program};

use crate::report::median;

const VMID: u32 = 901;
const STORAGES: &str =
    "dir: local\n\tpath /var/lib/vz\n\tcontent images\n\ndir: other\n\tpath /other\n\tcontent images\n";
/// The source's format, and the copy's.
const CONVERSIONS: [(&str, &str); 3] = [("raw", "raw"), ("raw", "qcow2"), ("qcow2", "raw")];

/// Measures a disk of twice `mebibytes`, of which every other MiB holds data.
pub(crate) async fn run(playground: &Playground, rounds: usize, mebibytes: u64) -> anyhow::Result<()> {
    let node = playground.node("hp1")?;
    let stored = run_program(node, "pvecm", &["cfg", "put", "storage.cfg"], STORAGES).await;
    ensure!(stored.code == Some(0), "cannot write storage.cfg: {}", stored.err);
    let image = node.root().as_path().join("bench.raw");
    write_image(&image, mebibytes)?;
    let megabytes = (mebibytes << 20) as f64 / 1e6;
    println!("| copy | `qemu-img convert`, MB/s | `qm disk move`, MB/s | ratio |\n|---|---:|---:|---:|");
    for (from, to) in CONVERSIONS {
        execute(
            node,
            &format!("qm create {VMID} --scsi0 local:0,import-from={},format={from}", image.display()),
        )
        .await?;
        let (mut theirs, mut ours) = (Vec::new(), Vec::new());
        for _ in 0..rounds {
            let (peer, own) = round(node, from, to).await?;
            theirs.push(megabytes / peer);
            ours.push(megabytes / own);
        }
        execute(node, &format!("qm destroy {VMID}")).await?;
        let (theirs, ours) = (median(theirs), median(ours));
        println!("| {from} to {to} | {theirs:.0} | {ours:.0} | {:.2} |", ours / theirs);
    }
    Ok(fs::remove_file(image)?)
}

/// The seconds that `qemu-img` takes, and those that Quorate takes. The VM ends with the disk that it had.
async fn round(node: &Node, from: &str, to: &str) -> anyhow::Result<(f64, f64)> {
    let name = |format: &str| format!("{VMID}/vm-{VMID}-disk-0.{format}");
    let root = node.root().as_path();
    let (source, copy) = (root.join("var/lib/vz/images").join(name(from)), root.join("other/copy"));
    fs::create_dir_all(root.join("other"))?;
    // Its default cache mode never flushes.
    let convert =
        format!("qemu-img convert -t writeback -f {from} -O {to} {} {}", source.display(), copy.display());
    let peer = execute(node, &convert).await?;
    fs::remove_file(copy)?;
    let own = execute(node, &format!("qm disk move {VMID} scsi0 other --format {to}")).await?;
    execute(node, &format!("qm set {VMID} --scsi0 local:{}", name(from))).await?;
    let config = run_program(node, "qm", &["config", &VMID.to_string()], "").await.out;
    for (key, _) in
        config.lines().filter_map(|line| line.split_once(':')).filter(|(key, _)| key.starts_with("unused"))
    {
        execute(node, &format!("qm set {VMID} --delete {key}")).await?;
    }
    execute(node, &format!("pvesm free other:{}", name(to))).await?;
    Ok((peer, own))
}

/// Runs a command line without quoting, once earlier writes and deletions are on disk, and returns its duration in seconds.
pub(crate) async fn execute(node: &Node, line: &str) -> anyhow::Result<f64> {
    run_program(node, "sync", &[], "").await;
    let (words, began) = (line.split(' ').collect::<Vec<_>>(), Instant::now());
    let ran = run_program(node, words[0], &words[1..], "").await;
    ensure!(ran.code == Some(0), "{line}: {}", ran.err);
    Ok(began.elapsed().as_secs_f64())
}

/// Writes an image of twice `mebibytes`, of which every other MiB holds data.
pub(crate) fn write_image(path: &Path, mebibytes: u64) -> anyhow::Result<()> {
    let (file, mut data) = (File::create(path)?, vec![0; 1 << 20]);
    File::open("/dev/urandom")?.read_exact(&mut data)?;
    file.set_len(mebibytes << 21)?;
    Ok((0..mebibytes).try_for_each(|number| file.write_all_at(&data, number << 21))?)
}
