//! A running guest moves between two nodes: by QEMU alone over TCP, through an `ssh` tunnel, and by Quorate in both ways. One
//! after the other in each round, so that what else the machine does meets all of them; medians count. On a busy machine compare
//! only CPU time: that of the process which carries the memory at the source, for each GB.

pub(crate) mod drain;
mod ours;
mod qemu;
mod ssh;
mod witness;

use std::{
    fs,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use interop_tests::until;
use playground::{Node, Playground};
use quorate_proto::migration::v1::MigrationType;

use self::witness::Witness;
use crate::qemu::Qemu;

/// Number of the guest.
const VMID: u32 = 900;
/// A boot sector that counts, see `integration/nodes/guests`.
const GUEST: &[u8] = include_bytes!("../../../nodes/guests/data/guest.bin");
/// Where it reads how many pages it fills and checks.
const PAGES: u64 = 8;
/// Memory that the guest leaves alone, in MiB.
const REST: u64 = 4;
/// How long a guest may take until it has filled its memory.
const FILLED: Duration = Duration::from_secs(120);
/// How long a migration with a limit takes.
const LIMITED: Duration = Duration::from_secs(6);

/// How much is measured.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    /// Rounds.
    pub(crate) rounds: usize,
    /// Memory of the guest in MiB, all of it in use.
    pub(crate) memory: u64,
}

/// One migration.
#[derive(Debug, Clone, Copy, Default)]
struct Measure {
    /// From the call until it is over.
    total: Duration,
    /// From the first byte of memory until the target has all of it.
    copying: Duration,
    /// For how long the guest was stopped.
    stopped: Duration,
    /// Bytes of memory that were sent.
    bytes: u64,
    /// CPU time of the process that carried them at the source; 0: there was none but QEMU.
    carrier: Duration,
}

impl Measure {
    fn rate(&self) -> f64 {
        self.bytes as f64 / 1e6 / self.copying.as_secs_f64().max(1e-6)
    }
}

fn median<T: Copy + PartialOrd>(values: impl Iterator<Item = T>) -> Option<T> {
    let mut values: Vec<T> = values.collect();
    values.sort_by(|a, b| a.partial_cmp(b).unwrap_or(std::cmp::Ordering::Equal));
    values.get(values.len() / 2).copied()
}

/// All migrations of one kind.
struct Kind {
    name: &'static str,
    measures: Vec<Measure>,
}

impl Kind {
    fn new(name: &'static str) -> Self {
        Self { name, measures: Vec::new() }
    }

    fn rate(&self) -> f64 {
        median(self.measures.iter().map(Measure::rate)).unwrap_or_default()
    }

    fn total(&self) -> f64 {
        self.millis(|measure| measure.total)
    }

    fn stopped(&self) -> f64 {
        self.millis(|measure| measure.stopped)
    }

    fn millis(&self, of: impl Fn(&Measure) -> Duration) -> f64 {
        median(self.measures.iter().map(of)).unwrap_or_default().as_secs_f64() * 1000.0
    }

    /// CPU milliseconds of the carrier for each GB.
    fn carrier(&self) -> f64 {
        let each = self.measures.iter().map(|one| one.carrier.as_secs_f64() * 1e12 / one.bytes.max(1) as f64);
        median(each).unwrap_or_default()
    }

    fn print(&self) {
        if !self.measures.is_empty() {
            let Self { name, .. } = self;
            let rates = || self.measures.iter().map(Measure::rate);
            let (slowest, fastest) = (rates().fold(f64::MAX, f64::min), rates().fold(0.0, f64::max));
            println!(
                "{name}: {:.0} ms, {:.0} MB/s ({slowest:.0} to {fastest:.0}), stopped for {:.0} ms, {:.0} ms CPU per GB to carry it",
                self.total(),
                self.rate(),
                self.stopped(),
                self.carrier()
            );
        }
    }
}

/// Uses free memory once. On a virtual machine the first use of a page takes several times as long as copying it, and chance
/// would decide which migration has to pay for that.
async fn warm_memory(node: &Node) -> anyhow::Result<()> {
    // By a QEMU, so that they are the huge pages which the next one gets.
    let arguments =
        ["-nodefaults", "-display", "none", "-S", "-m", "512", "-mem-prealloc", "-monitor", "stdio"];
    let said = playground::shell::run_program(node, "qemu-system-x86_64", &arguments, "quit\n").await;
    ensure!(said.code == Some(0), "QEMU does not start: {}", said.err);
    Ok(())
}

/// A disk that boots the guest, which fills its memory first.
fn disk(path: &Path, memory: u64) -> anyhow::Result<()> {
    let pages = u32::try_from(memory.saturating_sub(REST) * 256).context("too much memory")?;
    fs::create_dir_all(path.parent().context("a file lies in a directory")?)?;
    let file = fs::File::create(path)?;
    file.set_len(16 << 20)?;
    file.write_all_at(GUEST, 0)?;
    Ok(file.write_all_at(&pages.to_le_bytes(), PAGES)?)
}

/// Waits until a guest counts, which it does when its memory is filled.
async fn counts(serial: &Path) -> anyhow::Result<()> {
    until(&format!("the guest to count in {}", serial.display()), FILLED, || async {
        let counts = fs::read_to_string(serial).map_err(|error| error.to_string())?.matches("C=").count();
        if counts >= 3 { Ok(()) } else { Err(format!("{counts} counts")) }
    })
    .await
}

/// A directory that all nodes have as the storage `shared`.
async fn share(playground: &Playground, directory: &Path) -> anyhow::Result<()> {
    let config = "dir: shared\n\tpath /srv/shared\n\tcontent images\n\tshared 1\n";
    for node in playground.nodes() {
        let link = node.root().as_path().join("srv/shared");
        fs::create_dir_all(link.parent().context("it has one")?)?;
        if !link.exists() {
            std::os::unix::fs::symlink(directory, &link)?;
        }
    }
    let said = playground::shell::run(playground.node("hp1")?, &["cfg", "put", "storage.cfg"], config).await;
    ensure!(said.code == Some(0), "pvecm cfg put storage.cfg: {}", said.err);
    Ok(())
}

struct Bench<'a> {
    first: &'a Node,
    second: &'a Node,
    directory: PathBuf,
    load: Load,
    witness: Witness,
}

impl Bench<'_> {
    /// QEMU alone; `tunnel`: through ssh.
    async fn alone(&self, tunnel: bool) -> anyhow::Result<Measure> {
        let (here, there) = (self.directory.join("source"), self.directory.join("target"));
        let image = self.directory.join("alone.raw");
        disk(&image, self.load.memory)?;
        let mut source = Qemu::start(self.first, &here, &image, self.load.memory, false).await?;
        counts(&source.serial()).await?;
        let mut target = Qemu::start(self.second, &there, &image, self.load.memory, true).await?;
        let measure = if tunnel {
            let far = there.join("migrate.sock");
            let open = ssh::open(self.first, self.second, &self.directory, &far).await?;
            let (listen, connect) =
                (format!("unix:{}", far.display()), format!("unix:{}", open.near.display()));
            warm_memory(self.second).await?;
            let measure = qemu::migrate(&mut source, &mut target, &listen, &connect).await?;
            Measure { carrier: open.cpu()?, ..measure }
        } else {
            let at = format!("tcp:{}:60099", self.second.address());
            warm_memory(self.second).await?;
            qemu::migrate(&mut source, &mut target, &at, &at).await?
        };
        source.quit().await;
        target.quit().await;
        Ok(measure)
    }

    /// Quorate: there in clear, back encrypted.
    async fn ours(&self) -> anyhow::Result<(Measure, Measure)> {
        ours::start(self.first, VMID).await?;
        let serial = |node: &Node| node.root().run_dir().join(format!("guests/{VMID}/serial.log"));
        counts(&serial(self.first)).await?;
        let insecure =
            ours::migrate(&self.witness, self.first, self.second, MigrationType::Insecure, None).await?;
        counts(&serial(self.second)).await?;
        let secure =
            ours::migrate(&self.witness, self.second, self.first, MigrationType::Secure, None).await?;
        ours::stop(self.first).await?;
        Ok((insecure, secure))
    }

    /// How much is sent with a limit, as a share of it: the guest's memory takes some seconds.
    async fn limited(&self) -> anyhow::Result<f64> {
        ours::start(self.first, VMID).await?;
        counts(&self.first.root().run_dir().join(format!("guests/{VMID}/serial.log"))).await?;
        let limit = (self.load.memory << 20) / LIMITED.as_secs();
        let kind = MigrationType::Secure;
        let measure = ours::migrate(&self.witness, self.first, self.second, kind, Some(limit)).await?;
        // Back to where the next round begins.
        ours::migrate(&self.witness, self.second, self.first, kind, None).await?;
        ours::stop(self.first).await?;
        Ok(measure.rate() * 1e6 / limit as f64)
    }
}

pub(crate) async fn run(playground: &Playground, load: Load) -> anyhow::Result<()> {
    let [first, second, ..] = playground.nodes() else { anyhow::bail!("two nodes are needed") };
    let directory = playground.dir().join("bench-migration");
    disk(&directory.join(format!("shared/images/{VMID}/vm-{VMID}-disk-0.raw")), load.memory)?;
    share(playground, &directory.join("shared")).await?;
    let socket = directory.join("witness.sock");
    let witness = Witness::listen(&socket)?;
    ours::create(first, VMID, load.memory, Some(&socket)).await?;
    let bench = Bench { first, second, directory, load, witness };
    let mut plain = Kind::new("QEMU alone over TCP");
    let mut tunnel = Kind::new("QEMU through an ssh tunnel");
    let mut insecure = Kind::new("Quorate, insecure");
    let mut secure = Kind::new("Quorate, secure");
    for _ in 0..load.rounds {
        plain.measures.push(bench.alone(false).await.context("QEMU alone")?);
        let (clear, encrypted) = bench.ours().await.context("Quorate")?;
        insecure.measures.push(clear);
        secure.measures.push(encrypted);
        if ssh::is_there() {
            tunnel.measures.push(bench.alone(true).await.context("the ssh tunnel")?);
        }
    }
    let limited = bench.limited().await.context("a limit")?;
    println!("a guest with {} MiB of memory, medians of {}", load.memory, load.rounds);
    for kind in [&plain, &tunnel, &insecure, &secure] {
        kind.print();
    }
    println!("insecure: {:.2} times the speed of QEMU alone", insecure.rate() / plain.rate());
    if tunnel.measures.is_empty() {
        println!("no ssh tunnel was measured: there is no sshd");
    } else {
        println!("secure: {:.1} times the speed of the ssh tunnel", secure.rate() / tunnel.rate());
    }
    println!("with a limit: {:.1} % of it are sent", limited * 100.0);
    for kind in [&insecure, &secure] {
        println!(
            "{}: {:.0} ms besides QEMU's copying; stopped for {:.0} ms more than by QEMU alone",
            kind.name,
            kind.millis(|measure| measure.total.saturating_sub(measure.copying)),
            kind.stopped() - plain.stopped()
        );
    }
    Ok(())
}
