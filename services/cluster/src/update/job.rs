//! Update, reboot and power-off commands.
//!
//! A command may restart or replace clusterd, so a separate process runs it: clusterd's own program with `FLAG`. Under systemd
//! that is a transient unit, outside clusterd's sandbox and control group. It takes the command from node.toml or the
//! defaults, never from its caller.
//!
//! | file in `var/lib/quorate/clusterd/update/` | meaning |
//! |---|---|
//! | `lock` | locked while a job runs |
//! | `ID.log` | the output; created durably before the command starts, so that it starts at most once |
//! | `ID.json` | the result |
//!
//! This module launches jobs and reports their state. `runner` is the separate process, and `output` reads the log.

mod output;
mod runner;

use std::{
    env,
    fs::{self, File, OpenOptions, TryLockError},
    io,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use clusterd_base::detached;
use quorate_daemon::{Root, atomic_file, node_update::UpdateConfig, telemetry::chain};
use quorate_state::Format;
use serde::{Deserialize, Serialize};
use update_core::{Job, JobKind, Output, Package};

use super::package;

/// The first argument of the process that runs a job.
const FLAG: &str = "--run-update-job";
/// The default update command. It keeps changed configuration files, and fails rather than remove a package or use outdated lists.
const APT: &str = concat!(
    "export DEBIAN_FRONTEND=noninteractive; ",
    "apt='apt-get -y --no-remove -o DPkg::Lock::Timeout=600 -o Dpkg::Options::=--force-confdef -o Dpkg::Options::=--force-confold'; ",
    r#"if [ -n "$QUORATE_PACKAGE" ]; then $apt install --reinstall "$QUORATE_PACKAGE"; "#,
    "else apt-get update --error-on=any && $apt dist-upgrade; fi"
);
const POLL: Duration = Duration::from_millis(50);
/// How long the process of a job may take to start.
const LAUNCH_TIMEOUT: Duration = Duration::from_secs(60);

/// The content of `ID.json`.
#[derive(Serialize, Deserialize)]
struct Outcome {
    /// The cause of a failure; absent on success.
    failure: Option<String>,
}

/// The jobs of one node.
#[derive(Debug, Clone)]
pub(crate) struct Jobs {
    root: Root,
    directory: PathBuf,
    has_systemd: bool,
    pub(super) packages: package::Files,
}

/// Runs a job if this process was started for that, and returns the exit code.
#[must_use]
pub fn main() -> Option<ExitCode> {
    let arguments: Vec<_> = env::args_os().skip(1).collect();
    let ([flag, kind, id, root], package) = arguments.split_first_chunk()?;
    let package = match package {
        [] => None,
        [sha256] => Some(sha256.to_str().filter(|text| Package::is_checksum(text))?),
        _ => return None,
    };
    let kind = [Kind::Update, Kind::Reboot, Kind::PowerOff].into_iter().find(|known| kind == known.word())?;
    let id = id.to_str().filter(|_| flag == FLAG)?;
    Some(match Jobs::new(&Root::new(root), false).run(id, kind, package) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("clusterd: cannot record job {id}: {error}");
            ExitCode::FAILURE
        }
    })
}

/// The command of node.toml that a job runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Update,
    Reboot,
    PowerOff,
}

impl From<JobKind> for Kind {
    fn from(kind: JobKind) -> Self {
        match kind {
            JobKind::Update => Self::Update,
            JobKind::Reboot => Self::Reboot,
        }
    }
}

impl Kind {
    /// The key in node.toml, without `_command`.
    pub(crate) fn word(self) -> &'static str {
        match self {
            Self::Update => "update",
            Self::Reboot => "reboot",
            Self::PowerOff => "poweroff",
        }
    }

    /// A node below another root shares its host, so it has no defaults.
    pub(crate) fn command(self, root: &Root, config: &UpdateConfig) -> Option<String> {
        let default = (root.as_path() == Path::new("/")).then(|| format!("systemctl {}", self.word()));
        match self {
            Self::Update => {
                let has_apt = default.is_some() && Path::new("/usr/bin/apt-get").exists();
                config.command.clone().or_else(|| has_apt.then(|| APT.to_owned()))
            }
            Self::Reboot => config.reboot_command.clone().or(default),
            Self::PowerOff => config.poweroff_command.clone().or(default),
        }
    }
}

impl Jobs {
    pub(crate) fn new(root: &Root, has_systemd: bool) -> Self {
        let directory = root.state_dir(crate::NAME).join("update");
        Self {
            root: root.clone(),
            packages: package::Files::new(directory.join("packages")),
            directory,
            has_systemd,
        }
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    fn file(&self, id: &str, extension: &str) -> PathBuf {
        self.directory.join(format!("{id}.{extension}"))
    }

    /// Whether any job is running.
    pub(crate) fn is_busy(&self) -> bool {
        let lock = File::open(self.directory.join("lock"));
        lock.is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    /// The state of a job, and its output from `offset` on.
    pub(crate) fn observe(&self, id: &str, offset: u64) -> (Job, Output) {
        // In this order, a job that starts or ends meanwhile is never reported as interrupted.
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

    /// Starts the process of a job, and waits until it has claimed the job. If it does not, the job has failed.
    ///
    /// # Errors
    /// If that failure cannot be recorded.
    pub(crate) async fn launch(&self, id: &str, kind: impl Into<Kind>) -> io::Result<()> {
        self.launch_with(id, kind.into(), None).await
    }

    /// [`Self::launch`] for a command that gets a package.
    pub(super) async fn launch_with(
        &self,
        id: &str,
        kind: Kind,
        package: Option<&Package>,
    ) -> io::Result<()> {
        let cause = match tokio::time::timeout(LAUNCH_TIMEOUT, self.spawn(id, kind, package)).await {
            Ok(Ok(())) => return Ok(()),
            Ok(Err(error)) => error.to_string(),
            Err(_) => format!("no process within {} s", LAUNCH_TIMEOUT.as_secs()),
        };
        match self.claim(id)? {
            Some(_) => self.finish(id, Some(format!("could not be started: {cause}"))),
            None => Ok(()),
        }
    }

    async fn spawn(&self, id: &str, kind: Kind, package: Option<&Package>) -> io::Result<()> {
        let mut unit = vec![
            format!("--unit=quorate-update-{id}"),
            format!("--description=Quorate: {} command", kind.word()),
        ];
        if kind == Kind::Update {
            // A package upgrade that fails halfway leaves clusterd stopped, and nothing would report the failure.
            unit.push(
                "--property=ExecStopPost=-/bin/systemctl start --no-block quorate-clusterd.service"
                    .to_owned(),
            );
        }
        let mut command = detached::command(self.has_systemd, &unit)?;
        command.args([FLAG, kind.word(), id]).arg(std::path::absolute(self.root.as_path())?);
        command.args(package.map(|package| &package.sha256));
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
}

/// Describes an error in node.toml without its values, which only root may read.
pub(crate) fn invalid_config(error: &quorate_daemon::node::NodeConfigError) -> String {
    use quorate_daemon::node::NodeConfigError::Invalid;
    match error {
        Invalid { path, errors } => {
            let keys: Vec<_> = errors.iter().map(|it| format!("{}: {}", it.key, it.reason)).collect();
            format!("{} is invalid: {}", path.display(), keys.join("; "))
        }
        _ => chain(error),
    }
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::{
        output::{BATCH_LINES, TAIL_LINES},
        *,
    };

    fn node(settings: &str) -> (TempDir, Jobs) {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        fs::create_dir_all(root.config_dir()).unwrap();
        fs::write(root.node_toml(), format!("name = 'n1'\n{settings}\n")).unwrap();
        (directory, Jobs::new(&root, false))
    }

    fn run(settings: &str, kind: Kind) -> (Job, Vec<String>) {
        let (_directory, jobs) = node(settings);
        jobs.run("a-1", kind, None).unwrap();
        let (job, output) = jobs.observe("a-1", 0);
        (job, output.lines)
    }

    #[test]
    fn a_job_runs_once_and_its_output_has_no_credentials() {
        let (directory, jobs) = node(
            r#"update_command = 'echo x >>runs; echo $QUORATE_NODE http://u:pw@h/ >&2; printf "1%%\r2%%\nend"'"#,
        );
        assert_eq!(jobs.observe("a-1", 0).0, Job::NotStarted);
        jobs.run("a-1", Kind::Update, None).unwrap();
        jobs.run("a-1", Kind::Update, None).unwrap();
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
            ("update_command = 'exit 3'", Kind::Update, "exited with status 3"),
            ("update_command = 'kill -9 $$'", Kind::Update, "was killed"),
            ("update_command = 'exec sleep 600'\nupdate_timeout = 1", Kind::Update, "was killed after 1 s"),
            ("", Kind::Update, "has no 'update_command'"),
            ("update_command = ['secret']", Kind::Update, "update_command: expected a shell command"),
            ("update_command = secret", Kind::Update, "is not valid TOML"),
            ("reboot_command = 'exit 1'", Kind::Reboot, "exited with status 1"),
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
        for (kind, default) in [(Kind::Reboot, "systemctl reboot"), (Kind::PowerOff, "systemctl poweroff")] {
            assert_eq!(kind.command(&Root::new("/"), &config).as_deref(), Some(default));
            assert_eq!(kind.command(&Root::new("/tmp/n1"), &config), None);
        }
    }

    #[test]
    fn the_default_update_command_installs_the_package_or_else_all_updates() {
        let (config, has_apt) = (UpdateConfig::default(), Path::new("/usr/bin/apt-get").exists());
        assert_eq!(Kind::Update.command(&Root::new("/"), &config).as_deref(), has_apt.then_some(APT));
        assert_eq!(Kind::Update.command(&Root::new("/tmp/n1"), &config), None);
        // The only program on this search path prints its arguments.
        let directory = tempfile::tempdir().unwrap();
        std::os::unix::fs::symlink("/bin/echo", directory.path().join("apt-get")).unwrap();
        for (package, calls, end) in
            [("", 2, " dist-upgrade\n"), ("/a b.deb", 1, " install --reinstall /a b.deb\n")]
        {
            let mut shell = std::process::Command::new("/bin/sh");
            shell.args(["-c", APT]).env("PATH", directory.path()).env(package::VARIABLE, package);
            let said = String::from_utf8(shell.output().unwrap().stdout).unwrap();
            assert!(said.ends_with(end) && said.lines().count() == calls, "{said}");
        }
    }

    #[test]
    fn a_command_does_not_start_without_its_package() {
        let (directory, jobs) = node("update_command = 'touch ran'");
        jobs.run("a-1", Kind::Update, Some(&"0".repeat(64))).unwrap();
        assert!(matches!(jobs.observe("a-1", 0).0, Job::Failed(why) if why.contains("could not be started")));
        assert!(!directory.path().join("ran").exists());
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
        let (_, lines) = run("update_command = 'seq 100000'", Kind::Update);
        assert_eq!(lines.len(), BATCH_LINES + 1 + TAIL_LINES);
        assert_eq!((&*lines[0], &*lines[lines.len() - 1]), ("1", "100000"));
        assert!(lines[BATCH_LINES].contains("a-1.log has the whole output"));
    }
}
