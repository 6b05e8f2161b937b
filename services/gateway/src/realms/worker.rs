//! The process that makes one request to PAM or a directory: gatewayd's own program with [`FLAG`].
//!
//! A PAM module can block or crash, and a directory can send unbounded data; neither may bring down the gateway. The worker gets
//! its job through a Unix socket, and exits when that closes. PAM modules need capabilities and writable files that gatewayd's
//! sandbox denies, so under systemd their worker is a transient unit.

use std::{
    env, fs,
    io::{self, BufRead as _, BufReader, Write as _},
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::{self, ExitCode, Stdio},
};

use nix::sys::resource::{Resource, setrlimit};
use quorate_daemon::Root;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixListener,
    process::Command,
};

use super::{Failure, Realm, account, directory, ldap, pam};

/// The first argument of a worker.
const FLAG: &str = "--run-realm-job";
/// Maximum size of a worker's result, in bytes.
const RESULT_MAX: u64 = 8 << 20;
/// Memory limit for a request to a directory, in bytes.
const MEMORY_MAX: u64 = 256 << 20;

/// A request. Never printed.
#[derive(Serialize, Deserialize)]
pub(crate) enum Job {
    /// Verifies the password of a host account; without a password, returns its [`super::Standing`].
    Pam { directory: Option<PathBuf>, name: String, password: Option<String>, remote_host: String },
    /// Verifies the password of a directory's user.
    Bind { realm: Realm, name: String, password: String },
    /// Returns the [`super::Standing`] of a directory's user.
    LookUp { realm: Realm, name: String },
    /// Connects to a directory.
    Check(Realm),
    /// Returns a [`directory::Listing`].
    List { realm: Realm, with_groups: bool },
}

/// Starts workers.
pub(crate) struct Launcher {
    pub(super) root: Root,
    pub(super) has_systemd: bool,
}

/// Removed also when the request is cancelled.
struct SocketFile(PathBuf);

impl Drop for SocketFile {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.0);
    }
}

impl Launcher {
    /// The PAM configuration of a node below another root, which must not use its host's.
    pub(crate) fn pam_directory(&self) -> Option<PathBuf> {
        (self.root.as_path() != Path::new("/")).then(|| self.root.as_path().join("etc/pam.d"))
    }

    pub(crate) fn has_pam(&self) -> bool {
        self.pam_directory().is_none_or(|directory| directory.join(pam::SERVICE).exists())
    }

    /// Runs a job. Dropping the future ends the worker.
    pub(crate) async fn run<T: DeserializeOwned>(&self, job: Job) -> Result<T, Failure> {
        let failed = |error: io::Error| Failure::Unavailable(format!("the worker process failed: {error}"));
        let result = self.exchange(&job).await.map_err(failed)?;
        let incomplete =
            |_| Failure::unavailable("the worker process crashed, or the provider's response is too large");
        serde_json::from_slice(&result).map_err(incomplete)?
    }

    fn command(&self, job: &Job) -> io::Result<Command> {
        if !self.has_systemd || !matches!(job, Job::Pam { directory: None, .. }) {
            return Ok(Command::new("/proc/self/exe"));
        }
        let mut command = Command::new("systemd-run");
        command.args([
            "--quiet",
            "--collect",
            "--description=Quorate: PAM login",
            "--property=RuntimeMaxSec=30",
        ]);
        command.arg(format!("--unit=quorate-pam-{:016x}", rand::random::<u64>()));
        // The kernel marks the path of a program that a package has replaced.
        command.arg("--").arg(env::current_exe()?.to_string_lossy().trim_end_matches(" (deleted)"));
        Ok(command)
    }

    async fn exchange(&self, job: &Job) -> io::Result<Vec<u8>> {
        let path = self.root.run_dir().join(format!("realm-{:08x}", rand::random::<u32>()));
        let (listener, file) = (UnixListener::bind(&path)?, SocketFile(path));
        let mut command = self.command(job)?;
        command.arg(FLAG).arg(&file.0).stdin(Stdio::null()).stdout(Stdio::null());
        let mut child = command.env_remove("NOTIFY_SOCKET").kill_on_drop(true).spawn()?;
        let (mut stream, _) = tokio::select! {
            accepted = listener.accept() => accepted?,
            // systemd-run succeeds before its unit connects.
            Some(status) = async { child.wait().await.ok().filter(|status| !status.success()) } => {
                return Err(io::Error::other(status.to_string()));
            }
        };
        drop((listener, file));
        if stream.peer_cred()?.uid() != nix::unistd::geteuid().as_raw() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        stream.write_all((serde_json::to_string(job)? + "\n").as_bytes()).await?;
        let mut result = Vec::new();
        stream.take(RESULT_MAX).read_to_end(&mut result).await?;
        Ok(result)
    }
}

/// Runs a job if this process was started for that, and returns the exit code.
pub(crate) fn main() -> Option<ExitCode> {
    let mut arguments = env::args_os().skip(1);
    let socket = arguments.next().filter(|flag| flag == FLAG).and(arguments.next())?;
    let served = serve(Path::new(&socket)).inspect_err(|error| eprintln!("gatewayd: realm worker: {error}"));
    Some(if served.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn serve(socket: &Path) -> io::Result<()> {
    // A core dump would contain the password.
    nix::sys::prctl::set_dumpable(false)?;
    let mut stream = UnixStream::connect(socket)?;
    let (mut reader, mut line) = (BufReader::new(stream.try_clone()?), String::new());
    reader.read_line(&mut line)?;
    let job: Job = serde_json::from_str(&line).map_err(|_| io::ErrorKind::InvalidData)?;
    let confined = match &job {
        Job::Pam { directory: Some(directory), .. } => pam::confine(directory),
        _ => Ok(()),
    };
    std::thread::spawn(move || {
        let _ = io::copy(&mut reader, &mut io::sink());
        process::exit(0);
    });
    let result = match job {
        Job::Pam { name, password: None, remote_host, .. } => {
            serde_json::to_vec(&confined.and_then(|()| pam::standing(&name, &remote_host)))?
        }
        Job::Pam { name, password: Some(password), remote_host, .. } => {
            serde_json::to_vec(&confined.and_then(|()| pam::verify(&name, password, &remote_host)))?
        }
        Job::Bind { realm, name, password } => query(ldap::verify(&realm, &name, &password))?,
        Job::LookUp { realm, name } => query(account::standing(&realm, &name))?,
        Job::Check(realm) => query(async { ldap::connect(&realm).await.map(drop) })?,
        Job::List { realm, with_groups } => query(directory::list(&realm, with_groups))?,
    };
    stream.write_all(&result)?;
    // A module's child may have inherited the socket.
    stream.shutdown(std::net::Shutdown::Write)
}

fn query(request: impl Future<Output: Serialize>) -> io::Result<Vec<u8>> {
    setrlimit(Resource::RLIMIT_DATA, MEMORY_MAX, MEMORY_MAX)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let result = runtime.block_on(request);
    // The name lookup of the first server may still hang.
    runtime.shutdown_background();
    Ok(serde_json::to_vec(&result)?)
}
