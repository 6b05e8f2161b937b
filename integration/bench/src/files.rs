//! The mount: small files as programs replace and read them, and how soon another node shows a new one.

use std::{
    fs,
    io::Write as _,
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, bail, ensure};
use playground::{Node, Playground};

use crate::report::{Latencies, median};

/// How many files of which size, and how often.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    pub(crate) count: usize,
    pub(crate) rounds: usize,
    pub(crate) size: usize,
}

/// How long another node may take to show a file.
const SEEN_WITHIN: Duration = Duration::from_secs(10);

/// How a file is replaced. Both ways write a temporary file, close it and rename it.
#[derive(Debug, Clone, Copy)]
enum Temporary {
    /// `new.tmp`, opened with `O_TRUNC`.
    Truncated,
    /// `FILE.tmp.PID`, opened with `O_EXCL`, as Proxmox VE's tools do.
    Exclusive,
}

/// The mounts of one cluster.
struct Mounts {
    own: PathBuf,
    /// That of another node, if there is one.
    other: Option<PathBuf>,
}

impl Mounts {
    fn of(playground: &Playground, node: &str) -> anyhow::Result<Self> {
        let own = mount_of(playground.node(node)?)?;
        ensure!(
            own.join("local").is_symlink(),
            "{} is not mounted: the benchmark of the mount needs root and /dev/fuse",
            own.display()
        );
        let other = playground.nodes().iter().find(|other| other.name() != node).map(mount_of).transpose()?;
        Ok(Self { own, other })
    }
}

/// Prints a table. With a `baseline`, the two clusters take turns, and each row has the ratio of their rates.
pub(crate) fn run(
    playground: &Playground,
    baseline: Option<&Playground>,
    node: &str,
    load: Load,
) -> anyhow::Result<()> {
    let clusters = [playground].into_iter().chain(baseline).map(|playground| Mounts::of(playground, node));
    let clusters = clusters.collect::<anyhow::Result<Vec<_>>>()?;
    let Load { count, rounds, size } = load;
    match baseline {
        Some(_) => println!("| what | Quorate | baseline | ratio |\n|---|---|---|---|"),
        None => println!("| what | Quorate |\n|---|---|"),
    }
    for (writers, who) in [(1, "1 writer"), (8, "8 writers")] {
        let ways = [(Temporary::Truncated, "O_TRUNC"), (Temporary::Exclusive, "O_EXCL")];
        let titles =
            ways.map(|(_, flag)| format!("replacing a file of {size} bytes, {flag} and rename, {who}"));
        rows(&titles, &clusters, rounds, |way, mounts, _| replace(&mounts.own, load, writers, ways[way].0))?;
    }
    let what = format!("open, read and close of {size} bytes");
    row(&what, &clusters, rounds, |mounts, _| read(&mounts.own.join("bench-0"), load))?;
    let what = format!("listing {} entries", count.min(100));
    row(&what, &clusters, rounds, |mounts, _| list(&mounts.own.join("bench-0"), load))?;
    if clusters[0].other.is_some() {
        let what = "from the beginning of a write until another node shows the file";
        row(what, &clusters, rounds, |mounts, round| {
            let other = mounts.other.as_ref().context("the baseline has only one node")?;
            see(&mounts.own, other, round, count.min(200))
        })?;
    }
    Ok(())
}

/// A node in a network namespace has mounts of its own, which are reached through one of its processes.
fn mount_of(node: &Node) -> anyhow::Result<PathBuf> {
    let configd = node.pid("configd").with_context(|| format!("{} has no configd", node.name()))?;
    Ok(format!("/proc/{configd}/root{}", node.root().mount_point().display()).into())
}

/// Prints the medians of all rounds for each cluster.
fn row(
    what: &str,
    clusters: &[Mounts],
    rounds: usize,
    round: impl Fn(&Mounts, usize) -> anyhow::Result<Latencies>,
) -> anyhow::Result<()> {
    rows(&[what.to_owned()], clusters, rounds, |_, mounts, number| round(mounts, number))
}

/// The same for rows that take turns, so that they can be compared with each other. `round` gets the index of the row.
fn rows(
    titles: &[String],
    clusters: &[Mounts],
    rounds: usize,
    round: impl Fn(usize, &Mounts, usize) -> anyhow::Result<Latencies>,
) -> anyhow::Result<()> {
    let mut all = vec![vec![[const { Vec::new() }; 3]; clusters.len()]; titles.len()];
    for number in 0..rounds {
        for (index, row) in all.iter_mut().enumerate() {
            for (mounts, all) in clusters.iter().zip(row) {
                let begun = Instant::now();
                let seen = round(index, mounts, number)?;
                let rate = seen.count() as f64 / begun.elapsed().as_secs_f64();
                all.iter_mut()
                    .zip([rate, seen.median() as f64, seen.at(0.99) as f64])
                    .for_each(|(all, one)| all.push(one));
            }
        }
    }
    titles.iter().zip(all).for_each(|(what, all)| print_row(what, all));
    Ok(())
}

fn print_row(what: &str, all: Vec<[Vec<f64>; 3]>) {
    let medians: Vec<[f64; 3]> = all.into_iter().map(|figures| figures.map(median)).collect();
    let mut cells: Vec<String> =
        medians.iter().map(|[rate, p50, p99]| format!("{rate:.0}/s, p50 {p50} us, p99 {p99} us")).collect();
    if let [ours, baseline] = medians[..] {
        cells.push(format!("{:.2}x", ours[0] / baseline[0]));
    }
    println!("| {what} | {} |", cells.join(" | "));
}

/// Each writer replaces files in a directory of its own.
fn replace(mount: &Path, load: Load, writers: usize, temporary: Temporary) -> anyhow::Result<Latencies> {
    let directories: Vec<PathBuf> =
        (0..writers).map(|writer| mount.join(format!("bench-{writer}"))).collect();
    for directory in &directories {
        fs::create_dir_all(directory).with_context(|| format!("cannot make {}", directory.display()))?;
    }
    let writers: Vec<_> = directories
        .into_iter()
        .map(|directory| {
            thread::spawn(move || replace_in(&directory, load.count.div_ceil(writers), load.size, temporary))
        })
        .collect();
    let mut all = Latencies::new();
    for writer in writers {
        let Ok(latencies) = writer.join() else { bail!("a writer panicked") };
        all.add(&latencies?);
    }
    Ok(all)
}

fn replace_in(directory: &Path, count: usize, size: usize, kind: Temporary) -> anyhow::Result<Latencies> {
    let (content, pid) = (vec![b'x'; size], std::process::id());
    let mut latencies = Latencies::new();
    for number in 0..count {
        let file = directory.join(format!("file-{}", number % 100));
        let mut options = fs::File::options();
        let (temporary, options) = match kind {
            Temporary::Truncated => (directory.join("new.tmp"), options.create(true).truncate(true)),
            Temporary::Exclusive => (file.with_extension(format!("tmp.{pid}")), options.create_new(true)),
        };
        let begun = Instant::now();
        options.write(true).open(&temporary)?.write_all(&content)?;
        fs::rename(&temporary, &file)?;
        latencies.record(begun.elapsed());
    }
    Ok(latencies)
}

fn read(directory: &Path, load: Load) -> anyhow::Result<Latencies> {
    let mut latencies = Latencies::new();
    for number in 0..load.count {
        let file = directory.join(format!("file-{}", number % 100));
        let begun = Instant::now();
        ensure!(fs::read(&file)?.len() == load.size, "{} has another size", file.display());
        latencies.record(begun.elapsed());
    }
    Ok(latencies)
}

fn list(directory: &Path, load: Load) -> anyhow::Result<Latencies> {
    let mut latencies = Latencies::new();
    for _ in 0..load.count {
        let begun = Instant::now();
        ensure!(fs::read_dir(directory)?.count() >= load.count.min(100), "files are missing");
        latencies.record(begun.elapsed());
    }
    Ok(latencies)
}

/// The other mount is looked at once the writer's `close` has returned: it may have had the file before.
fn see(mount: &Path, other: &Path, round: usize, count: usize) -> anyhow::Result<Latencies> {
    let mut latencies = Latencies::new();
    for number in 0..count {
        let name = format!("bench-1/seen-{}-{round}-{number}", std::process::id());
        let begun = Instant::now();
        fs::write(mount.join(&name), b"x")?;
        let seen = other.join(&name);
        while !seen.exists() {
            ensure!(begun.elapsed() < SEEN_WITHIN, "{} does not appear", seen.display());
        }
        latencies.record(begun.elapsed());
    }
    Ok(latencies)
}
