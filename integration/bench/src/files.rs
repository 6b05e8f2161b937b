//! The mount: small files as programs replace and read them, and how soon another node shows a new one.

use std::{
    fs,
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

pub(crate) fn run(playground: &Playground, node: &str, load: Load) -> anyhow::Result<()> {
    let mount = mount_of(playground.node(node)?)?;
    ensure!(
        mount.join("local").is_symlink(),
        "{} is not mounted: the benchmark of the mount needs root and /dev/fuse",
        mount.display()
    );
    let Load { count, rounds, size } = load;
    for writers in [1, 8] {
        let what = format!("replacing a file of {size} bytes, {writers} writers");
        medians(&what, rounds, |_| replace(&mount, load, writers))?;
    }
    let directory = mount.join("bench-0");
    medians(&format!("open, read and close of {size} bytes"), rounds, |_| read(&directory, load))?;
    medians(&format!("listing {} entries", count.min(100)), rounds, |_| list(&directory, load))?;
    if let Some(other) = playground.nodes().iter().find(|other| other.name() != node) {
        let what = "from the beginning of a write until another node shows the file";
        medians(what, rounds, |round| see(&mount, &mount_of(other)?, round, count.min(200)))?;
    }
    Ok(())
}

/// A node in a network namespace has mounts of its own, which are reached through one of its processes.
fn mount_of(node: &Node) -> anyhow::Result<PathBuf> {
    let configd = node.pid("configd").with_context(|| format!("{} has no configd", node.name()))?;
    Ok(format!("/proc/{configd}/root{}", node.root().mount_point().display()).into())
}

/// Prints the medians of all rounds.
fn medians(
    what: &str,
    rounds: usize,
    round: impl Fn(usize) -> anyhow::Result<Latencies>,
) -> anyhow::Result<()> {
    let mut all = [const { Vec::new() }; 3];
    for number in 0..rounds {
        let begun = Instant::now();
        let seen = round(number)?;
        let rate = seen.count() as f64 / begun.elapsed().as_secs_f64();
        all.iter_mut()
            .zip([rate, seen.median() as f64, seen.at(0.99) as f64])
            .for_each(|(all, one)| all.push(one));
    }
    let [rate, p50, p99] = all.map(median);
    println!("{what}: {rate:.0}/s; p50 {p50} us, p99 {p99} us");
    Ok(())
}

/// Each writer replaces files in a directory of its own: a temporary file, written, closed, and renamed.
fn replace(mount: &Path, load: Load, writers: usize) -> anyhow::Result<Latencies> {
    let directories: Vec<PathBuf> =
        (0..writers).map(|writer| mount.join(format!("bench-{writer}"))).collect();
    for directory in &directories {
        fs::create_dir_all(directory).with_context(|| format!("cannot make {}", directory.display()))?;
    }
    let writers: Vec<_> = directories
        .into_iter()
        .map(|directory| {
            thread::spawn(move || replace_in(&directory, load.count.div_ceil(writers), load.size))
        })
        .collect();
    let mut all = Latencies::new();
    for writer in writers {
        let Ok(latencies) = writer.join() else { bail!("a writer panicked") };
        all.add(&latencies?);
    }
    Ok(all)
}

fn replace_in(directory: &Path, count: usize, size: usize) -> anyhow::Result<Latencies> {
    let content = vec![b'x'; size];
    let mut latencies = Latencies::new();
    for number in 0..count {
        let (temporary, file) = (directory.join("new.tmp"), directory.join(format!("file-{}", number % 100)));
        let begun = Instant::now();
        fs::write(&temporary, &content)?;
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
