//! One node of a ring, of either kind.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::{Command, Output},
    time::Duration,
};

use anyhow::{Context as _, ensure};
use nix::sys::signal::Signal;
use quorate_daemon::{
    Root,
    client::{DaemonChannel, daemon_channel},
};
use quorate_proto::quorum::v1::{
    GetStatusRequest, SetExpectedRequest, quorum_service_client::QuorumServiceClient,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
};

use crate::{
    GroupMember, PATIENCE, Votes,
    namespace::{Family, LINKS, Namespace, address},
    process::Process,
    requirements, until,
};

/// How long a daemon may take to stop.
const STOP: Duration = Duration::from_secs(20);
/// How long a status may take.
const STATUS: Duration = Duration::from_secs(2);
/// The key of the ring, where packets are protected.
const KEY: [u8; 256] = [0x5a; 256];
/// Daemons of a Quorate node, in the order in which they start.
const DAEMONS: [&str; 2] = ["membershipd", "quorumd"];

/// Whose programs a node runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// membershipd and quorumd.
    Quorate,
    /// corosync.
    Corosync,
}

/// One node.
#[derive(Debug)]
pub struct Node {
    id: u32,
    kind: Kind,
    // Before the namespace: processes end first.
    processes: BTreeMap<&'static str, Process>,
    directory: PathBuf,
    root: Root,
    namespace: Namespace,
}

impl Node {
    pub(crate) fn new(
        id: u32,
        kind: Kind,
        namespace: Namespace,
        directory: &Path,
        conf: &str,
    ) -> anyhow::Result<Self> {
        let root = Root::new(directory.join("root"));
        let node =
            Self { id, kind, processes: BTreeMap::new(), directory: directory.to_owned(), root, namespace };
        node.write_conf(conf)?;
        node.write_key(&KEY)?;
        let root = &node.root;
        fs::create_dir_all(root.config_dir())?;
        let settings = format!("name = \"node{id}\"\naddress = \"{}\"\n", address(Family::V4, 0, id));
        fs::write(root.node_toml(), settings)?;
        Ok(node)
    }

    /// Stops corosync and starts Quorate's daemons, those for `pvecm` too, with the same corosync.conf and key.
    ///
    /// # Errors
    /// As [`Node::stop`] and [`Node::start`].
    pub async fn move_over(&mut self) -> anyhow::Result<()> {
        let conf = fs::read_to_string(self.namespace.corosync_file("/etc/corosync/corosync.conf"))?;
        let key = fs::read(self.namespace.corosync_file("/etc/corosync/authkey"))?;
        self.stop().await?;
        self.kind = Kind::Quorate;
        self.write_conf(conf)?;
        self.write_key(&key)?;
        self.start_for_pvecm().await
    }

    /// Starts a Quorate node that does not run, with the daemons that `pvecm` needs.
    ///
    /// # Errors
    /// As [`Node::start`].
    pub async fn start_for_pvecm(&mut self) -> anyhow::Result<()> {
        // Doctor expects every daemon that is not masked.
        let units = self.root().as_path().join("etc/systemd/system");
        std::fs::create_dir_all(&units)?;
        for daemon in ["filterd", "guestd", "migrationd", "had"] {
            let unit = units.join(format!("quorate-{daemon}.service"));
            if !unit.is_symlink() {
                std::os::unix::fs::symlink("/dev/null", unit)?;
            }
        }
        for daemon in DAEMONS.into_iter().chain(["configd", "clusterd", "gatewayd"]) {
            self.start_daemon(daemon).await?;
        }
        Ok(())
    }

    /// Where the files of a Quorate node are.
    #[must_use]
    pub fn root(&self) -> &Root {
        &self.root
    }

    /// Puts another corosync.conf in the place of its own; its programs are not told.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write_conf(&self, text: impl AsRef<[u8]>) -> anyhow::Result<()> {
        let path = match self.kind {
            Kind::Quorate => self.root.corosync_conf(),
            Kind::Corosync => self.namespace.corosync_file("/etc/corosync/corosync.conf"),
        };
        fs::create_dir_all(path.parent().context("a file lies in a directory")?)?;
        Ok(fs::write(path, text)?)
    }

    /// Puts another key of the ring in the place of its own; it is not told.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write_key(&self, key: &[u8]) -> anyhow::Result<()> {
        let path = match self.kind {
            Kind::Quorate => self.root.authkey(),
            Kind::Corosync => self.namespace.corosync_file("/etc/corosync/authkey"),
        };
        Ok(fs::write(path, key)?)
    }

    /// Its id.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.id
    }

    /// Whose programs it runs.
    #[must_use]
    pub fn kind(&self) -> Kind {
        self.kind
    }

    /// Where a program of it writes to.
    #[must_use]
    pub fn log(&self, program: &str) -> PathBuf {
        self.directory.join(format!("{program}.log"))
    }

    /// A channel to a daemon of a Quorate node.
    #[must_use]
    pub fn channel(&self, daemon: &str) -> DaemonChannel {
        daemon_channel(&self.root, daemon)
    }

    /// A command that runs where the node is.
    pub(crate) fn command(&self, program: impl AsRef<Path>) -> Command {
        self.namespace.command(program)
    }

    /// The client of libcpg, where the node is; see `cpg/cpg-client.c` for its arguments.
    ///
    /// # Errors
    /// It cannot be compiled.
    pub fn cpg_client(&self) -> anyhow::Result<Command> {
        Ok(self.command(requirements::cpg_client()?))
    }

    /// Runs a program of corosync where the node is, to its end.
    ///
    /// # Errors
    /// It cannot be run. What it says about a corosync that does not answer is an output like any other.
    pub fn run(&self, program: &str, arguments: &[&str]) -> anyhow::Result<String> {
        let output = self.command(program).args(arguments).output()?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned() + &String::from_utf8_lossy(&output.stderr))
    }

    /// Runs a tool of corosync or, on a Quorate node, its replacement. Returns its exit status and standard output.
    ///
    /// # Errors
    /// It cannot be run.
    pub fn tool(&self, name: &str, arguments: &[&str]) -> anyhow::Result<(Option<i32>, String)> {
        let mut program = PathBuf::from(name);
        if self.kind == Kind::Quorate {
            program = self.root.as_path().join(name);
            if !program.is_symlink() {
                std::os::unix::fs::symlink(requirements::daemon("pvecm")?, &program)?;
            }
        }
        let output =
            self.command(program).env("QUORATE_ROOT", self.root.as_path()).args(arguments).output()?;
        Ok((output.status.code(), String::from_utf8_lossy(&output.stdout).into_owned()))
    }

    /// Runs `pvecm` on a Quorate node, to its end; its gatewayd and clusterd must run.
    ///
    /// # Errors
    /// It cannot be run, or fails.
    pub fn pvecm(&self, arguments: &[&str]) -> anyhow::Result<String> {
        let output = self.pvecm_output(arguments)?;
        let error = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "pvecm {arguments:?}: {error}");
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// The same, however it ends.
    ///
    /// # Errors
    /// It cannot be run.
    pub fn pvecm_output(&self, arguments: &[&str]) -> anyhow::Result<Output> {
        let mut command = self.command(requirements::daemon("pvecm")?);
        Ok(command.env("QUORATE_ROOT", self.root.as_path()).args(arguments).output()?)
    }

    /// The corosync.conf that `pvecm create` would write on a Quorate node that does not run. It is left without one.
    pub(crate) async fn created_conf(&mut self) -> anyhow::Result<String> {
        fs::remove_file(self.root.corosync_conf())?;
        self.start_for_pvecm().await?;
        let link = address(Family::V4, 0, self.id);
        let arguments = ["create", "interop", "--link0", &link, "--dry-run", "-o", "json"];
        let said = until("a cluster can be created", PATIENCE, || async {
            self.pvecm(&arguments).map_err(|error| error.to_string())
        })
        .await?;
        self.stop().await?;
        let answer: serde_json::Value = serde_json::from_str(&said)?;
        Ok(answer["corosync_conf"].as_str().context("an answer without corosync.conf")?.to_owned())
    }

    /// Starts all of it.
    ///
    /// # Errors
    /// A daemon that cannot be run or does not answer.
    pub async fn start(&mut self) -> anyhow::Result<()> {
        match self.kind {
            Kind::Corosync => {
                let mut command = self.command("corosync");
                command.arg("-f");
                self.processes.insert("corosync", Process::start(command, &self.log("corosync"))?);
            }
            Kind::Quorate => {
                for daemon in DAEMONS {
                    self.start_daemon(daemon).await?;
                }
            }
        }
        Ok(())
    }

    /// Starts one daemon of a Quorate node and waits until it answers.
    ///
    /// # Errors
    /// It cannot be run or does not answer.
    pub async fn start_daemon(&mut self, daemon: &'static str) -> anyhow::Result<()> {
        let mut command = self.command(requirements::daemon(daemon)?);
        command.arg("--root").arg(self.root.as_path());
        let process = Process::start(command, &self.log(daemon))?;
        self.processes.insert(daemon, process);
        let socket = self.root.socket(daemon);
        let what = format!("{daemon} of node {} answers; see {}", self.id, self.log(daemon).display());
        until(&what, PATIENCE, || async {
            UnixStream::connect(&socket).await.map(drop).map_err(|error| error.to_string())
        })
        .await
    }

    /// Kills one daemon at once.
    ///
    /// # Errors
    /// It does not run.
    pub fn kill_daemon(&mut self, daemon: &str) -> anyhow::Result<()> {
        self.processes.remove(daemon).with_context(|| format!("{daemon} does not run"))?.kill()
    }

    /// Asks all daemons to end, in order, and waits until they have.
    ///
    /// # Errors
    /// One does not end in time.
    pub async fn stop(&mut self) -> anyhow::Result<()> {
        for daemon in ["gatewayd", "clusterd", "configd", "quorumd", "membershipd", "corosync"] {
            if let Some(process) = self.processes.remove(daemon) {
                process.stop(STOP).await?;
            }
        }
        Ok(())
    }

    /// Kills all of it at once, as a power failure would.
    ///
    /// # Errors
    /// A process cannot be signalled.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.signal(Signal::SIGSTOP)?;
        std::mem::take(&mut self.processes).into_values().try_for_each(Process::kill)
    }

    /// Stops the scheduling of all of its processes.
    ///
    /// # Errors
    /// A process cannot be signalled.
    pub fn pause(&self) -> anyhow::Result<()> {
        self.signal(Signal::SIGSTOP)
    }

    /// Ends [`Node::pause`].
    ///
    /// # Errors
    /// A process cannot be signalled.
    pub fn resume(&self) -> anyhow::Result<()> {
        self.signal(Signal::SIGCONT)
    }

    fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        self.processes.values().try_for_each(|process| process.signal(signal))
    }

    /// Its programs, by name and process id.
    pub fn pids(&self) -> impl Iterator<Item = (&'static str, u32)> {
        self.processes.iter().map(|(name, process)| (*name, process.pid()))
    }

    /// Names of the programs that have ended although nobody asked them to.
    pub(crate) fn ended(&mut self) -> Vec<&'static str> {
        let ended = |(name, process): (&&'static str, &mut Process)| (!process.is_running()).then_some(*name);
        self.processes.iter_mut().filter_map(ended).collect()
    }

    /// The votes as it counts them.
    ///
    /// # Errors
    /// It does not answer.
    pub async fn votes(&self) -> anyhow::Result<Votes> {
        match self.kind {
            Kind::Corosync => Votes::parse(&self.run("corosync-quorumtool", &["-s"])?),
            Kind::Quorate => {
                let mut client = QuorumServiceClient::new(self.channel("quorumd"));
                let call = client.get_status(GetStatusRequest {});
                let answer = tokio::time::timeout(STATUS, call).await.context("quorumd is silent")??;
                let status = answer.into_inner().status.context("an answer without a status")?;
                ensure!(status.ring_present, "quorumd has no ring: {}", status.reason);
                Ok(Votes::of(&status))
            }
        }
    }

    /// The metrics of membershipd: the value by name with labels, as printed.
    ///
    /// # Errors
    /// It does not answer.
    pub async fn metrics(&self) -> anyhow::Result<BTreeMap<String, f64>> {
        let mut stream = UnixStream::connect(self.root.socket("membershipd")).await?;
        stream.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").await?;
        let mut page = String::new();
        tokio::time::timeout(STATUS, stream.read_to_string(&mut page)).await??;
        let samples = page.lines().filter_map(|line| line.rsplit_once(' '));
        Ok(samples.filter_map(|(name, value)| Some((name.to_owned(), value.parse().ok()?))).collect())
    }

    /// Overrides the expected votes of the cluster.
    ///
    /// # Errors
    /// The node refuses.
    pub async fn set_expected(&self, expected_votes: u32) -> anyhow::Result<()> {
        match self.kind {
            Kind::Corosync => {
                let said = self.run("corosync-quorumtool", &["-e", &expected_votes.to_string()])?;
                ensure!(!said.to_lowercase().contains("unable"), "corosync-quorumtool -e: {said}");
            }
            Kind::Quorate => {
                let mut client = QuorumServiceClient::new(self.channel("quorumd"));
                client.set_expected(SetExpectedRequest { expected_votes, lifetime: None }).await?;
            }
        }
        Ok(())
    }

    /// Joins a process group.
    ///
    /// # Errors
    /// It is not joined in time.
    pub async fn join_group(&self, group: &str) -> anyhow::Result<GroupMember> {
        GroupMember::join(self, group).await
    }

    /// Sets all network interfaces up or down.
    ///
    /// # Errors
    /// `ip` fails.
    pub fn set_links(&self, up: bool) -> anyhow::Result<()> {
        (0..LINKS).try_for_each(|link| self.set_link(link, up))
    }

    /// Sets the network interface of one link up or down.
    ///
    /// # Errors
    /// `ip` fails.
    pub fn set_link(&self, link: u32, up: bool) -> anyhow::Result<()> {
        self.namespace.set_link(link, up)
    }

    pub(crate) fn lose(&self, percent: u32) -> anyhow::Result<()> {
        self.namespace.lose(percent)
    }

    /// What its programs wrote last.
    pub(crate) fn last_words(&self) -> String {
        let programs: &[&str] = match self.kind {
            Kind::Quorate => &DAEMONS,
            Kind::Corosync => &["corosync"],
        };
        let mut text = String::new();
        for program in programs {
            let log = fs::read_to_string(self.log(program)).unwrap_or_default();
            let lines: Vec<_> = log.lines().collect();
            let last = &lines[lines.len().saturating_sub(25)..];
            text += &format!("--- node {}: {program}\n{}\n", self.id, last.join("\n"));
        }
        text
    }
}
