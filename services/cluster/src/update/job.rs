//! Update and reboot commands.
//!
//! A command may restart or replace clusterd, so a separate process runs it: clusterd's own program with [`FLAG`]. Under systemd
//! that is a transient unit, outside clusterd's sandbox and control group. It takes the command from node.toml, never from its caller.
//!
//! | file in `var/lib/quorate/clusterd/update/` | meaning |
//! |---|---|
//! | `lock` | locked while a job runs |
//! | `ID.log` | the output; created durably before the command starts, so that it starts at most once |
//! | `ID.json` | the result |

use std::{
    env,
    fs::{self, File, OpenOptions, TryLockError},
    io::{self, Read as _, Seek as _, SeekFrom},
    os::unix::{fs::OpenOptionsExt as _, process::CommandExt as _},
    path::{Path, PathBuf},
    process::{Child, Command, ExitCode, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use quorate_daemon::{
    NodeConfig, Root, atomic_file, node_update::UpdateConfig, shutdown::SUPERVISED, telemetry::chain,
};
use quorate_state::Format;
use serde::{Deserialize, Serialize};
use update_core::{Job, JobKind, Output};

/// The first argument of the process that runs a job.
const FLAG: &str = "--run-update-job";
const POLL: Duration = Duration::from_millis(50);
/// How long a job waits for the lock, which clusterd takes briefly to test it.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the process of a job may take to start.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(60);
/// Time between SIGTERM and SIGKILL for a command that has timed out.
const KILL_DELAY: Duration = Duration::from_secs(10);
/// Jobs whose files are kept.
const KEPT: usize = 20;
/// Of a job's output, the update's log gets this many bytes as they are written, in batches of [`BATCH_LINES`].
const HEAD_BYTES: u64 = 24 << 10;
const BATCH_LINES: usize = 500;
/// It also gets the last lines, within [`TAIL_BYTES`].
const TAIL_LINES: usize = 40;
const TAIL_BYTES: u64 = 4 << 10;

/// The content of `ID.json`.
#[derive(Serialize, Deserialize)]
struct Outcome {
    /// Why it failed; absent if it succeeded.
    failure: Option<String>,
}

/// The jobs of one node.
#[derive(Debug, Clone)]
pub(super) struct Jobs {
    root: Root,
    directory: PathBuf,
    has_systemd: bool,
}

/// Runs a job if this process was started for that, and returns the exit code.
#[must_use]
pub fn main() -> Option<ExitCode> {
    let arguments: Vec<_> = env::args_os().skip(1).collect();
    let [flag, kind, id, root] = &arguments[..] else { return None };
    let kind = [JobKind::Update, JobKind::Reboot].into_iter().find(|known| kind == word(*known))?;
    let id = id.to_str().filter(|_| flag == FLAG)?;
    Some(match Jobs::new(&Root::new(root), false).run(id, kind) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("clusterd: cannot record job {id}: {error}");
            ExitCode::FAILURE
        }
    })
}

fn word(kind: JobKind) -> &'static str {
    match kind {
        JobKind::Update => "update",
        JobKind::Reboot => "reboot",
    }
}

/// A node below another root shares its host, so it has no default.
pub(super) fn reboot_command(root: &Root, config: &UpdateConfig) -> Option<String> {
    let default = (root.as_path() == Path::new("/")).then(|| "systemctl reboot".to_owned());
    config.reboot_command.clone().or(default)
}

impl Jobs {
    pub(super) fn new(root: &Root, has_systemd: bool) -> Self {
        Self { root: root.clone(), directory: root.state_dir(crate::NAME).join("update"), has_systemd }
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    fn file(&self, id: &str, extension: &str) -> PathBuf {
        self.directory.join(format!("{id}.{extension}"))
    }

    /// Whether any job is running.
    pub(super) fn is_busy(&self) -> bool {
        let lock = File::open(self.directory.join("lock"));
        lock.is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    /// The state of a job, and its output from `offset` on.
    pub(super) fn observe(&self, id: &str, offset: u64) -> (Job, Output) {
        // In this order, a job that starts or ends meanwhile is never taken for an interrupted one.
        let (has_started, is_busy) = (self.file(id, "log").exists(), self.is_busy());
        let path = self.file(id, "json");
        let job = match fs::read(&path).map(|content| Format::V1.parse(path.display(), &content)) {
            Ok(Ok(Outcome { failure })) => failure.map_or(Job::Succeeded, Job::Failed),
            Ok(Err(error)) => Job::Failed(format!("left a result that cannot be read: {error}")),
            Err(_) if !has_started => Job::NotStarted,
            Err(_) if is_busy => Job::Running,
            Err(_) => Job::Interrupted,
        };
        let output = self.output(id, offset, !matches!(job, Job::NotStarted | Job::Running));
        (job, output.unwrap_or(Output { lines: Vec::new(), offset }))
    }

    fn output(&self, id: &str, mut offset: u64, has_ended: bool) -> io::Result<Output> {
        let path = self.file(id, "log");
        let mut file = File::open(&path)?;
        let size = file.metadata()?.len();
        let mut read = |from: u64, to: u64| {
            let mut bytes = Vec::new();
            file.seek(SeekFrom::Start(from))?;
            file.by_ref().take(to.saturating_sub(from)).read_to_end(&mut bytes).map(|_| bytes)
        };
        let mut lines = Vec::new();
        let head = read(offset, size.min(HEAD_BYTES))?;
        for line in
            head.split_inclusive(|byte| *byte == b'\n').filter(|line| line.ends_with(b"\n")).take(BATCH_LINES)
        {
            offset += line.len() as u64;
            lines.push(printable(line));
        }
        if has_ended && offset < size {
            let start = offset.max(size.saturating_sub(TAIL_BYTES));
            let tail = read(start, size)?;
            // A line that was cut could end in a secret that is no longer recognized as one.
            let tail: Vec<_> =
                tail.split_inclusive(|byte| *byte == b'\n').skip(usize::from(start > offset)).collect();
            let omitted = tail.len().saturating_sub(TAIL_LINES);
            if start > offset || omitted > 0 {
                lines.push(format!("(lines omitted; {} has the whole output)", path.display()));
            }
            lines.extend(tail.into_iter().skip(omitted).map(printable));
            offset = size;
        }
        Ok(Output { lines, offset })
    }

    /// Starts the process of a job, and waits until it has claimed the job. If it does not, the job has failed.
    ///
    /// # Errors
    /// If not even that failure can be recorded.
    pub(super) async fn launch(&self, id: &str, kind: JobKind) -> io::Result<()> {
        let cause = match tokio::time::timeout(LAUNCH_TIMEOUT, self.spawn(id, kind)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no process within {} s", LAUNCH_TIMEOUT.as_secs()),
        };
        match self.claim(id)? {
            Some(_) => self.finish(id, Some(format!("could not be started: {cause}"))),
            None => Ok(()),
        }
    }

    async fn spawn(&self, id: &str, kind: JobKind) -> io::Result<()> {
        // The kernel marks the path of a program that a package has replaced.
        let program = env::current_exe()?;
        let program =
            program.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map_or(&*program, Path::new);
        let mut command =
            tokio::process::Command::new(if self.has_systemd { Path::new("systemd-run") } else { program });
        if self.has_systemd {
            command.args(["--quiet", "--collect", "--description=Quorate: rolling update"]);
            if kind == JobKind::Update {
                // A package upgrade that fails halfway leaves clusterd stopped, and nothing would report the failure.
                command
                    .arg("--property=ExecStopPost=-/bin/systemctl start --no-block quorate-clusterd.service");
            }
            command.arg(format!("--unit=quorate-update-{id}")).arg("--").arg(program);
        }
        command.args([FLAG, word(kind), id]).arg(std::path::absolute(self.root.as_path())?);
        command.env_remove(SUPERVISED).env_remove("NOTIFY_SOCKET");
        command.stdin(Stdio::null()).stdout(Stdio::null()).process_group(0);
        let mut child = command.spawn()?;
        loop {
            let status = child.try_wait()?;
            if self.file(id, "log").exists() {
                tokio::spawn(async move { child.wait().await });
                return Ok(());
            }
            if let Some(status) = status.filter(|status| !status.success()) {
                return Err(io::Error::other(format!(
                    "its launcher ended with {status} (see the log of clusterd)"
                )));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Creates a job's log, durably; `None` if the job has started before.
    fn claim(&self, id: &str) -> io::Result<Option<File>> {
        fs::create_dir_all(&self.directory)?;
        let path = self.file(id, "log");
        let log = match OpenOptions::new().append(true).create_new(true).mode(0o600).open(&path) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => return Ok(None),
            log => log?,
        };
        log.sync_all()?;
        atomic_file::sync_parent(&path)?;
        atomic_file::sync_parent(&self.directory)?;
        Ok(Some(log))
    }

    fn finish(&self, id: &str, failure: Option<String>) -> io::Result<()> {
        atomic_file::write(
            self.file(id, "json"),
            serde_json::to_vec(&Format::V1.marked(&Outcome { failure }))?,
        )
    }

    /// The whole life of a job's process.
    fn run(&self, id: &str, kind: JobKind) -> io::Result<()> {
        fs::create_dir_all(&self.directory)?;
        let lock = File::create(self.directory.join("lock"))?;
        let is_locked = poll(LOCK_TIMEOUT, || Ok(lock.try_lock().ok()))?.is_some();
        let Some(log) = self.claim(id)? else { return Ok(()) };
        if !is_locked {
            return self
                .finish(id, Some("could not be started: an earlier command is still running".to_owned()));
        }
        self.prune(id);
        let failure = match self.execute(kind, log) {
            Ok(status) if status.success() => None,
            Ok(status) => match status.code() {
                Some(code) => Some(format!("exited with status {code}")),
                // The shutdown that it has begun may kill it.
                None if kind == JobKind::Reboot => return Ok(()),
                None => Some(format!("was killed ({status})")),
            },
            Err(failure) => Some(failure),
        };
        self.finish(id, failure)
    }

    fn execute(&self, kind: JobKind, log: File) -> Result<ExitStatus, String> {
        let not_started = |cause: String| format!("could not be started: {cause}");
        let config = NodeConfig::load(&self.root).map_err(|error| not_started(invalid_config(&error)))?;
        let text = match kind {
            JobKind::Update => config.update.command.clone(),
            JobKind::Reboot => reboot_command(&self.root, &config.update),
        };
        let text =
            text.ok_or_else(|| format!("is missing: its node.toml has no '{}_command'", word(kind)))?;
        let mut command = Command::new("/bin/sh");
        command.arg("-c").arg(text).current_dir(self.root.as_path()).process_group(0);
        command.env("QUORATE_ROOT", self.root.as_path()).env("QUORATE_NODE", config.name.as_str());
        let child = log
            .try_clone()
            .and_then(|errors| command.stdin(Stdio::null()).stdout(log).stderr(errors).spawn());
        let mut child = child.map_err(|error| not_started(error.to_string()))?;
        let timeout = config.update.timeout;
        let status = poll(timeout, || child.try_wait()).map_err(|error| format!("was lost: {error}"))?;
        status.ok_or_else(|| {
            terminate(&mut child);
            format!("was killed after {} s, the node's 'update_timeout'", timeout.as_secs())
        })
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

/// Why node.toml cannot be used, without the values in it, which only root may see.
pub(super) fn invalid_config(error: &quorate_daemon::node::NodeConfigError) -> String {
    use quorate_daemon::node::NodeConfigError::{Mistakes, Syntax};
    match error {
        Mistakes { path, mistakes } => {
            let keys: Vec<_> = mistakes.iter().map(|it| format!("{}: {}", it.key, it.reason)).collect();
            format!("{} is invalid: {}", path.display(), keys.join("; "))
        }
        Syntax { source, .. } => format!("{error}: {}", source.message()),
        _ => chain(error),
    }
}

/// Calls `attempt` until it returns a value or the time is over.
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

/// Ends the process group that `child` leads.
fn terminate(child: &mut Child) {
    let Ok(group) = i32::try_from(child.id()).map(Pid::from_raw) else { return };
    let _ = killpg(group, Signal::SIGTERM);
    let is_gone = poll(KILL_DELAY, || Ok(child.try_wait()?.filter(|_| killpg(group, None).is_err())));
    if !matches!(is_gone, Ok(Some(_))) {
        let _ = killpg(group, Signal::SIGKILL);
    }
}

/// The final state of a line that a progress meter has overwritten, without credentials in URLs.
fn printable(line: &[u8]) -> String {
    quorate_task::log_line(String::from_utf8_lossy(line).trim_end().rsplit('\r').next().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    fn node(settings: &str) -> (TempDir, Jobs) {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        fs::create_dir_all(root.config_dir()).unwrap();
        fs::write(root.node_toml(), format!("name = 'n1'\n{settings}\n")).unwrap();
        (directory, Jobs::new(&root, false))
    }

    fn run(settings: &str, kind: JobKind) -> (Job, Vec<String>) {
        let (_directory, jobs) = node(settings);
        jobs.run("a-1", kind).unwrap();
        let (job, output) = jobs.observe("a-1", 0);
        (job, output.lines)
    }

    #[test]
    fn a_job_runs_once_and_its_output_has_no_credentials() {
        let (directory, jobs) = node(
            r#"update_command = 'echo x >>runs; echo $QUORATE_NODE http://u:pw@h/ >&2; printf "1%%\r2%%\nend"'"#,
        );
        assert_eq!(jobs.observe("a-1", 0).0, Job::NotStarted);
        jobs.run("a-1", JobKind::Update).unwrap();
        jobs.run("a-1", JobKind::Update).unwrap();
        let (job, output) = jobs.observe("a-1", 0);
        assert_eq!(
            (job, output.lines),
            (Job::Succeeded, vec!["n1 http://h/".into(), "2%".into(), "end".into()])
        );
        assert!(jobs.observe("a-1", output.offset).1.lines.is_empty());
        assert_eq!(fs::read_to_string(directory.path().join("runs")).unwrap(), "x\n");
    }

    #[test]
    fn each_failure_has_its_cause() {
        for (settings, kind, cause) in [
            ("update_command = 'exit 3'", JobKind::Update, "exited with status 3"),
            ("update_command = 'kill -9 $$'", JobKind::Update, "was killed"),
            (
                "update_command = 'exec sleep 600'\nupdate_timeout = 1",
                JobKind::Update,
                "was killed after 1 s",
            ),
            ("", JobKind::Update, "has no 'update_command'"),
            ("update_command = ['secret']", JobKind::Update, "update_command: expected a shell command"),
            ("update_command = secret", JobKind::Update, "is not valid TOML"),
            ("reboot_command = 'exit 1'", JobKind::Reboot, "exited with status 1"),
        ] {
            let (job, _) = run(settings, kind);
            assert!(
                matches!(&job, Job::Failed(why) if why.contains(cause) && !why.contains("secret")),
                "{job:?}"
            );
        }
    }

    #[test]
    fn only_a_node_that_has_its_own_host_has_a_default_reboot_command() {
        let config = UpdateConfig::default();
        assert_eq!(reboot_command(&Root::new("/"), &config).as_deref(), Some("systemctl reboot"));
        assert_eq!(reboot_command(&Root::new("/tmp/n1"), &config), None);
    }

    #[test]
    fn a_started_job_without_a_result_runs_while_it_has_the_lock_and_is_interrupted_afterwards() {
        let (_directory, jobs) = node("");
        jobs.claim("a-1").unwrap().unwrap();
        let lock = File::create(jobs.directory.join("lock")).unwrap();
        lock.lock().unwrap();
        assert_eq!(jobs.observe("a-1", 0).0, Job::Running);
        lock.unlock().unwrap();
        assert_eq!(jobs.observe("a-1", 0).0, Job::Interrupted);
        fs::write(jobs.file("a-1", "json"), r#"{"format_version":1,"failure":null}"#).unwrap();
        assert_eq!(jobs.observe("a-1", 0).0, Job::Succeeded);
        fs::write(jobs.file("a-1", "json"), r#"{"format_version":2}"#).unwrap();
        assert!(matches!(jobs.observe("a-1", 0).0, Job::Failed(why) if why.contains("newer version")));
    }

    #[test]
    fn lengthy_output_keeps_its_start_and_its_end() {
        let (_, lines) = run("update_command = 'seq 100000'", JobKind::Update);
        assert_eq!(lines.len(), BATCH_LINES + 1 + TAIL_LINES);
        assert_eq!((&*lines[0], &*lines[lines.len() - 1]), ("1", "100000"));
        assert!(lines[BATCH_LINES].contains("a-1.log has the whole output"));
    }
}
