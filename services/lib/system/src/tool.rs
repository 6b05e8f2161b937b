//! Runs a program of the host, within limits of time and output.

use std::{ffi::OsStr, io, process::Stdio, time::Duration};

use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader},
    process::Command,
};

use crate::{Error, Result};

const TIMEOUT: Duration = Duration::from_secs(20);
const STDOUT_BYTES_MAX: u64 = 16 << 20;
const STDERR_BYTES_MAX: u64 = 2048;

/// A program with its arguments.
pub(crate) struct Tool {
    command: Command,
    name: String,
    package: &'static str,
    timeout: Duration,
}

/// The captured output of a program.
pub(crate) struct Output {
    pub(crate) stdout: String,
    pub(crate) stderr: String,
    /// Whether it was killed at a limit of output.
    pub(crate) is_cut: bool,
    /// Set if it has failed by itself.
    pub(crate) failure: Option<Error>,
}

impl Tool {
    /// `package` is the Debian package that has the program.
    pub(crate) fn new(program: impl AsRef<OsStr>, package: &'static str) -> Self {
        let mut command = Command::new(&program);
        command.env("LC_ALL", "C").env_remove("NOTIFY_SOCKET").kill_on_drop(true);
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped());
        Self { command, name: program.as_ref().to_string_lossy().into_owned(), package, timeout: TIMEOUT }
    }

    pub(crate) fn args(mut self, arguments: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Self {
        self.command.args(arguments);
        self
    }

    pub(crate) fn timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// The complete output of a successful run.
    pub(crate) async fn text(mut self) -> Result<String> {
        let output = self.run(usize::MAX).await?;
        if output.is_cut {
            return Err(Error::Failed(format!(
                "{} printed more than {} MiB",
                self.name,
                STDOUT_BYTES_MAX >> 20
            )));
        }
        output.failure.map_or(Ok(output.stdout), Err)
    }

    /// Runs the program until it exits or has printed `lines_max` lines.
    pub(crate) async fn run(&mut self, lines_max: usize) -> Result<Output> {
        let result = tokio::time::timeout(self.timeout, self.capture(lines_max)).await;
        let Self { name, package, timeout, .. } = self;
        Err(Error::Failed(match result {
            Ok(Ok(output)) => return Ok(output),
            Ok(Err(error)) if error.kind() == io::ErrorKind::NotFound => {
                format!("{name} was not found; install the package {package}")
            }
            Ok(Err(error)) => format!("cannot run {name}: {error}"),
            Err(_) => format!("{name} did not finish within {} s", timeout.as_secs()),
        }))
    }

    async fn capture(&mut self, lines_max: usize) -> io::Result<Output> {
        let mut child = self.command.spawn()?;
        let mut out = BufReader::new(child.stdout.take().expect("it is piped")).take(STDOUT_BYTES_MAX);
        let mut err = child.stderr.take().expect("it is piped");
        let (mut stdout, mut stderr) = (Vec::new(), Vec::new());
        let read_out = async {
            let mut lines = 0;
            while lines < lines_max && out.read_until(b'\n', &mut stdout).await? > 0 {
                lines += 1;
            }
            let is_cut = lines == lines_max || out.limit() == 0;
            if is_cut {
                child.start_kill()?;
                stdout.truncate(stdout.iter().rposition(|&byte| byte == b'\n').map_or(0, |at| at + 1));
            }
            io::Result::Ok(is_cut)
        };
        let read_err = async {
            (&mut err).take(STDERR_BYTES_MAX).read_to_end(&mut stderr).await?;
            tokio::io::copy(&mut err, &mut tokio::io::sink()).await
        };
        let (is_cut, _) = tokio::try_join!(read_out, read_err)?;
        let status = child.wait().await?;
        let stderr = String::from_utf8_lossy(&stderr).trim().replace('\n', "; ");
        let failure = (!is_cut && !status.success())
            .then(|| Error::Failed(format!("{} failed ({status}): {stderr}", self.name)));
        Ok(Output { stdout: String::from_utf8_lossy(&stdout).into_owned(), stderr, is_cut, failure })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_failure_has_its_cause() {
        let shell = |script: &str| Tool::new("sh", "dash").args(["-c", script]);
        for (tool, cause) in [
            (Tool::new("/nowhere/x", "y"), "/nowhere/x was not found; install the package y"),
            (shell("echo out; echo why >&2; exit 3"), "sh failed (exit status: 3): why"),
            (shell("exec sleep 60").timeout(Duration::ZERO), "sh did not finish within 0 s"),
            (shell("exec cat /dev/zero"), "sh printed more than 16 MiB"),
        ] {
            assert_eq!(tool.text().await.unwrap_err().to_string(), cause);
        }
    }

    #[tokio::test]
    async fn an_endless_program_ends_at_the_limit_of_lines() {
        let output = Tool::new("yes", "coreutils").run(2).await.unwrap();
        assert_eq!((output.stdout.as_str(), output.is_cut, output.failure.is_none()), ("y\ny\n", true, true));
    }
}
