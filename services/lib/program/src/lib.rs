//! Runs a program of the host to its end, and returns what it has printed.
//!
//! The program reports errors in English, has a deadline and a limit of output, and is killed when its future is dropped.
//! A process does not belong here if it is supervised, or if its caller talks to it while it runs, as with QEMU or a compressor.

mod running;
#[cfg(test)]
mod tests;

use std::{
    env,
    ffi::OsStr,
    io,
    os::{fd::OwnedFd, unix::process::CommandExt as _},
    path::Path,
    process::{Command, ExitStatus, Stdio},
    sync::{Arc, mpsc},
    time::Duration,
};

use tokio::{sync::oneshot, time::timeout};

use crate::running::Running;

/// The deadline unless [`Program::deadline`] sets another.
pub const DEADLINE: Duration = Duration::from_secs(30);
/// The deadline of a program whose duration grows with the size of its data.
pub const NO_DEADLINE: Duration = Duration::MAX;
/// The time between SIGTERM and SIGKILL for a program [in its own group](Program::in_own_group), unless it has another.
pub const GRACE: Duration = Duration::from_secs(2);
/// How often the limits of a running program are checked.
const CHECK_INTERVAL: Duration = Duration::from_millis(25);
/// The most lines of standard error in a message.
const MESSAGE_LINES: usize = 4;

/// Why a program has not succeeded.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The program, and the Debian package that has it.
    #[error("{0} is missing; install the package {1}")]
    Missing(String, &'static str),
    /// The program cannot be started or observed.
    #[error("cannot run {0}: {1}")]
    Io(String, io::Error),
    /// The program was killed at this deadline.
    #[error("{0} did not finish within {seconds} s", seconds = .1.as_secs())]
    TimedOut(String, Duration),
    /// The program has printed more than this number of MiB.
    #[error("{0} printed more than {1} MiB")]
    TooLong(String, u64),
    /// The program has exited with a failure.
    #[error("{}", .0.message())]
    Failed(Output),
}

impl From<Error> for String {
    fn from(error: Error) -> Self {
        error.to_string()
    }
}

/// The result of a program that has ended.
#[derive(Debug)]
pub struct Output {
    /// Its exit status, which is a success if it [was cut](Self::is_cut).
    pub status: ExitStatus,
    /// Its standard output.
    pub stdout: String,
    /// Its standard error.
    pub stderr: String,
    /// Whether it has reached the limit of [`Program::first_lines`].
    pub is_cut: bool,
    program: String,
}

impl Output {
    /// The program's name and the end of its standard error, on one line.
    #[must_use]
    pub fn message(&self) -> String {
        let lines: Vec<&str> = self.stderr.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
        match &lines[lines.len().saturating_sub(MESSAGE_LINES)..] {
            [] => format!("{} failed: {}", self.program, self.status),
            last => format!("{} failed: {}", self.program, last.join("; ")),
        }
    }

    /// The standard output of a successful program.
    ///
    /// # Errors
    /// [`Error::Failed`].
    pub fn success(self) -> Result<String, Error> {
        if self.status.success() { Ok(self.stdout) } else { Err(Error::Failed(self)) }
    }
}

/// A command line that has not run yet.
#[must_use]
pub struct Program {
    command: Command,
    package: Option<&'static str>,
    input: Option<Vec<u8>>,
    stdout: Option<Arc<OwnedFd>>,
    stderr: Option<Arc<OwnedFd>>,
    limits: Limits,
    on_start: Vec<OnStart>,
}

/// An argument of [`Program::while_running`].
type OnStart = Box<dyn FnOnce(u32) -> Box<dyn Send> + Send>;

/// When and how a program is killed.
#[derive(Clone, Copy)]
struct Limits {
    deadline: Duration,
    mib: u64,
    lines: Option<usize>,
    /// It is set if the program has its own process group.
    grace: Option<Duration>,
    is_detached: bool,
}

impl Program {
    /// A program on the `PATH`, from this Debian package.
    pub fn new(program: impl AsRef<OsStr>, package: &'static str) -> Self {
        Self::of(Command::new(program), package)
    }

    /// The same for a prepared command. Its standard streams are replaced.
    pub fn of(mut command: Command, package: &'static str) -> Self {
        command.env("LC_ALL", "C");
        Self { package: Some(package), ..Self::in_callers_locale(command) }
    }

    /// A command that keeps the caller's locale, such as an administrator's script. Its standard streams are replaced.
    pub fn in_callers_locale(mut command: Command) -> Self {
        command.env_remove("NOTIFY_SOCKET").stdin(Stdio::null());
        let limits = Limits { deadline: DEADLINE, mib: 16, lines: None, grace: None, is_detached: false };
        Self { command, package: None, input: None, stdout: None, stderr: None, limits, on_start: Vec::new() }
    }

    /// Appends an argument.
    pub fn arg(self, argument: impl AsRef<OsStr>) -> Self {
        self.args([argument])
    }

    /// Appends arguments.
    pub fn args(mut self, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Self {
        self.command.args(arguments);
        self
    }

    /// The command, to set its environment, its directory or its standard input.
    pub const fn command(&mut self) -> &mut Command {
        &mut self.command
    }

    /// The command, for a caller that streams its input or output. It has no limits.
    #[must_use]
    pub fn into_command(self) -> Command {
        self.command
    }

    /// Sets what the program reads from its standard input.
    pub fn input(self, input: impl Into<Vec<u8>>) -> Self {
        Self { input: Some(input.into()), ..self }
    }

    /// Sends the standard output to a file or a pipe. It then has no limit, and is missing from the [`Output`].
    pub fn stdout_to(self, target: impl Into<OwnedFd>) -> Self {
        Self { stdout: Some(Arc::new(target.into())), ..self }
    }

    /// Does the same with the standard error.
    pub fn stderr_to(self, target: impl Into<OwnedFd>) -> Self {
        Self { stderr: Some(Arc::new(target.into())), ..self }
    }

    /// Does the same with both.
    pub fn log_to(self, target: impl Into<OwnedFd>) -> Self {
        let program = self.stderr_to(target);
        Self { stdout: program.stderr.clone(), ..program }
    }

    /// Replaces [`DEADLINE`]. A killed program is not awaited, because one that waits for a dead device does not exit.
    pub const fn deadline(mut self, deadline: Duration) -> Self {
        self.limits.deadline = deadline;
        self
    }

    /// Replaces the limit of 16 MiB for each of standard output and standard error.
    pub const fn output_mib(mut self, mib: u64) -> Self {
        self.limits.mib = mib;
        self
    }

    /// Ends the program, without an error, when it has printed this many lines or has reached its limit of output.
    pub const fn first_lines(mut self, lines: usize) -> Self {
        self.limits.lines = Some(lines);
        self
    }

    /// Gives the program a process group, which signals for the daemon do not reach. The whole group is killed with the
    /// program. At the deadline it first gets SIGTERM and [`GRACE`] to clean up.
    pub fn in_own_group(self) -> Self {
        self.in_own_group_with(GRACE)
    }

    /// Like [`Self::in_own_group`], with another time to clean up.
    pub fn in_own_group_with(mut self, grace: Duration) -> Self {
        self.command.process_group(0);
        self.limits.grace = Some(grace);
        self
    }

    /// Lets the program run to its end in its own group, without a deadline, even if its future is dropped.
    pub fn detached(mut self) -> Self {
        self.limits.is_detached = true;
        self.deadline(NO_DEADLINE).in_own_group()
    }

    /// Calls `started` with the process ID, and keeps its result until the process has exited, even after the deadline.
    pub fn while_running<T: Send + 'static>(
        mut self,
        started: impl FnOnce(u32) -> T + Send + 'static,
    ) -> Self {
        self.on_start.push(Box::new(|pid| Box::new(started(pid))));
        self
    }

    /// Runs the program, and returns its standard output.
    ///
    /// # Errors
    /// Unless it succeeds within its limits.
    pub async fn run(self) -> Result<String, Error> {
        self.output().await?.success()
    }

    /// Like [`Self::run`], for a thread that may block.
    ///
    /// # Errors
    /// Unless it succeeds within its limits.
    pub fn run_blocking(self) -> Result<String, Error> {
        self.output_blocking()?.success()
    }

    /// Runs the program, whatever its exit status.
    ///
    /// # Errors
    /// If it cannot be started, or exceeds a limit.
    pub async fn output(self) -> Result<Output, Error> {
        self.start()?.output().await
    }

    /// Only starts the program. This blocks while the kernel reads it, which matters for a script on a shared storage.
    ///
    /// # Errors
    /// If it cannot be started.
    pub fn start(self) -> Result<Started, Error> {
        let (sender, exit) = oneshot::channel();
        Ok(Started { running: Running::start(self, |status| drop(sender.send(status)))?, exit })
    }

    /// Like [`Self::output`], for a thread that may block.
    ///
    /// # Errors
    /// If it cannot be started, or exceeds a limit.
    pub fn output_blocking(self) -> Result<Output, Error> {
        let (sender, exit) = mpsc::channel();
        let mut running = Running::start(self, move |status| drop(sender.send(status)))?;
        loop {
            if let Some(output) = running.check(exit.recv_timeout(CHECK_INTERVAL).ok())? {
                return Ok(output);
            }
        }
    }
}

/// A program that runs. Dropping this kills it.
#[must_use]
pub struct Started {
    running: Running,
    exit: oneshot::Receiver<io::Result<ExitStatus>>,
}

impl Started {
    /// The process ID.
    #[must_use]
    pub const fn id(&self) -> i32 {
        self.running.target.as_raw().abs()
    }

    /// Waits for a program that [has a log](Program::log_to).
    ///
    /// # Errors
    /// Its exit status unless that is a success, or the limit that it has exceeded.
    pub async fn finish(self) -> Result<(), String> {
        let status = self.output().await?.status;
        if status.success() { Ok(()) } else { Err(status.to_string()) }
    }

    /// Waits for the program, whatever its exit status.
    ///
    /// # Errors
    /// If it exceeds a limit.
    pub async fn output(mut self) -> Result<Output, Error> {
        loop {
            let exit = timeout(CHECK_INTERVAL, &mut self.exit).await.ok();
            let exit = exit.map(|sent| sent.unwrap_or_else(|lost| Err(io::Error::other(lost))));
            if let Some(output) = self.running.check(exit)? {
                return Ok(output);
            }
        }
    }
}

/// Whether a program is on the `PATH`.
pub fn is_installed(program: impl AsRef<Path>) -> bool {
    env::var_os("PATH")
        .is_none_or(|path| env::split_paths(&path).any(|directory| directory.join(&program).exists()))
}
