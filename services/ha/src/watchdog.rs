//! Starts and supervises the feeder of the node's watchdog, `quorate-guard --watchdog`.
//!
//! had never opens the device. The feeder outlives it, and lets the watchdog reset the host only if a guarded guest survives its
//! lease. That takes up to the [`fence_delay`], which the agent adds to the lease that it announces. By default, a host arms
//! softdog when the first of its guests needs a watchdog.

mod select;
mod softdog;

use std::{
    io,
    os::{fd::OwnedFd, unix::fs::MetadataExt as _},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use ha_core::LocalLease;
use quorate_daemon::{
    Daemon, Root,
    node::{WatchdogChoice, WatchdogDevice},
    telemetry::chain,
};
use quorate_formats::ha::watchdog::{Greeting, RELEASE, SOCKET};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::UnixStream,
    process::Command,
    sync::watch,
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use crate::lease_file::LeaseFile;

/// The feeder's program.
const GUARD: &str = "quorate-guard";
/// How long a feeder may take to send its greeting.
const GREETING_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest greeting, in bytes.
const GREETING_MAX: u64 = 8192;
/// How long a feeder may take to disarm the watchdog.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between attempts to replace a feeder, well below the shortest timeout of a watchdog.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Interval between attempts to arm softdog.
const ARM_INTERVAL: Duration = Duration::from_secs(30);

/// Why the watchdog cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum WatchdogError {
    /// The feeder cannot be run or reached.
    #[error("cannot start or reach the watchdog's feeder, {GUARD}")]
    Feeder(#[from] io::Error),
    /// The feeder has rejected the device.
    #[error("cannot use watchdog {}: {reason}", device.display())]
    Unusable {
        /// The device.
        device: PathBuf,
        /// The cause and the remedy.
        reason: String,
    },
    /// Not exactly one watchdog has the configured identity.
    #[error("cannot select watchdog '{identity}': {reason}")]
    NotSelected {
        /// The identity.
        identity: String,
        /// The cause and the remedy.
        reason: String,
    },
    /// `modprobe` has failed.
    #[error(
        "cannot load the kernel module softdog; install kmod and the kernel's modules, or set 'watchdog' in node.toml"
    )]
    Module(#[source] io::Error),
    /// A new feeder reports a timeout that the announced leases do not cover.
    #[error("the watchdog's timeout has grown to {} s; had must restart to announce it", .0.as_secs())]
    TimeoutGrew(Duration),
}

/// The longest time from the end of a lease until the reset; zero while no watchdog is armed.
///
/// Two timeouts, because the kernel feeds the device once more if the feeder is killed while a reset is due. That cannot
/// repeat: no new feeder opens the device while the guest survives.
fn fence_delay(feeder: Option<&Feeder>) -> Duration {
    feeder.map_or(Duration::ZERO, |feeder| feeder.timeout * 2)
}

/// The agent's end of the connection to the [`Watchdog`].
pub(crate) struct Link {
    /// The [`fence_delay`]. It changes at most once, from zero.
    pub(crate) delay: watch::Receiver<Duration>,
    /// Only the guests that need the watchdog wait for it.
    pub(crate) is_on_demand: bool,
    /// Whether a guest of this node needs one.
    pub(crate) demand: watch::Sender<bool>,
}

/// The node's watchdog, if it has one.
#[derive(Debug)]
pub(crate) struct Watchdog {
    root: Root,
    feeder: Option<Feeder>,
    delay: watch::Sender<Duration>,
    /// `None` unless softdog is armed on demand.
    demand: Option<watch::Receiver<bool>>,
}

impl Watchdog {
    /// Attaches to the feeder that a previous had left, or starts one for the device that node.toml names.
    ///
    /// # Errors
    /// [`WatchdogError`].
    pub(crate) async fn attach(daemon: &Daemon) -> Result<(Self, Link), WatchdogError> {
        let root = daemon.root.clone();
        let default = if softdog::is_host(&root) { WatchdogChoice::Auto } else { WatchdogChoice::Off };
        let choice = daemon.node.watchdog.clone().unwrap_or(default);
        let path = match &choice {
            WatchdogChoice::Auto => softdog::find().ok(),
            WatchdogChoice::Off => None,
            WatchdogChoice::Always(device) if *device == WatchdogDevice::softdog() => {
                Some(softdog::load(&root).await?)
            }
            WatchdogChoice::Always(device) => Some(select::path(device, Path::new(select::CLASS))?),
        };
        let (wanted, is_on_demand) = (path.as_deref(), choice == WatchdogChoice::Auto);
        let mut feeder = Feeder::connect(&root, wanted.unwrap_or(Path::new("/dev/watchdog"))).await?;
        if let Some(old) = feeder.as_mut().filter(|old| Some(old.device.as_path()) != wanted)
            && old.release().await
        {
            feeder = None;
        }
        if let (None, Some(device), false) = (&feeder, wanted, is_on_demand) {
            feeder = Some(Feeder::spawn(&root, device).await?);
        }
        if feeder.is_none() {
            // guestd and the guards would take the socket of a killed feeder for an armed watchdog.
            match std::fs::remove_file(root.run_dir().join(SOCKET)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
                _ => {}
            }
        }
        let (delay_sender, delay) = watch::channel(fence_delay(feeder.as_ref()));
        let (demand, demands) = watch::channel(false);
        let watchdog = Self { root, feeder, delay: delay_sender, demand: is_on_demand.then_some(demands) };
        Ok((watchdog, Link { delay, is_on_demand, demand }))
    }

    /// Waits until a feeder runs. Meanwhile, the guests that need one are exempt.
    async fn armed(&mut self) -> Feeder {
        if let Some(feeder) = self.feeder.take() {
            return feeder;
        }
        let mut logged = String::new();
        while let Some(demand) = &mut self.demand
            && demand.wait_for(|is_needed| *is_needed).await.is_ok()
        {
            let attempt = async { Feeder::spawn(&self.root, &softdog::load(&self.root).await?).await };
            match attempt.await.map_err(|error| chain(&error)) {
                Ok(feeder) => return feeder,
                Err(error) if error == logged => {}
                Err(error) => {
                    tracing::error!(
                        error,
                        "cannot arm softdog, so HA does not recover the guests that need a watchdog"
                    );
                    logged = error;
                }
            }
            tokio::time::sleep(ARM_INTERVAL).await;
        }
        std::future::pending().await
    }

    /// Arms the watchdog when it is needed, and replaces a feeder that dies before the watchdog expires. Runs until `shutdown`.
    ///
    /// # Errors
    /// [`WatchdogError::TimeoutGrew`].
    pub(crate) async fn run(mut self, shutdown: CancellationToken) -> Result<(), WatchdogError> {
        let installed = std::env::current_exe().ok().map(Installed::at);
        let Some(mut feeder) = shutdown.run_until_cancelled(self.armed()).await else { return Ok(()) };
        let (announced, seconds) = (feeder.timeout, feeder.timeout.as_secs());
        tracing::info!(device = %feeder.device.display(), seconds, "watchdog armed; it resets this node if HA guests outlive the lease");
        self.delay.send_replace(fence_delay(Some(&feeder)));
        while shutdown.run_until_cancelled(feeder.exited()).await.is_some() {
            tracing::warn!("the watchdog's feeder has died; replacing it");
            let Some(new) = shutdown.run_until_cancelled(replace(&self.root, &feeder.device)).await else {
                return Ok(());
            };
            if new.timeout > announced {
                return Err(WatchdogError::TimeoutGrew(new.timeout));
            }
            feeder = new;
        }
        // The package was replaced, so the next had starts a feeder of its own release. The old one stays if a takeover relies on it.
        let is_unneeded = |lease: LocalLease| lease.guarded.is_subset(&(&lease.exempt | &lease.unwatched));
        if installed.is_some_and(|installed| installed.is_replaced())
            && LeaseFile::new(&self.root).read().is_ok_and(is_unneeded)
        {
            feeder.release().await;
        }
        Ok(())
    }
}

/// The executable that this daemon runs.
#[derive(PartialEq)]
struct Installed {
    executable: PathBuf,
    /// Its inode and modification time, if it exists.
    identity: Option<(u64, i64)>,
}

impl Installed {
    fn at(executable: PathBuf) -> Self {
        let identity = executable.metadata().ok().map(|file| (file.ino(), file.mtime()));
        Self { executable, identity }
    }

    fn is_replaced(&self) -> bool {
        // The path of an executable that was deleted before does not exist.
        self.identity.is_none() || *self != Self::at(self.executable.clone())
    }
}

/// Retries until a feeder runs. Giving up would not help the guests: the lease would end with had.
async fn replace(root: &Root, device: &Path) -> Feeder {
    let mut logged = String::new();
    loop {
        let attempt = match Feeder::connect(root, device).await {
            Ok(None) => Feeder::spawn(root, device).await,
            Ok(Some(feeder)) => Ok(feeder),
            Err(error) => Err(error),
        };
        match attempt.map_err(|error| chain(&error)) {
            Ok(feeder) => return feeder,
            Err(error) if error == logged => {}
            Err(error) => {
                tracing::error!(error, "the watchdog is not fed, and will reset this node");
                logged = error;
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// The connection to a running feeder.
#[derive(Debug)]
struct Feeder {
    stream: UnixStream,
    device: PathBuf,
    timeout: Duration,
}

impl Feeder {
    /// `None` if no feeder runs, or if it is just exiting.
    async fn connect(root: &Root, device: &Path) -> Result<Option<Self>, WatchdogError> {
        use io::ErrorKind::{ConnectionRefused, InvalidInput, NotFound};
        match UnixStream::connect(root.run_dir().join(SOCKET)).await {
            Ok(stream) => Self::greeted(stream, device).await,
            // With `InvalidInput`, the path is too long for a socket, so no feeder can have bound it.
            Err(error) if matches!(error.kind(), NotFound | ConnectionRefused | InvalidInput) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    async fn spawn(root: &Root, device: &Path) -> Result<Self, WatchdogError> {
        let (ours, theirs) = std::os::unix::net::UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        let beside = std::env::current_exe().ok().map(|own| own.with_file_name(GUARD));
        Command::new(beside.filter(|path| path.exists()).unwrap_or_else(|| GUARD.into()))
            .arg("--root")
            .arg(root.as_path())
            .arg("--watchdog")
            .arg(device)
            .stdin(OwnedFd::from(theirs))
            .stdout(Stdio::null())
            // It outlives this daemon.
            .process_group(0)
            .spawn()?;
        let feeder = Self::greeted(UnixStream::from_std(ours)?, device).await?;
        feeder.ok_or_else(|| io::Error::other("it exited at once").into())
    }

    /// Reads the greeting; `None` if the feeder exits first. `wanted` names the device in an error.
    async fn greeted(mut stream: UnixStream, wanted: &Path) -> Result<Option<Self>, WatchdogError> {
        let mut line = String::new();
        let mut reader = BufReader::new((&mut stream).take(GREETING_MAX));
        let read = timeout(GREETING_TIMEOUT, reader.read_line(&mut line)).await.map_err(io::Error::from)?;
        if !read.is_ok_and(|count| count > 0) {
            return Ok(None);
        }
        match Greeting::parse(&line) {
            Some(Greeting::Armed { timeout, device }) => Ok(Some(Self { stream, device, timeout })),
            Some(Greeting::Failed(reason)) => Err(WatchdogError::Unusable { device: wanted.into(), reason }),
            None => Err(io::Error::other(format!("invalid greeting {line:?}")).into()),
        }
    }

    async fn exited(&mut self) {
        let _ = tokio::io::copy(&mut self.stream, &mut tokio::io::sink()).await;
    }

    /// Asks the feeder to disarm the watchdog and exit, and returns whether it did.
    async fn release(&mut self) -> bool {
        // A write fails only if it has exited already.
        let _ = self.stream.write_all(&[RELEASE]).await;
        let has_exited = timeout(RELEASE_TIMEOUT, self.exited()).await.is_ok();
        let device = self.device.display();
        if has_exited {
            tracing::info!(%device, "watchdog disarmed");
        } else {
            tracing::warn!(%device, "the watchdog stays in use: it has nowayout set, or a reset is due");
        }
        has_exited
    }
}

#[cfg(test)]
mod tests {
    use quorate_daemon::NodeConfig;

    use super::*;

    #[test]
    fn replacing_the_executable_is_noticed() {
        let directory = tempfile::tempdir().unwrap();
        let [new, executable] = ["new", "quorate-daemons"].map(|name| directory.path().join(name));
        for path in [&new, &executable] {
            std::fs::write(path, "").unwrap();
        }
        let installed = Installed::at(executable.clone());
        assert!(!installed.is_replaced());
        std::fs::rename(new, executable).unwrap();
        assert!(installed.is_replaced());
    }

    #[tokio::test]
    async fn a_node_without_a_watchdog_keeps_no_socket_of_a_dead_feeder() {
        let directory = tempfile::tempdir().unwrap();
        let daemon =
            Daemon::new("had", Root::new(directory.path()), NodeConfig::named("n1".parse().unwrap()));
        std::fs::create_dir_all(daemon.root.run_dir()).unwrap();
        let socket = daemon.root.run_dir().join(SOCKET);
        drop(std::os::unix::net::UnixListener::bind(&socket).unwrap());
        let (_, link) = Watchdog::attach(&daemon).await.unwrap();
        assert_eq!(*link.delay.borrow(), Duration::ZERO);
        assert!(!link.is_on_demand, "a node below --root never arms the host's watchdog by default");
        assert!(!socket.exists());
    }

    #[tokio::test]
    async fn the_fence_delay_covers_a_feeder_that_is_killed_just_before_the_reset() {
        let (ours, mut theirs) = UnixStream::pair().unwrap();
        theirs.write_all(b"armed 10 /dev/watchdog\n").await.unwrap();
        let feeder = Feeder::greeted(ours, Path::new("/dev/watchdog")).await.unwrap();
        assert_eq!(fence_delay(feeder.as_ref()), Duration::from_secs(20));
    }
}
