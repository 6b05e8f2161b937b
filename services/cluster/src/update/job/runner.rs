//! The process of a job: runs the command with a timeout, and records its result.

use std::{
    fs::{self, File},
    io,
    process::{Command, ExitStatus},
    thread,
    time::{Duration, Instant},
};

use quorate_daemon::NodeConfig;
use quorate_program::{Error, Program};

use super::{Jobs, Kind, POLL, invalid_config, package};

/// How long a job waits for the lock, which clusterd takes briefly to test it.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// Time between SIGTERM and SIGKILL for a command that has timed out.
const KILL_DELAY: Duration = Duration::from_secs(10);
/// Number of jobs whose files are kept.
const KEPT: usize = 20;

impl Jobs {
    /// Takes the lock, claims the job, runs its command and records the result.
    pub(super) fn run(&self, id: &str, kind: Kind, package: Option<&str>) -> io::Result<()> {
        fs::create_dir_all(&self.directory)?;
        let lock = File::create(self.directory.join("lock"))?;
        let is_locked = poll(LOCK_TIMEOUT, || Ok(lock.try_lock().ok()))?.is_some();
        let Some(log) = self.claim(id)? else { return Ok(()) };
        if !is_locked {
            return self
                .finish(id, Some("could not be started: an earlier command is still running".to_owned()));
        }
        self.prune(id);
        let failure = match self.execute(kind, package, log) {
            Ok(status) if status.success() => None,
            Ok(status) => match status.code() {
                Some(code) => Some(format!("exited with status {code}")),
                // A reboot or power-off command may be killed by the shutdown that it initiates.
                None if kind != Kind::Update => return Ok(()),
                None => Some(format!("was killed ({status})")),
            },
            Err(failure) => Some(failure),
        };
        self.finish(id, failure)
    }

    fn execute(&self, kind: Kind, package: Option<&str>, log: File) -> Result<ExitStatus, String> {
        let not_started = |cause: String| format!("could not be started: {cause}");
        let config = NodeConfig::load(&self.root).map_err(|error| not_started(invalid_config(&error)))?;
        let text = kind.command(&self.root, &config.update);
        let text =
            text.ok_or_else(|| format!("is missing: its node.toml has no '{}_command'", kind.word()))?;
        let path = package.map(|sha256| self.packages.verified(sha256)).transpose();
        let path = path.map_err(|error| not_started(format!("cannot use the package: {error}")))?;
        // node.toml may have changed since the plan.
        if let Some(obstacle) = package.and_then(|_| package::command_obstacle(config.name.as_str(), &text)) {
            return Err(not_started(obstacle));
        }
        let mut command = Command::new("/bin/sh");
        command.env(package::VARIABLE, path.unwrap_or_default());
        command.arg("-c").arg(text).current_dir(self.root.as_path());
        command.env("QUORATE_ROOT", self.root.as_path()).env("QUORATE_NODE", config.name.as_str());
        let program = Program::in_callers_locale(command).in_own_group_with(KILL_DELAY).log_to(log);
        match program.deadline(config.update.timeout).output_blocking() {
            Ok(output) => Ok(output.status),
            Err(Error::TimedOut(_, timeout)) => {
                Err(format!("was killed after {} s, the node's 'update_timeout'", timeout.as_secs()))
            }
            Err(error) => Err(not_started(error.to_string())),
        }
    }

    /// Deletes the files of old jobs.
    fn prune(&self, current: &str) {
        let paths = fs::read_dir(&self.directory).into_iter().flatten().flatten().map(|entry| entry.path());
        let mut logs: Vec<_> = paths.filter(|path| path.extension().is_some_and(|it| it == "log")).collect();
        logs.retain(|path| *path != self.file(current, "log"));
        logs.sort_by_cached_key(|path| fs::metadata(path).and_then(|file| file.modified()).ok());
        for log in logs.iter().rev().skip(KEPT - 1) {
            let _ = fs::remove_file(log.with_extension("json"));
            let _ = fs::remove_file(log);
        }
    }
}

/// Calls `attempt` until it returns a value or `limit` has elapsed.
#[expect(clippy::disallowed_methods, reason = "the process of a job has no runtime; the wait is bounded")]
fn poll<T>(limit: Duration, mut attempt: impl FnMut() -> io::Result<Option<T>>) -> io::Result<Option<T>> {
    let start = Instant::now();
    loop {
        let value = attempt()?;
        if value.is_some() || start.elapsed() >= limit {
            return Ok(value);
        }
        thread::sleep(POLL);
    }
}
