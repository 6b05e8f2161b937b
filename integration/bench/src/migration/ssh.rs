//! The tunnel that others use: `ssh` from one node to the other, with a Unix socket at each end.

use std::{
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use playground::Node;
use tokio::process::{Child, Command};

/// Where Debian has the server, which no `PATH` names for users.
const SERVER: &str = "/usr/sbin/sshd";
const PORT: u16 = 60_100;
/// How long both may take until the tunnel is open.
const PATIENCE: Duration = Duration::from_secs(20);

/// Whether there is a server.
pub(super) fn is_there() -> bool {
    Path::new(SERVER).exists()
}

/// A tunnel; it closes when this is dropped.
pub(super) struct Tunnel {
    _server: Child,
    client: Child,
    /// Where the source's QEMU sends.
    pub(super) near: PathBuf,
}

impl Tunnel {
    /// CPU time that the client has used.
    pub(super) fn cpu(&self) -> anyhow::Result<Duration> {
        let pid = self.client.id().context("ssh has ended")?;
        Ok(crate::idle::usage(pid.try_into()?)?.cpu)
    }
}

async fn make_key(path: &Path) -> anyhow::Result<()> {
    let mut command = Command::new("ssh-keygen");
    command.args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(path).stdin(Stdio::null());
    ensure!(command.status().await?.success(), "ssh-keygen makes no key");
    Ok(())
}

/// Opens a tunnel to the socket `far` of another node.
pub(super) async fn open(from: &Node, to: &Node, directory: &Path, far: &Path) -> anyhow::Result<Tunnel> {
    let (host, user) = (directory.join("host"), directory.join("user"));
    if !host.exists() {
        make_key(&host).await?;
        make_key(&user).await?;
    }
    // The server wants a directory of its own, which the package makes when it starts as a service.
    tokio::fs::create_dir_all("/run/sshd").await?;
    let address = to.address();
    let mut server = Command::from(to.command(SERVER));
    server.args(["-D", "-e", "-f", "/dev/null", "-o", "UsePAM=no", "-o", "StrictModes=no"]);
    server.args(["-o", &format!("HostKey={}", host.display()), "-o", "PidFile=none"]);
    server.args(["-o", &format!("AuthorizedKeysFile={}.pub", user.display()), "-o", "PermitRootLogin=yes"]);
    server.args(["-o", &format!("ListenAddress={address}:{PORT}")]);
    server.stdin(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
    let server = server.spawn().context("cannot run sshd")?;

    let begun = std::time::Instant::now();
    let near = directory.join("near.sock");
    let _ = tokio::fs::remove_file(&near).await;
    loop {
        let mut client = Command::from(from.command("ssh"));
        client.args(["-N", "-e", "none", "-F", "/dev/null", "-o", "BatchMode=yes", "-i"]).arg(&user);
        client.args(["-o", "StrictHostKeyChecking=no", "-o", "UserKnownHostsFile=/dev/null"]);
        client.args(["-o", "ExitOnForwardFailure=yes", "-p", &PORT.to_string()]);
        client.args(["-L", &format!("{}:{}", near.display(), far.display()), &format!("root@{address}")]);
        client.stdin(Stdio::null()).stderr(Stdio::null()).kill_on_drop(true);
        let mut client = client.spawn().context("cannot run ssh")?;
        // The server may not listen yet.
        while client.try_wait()?.is_none() {
            if near.exists() {
                return Ok(Tunnel { _server: server, client, near });
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        ensure!(begun.elapsed() < PATIENCE, "ssh opens no tunnel");
    }
}
