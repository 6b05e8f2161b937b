//! A disk of real files is backed up and restored: by the backup worker through `qemu-nbd`, and by restic with its defaults,
//! in turns. Both end with their data on stable storage. Creating a storage or a repository of restic is not measured.
//!
//! The worker's backups are a day apart, so an increment also reads its share of the clean chunks and of the packs.
//! `nodes.rs` repeats the work with the commands, and `large.rs` has the memory for a large disk and the long listing.

mod large;
mod nodes;

use std::{
    fs::{self, File},
    io::{self, Read as _},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::Stdio,
    time::{Duration, Instant},
};

use anyhow::{Context as _, ensure};
use playground::Playground;
use quorate_backup::{
    CHUNK_MIN, Place, Secret, Target, Worker,
    operation::{Changes, Connect, DiskSource, DiskTarget, Export, Restore, Save, Saved},
};
use tokio::{
    process::{Child, Command},
    time::{sleep, timeout},
};

use crate::report::median;

const ROWS: [&str; 4] = ["first backup", "1 % changed", "1 % changed, without a bitmap", "restore"];
const PASSWORD: &str = "benchmark";
/// The seconds between two backups, which determine the share of clean chunks that is read again.
const DAY: i64 = 24 * 3600;
/// The size of each write to a changed chunk.
const WRITE_BYTES: u64 = 64 << 10;

#[derive(Debug, clap::Args)]
pub(crate) struct Load {
    /// How often each is measured.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Data on the disk, in MiB. It has as many holes.
    #[arg(long, default_value_t = 2048, value_parser = clap::value_parser!(u64).range(1..))]
    data: u64,
    /// The directory whose files are the data.
    #[arg(long, default_value = "/usr")]
    files: PathBuf,
    /// The restic to compare with.
    #[arg(long, default_value = "restic")]
    restic: PathBuf,
    /// Backups in the listing, of which each guest has 20.
    #[arg(long, default_value_t = 5000)]
    backups: i64,
    /// The size of the disk with which the worker's memory is measured, in GiB.
    #[arg(long, default_value_t = 1024)]
    large: u64,
}

struct Bench<'a> {
    load: &'a Load,
    directory: &'a Path,
    worker: Worker,
    target: Target,
}

pub(crate) async fn run(playground: &Playground, load: &Load) -> anyhow::Result<()> {
    let directory = &playground.dir().join("backup");
    fs::create_dir(directory).with_context(|| format!("cannot create {}", directory.display()))?;
    let (place, cache) = (Place::Directory(directory.join("ours")), directory.join("cache"));
    let target = Target { place, password: Secret(PASSWORD.into()), login: None, proxy: None, cache };
    let worker = Worker::at(playground::bin_dir()?.join("quorate-daemons"));
    let result = Bench { load, directory, worker, target }.report(playground).await;
    fs::remove_dir_all(directory)?;
    result
}

impl Bench<'_> {
    async fn report(&self, playground: &Playground) -> anyhow::Result<()> {
        println!("{}", self.restic(&["version"]).await?.trim());
        self.write_image()?;
        let (mut rounds, mut size) = (Vec::new(), 0.0);
        for round in 0..self.load.rounds {
            let (rows, ratio) = self.round(round.into()).await?;
            rounds.push(rows);
            size = ratio;
        }
        println!("| work | restic, s | Quorate, s | ratio | ratio of CPU time |\n|---|---:|---:|---:|---:|");
        let figure = |row: usize, who: usize, which: usize| {
            median(rounds.iter().map(|rows| rows[row][who][which]).collect())
        };
        for (row, name) in ROWS.iter().enumerate() {
            let (theirs, ours) = (figure(row, 0, 0), figure(row, 1, 0));
            let cpu = figure(row, 0, 1) / figure(row, 1, 1).max(0.01);
            println!("| {name} | {theirs:.2} | {ours:.2} | {:.1} | {cpu:.1} |", theirs / ours);
        }
        for (name, row, ours) in self.commands(playground).await? {
            let theirs = figure(row, 0, 0);
            println!("| {name} | {theirs:.2} | {ours:.2} | {:.1} | |", theirs / ours);
        }
        println!("The first backup has {size:.2} times the size of restic's.");
        self.memory().await?;
        self.listing().await
    }

    fn write_image(&self) -> anyhow::Result<()> {
        let mut tar = std::process::Command::new("tar");
        tar.args(["--sort=name", "-cf", "-", "-C"]).arg(&self.load.files).arg(".");
        let mut tar = tar.stdout(Stdio::piped()).stderr(Stdio::null()).spawn()?;
        let (mut image, bytes) = (File::create(self.directory.join("disk.raw"))?, self.load.data << 20);
        let copied = io::copy(&mut tar.stdout.take().context("it is piped")?.take(bytes), &mut image)?;
        tar.wait()?;
        ensure!(
            copied == bytes,
            "{} has only {} MiB; lower --data or change --files",
            self.load.files.display(),
            copied >> 20
        );
        image.set_len(2 * bytes)?;
        Ok(image.sync_all()?)
    }

    /// For each row, restic's and our elapsed time and CPU time; and the ratio of the first backups' sizes.
    async fn round(&self, round: u64) -> anyhow::Result<(Vec<[[f64; 2]; 2]>, f64)> {
        self.worker.run(&self.target, Connect { create: true }, drop).await?;
        self.restic(&["init"]).await?;
        let (mut rows, mut size, mut last) = (Vec::new(), 0.0, None);
        for step in 0..3 {
            let ranges = if step == 0 { Vec::new() } else { self.change(round * 3 + step)? };
            let changes = if step == 1 {
                Changes::Ranges { since: "0".into(), ranges }
            } else {
                Changes::Unknown(String::new())
            };
            let (theirs, _) = timed(self.restic(&["backup", "disk.raw"])).await?;
            let (ours, (saved, _)) = timed(self.save(step.cast_signed(), changes)).await?;
            ensure!(
                saved.disks[0].full_read.is_none() == (step == 1),
                "unexpected way of reading: {saved:?}"
            );
            if step == 0 {
                size = saved.stored_bytes as f64 / bytes_below(&self.directory.join("theirs"))? as f64;
            }
            rows.push([theirs, ours]);
            last = Some(saved.backup);
        }
        let (backup, restored) = (last.context("there are three steps")?, self.directory.join("restored"));
        let (theirs, ()) = timed(async {
            self.restic(&["restore", "latest", "--sparse", "--target", "restored"]).await?;
            Ok(File::open(restored.join("disk.raw"))?.sync_all()?)
        })
        .await?;
        fs::remove_file(restored.join("disk.raw"))?;
        File::create(restored.join("disk.raw"))?.set_len(backup.bytes)?;
        let (ours, ()) = timed(async {
            let (mut server, export) = self.export("restored/disk.raw").await?;
            let disks = vec![DiskTarget { name: "scsi0".into(), export, is_zeroed: true }];
            self.worker
                .run(&self.target, Restore { backup: backup.reference, disks, rate: None }, drop)
                .await?;
            Ok(server.wait().await.map(drop)?)
        })
        .await?;
        rows.push([theirs, ours]);
        let same =
            Command::new("cmp").args(["disk.raw", "restored/disk.raw"]).current_dir(self.directory).status();
        ensure!(same.await?.success(), "the restored disk differs");
        for name in ["restored", "ours", "theirs"] {
            fs::remove_dir_all(self.directory.join(name))?;
        }
        Ok((rows, size))
    }

    /// The start of every hundredth chunk.
    fn changed_offsets(&self, shift: u64) -> Vec<u64> {
        (shift % 100 * u64::from(CHUNK_MIN)..self.load.data << 21).step_by(100 * CHUNK_MIN as usize).collect()
    }

    /// Overwrites a part of every hundredth chunk with data from elsewhere.
    fn change(&self, shift: u64) -> io::Result<Vec<(u64, u64)>> {
        let image = File::options().read(true).write(true).open(self.directory.join("disk.raw"))?;
        let (data, mut buffer, mut ranges) =
            (self.load.data << 20, vec![0; WRITE_BYTES as usize], Vec::new());
        for offset in self.changed_offsets(shift) {
            image.read_exact_at(&mut buffer, (offset * 7 + 12_345) % (data - WRITE_BYTES))?;
            image.write_all_at(&buffer, offset)?;
            ranges.push((offset, WRITE_BYTES));
        }
        image.sync_all().map(|()| ranges)
    }

    /// Returns the worker's result, and its peak memory in KiB.
    async fn save(&self, step: i64, changes: Changes) -> anyhow::Result<(Saved, u64)> {
        let (mut server, export) = self.export("disk.raw").await?;
        let (bytes, token) = (self.directory.join("disk.raw").metadata()?.len(), Some(step.to_string()));
        let disks = vec![DiskSource {
            name: "scsi0".into(),
            volume: "disk.raw".into(),
            bytes,
            export,
            token,
            changes,
        }];
        let save = Save { repository: "vm-100".into(), time: step * DAY, disks, ..Save::default() };
        let (worker, mut peak) = (self.worker.start(&self.target, save).await?, 0);
        let pid = worker.id().context("the worker has ended")?;
        let mut finished = Box::pin(worker.finish(drop));
        let saved = loop {
            peak = peak.max(large::peak_memory(pid).unwrap_or(0));
            if let Ok(result) = timeout(Duration::from_millis(10), &mut finished).await {
                break result?;
            }
        };
        server.wait().await?;
        Ok((saved, peak))
    }

    /// Starts a server for one connection.
    async fn export(&self, image: &str) -> anyhow::Result<(Child, Export)> {
        let (socket, ready) = (self.directory.join("nbd.sock"), self.directory.join("nbd.pid"));
        let _ = fs::remove_file(&ready);
        let mut command = Command::new("qemu-nbd");
        command.args(["--format=raw", "--pid-file"]).arg(&ready).arg("--socket").arg(&socket).arg(image);
        let (mut server, begun) =
            (command.current_dir(self.directory).kill_on_drop(true).spawn()?, Instant::now());
        while !ready.exists() {
            ensure!(
                server.try_wait()?.is_none() && begun.elapsed().as_secs() < 30,
                "qemu-nbd has not started"
            );
            sleep(Duration::from_millis(1)).await;
        }
        Ok((server, Export { socket, name: String::new() }))
    }

    async fn restic(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let mut command = Command::new(&self.load.restic);
        command.envs([
            ("RESTIC_PASSWORD", PASSWORD),
            ("RESTIC_REPOSITORY", "theirs"),
            ("RESTIC_CACHE_DIR", "cache"),
        ]);
        let output = command
            .args(arguments)
            .current_dir(self.directory)
            .output()
            .await
            .context("cannot run restic")?;
        ensure!(output.status.success(), "restic {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

/// The elapsed seconds and the children's CPU seconds.
async fn timed<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<([f64; 2], T)> {
    let cpu = async || -> anyhow::Result<f64> {
        // A child counts only after the runtime has reaped it.
        sleep(Duration::from_millis(200)).await;
        let stat = fs::read_to_string("/proc/self/stat")?;
        // `cutime` and `cstime`, in hundredths of a second.
        let fields = stat.rsplit_once(')').context("invalid /proc/self/stat")?.1.split_whitespace();
        Ok(fields.skip(13).take(2).map(str::parse::<f64>).sum::<Result<f64, _>>()? / 100.0)
    };
    let (before, begun) = (cpu().await?, Instant::now());
    let result = work.await?;
    Ok(([begun.elapsed().as_secs_f64(), cpu().await? - before], result))
}

fn bytes_below(path: &Path) -> io::Result<u64> {
    if path.is_dir() {
        fs::read_dir(path)?.map(|entry| bytes_below(&entry?.path())).sum()
    } else {
        Ok(path.metadata()?.len())
    }
}
