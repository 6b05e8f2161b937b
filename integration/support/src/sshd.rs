//! A real sshd with its own keys, as the source of `pvecm pull`. It needs root.

use std::{
    ffi::OsStr,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use nix::{
    sys::signal,
    unistd::{Pid, geteuid},
};

/// Where Debian has the server.
pub const SERVER: &str = "/usr/sbin/sshd";
/// The name under which [`Sshd::config`] reaches the server.
pub const LOGIN: &str = "root@source";
const PORT: u16 = 60_122;

/// Whether a test can run one. Otherwise the test counts as not tested.
#[must_use]
pub fn is_possible() -> bool {
    let is_root = geteuid().is_root();
    let found = is_root && Path::new(SERVER).exists() && Path::new("/usr/bin/python3").exists();
    if !found {
        crate::skip::not_tested("root, openssh-server and python3 are needed: scripts/install-deps system");
    }
    found
}

/// The server. Dropping it kills it with its sessions.
pub struct Sshd {
    command: Command,
    server: Option<Child>,
    directory: PathBuf,
}

impl Sshd {
    /// Starts `command`, which is [`SERVER`] on a node, on that node's address. Its files go into `directory`.
    ///
    /// A session gets the command's `QUORATE_ROOT`. Its `PATH` has `directory/bin`, for a test's stand-ins, then the first
    /// directory of the command's `PATH`, and then those of the system.
    ///
    /// # Panics
    /// If it does not start.
    pub async fn start(mut command: Command, address: std::net::IpAddr, directory: &Path) -> Self {
        // The package creates the second when its service starts.
        for needed in [&directory.join("bin"), Path::new("/run/sshd")] {
            fs::create_dir_all(needed).expect("a directory");
        }
        let [host, _] = ["host", "user"].map(|name| {
            let mut keygen = Command::new("ssh-keygen");
            keygen
                .args(["-q", "-t", "ed25519", "-N", "", "-f"])
                .arg(directory.join(name))
                .stdin(Stdio::null());
            assert!(keygen.status().expect("ssh-keygen runs").success());
            fs::read_to_string(directory.join(format!("{name}.pub"))).expect("a public key")
        });
        let variable = |name: &str| {
            let value = command.get_envs().find(|(key, _)| *key == name).and_then(|(_, value)| value);
            value.map(OsStr::to_string_lossy).unwrap_or_default().into_owned()
        };
        let (at, root, path) = (directory.display(), variable("QUORATE_ROOT"), variable("PATH"));
        let (programs, listener) =
            (path.split(':').next().unwrap_or_default(), SocketAddr::new(address, PORT));
        let server = format!(
            "ListenAddress {listener}\nHostKey {at}/host\nAuthorizedKeysFile {at}/user.pub\nPidFile none\nUsePAM no\n\
             StrictModes no\nPermitRootLogin prohibit-password\nPasswordAuthentication no\nPermitUserRC no\n\
             SetEnv HOME={at} QUORATE_ROOT={root} PATH={at}/bin:{programs}:/usr/sbin:/usr/bin:/sbin:/bin\n"
        );
        // The post-quantum key exchange of older releases takes 0.1 s of CPU time for each connection.
        let client = format!(
            "Host source\nHostName {address}\nPort {PORT}\nHostKeyAlias source\nIdentityFile {at}/user\nIdentitiesOnly yes\n\
             IdentityAgent none\nUserKnownHostsFile {at}/known_hosts\nGlobalKnownHostsFile none\nKexAlgorithms curve25519-sha256\n"
        );
        for (name, text) in
            [("sshd_config", server), ("ssh_config", client), ("known_hosts", format!("source {host}"))]
        {
            fs::write(directory.join(name), text).expect("a file");
        }
        command.args(["-D", "-E"]).arg(directory.join("log")).arg("-f").arg(directory.join("sshd_config"));
        command.stdin(Stdio::null());
        let mut sshd = Self { command, server: None, directory: directory.to_owned() };
        sshd.restart().await;
        sshd
    }

    /// The value for `--ssh-config` or `ssh -F`.
    #[must_use]
    pub fn config(&self) -> String {
        self.directory.join("ssh_config").display().to_string()
    }

    /// Breaks all connections. Their commands go on, as after a failure of the network.
    pub fn cut(&self) {
        self.server.iter().for_each(|server| kill(&children(server.id())));
    }

    /// Kills the server with its sessions and their commands.
    pub fn kill(&mut self) {
        let Some(mut server) = self.server.take() else { return };
        let (mut all, mut index) = (vec![server.id()], 0);
        while let Some(&pid) = all.get(index) {
            all.extend(children(pid));
            index += 1;
        }
        kill(&all);
        let _ = server.wait();
    }

    /// Starts the server again, and waits until it listens.
    ///
    /// # Panics
    /// If it does not start.
    pub async fn restart(&mut self) {
        self.kill();
        let log = self.directory.join("log");
        fs::write(&log, "").expect("a file");
        self.server = Some(self.command.spawn().expect("sshd runs"));
        let listens = async || {
            let text = fs::read_to_string(&log).unwrap_or_default();
            if text.contains("Server listening") { Ok(()) } else { Err(text) }
        };
        crate::wait::poll("sshd", Duration::from_secs(30), listens).await.expect("sshd listens");
    }
}

impl Drop for Sshd {
    fn drop(&mut self) {
        self.kill();
    }
}

fn children(pid: u32) -> Vec<u32> {
    let listed = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    listed.split_whitespace().filter_map(|child| child.parse().ok()).collect()
}

fn kill(pids: &[u32]) {
    for pid in pids {
        // It may have exited.
        let _ = signal::kill(Pid::from_raw(pid.cast_signed()), signal::SIGKILL);
    }
}
