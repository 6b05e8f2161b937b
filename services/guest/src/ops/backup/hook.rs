//! `script`: root's program that is called at each phase of a backup job.
//!
//! Source: vzdump(1) and its example script, for the phases, the arguments and the environment.

use std::{
    ffi::OsString,
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    pin::pin,
    process::{ExitStatus, Stdio},
    sync::Arc,
    time::Duration,
};

use guestd_registry::task::ProgressSink;
use quorate_daemon::telemetry::chain;
use rustix::process::{Pid, Signal, geteuid, kill_process_group};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader},
    net::unix::pipe,
    process::{Child, Command},
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::plan::Plan;
use crate::{checks::access::Access, error::Error, guests::Guests, ops::power::hookscript};

/// The limit of a phase that may copy archives.
const LONG: Duration = Duration::from_secs(24 * 3600);
/// The limit of a phase that cannot be cancelled, or for which a stopped guest may wait.
const SHORT: Duration = Duration::from_secs(600);
/// How long output is awaited after the exit: a daemon that the script has started may keep the pipe open.
const LINGER: Duration = Duration::from_millis(500);
/// The most lines of one call that are logged, and their length in bytes.
const LINES_MAX: usize = 200;
const LINE_MAX: u64 = 500;

/// The script with the context of its calls. Without a script, they do nothing.
#[derive(Clone)]
pub(super) struct Hook {
    guests: Arc<Guests>,
    script: Option<PathBuf>,
    /// The output of root's script is not for a user who has started the backup.
    shows_output: bool,
    pub(super) progress: ProgressSink,
    pub(super) cancelled: CancellationToken,
    /// Those after the phase.
    pub(super) arguments: Vec<String>,
    environment: Vec<(&'static str, OsString)>,
}

impl Hook {
    pub(super) fn new(guests: &Arc<Guests>, plan: &Plan, progress: ProgressSink) -> Self {
        Self {
            guests: guests.clone(),
            script: plan.script().map(PathBuf::from),
            shows_output: plan.access == Access::Full,
            progress,
            cancelled: quorate_task::cancellation(),
            arguments: Vec::new(),
            environment: Vec::new(),
        }
    }

    /// Sets a variable for the following calls.
    pub(super) fn set(&mut self, name: &'static str, value: impl Into<OsString>) {
        self.environment.push((name, value.into()));
    }

    /// Runs a phase whose failure fails the backup or the job.
    pub(super) async fn run(&self, phase: &'static str) -> Result<(), Error> {
        match self.call(phase, LONG, &self.cancelled).await {
            Err(_) if self.cancelled.is_cancelled() => Err(quorate_task::cancelled().into()),
            result => result,
        }
    }

    /// Runs a phase that undoes an earlier one, even after a cancellation. Its failure is a warning.
    pub(super) async fn run_cleanup(&self, phase: &'static str) {
        if let Err(error) = self.call(phase, SHORT, &CancellationToken::new()).await {
            self.progress.warn(&chain(&error));
        }
    }

    async fn call(
        &self,
        phase: &'static str,
        limit: Duration,
        cancelled: &CancellationToken,
    ) -> Result<(), Error> {
        let Some(script) = &self.script else { return Ok(()) };
        let failed = |reason: String| Error::HookFailed { script: script.clone(), phase, reason };
        let mut command = Command::new(script);
        command.arg(phase).args(&self.arguments).envs(self.environment.clone());
        // Commands in the script then address this node.
        command.env("QUORATE_ROOT", self.guests.root.as_path()).env_remove("NOTIFY_SOCKET");
        if std::env::var_os("HOME").is_none() {
            command.env("HOME", "/root");
        }
        let (place, path) = (self.guests.storages.place_of(script).await, script.clone());
        let spawned = place.io(move || Ok(spawn(&path, command))).await?;
        let (mut child, output) = spawned.map_err(|error| failed(error.to_string()))?;
        let mut output = BufReader::new(output);
        let ended = cancelled.run_until_cancelled(timeout(limit, self.wait(&mut child, &mut output))).await;
        tokio::spawn(async move { tokio::io::copy_buf(&mut output, &mut tokio::io::sink()).await });
        // It has no ID once it has exited.
        if let Some(group) = child.id().and_then(|pid| Pid::from_raw(pid.try_into().ok()?)) {
            let _ = kill_process_group(group, Signal::KILL);
        }
        Err(failed(match ended {
            Some(Ok(Ok(status))) if status.success() => return Ok(()),
            Some(Ok(Ok(status))) => status.to_string(),
            Some(Ok(Err(error))) => error.to_string(),
            Some(Err(_)) => format!("killed after {} minutes", limit.as_secs() / 60),
            None => "cancelled".to_owned(),
        }))
    }

    async fn wait(
        &self,
        child: &mut Child,
        output: &mut BufReader<pipe::Receiver>,
    ) -> io::Result<ExitStatus> {
        let mut logging = pin!(self.log(output));
        tokio::select! {
            () = &mut logging => {}
            _ = child.wait() => drop(timeout(LINGER, logging).await),
        }
        child.wait().await
    }

    async fn log(&self, output: &mut BufReader<pipe::Receiver>) {
        for number in 0_usize.. {
            let mut line = Vec::new();
            if !matches!((&mut *output).take(LINE_MAX).read_until(b'\n', &mut line).await, Ok(1..)) {
                return;
            }
            let line = match number {
                ..LINES_MAX => String::from_utf8_lossy(&line).trim_end().to_owned(),
                LINES_MAX => "(further output of the hook script is dropped)".to_owned(),
                _ => continue,
            };
            match self.shows_output {
                true => self.progress.log(line),
                false => tracing::info!(line, "output of the backup's hook script"),
            }
        }
    }
}

/// Starts a script that only root can change. Blocks while the kernel reads it.
fn spawn(script: &Path, mut command: Command) -> io::Result<(Child, pipe::Receiver)> {
    let metadata = fs::metadata(script)?;
    hookscript::check_not_writable(script).map_err(io::Error::other)?;
    let is_private = metadata.mode() & if metadata.gid() == 0 { 0o002 } else { 0o022 } == 0;
    if ![0, geteuid().as_raw()].contains(&metadata.uid()) || !is_private || metadata.mode() & 0o111 == 0 {
        return Err(io::Error::other(
            "it must be executable, and writable only by root; run 'chown root' and 'chmod 755' on it",
        ));
    }
    let (reader, writer) = io::pipe()?;
    command.current_dir("/").process_group(0).kill_on_drop(true);
    command.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer);
    Ok((command.spawn()?, pipe::Receiver::from_owned_fd(reader.into())?))
}
