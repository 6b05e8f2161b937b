//! Running a storage's command-line tool with a deadline.
//!
//! Options are `&'static str`, so text from a user or from `storage.cfg` can only be a value, and no value may begin with `-`.

use std::{
    env,
    ffi::OsStr,
    fmt::Display,
    fs::File,
    io::{self, Read as _, Seek as _},
    os::unix::process::CommandExt as _,
    path::Path,
    process::{Command, ExitStatus, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use nix::{
    sys::{
        memfd::{MFdFlags, memfd_create},
        signal::{Signal, killpg},
    },
    unistd::Pid,
};

use crate::{Error, tracking::Mark};

/// The deadline unless [`Tool::deadline`] sets another.
pub(crate) const DEADLINE: Duration = Duration::from_secs(30);
/// The time between SIGTERM and SIGKILL, in which LVM resumes the devices that it has suspended.
pub(crate) const GRACE: Duration = Duration::from_secs(2);
/// The pause between two attempts of [`poll`].
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The most lines of standard error in a message.
const MESSAGE_LINES: usize = 4;

/// A command line that has not run yet.
#[must_use]
pub(crate) struct Tool {
    storage: String,
    program: &'static str,
    package: &'static str,
    command: Command,
    deadline: Duration,
    /// The first value that looks like an option.
    rejected: Option<String>,
    guard: Option<Box<dyn Send>>,
}

/// The result of a tool that has exited.
#[derive(Debug)]
pub(crate) struct Output {
    pub(crate) status: ExitStatus,
    pub(crate) stdout: String,
    pub(crate) stderr: String,
    program: &'static str,
}

impl Tool {
    /// A program of this Debian package, run for this storage. It reports errors in English.
    pub(crate) fn new(storage: &str, program: &'static str, package: &'static str) -> Self {
        let mut path =
            env::var_os("PATH").filter(|path| !path.is_empty()).unwrap_or_else(|| "/usr/bin".into());
        path.push(":/usr/sbin:/sbin");
        let mut command = Command::new(program);
        command.env("PATH", path).env("LC_ALL", "C").stdin(Stdio::null()).process_group(0);
        Self {
            storage: storage.to_owned(),
            program,
            package,
            command,
            deadline: DEADLINE,
            rejected: None,
            guard: None,
        }
    }

    /// Appends subcommands and options.
    pub(crate) fn args(mut self, arguments: &[&'static str]) -> Self {
        self.command.args(arguments);
        self
    }

    /// Appends an operand.
    pub(crate) fn value(mut self, value: impl AsRef<OsStr>) -> Self {
        let value = value.as_ref();
        if value.is_empty() || value.as_encoded_bytes().starts_with(b"-") {
            self.rejected.get_or_insert_with(|| value.to_string_lossy().escape_debug().to_string());
        }
        self.command.arg(value);
        self
    }

    /// Appends an option and its value.
    pub(crate) fn option(self, option: &'static str, value: impl AsRef<OsStr>) -> Self {
        self.args(&[option]).value(value)
    }

    /// Sets an environment variable.
    pub(crate) fn env(mut self, name: &'static str, value: impl AsRef<OsStr>) -> Self {
        self.command.env(name, value);
        self
    }

    /// Replaces [`DEADLINE`].
    pub(crate) fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline;
        self
    }

    /// Keeps a lock until the tool has exited, even after its deadline: it may still have a write in flight.
    pub(crate) fn holding(mut self, guard: Box<dyn Send>) -> Self {
        self.guard = Some(guard);
        self
    }

    /// The command, for a caller that streams its input or output. It has no deadline.
    pub(crate) fn into_command(self) -> Result<Command, Error> {
        self.check_values().map(|()| self.command)
    }

    fn check_values(&self) -> Result<(), Error> {
        let Some(value) = &self.rejected else { return Ok(()) };
        let reason =
            format!("invalid argument '{value}' for {}: it is empty or begins with '-'", self.program);
        Err(Error::unusable(&self.storage, reason))
    }

    /// Runs it, and returns its standard output. A failure is [`Error::Failed`] on `subject`.
    pub(crate) fn run(self, subject: impl Display) -> Result<String, Error> {
        let output = self.output()?;
        if output.status.success() {
            Ok(output.stdout)
        } else {
            Err(Error::failed(subject, output.message()))
        }
    }

    /// Runs it, whatever its exit status. At the deadline its process group is killed but not awaited: a process that waits
    /// for a dead device does not exit.
    ///
    /// # Errors
    /// [`Error::TimedOut`]; [`Error::Unusable`] if it cannot be started or a value is invalid.
    pub(crate) fn output(self) -> Result<Output, Error> {
        self.check_values()?;
        let Self { storage, program, package, mut command, deadline, guard, .. } = self;
        match execute(&mut command, deadline, guard) {
            Ok(Some((status, stdout, stderr))) => Ok(Output { status, stdout, stderr, program }),
            Ok(None) => Err(Error::TimedOut { storage, program, deadline }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                Err(Error::unusable(&storage, format!("{program} is missing; install the package {package}")))
            }
            Err(error) => Err(Error::unusable(&storage, format!("cannot run {program}: {error}"))),
        }
    }
}

impl Output {
    /// The tool's name and the end of its standard error, on one line.
    pub(crate) fn message(&self) -> String {
        let lines: Vec<&str> = self.stderr.lines().map(str::trim).filter(|line| !line.is_empty()).collect();
        match &lines[lines.len().saturating_sub(MESSAGE_LINES)..] {
            [] => format!("{} failed: {}", self.program, self.status),
            last => format!("{} failed: {}", self.program, last.join("; ")),
        }
    }
}

/// Whether udev is running, and so creates the nodes and links of new devices.
pub(crate) fn has_udev() -> bool {
    Path::new("/run/udev/control").exists()
}

/// Repeats `attempt` until it returns a value; `None` after the deadline.
pub(crate) fn poll<T>(
    deadline: Duration,
    mut attempt: impl FnMut() -> Result<Option<T>, Error>,
) -> Result<Option<T>, Error> {
    let began = Instant::now();
    loop {
        let value = attempt()?;
        if value.is_some() || began.elapsed() >= deadline {
            return Ok(value);
        }
        #[expect(clippy::disallowed_methods, reason = "the interval of a wait with a deadline")]
        thread::sleep(POLL_INTERVAL);
    }
}

/// The status, standard output and standard error of a command; `None` after the deadline.
fn execute(
    command: &mut Command,
    deadline: Duration,
    guard: Option<Box<dyn Send>>,
) -> io::Result<Option<(ExitStatus, String, String)>> {
    // Unlike pipes, files need no reader, and a daemon that the tool starts cannot delay their end.
    let capture = || memfd_create("tool", MFdFlags::MFD_CLOEXEC).map(File::from);
    let (stdout, stderr) = (capture()?, capture()?);
    let mut mark = Mark::attach(command);
    let mut child = command.stdout(stdout.try_clone()?).stderr(stderr.try_clone()?).spawn()?;
    mark.started(child.id());
    let group = Pid::from_raw(child.id().cast_signed());
    let (sender, exited) = mpsc::channel();
    thread::Builder::new().name("storage-tool".to_owned()).spawn(move || {
        let status = child.wait();
        drop(mark);
        drop(guard);
        sender.send(status)
    })?;
    if let Ok(status) = exited.recv_timeout(deadline) {
        return Ok(Some((status?, text(stdout)?, text(stderr)?)));
    }
    // Both fail only if the group is gone.
    let _ = killpg(group, Signal::SIGTERM);
    let _ = exited.recv_timeout(GRACE);
    let _ = killpg(group, Signal::SIGKILL);
    Ok(None)
}

fn text(mut file: File) -> io::Result<String> {
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shell(script: &'static str) -> Tool {
        Tool::new("s", "sh", "dash").args(&["-c", script, "sh"])
    }

    #[test]
    fn values_stay_text_and_failures_are_explained() {
        assert_eq!(shell("printf %s \"$1\"").value("a b; $(c)").run("v").unwrap(), "a b; $(c)");
        for (tool, message) in [
            (shell("echo one >&2; echo '  two' >&2; exit 5"), "'v': sh failed: one; two"),
            (shell("exit 5"), "'v': sh failed: exit status: 5"),
            (shell("true").option("--name", "--force"), "invalid argument '--force' for sh"),
            (Tool::new("s", "quorate-absent", "p"), "quorate-absent is missing; install the package p"),
        ] {
            let error = tool.run("v").unwrap_err().to_string();
            assert!(error.contains(message), "{error}");
        }
    }

    #[test]
    fn a_tool_that_ignores_sigterm_ends_at_its_deadline() {
        let began = Instant::now();
        let error = shell("trap '' TERM; sleep 600").deadline(Duration::from_secs(1)).run("v").unwrap_err();
        assert_eq!(error.to_string(), "storage 's' does not respond: sh did not finish within 1 s");
        assert!(began.elapsed() < DEADLINE);
    }
}
