//! A trial runs in a process of its own, which outlives clusterd: under systemd, a transient unit outside the sandbox.
//!
//! `/etc/network/interfaces` changes only when the trial has succeeded, so a reboot at any earlier point restores the network.
//! Until then the process needs no disk. It and clusterd exchange files in `run/quorate/network-trial/ID/`:
//!
//! | file | writer | meaning |
//! |---|---|---|
//! | `plan` | clusterd | both configurations, and the deadline |
//! | `renewal` | clusterd | the time of an earlier rollback, which clusterd postpones while the trial is harmless |
//! | `lock` | process | its process ID; locked while it runs |
//! | `before` | process | the kernel's state before the first change; a process that finds it rolls back |
//! | `active` | process | the new configuration is in effect |
//! | `verdict` | clusterd | keep or roll back |
//! | `outcome` | process | the result |
//!
//! This module is clusterd's side. `process` is the other, `reload` runs ifupdown2, and `repair` corrects the remaining differences.

mod process;
mod reload;
pub(super) mod repair;

use std::{
    env,
    fs::{self, File, TryLockError},
    io,
    path::PathBuf,
    process::ExitCode,
    time::Duration,
};

use clusterd_base::{detached, files};
use quorate_daemon::{Root, atomic_file::AtomicWrite, clock::since_boot};
use quorate_state::Format;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::{sleep, timeout};

/// The time from the first change to the rollback. That leaves 15 s of a minute for the rollback itself.
pub(super) const WINDOW: Duration = Duration::from_secs(45);
/// How long a trial goes on without proof that it is [harmless](super::outage): two rounds of probes that time out.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(8);
/// How much longer the process waits, so that clusterd reports the cause.
const GRACE: Duration = Duration::from_secs(1);
/// The time from the start of a rollback to the end of its first repair: 10 s for ifreload, and 5 s for `ip`.
const ROLLBACK_TIME: Duration = Duration::from_secs(15);
/// The longest outage of a trial that ends early.
pub(super) const SHORT_OUTAGE: Duration = SETTLE_TIME.saturating_add(GRACE).saturating_add(ROLLBACK_TIME);
/// The first argument of the process.
const FLAG: &str = "--run-network-trial";
const POLL_INTERVAL: Duration = Duration::from_millis(25);
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(20);
const LAUNCHES_MAX: usize = 3;

/// The files of one trial.
pub(super) struct Trial {
    root: Root,
    id: String,
    directory: PathBuf,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Plan {
    pub(super) old: String,
    pub(super) new: String,
    /// The time since the boot at which the trial is rolled back.
    pub(super) deadline: Duration,
}

#[derive(Serialize, Deserialize)]
struct Renewal {
    /// The time since the boot at which the trial ends early, unless it is renewed.
    until: Duration,
}

#[derive(Serialize, Deserialize)]
pub(super) struct Verdict {
    /// The cause of a rollback.
    pub(super) failure: Option<String>,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Outcome {
    /// The cause of a rollback.
    pub(super) failure: Option<String>,
    pub(super) rollback_failure: Option<String>,
    pub(super) warnings: Vec<String>,
}

impl Outcome {
    pub(super) fn failed(cause: impl Into<String>) -> Self {
        Self { failure: Some(cause.into()), ..Self::default() }
    }
}

/// Runs a trial if this process was started for that, and returns the exit code.
#[must_use]
pub fn main() -> Option<ExitCode> {
    let arguments: Vec<_> = env::args_os().skip(1).collect();
    let [flag, id, root] = &arguments[..] else { return None };
    let trial = Trial::new(&Root::new(root), id.to_str().filter(|_| flag == FLAG)?);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    Some(match runtime.and_then(|runtime| runtime.block_on(process::run(&trial))) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("clusterd: network trial {}: {error}", trial.id);
            ExitCode::FAILURE
        }
    })
}

impl Trial {
    pub(super) fn new(root: &Root, id: &str) -> Self {
        Self {
            root: root.clone(),
            id: id.to_owned(),
            directory: root.run_dir().join("network-trial").join(id),
        }
    }

    pub(super) fn create(&self, plan: &Plan) -> io::Result<()> {
        fs::create_dir_all(&self.directory)?;
        self.renew(since_boot())?;
        self.write("plan", plan)
    }

    /// Lets the trial go on for [`SETTLE_TIME`] after this time since the boot.
    pub(super) fn renew(&self, harmless_at: Duration) -> io::Result<()> {
        self.write("renewal", &Renewal { until: harmless_at + SETTLE_TIME + GRACE })
    }

    pub(super) fn exists(&self) -> bool {
        self.has("plan")
    }

    pub(super) fn remove(&self) {
        // The plan is removed first, so that a late process does not take the remains for a new trial.
        let _ = fs::remove_file(self.directory.join("plan"));
        let _ = fs::remove_dir_all(&self.directory);
    }

    /// Waits until the new configuration is in effect.
    pub(super) async fn activated(&self) {
        while !self.has("active") {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Records the verdict, unless there already is one.
    pub(super) fn decide(&self, verdict: &Verdict) {
        if !self.has("verdict")
            && let Err(error) = self.write("verdict", verdict)
        {
            tracing::error!(%error, "cannot end the network trial; it rolls back at its deadline");
        }
    }

    /// Starts the process whenever none runs, until one has recorded the outcome.
    pub(super) async fn supervise(&self, has_systemd: bool) -> Outcome {
        let (mut launches, mut cause) = (0, "it exited without a result".to_owned());
        loop {
            let is_running = self.is_running();
            if let Some(outcome) = self.read("outcome") {
                return outcome;
            }
            if !is_running {
                if launches == LAUNCHES_MAX {
                    let rollback_failure = self.has("before").then(|| "it needs the same process".to_owned());
                    return Outcome {
                        rollback_failure,
                        ..Outcome::failed(format!("the trial's process failed: {cause}"))
                    };
                }
                launches += 1;
                if let Err(error) = timeout(LAUNCH_TIMEOUT, self.launch(has_systemd))
                    .await
                    .unwrap_or_else(|late| Err(late.into()))
                {
                    cause = error.to_string();
                }
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn launch(&self, has_systemd: bool) -> io::Result<()> {
        let mut unit = vec![format!("--unit=quorate-network-trial-{:08x}", rand::random::<u32>())];
        let properties = [
            "Description=Quorate: network trial",
            "Restart=on-failure",
            "RestartForceExitStatus=SIGTERM SIGINT SIGHUP",
            "OOMScoreAdjust=-900",
            "CPUWeight=1000",
            // A DHCP client must outlive the unit.
            "KillMode=process",
        ];
        unit.extend(properties.map(|property| format!("--property={property}")));
        let mut command = detached::command(has_systemd, &unit)?;
        let mut child =
            command.args([FLAG, &self.id]).arg(std::path::absolute(self.root.as_path())?).spawn()?;
        while !self.is_running() && !self.has("outcome") {
            if let Some(status) = child.try_wait()?.filter(|status| !status.success()) {
                return Err(io::Error::other(format!("it ended with {status} (see the log of clusterd)")));
            }
            sleep(POLL_INTERVAL).await;
        }
        tokio::spawn(async move { child.wait().await });
        Ok(())
    }

    fn is_running(&self) -> bool {
        File::open(self.directory.join("lock"))
            .is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    fn has(&self, name: &str) -> bool {
        self.directory.join(name).exists()
    }

    fn read<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        Format::V1.parse(name, &fs::read(self.directory.join(name)).ok()?).ok()
    }

    fn write(&self, name: &str, value: &impl Serialize) -> io::Result<()> {
        self.write_bytes(name, &serde_json::to_vec(&Format::V1.marked(value))?).map(drop)
    }

    fn write_bytes(&self, name: &str, content: &[u8]) -> io::Result<PathBuf> {
        let path = self.directory.join(name);
        AtomicWrite::new().mode(files::PRIVATE).no_sync().write(&path, content).map(|()| path)
    }
}
