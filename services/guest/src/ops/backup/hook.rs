//! `script`: root's program that is called at each phase of a backup job.
//!
//! Source: vzdump(1) and its example script, for the phases, the arguments and the environment.

use std::{
    ffi::OsString,
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    pin::pin,
    process::Command,
    sync::Arc,
    time::Duration,
};

use guestd_registry::task::ProgressSink;
use quorate_daemon::telemetry::chain;
use quorate_program::{Program, Started};
use rustix::process::geteuid;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader},
    net::unix::pipe,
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
        command.env("QUORATE_ROOT", self.guests.root.as_path()).current_dir("/");
        if std::env::var_os("HOME").is_none() {
            command.env("HOME", "/root");
        }
        let (place, path) = (self.guests.storages.place_of(script).await, script.clone());
        let program = Program::in_callers_locale(command).in_own_group().deadline(limit);
        let started = place.io(move || Ok(start(&path, program))).await?;
        let (started, output) = started.map_err(|error| failed(error.to_string()))?;
        let mut output = BufReader::new(output);
        let ended = cancelled.run_until_cancelled(self.wait(started, &mut output)).await;
        tokio::spawn(async move { tokio::io::copy_buf(&mut output, &mut tokio::io::sink()).await });
        ended.unwrap_or_else(|| Err("cancelled".to_owned())).map_err(failed)
    }

    async fn wait(&self, script: Started, output: &mut BufReader<pipe::Receiver>) -> Result<(), String> {
        let (mut logging, mut finished) = (pin!(self.log(output)), pin!(script.finish()));
        tokio::select! {
            () = &mut logging => finished.await,
            result = &mut finished => {
                let _ = timeout(LINGER, logging).await;
                result
            }
        }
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
fn start(script: &Path, program: Program) -> io::Result<(Started, pipe::Receiver)> {
    let metadata = fs::metadata(script)?;
    hookscript::check_not_writable(script).map_err(io::Error::other)?;
    let is_private = metadata.mode() & if metadata.gid() == 0 { 0o002 } else { 0o022 } == 0;
    if ![0, geteuid().as_raw()].contains(&metadata.uid()) || !is_private || metadata.mode() & 0o111 == 0 {
        return Err(io::Error::other(
            "it must be executable, and writable only by root; run 'chown root' and 'chmod 755' on it",
        ));
    }
    let (reader, writer) = io::pipe()?;
    let started = program.log_to(writer).start().map_err(io::Error::other)?;
    Ok((started, pipe::Receiver::from_owned_fd(reader.into())?))
}
