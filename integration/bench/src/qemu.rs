//! A QEMU process without Quorate: the baseline of the guest benchmarks.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use playground::Node;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    process::Command,
};

/// How long anything may take.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// A process with its control socket.
pub(crate) struct Qemu {
    lines: Lines<BufReader<OwnedReadHalf>>,
    commands: OwnedWriteHalf,
    events: Vec<Value>,
    directory: PathBuf,
}

impl Qemu {
    /// Starts one on a node; `waits`: for a migration.
    pub(crate) async fn start(
        node: &Node,
        directory: &Path,
        disk: &Path,
        memory: u64,
        waits: bool,
    ) -> anyhow::Result<Self> {
        tokio::fs::create_dir_all(directory).await?;
        let mut command = Command::from(node.command("qemu-system-x86_64"));
        command.args(["-daemonize", "-nodefaults", "-no-user-config", "-display", "none", "-vga", "none"]);
        command.args(["-machine", "pc", "-accel", "tcg", "-m", &memory.to_string()]);
        command.args(["-drive", &format!("file={},format=raw,if=virtio", disk.display())]);
        command.args(["-chardev", "file,id=t,path=serial.log", "-serial", "chardev:t"]);
        command.args(["-qmp", "unix:qmp.sock,server=on,wait=off"]);
        if waits {
            command.args(["-incoming", "defer"]);
        }
        Self::spawn(command, directory).await
    }

    /// Runs a command line that daemonizes and listens on `qmp.sock` in `directory`.
    pub(crate) async fn spawn(mut command: Command, directory: &Path) -> anyhow::Result<Self> {
        command.current_dir(directory).stdin(Stdio::null()).stdout(Stdio::null());
        ensure!(command.status().await.context("cannot run QEMU")?.success(), "QEMU does not start");
        Self::connect(directory).await
    }

    /// Connects to a process that listens on `qmp.sock` in `directory`.
    pub(crate) async fn connect(directory: &Path) -> anyhow::Result<Self> {
        let (reader, commands) = UnixStream::connect(directory.join("qmp.sock")).await?.into_split();
        let lines = BufReader::new(reader).lines();
        let mut qemu = Self { lines, commands, events: Vec::new(), directory: directory.to_owned() };
        qemu.read().await?;
        qemu.execute("qmp_capabilities", json!({})).await?;
        Ok(qemu)
    }

    /// What the guest prints.
    pub(crate) fn serial(&self) -> PathBuf {
        self.directory.join("serial.log")
    }

    async fn read(&mut self) -> anyhow::Result<Value> {
        let line = tokio::time::timeout(PATIENCE, self.lines.next_line()).await;
        let line = line.context("QEMU says nothing")??.context("QEMU is gone")?;
        Ok(serde_json::from_str(&line)?)
    }

    pub(crate) async fn execute(&mut self, name: &str, arguments: Value) -> anyhow::Result<Value> {
        let mut command = json!({ "execute": name });
        if !arguments.is_null() {
            command["arguments"] = arguments;
        }
        self.commands.write_all(format!("{command}\n").as_bytes()).await?;
        loop {
            let mut said = self.read().await?;
            if let Some(error) = said.get("error") {
                bail!("{name}: {error}");
            }
            match said.get_mut("return") {
                Some(answer) => return Ok(answer.take()),
                None => self.events.push(said),
            }
        }
    }

    /// When something happened first, since 1970.
    pub(crate) async fn when(&mut self, event: &str) -> anyhow::Result<Duration> {
        loop {
            if let Some(found) = self.events.iter().find(|found| found["event"] == event) {
                return Ok(timestamp(found));
            }
            let said = self.read().await?;
            self.events.push(said);
        }
    }

    /// Ends the process.
    pub(crate) async fn quit(mut self) {
        // It may close its socket before it answers.
        let _ = self.execute("quit", json!({})).await;
        while self.read().await.is_ok() {}
    }
}

/// When an event happened, since 1970.
pub(crate) fn timestamp(event: &Value) -> Duration {
    let number = |name: &str| event["timestamp"][name].as_u64().unwrap_or_default();
    Duration::from_secs(number("seconds")) + Duration::from_micros(number("microseconds"))
}
