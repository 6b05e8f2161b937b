//! The nodes of a run: a cluster in network namespaces, each store on a small disk of its own, and the end of both.

use std::{fs, path::PathBuf, process::Stdio};

use anyhow::{Context as _, bail, ensure};
use nix::mount::{MntFlags, umount2};
use playground::{Mode, Node, Playground, Setup};
use tokio::{io::AsyncWriteExt as _, process::Command};

/// Size of the disk of each store: room for the store, and soon filled.
const DISK: &str = "size=128m,mode=0700";

/// Programs that faults are made with.
const PROGRAMS: [&str; 3] = ["ip", "nft", "mount"];

/// In the root of a node: by how many seconds its clock is ahead.
const CLOCK: &str = "clock";

/// The path of libfaketime, which makes a process's clock jump.
#[must_use]
pub fn faketime() -> Option<PathBuf> {
    let libraries = fs::read_dir("/usr/lib").into_iter().flatten().flatten();
    libraries.map(|folder| folder.path().join("faketime/libfaketimeMT.so.1")).find(|library| library.exists())
}

/// Sets by how much the clock of a node's processes is ahead; they look once a second.
///
/// # Errors
/// The file cannot be written.
pub fn set_clock(node: &Node, seconds: i32) -> anyhow::Result<()> {
    let path = node.root().as_path().join(CLOCK);
    let staged = path.with_extension("new");
    fs::write(&staged, format!("{seconds:+}\n"))
        .and_then(|()| fs::rename(&staged, &path))
        .with_context(|| format!("cannot write {}", path.display()))
}

/// Why a run is not possible here; `None` if it is.
#[must_use]
pub fn missing() -> Option<String> {
    if !nix::unistd::geteuid().is_root() {
        return Some("root is needed for network namespaces, packet filters and small disks".to_owned());
    }
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_there = |name: &&str| {
        let directories = std::env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]);
        directories.map(|directory: PathBuf| directory.join(name)).any(|file| file.exists())
    };
    if faketime().is_none() {
        return Some("there is no libfaketime; scripts/install-deps system installs it".to_owned());
    }
    let absent = PROGRAMS.iter().find(|name| !is_there(name))?;
    Some(format!("there is no program '{absent}'; scripts/install-deps system installs it"))
}

/// The nodes. Dropping it kills them and gives their disks back; logs stay if [`Lab::keep`] was called.
pub struct Lab {
    cluster: cluster_tests::Lab,
    disks: Vec<PathBuf>,
}

impl Lab {
    /// Makes nodes and a cluster of them.
    ///
    /// # Errors
    /// Starting, mounting or joining fails. Everything that was created is removed.
    pub async fn up(nodes: u8) -> anyhow::Result<Self> {
        let library = faketime().context("there is no libfaketime")?;
        let environment = [
            ("LD_PRELOAD", library.display().to_string()),
            ("FAKETIME_TIMESTAMP_FILE", format!("{{root}}/{CLOCK}")),
            ("FAKETIME_CACHE_DURATION", "1".to_owned()),
            // Deadlines are no dates: only the clock of the day jumps.
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ];
        let environment = environment.map(|(key, value)| (key.to_owned(), value)).into();
        let setup = Setup { nodes, mode: Mode::Netns, environment, ..Setup::default() };
        let cluster = cluster_tests::Lab::stopped(&setup, &playground::bin_dir()?).await;
        let mut lab = Self { cluster, disks: Vec::new() };
        lab.start_on_small_disks().await?;
        lab.cluster.form().await;
        Ok(lab)
    }

    async fn start_on_small_disks(&mut self) -> anyhow::Result<()> {
        for node in self.playground().nodes().to_vec() {
            let disk = node.root().state_dir("configd");
            fs::create_dir_all(&disk)?;
            let target = disk.to_str().context("the path of a playground is text")?;
            run("mount", &["-t", "tmpfs", "-o", DISK, "quorate-faults", target]).await?;
            self.disks.push(disk);
            // A mount namespace sees only the mounts that precede its creation.
            node.start().await?;
        }
        Ok(())
    }

    /// The nodes.
    #[must_use]
    pub fn nodes(&self) -> &[Node] {
        self.playground().nodes()
    }

    /// The playground below.
    #[must_use]
    pub fn playground(&self) -> &Playground {
        self.cluster.playground()
    }

    /// Keeps the nodes' files at the end, for debugging.
    pub fn keep(&mut self) {
        self.cluster.keep();
    }
}

/// Replaces the packet filter of a node: packets that it receives and sends are dropped by these rules.
///
/// # Errors
/// nft cannot be run, or rejects the rules.
pub async fn filter(node: &Node, input: &str, output: &str) -> anyhow::Result<()> {
    let rules = format!(
        "add table inet quorate_faults\ndelete table inet quorate_faults\ntable inet quorate_faults {{\n\
         chain input {{ type filter hook input priority 0; policy accept; {input} }}\n\
         chain output {{ type filter hook output priority 0; policy accept; {output} }}\n}}\n"
    );
    let mut command = Command::from(node.command("nft"));
    command.args(["-f", "-"]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn().context("cannot run nft")?;
    let mut stdin = child.stdin.take().context("standard input is a pipe")?;
    stdin.write_all(rules.as_bytes()).await?;
    drop(stdin);
    let output = child.wait_with_output().await?;
    ensure!(output.status.success(), "nft: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

async fn run(program: &str, arguments: &[&str]) -> anyhow::Result<()> {
    let output = Command::new(program).args(arguments).output().await;
    let output = output.with_context(|| format!("cannot run {program}"))?;
    if output.status.success() {
        return Ok(());
    }
    bail!("{program} {}: {}", arguments.join(" "), String::from_utf8_lossy(&output.stderr).trim())
}

impl Drop for Lab {
    fn drop(&mut self) {
        for disk in &self.disks {
            if let Err(error) = umount2(disk, MntFlags::MNT_DETACH) {
                eprintln!("{} is left mounted: {error}", disk.display());
            }
        }
    }
}
