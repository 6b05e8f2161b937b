//! Supervises one daemon: starts it, restarts it after a failure, and stops it.

use std::{
    io,
    os::unix::process::ExitStatusExt as _,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use quorate_daemon::{
    EXIT_CONFIGURATION, HostPower, Root, ServiceManager, host_power, process, shutdown::SUPERVISED,
};
use tokio::process::{Child, ChildStdin, Command};
use tokio_util::sync::CancellationToken;

use crate::{
    Settings, files,
    notify::{self, NotifySocket},
    probe::Probe,
    restart::Restarts,
};

/// How long a daemon may take to stop: more than it gives its own calls and tasks.
const GRACE: Duration = Duration::from_secs(15);
/// The same for guestd when the host shuts down, unless it requests more.
const GRACE_OF_GUESTS: Duration = Duration::from_secs(1800);
/// The same for had, whose guests have 15 minutes to migrate before it requests more. Source: `TimeoutStopSec` of quorate-had.service.
const GRACE_OF_HA: Duration = Duration::from_secs(1080);

/// Environment variable that makes had run only its shutdown step. Source: quorate-ha-shutdown.service.
const STOPPING: &str = "QUORATE_STOPPING";
/// How often that step is attempted.
const STOPPING_ATTEMPTS: usize = 3;

/// How long a killed daemon may take to exit.
const KILL_WAIT: Duration = Duration::from_secs(3);

/// How often the state of configd's main thread is read.
const EXIT_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// How often corosync.conf is read while a daemon waits for its restart.
const CONF_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// One daemon of the node.
#[derive(Debug)]
pub(crate) struct Daemon {
    name: &'static str,
    program: PathBuf,
    root: Root,
    foreground_logs: bool,
    probe_every: Option<Duration>,
}

/// Why a daemon did not start.
#[derive(Debug, thiserror::Error)]
enum StartError {
    #[error("cannot open its log")]
    OpenLog(#[source] io::Error),
    #[error("cannot run {}", program.display())]
    Run { program: PathBuf, source: io::Error },
    #[error(transparent)]
    WritePid(#[from] crate::Error),
}

/// A running daemon, and the resources that must live as long as it does.
struct Run {
    child: Child,
    /// Closed when this process ends, however it ends. Taken from the child, which would close it when waited for.
    _pipe: Option<ChildStdin>,
    _pid_file: files::PidFile,
}

/// The outcome of a finished run, or `None` if a stop was requested.
type Ended = Option<Option<ExitStatus>>;

impl Daemon {
    pub(crate) fn new(name: &'static str, bin_dir: &Path, root: &Root, settings: &Settings) -> Self {
        Self {
            name,
            program: bin_dir.join(name),
            root: root.clone(),
            foreground_logs: settings.foreground_logs,
            probe_every: settings.probe_every(),
        }
    }

    /// Keeps the daemon running until `stop`, then stops it.
    pub(crate) async fn supervise(self, stop: CancellationToken) {
        let mut restarts = Restarts::new();
        let socket = self.notify_socket().await;
        loop {
            let (started, conf) = (Instant::now(), self.conf());
            let Some(status) = self.run_once(&stop, socket.as_ref()).await else { return };
            let code = status.and_then(|status| status.code());
            let pause = restarts.pause(started.elapsed(), code);
            self.log_exit(status, pause);
            let paused = tokio::time::timeout(pause, self.conf_changes(conf));
            if stop.run_until_cancelled(paused).await.is_none() {
                return self.repeat_shutdown(socket.as_ref()).await;
            }
        }
    }

    /// Runs a failed had again if the host is shutting down. Without its lease, the HA guests would be killed in their shutdown.
    async fn repeat_shutdown(&self, socket: Option<&NotifySocket>) {
        if self.name != "had" || host_power::planned().await == HostPower::Stays {
            return;
        }
        tracing::warn!(daemon = self.name, "failed during the host's shutdown; repeating its shutdown step");
        for _ in 0..STOPPING_ATTEMPTS {
            match self.start(socket, &[(STOPPING, "1")]) {
                Ok(mut run) => {
                    if self.wait_for_stop(&mut run.child, socket).await {
                        return;
                    }
                }
                Err(error) => {
                    let error = quorate_daemon::telemetry::chain(&error);
                    tracing::error!(daemon = self.name, error, "failed to start");
                }
            }
        }
    }

    /// Only the daemons that shut guests down get a socket. The others would take it for systemd's, and clusterd would use `systemd-run`.
    async fn notify_socket(&self) -> Option<NotifySocket> {
        // With a socket, a stopping daemon retries a failed query to systemd for longer than `GRACE`.
        if !matches!(self.name, "guestd" | "had") || notify::is_systemd_unreachable().await {
            return None;
        }
        match NotifySocket::bind(&self.root, self.name) {
            Ok(socket) => Some(socket),
            Err(error) => {
                tracing::warn!(daemon = self.name, %error, "cannot bind the notification socket; the stop timeout is fixed");
                None
            }
        }
    }

    fn conf(&self) -> Option<Vec<u8>> {
        std::fs::read(self.root.corosync_conf()).ok()
    }

    /// Ends when corosync.conf differs from `seen`, which may be the correction that the daemon needs.
    async fn conf_changes(&self, seen: Option<Vec<u8>>) {
        loop {
            tokio::time::sleep(CONF_POLL_INTERVAL).await;
            if self.conf() != seen {
                return;
            }
        }
    }

    /// Starts the daemon and waits for its end or for `stop`.
    async fn run_once(&self, stop: &CancellationToken, socket: Option<&NotifySocket>) -> Ended {
        let mut run = match self.start(socket, &[]) {
            Ok(run) => run,
            Err(error) => {
                let error = quorate_daemon::telemetry::chain(&error);
                tracing::error!(daemon = self.name, error, "failed to start");
                return Some(None);
            }
        };
        let pid = run.child.id();
        // The socket is read meanwhile, because a full queue would drop the requests of the stop.
        let is_stopping =
            async { while stop.run_until_cancelled(notify::next_request(socket)).await.is_some() {} };
        tokio::select! {
            status = run.child.wait() => Some(status.ok()),
            () = self.main_thread_exits(pid) => Some(self.reap(&mut run.child).await),
            silent = self.hangs() => {
                tracing::error!(daemon = self.name, ?silent, "failed its liveness probes; killing it");
                Some(self.kill(&mut run.child).await)
            }
            () = is_stopping => {
                self.terminate(&run.child);
                if !self.wait_for_stop(&mut run.child, socket).await {
                    drop(run);
                    self.repeat_shutdown(socket).await;
                }
                None
            }
        }
    }

    /// Ends when configd's main thread is exiting. `wait` does not report that while another thread is stuck on the mount.
    async fn main_thread_exits(&self, pid: Option<u32>) {
        let Some(pid) = pid.filter(|_| self.name == "configd") else { return std::future::pending().await };
        loop {
            quorate_daemon::tick(EXIT_POLL_INTERVAL).await;
            if process::is_exiting(pid) {
                return;
            }
        }
    }

    /// Ends when the daemon hangs, see [`Probe`].
    async fn hangs(&self) -> Duration {
        match self.probe_every {
            Some(every) => Probe::new(&self.root, self.name, every).hangs().await,
            None => std::future::pending().await,
        }
    }

    fn start(&self, socket: Option<&NotifySocket>, env: &[(&str, &str)]) -> Result<Run, StartError> {
        let mut command = Command::new(&self.program);
        command.arg("--root").arg(self.root.as_path()).env(SUPERVISED, "1").envs(env.iter().copied());
        if let Some(socket) = socket {
            command.env("NOTIFY_SOCKET", socket.path());
        }
        // Tells the daemon when its supervisor is gone; nothing is ever written to it.
        command.stdin(Stdio::piped());
        // Signals of a terminal reach the supervisor alone, which stops the daemons in order.
        command.process_group(0);
        if !self.foreground_logs {
            let log = files::open_log(&self.root, self.name).map_err(StartError::OpenLog)?;
            command.stdout(log.try_clone().map_err(StartError::OpenLog)?).stderr(log);
        }
        let child = command.kill_on_drop(true).spawn();
        let mut child = child.map_err(|source| StartError::Run { program: self.program.clone(), source })?;
        let pid = child.id().expect("a child that was not waited for has an id");
        tracing::info!(daemon = self.name, pid, "started");
        let pid_file = files::PidFile::write(&self.root, self.name, pid)?;
        Ok(Run { _pipe: child.stdin.take(), child, _pid_file: pid_file })
    }

    fn terminate(&self, child: &Child) {
        let Some(pid) = child.id().and_then(|pid| i32::try_from(pid).ok()) else { return };
        // had takes SIGTERM for a restart. Source: `KillSignal` of quorate-had.service.
        let signal = if self.name == "had" { Signal::SIGINT } else { Signal::SIGTERM };
        if let Err(error) = kill(Pid::from_raw(pid), signal) {
            tracing::warn!(daemon = self.name, %error, "cannot send {signal}");
        }
    }

    /// Waits for a stopping daemon, and kills it after its timeout. A request for more time counts only while the host shuts down.
    /// Returns whether it has exited successfully.
    async fn wait_for_stop(&self, child: &mut Child, socket: Option<&NotifySocket>) -> bool {
        let (grace, socket) = match self.name {
            "guestd" if host_power::planned().await != HostPower::Stays => (GRACE_OF_GUESTS, socket),
            "had" if host_power::planned().await != HostPower::Stays => (GRACE_OF_HA, socket),
            _ => (GRACE, None),
        };
        // If the supervisor runs in a unit, that must outlast the daemon.
        let (manager, began) = (ServiceManager::from_env().unwrap_or_default(), Instant::now());
        let expiry = notify::stop_timeout(socket, grace, |time| manager.needs_time(time + GRACE));
        tokio::select! {
            status = child.wait() => {
                tracing::info!(daemon = self.name, "stopped");
                status.is_ok_and(|status| status.success())
            }
            () = expiry => {
                let after = began.elapsed();
                tracing::warn!(daemon = self.name, ?after, "did not stop in time; killing it");
                self.kill(child).await;
                false
            }
        }
    }

    async fn kill(&self, child: &mut Child) -> Option<ExitStatus> {
        let _ = child.start_kill();
        self.reap(child).await
    }

    /// The wait is bounded, because a configd that is stuck on its mount exits only when its successor starts.
    async fn reap(&self, child: &mut Child) -> Option<ExitStatus> {
        let Ok(status) = tokio::time::timeout(KILL_WAIT, child.wait()).await else {
            tracing::warn!(daemon = self.name, after = ?KILL_WAIT, "was killed, but has not exited");
            return None;
        };
        status.ok()
    }

    /// Logs how a run ended, and when the next one starts.
    fn log_exit(&self, status: Option<ExitStatus>, pause: Duration) {
        let daemon = self.name;
        let Some(status) = status else { return };
        if status.code() == Some(i32::from(EXIT_CONFIGURATION)) {
            let log = self.root.log(daemon);
            let log = log.display();
            tracing::error!(daemon, ?pause, %log, "exited with a configuration error; see its log");
        } else {
            let (code, signal) = (status.code(), status.signal());
            tracing::warn!(daemon, code, signal, ?pause, "exited; restarting");
        }
    }
}
