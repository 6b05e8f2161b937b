//! Running `qemu-img`.

use std::{
    fmt::Display,
    io::{self, BufRead as _, BufReader},
    process::{Command, Output, Stdio},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use serde_json::Value;

use crate::{Error, Transfer};

const PROGRAM: &str = "qemu-img";
/// The longest time between two calls of a transfer's observer.
const OBSERVE_INTERVAL: Duration = Duration::from_millis(100);

/// A command with these first arguments, which reports errors in English.
pub(crate) fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(PROGRAM);
    command.args(arguments).env("LC_ALL", "C").stdin(Stdio::null());
    command
}

/// Runs a command on an image, whatever its exit status.
pub(crate) fn output(image: impl Display, command: &mut Command) -> Result<Output, Error> {
    command.output().map_err(|error| not_started(image, &error))
}

/// Runs a command on an image, and returns its standard output.
pub(crate) fn run(image: impl Display, command: &mut Command) -> Result<Vec<u8>, Error> {
    let output = output(&image, command)?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    Err(failure(image, &String::from_utf8_lossy(&output.stderr)))
}

/// Runs a command that prints JSON.
pub(crate) fn query(image: impl Display, command: &mut Command) -> Result<Value, Error> {
    serde_json::from_slice(&run(&image, command)?)
        .map_err(|error| Error::failed(image, format!("invalid output of {PROGRAM}: {error}")))
}

/// Runs a command with `-p`, and kills it if the observer cancels it.
pub(crate) fn run_observed(
    image: impl Display,
    command: &mut Command,
    transfer: Transfer<'_>,
) -> Result<(), Error> {
    let spawned = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = spawned.map_err(|error| not_started(&image, &error))?;
    let (stdout, stderr) = child.stdout.take().zip(child.stderr.take()).expect("both are piped");
    let (sender, fractions) = mpsc::channel();
    let (is_cancelled, messages) = thread::scope(|scope| {
        scope.spawn(move || {
            let lines = BufReader::new(stdout).split(b'\r').map_while(Result::ok);
            for done in lines.filter_map(|line| fraction(&line)) {
                // The receiver outlives this thread.
                let _ = sender.send(done);
            }
        });
        let messages = scope.spawn(move || io::read_to_string(stderr).unwrap_or_default());
        let mut done = 0.0;
        let is_cancelled = loop {
            match fractions.recv_timeout(OBSERVE_INTERVAL) {
                Ok(fraction) => done = fraction,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break false,
            }
            if (transfer.observe)(done).is_break() {
                // Fails only if it has exited.
                let _ = child.kill();
                break true;
            }
        };
        (is_cancelled, messages.join().unwrap_or_default())
    });
    match child.wait().map_err(|error| Error::failed(&image, error))? {
        _ if is_cancelled => Err(Error::failed(image, "the copy was cancelled")),
        status if status.success() => Ok(()),
        status if messages.is_empty() => Err(Error::failed(image, format!("{PROGRAM} failed: {status}"))),
        _ => Err(failure(image, &messages)),
    }
}

/// Parses a progress line such as `(12.50/100%)`.
fn fraction(line: &[u8]) -> Option<f64> {
    let percent = std::str::from_utf8(line).ok()?.trim().strip_prefix('(')?.strip_suffix("/100%)")?;
    percent.parse::<f64>().ok().map(|percent| (percent / 100.0).clamp(0.0, 1.0))
}

fn not_started(image: impl Display, error: &io::Error) -> Error {
    Error::failed(image, format!("cannot run {PROGRAM}: {error}; is the package qemu-utils installed?"))
}

/// The error for a failed command. A damaged image can produce a line for each of its clusters, so only the first are kept.
pub(crate) fn failure(image: impl Display, stderr: &str) -> Error {
    if stderr.contains("No space left on device") {
        return Error::File { path: image.to_string().into(), source: io::ErrorKind::StorageFull.into() };
    }
    Error::failed(image, stderr.lines().take(2).collect::<Vec<_>>().join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_progress_lines_have_a_fraction() {
        assert_eq!(fraction(b"    (12.50/100%)"), Some(0.125));
        assert_eq!(fraction(b"\n"), None);
    }
}
