//! A storage's command-line tool, which `quorate_program` runs and [`tracking`] marks.
//!
//! Options are `&'static str`, so text from a user or from `storage.cfg` can only be a value, and no value may begin with `-`.

use std::{
    env,
    ffi::OsStr,
    fmt::Display,
    path::Path,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use quorate_program::Program;
pub(crate) use quorate_program::{DEADLINE, GRACE, Output};

use crate::{Error, tracking};

/// The most output of a tool, in MiB. Listings grow with the size of a storage.
pub(crate) const OUTPUT_MIB: u64 = 1024;
/// The pause between two attempts of [`poll`].
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A command line that has not run yet.
#[must_use]
pub(crate) struct Tool {
    storage: String,
    name: &'static str,
    program: Program,
    /// The first value that looks like an option.
    rejected: Option<String>,
    guard: Option<Box<dyn Send>>,
}

impl Tool {
    /// A program of this Debian package, run for this storage.
    pub(crate) fn new(storage: &str, name: &'static str, package: &'static str) -> Self {
        let mut path =
            env::var_os("PATH").filter(|path| !path.is_empty()).unwrap_or_else(|| "/usr/bin".into());
        path.push(":/usr/sbin:/sbin");
        // The group gets SIGTERM before SIGKILL, so that LVM resumes the devices that it has suspended.
        let program = Program::new(name, package).in_own_group().output_mib(OUTPUT_MIB);
        Self { storage: storage.to_owned(), name, program, rejected: None, guard: None }.env("PATH", path)
    }

    /// Appends subcommands and options.
    pub(crate) fn args(mut self, arguments: &[&'static str]) -> Self {
        self.program.command().args(arguments);
        self
    }

    /// Appends an operand.
    pub(crate) fn value(mut self, value: impl AsRef<OsStr>) -> Self {
        let value = value.as_ref();
        if value.is_empty() || value.as_encoded_bytes().starts_with(b"-") {
            self.rejected.get_or_insert_with(|| value.to_string_lossy().escape_debug().to_string());
        }
        self.program.command().arg(value);
        self
    }

    /// Appends an option and its value.
    pub(crate) fn option(self, option: &'static str, value: impl AsRef<OsStr>) -> Self {
        self.args(&[option]).value(value)
    }

    /// Sets an environment variable.
    pub(crate) fn env(mut self, name: &'static str, value: impl AsRef<OsStr>) -> Self {
        self.program.command().env(name, value);
        self
    }

    /// Replaces [`DEADLINE`].
    pub(crate) fn deadline(mut self, deadline: Duration) -> Self {
        self.program = self.program.deadline(deadline);
        self
    }

    /// Keeps a lock until the tool has exited, even after its deadline: it may still have a write in flight.
    pub(crate) fn holding(mut self, guard: Box<dyn Send>) -> Self {
        self.guard = Some(guard);
        self
    }

    /// The command, for a caller that streams its input or output. It has no deadline.
    pub(crate) fn into_command(self) -> Result<Command, Error> {
        self.check_values().map(|()| self.program.into_command())
    }

    fn check_values(&self) -> Result<(), Error> {
        let Some(value) = &self.rejected else { return Ok(()) };
        let reason = format!("invalid argument '{value}' for {}: it is empty or begins with '-'", self.name);
        Err(Error::unusable(&self.storage, reason))
    }

    /// Runs it, and returns its standard output. A failure is [`Error::Failed`] on `subject`.
    pub(crate) fn run(self, subject: impl Display) -> Result<String, Error> {
        self.output()?.success().map_err(|error| Error::failed(subject, error))
    }

    /// Runs it, whatever its exit status. At the deadline its process group is killed but not awaited: a process that waits
    /// for a dead device does not exit.
    ///
    /// # Errors
    /// [`Error::TimedOut`]; [`Error::Unusable`] if it cannot be started or a value is invalid.
    pub(crate) fn output(self) -> Result<Output, Error> {
        self.check_values()?;
        let Self { storage, name, program, guard, .. } = self;
        let program = tracking::tracked(program.while_running(|_| guard));
        program.output_blocking().map_err(|error| match error {
            quorate_program::Error::TimedOut(_, deadline) => {
                Error::TimedOut { storage, program: name, deadline }
            }
            error => Error::unusable(&storage, error.to_string()),
        })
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
