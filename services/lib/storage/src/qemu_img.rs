//! Running `qemu-img`.

use std::{
    fmt::Display,
    fs::File,
    io::{self, BufRead, BufReader},
    process::{Command, ExitStatus, Stdio},
    sync::mpsc::{self, RecvTimeoutError},
    thread,
    time::Duration,
};

use quorate_formats::guest::{VolumeId, volume::Access};
use quorate_program::{NO_DEADLINE, Program};
use serde_json::Value;

use crate::{
    Error, Image, Observer, Source, Transfer, dir::snapshots::Snapshot, tool::OUTPUT_MIB, tracking::tracked,
};

const PROGRAM: &str = "qemu-img";
/// The exit status of `setpriv` if the program does not exist.
const NOT_FOUND: i32 = 127;
/// The text of `ENOSPC`.
const NO_SPACE: &str = "No space left on device";
/// The most lines of standard error in a message.
const MESSAGE_LINES: usize = 2;
/// The longest time between two calls of an observer, which may have to stop a copy before it fills a storage.
const OBSERVE_INTERVAL: Duration = Duration::from_millis(20);

/// The options of `prlimit` for a look at an untrusted image: 2 GiB of memory, which checks about 50 TiB of qcow2, and two minutes
/// of CPU time. Waiting for a slow storage does not count.
const LIMITS: [&str; 3] = ["--data=2147483648", "--cpu=120", "--core=0"];

/// A command for [`run`] with these first arguments.
pub(crate) fn command(arguments: &[&str]) -> Command {
    let mut command = Command::new(PROGRAM);
    command.args(arguments);
    command
}

/// A command for [`watch`]. It dies with the calling thread: an orphaned copy would keep its source locked.
pub(crate) fn long_command(arguments: &[&str]) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", PROGRAM]).args(arguments).env("LC_ALL", "C").stdin(Stdio::null());
    command
}

/// A [`long_command`] with [`LIMITS`].
pub(crate) fn limited_command(arguments: &[&str]) -> Command {
    limited(PROGRAM, arguments)
}

fn limited(program: &str, arguments: &[&str]) -> Command {
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "prlimit"]).args(LIMITS).args(["--", program]);
    command.args(arguments).env("LC_ALL", "C").stdin(Stdio::null());
    command
}

/// Runs a command on an image, and returns its standard output.
pub(crate) fn run(image: impl Display, command: Command) -> Result<String, Error> {
    let program = Program::of(command, "qemu-utils").deadline(NO_DEADLINE).output_mib(OUTPUT_MIB);
    let output = tracked(program).output_blocking().map_err(|error| Error::failed(&image, error))?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    let messages = messages(output.stderr.as_bytes(), || ());
    match output.status.code() {
        Some(NOT_FOUND) => Err(not_started(image, messages)),
        _ if messages.is_empty() => Err(Error::failed(image, format!("{PROGRAM} failed: {}", output.status))),
        _ => Err(failure(image, &messages)),
    }
}

/// Runs a command that prints JSON.
pub(crate) fn query(image: impl Display, command: Command) -> Result<Value, Error> {
    serde_json::from_str(&run(&image, command)?)
        .map_err(|error| Error::failed(image, format!("invalid output of {PROGRAM}: {error}")))
}

/// Copies an image into the open, newly allocated `volume`.
pub(crate) fn convert(
    source: &Source,
    volume: &VolumeId,
    target: &Image,
    is_zeroed: bool,
    transfer: Transfer<'_>,
) -> Result<(), Error> {
    // The default cache mode never flushes. The page cache of a shared device would go stale, and that of librbd hide errors.
    let cache = if target.access == Access::File { "writeback" } else { "none" };
    let mut command = long_command(&["convert", "-p", "-n", "-t", cache, "-O", target.format.name()]);
    if is_zeroed {
        command.arg("--target-is-zero");
    }
    if transfer.bytes_per_second > 0 {
        command.arg("-r").arg(transfer.bytes_per_second.to_string());
    }
    match source.snapshot.as_ref().map(|name| Snapshot::find(&source.path, name)).transpose()? {
        Some(snapshot) if !snapshot.is_plain => snapshot.add_to(&source.path, &mut command)?,
        _ => _ = source.add_to(&mut command),
    }
    command.arg(&target.path);
    // Opened first, because a later descriptor would not get a write error that another has already reported.
    let file = matches!(target.access, Access::File | Access::Device).then(|| File::open(&target.path));
    let file = file.transpose().map_err(Error::file(&target.path))?;
    let outcome = watch(volume, &mut command, transfer.observe)?;
    if outcome.status.success() {
        return file.map_or(Ok(()), |file| check_flushed(volume, &outcome, &file));
    }
    if target.access != Access::File && outcome.messages.contains(NO_SPACE) {
        let reason =
            format!("no space is left for '{volume}'; delete volumes or snapshots, or grow the pool");
        return Err(Error::Full { storage: volume.storage().to_owned(), reason });
    }
    Err(failure(
        volume,
        &format!("cannot copy {}: {}", source.path.display(), source.plain(&outcome.messages)),
    ))
}

/// `qemu-img convert` exits with 0 even if its last flush fails. `target` has been open since before it started.
pub(crate) fn check_flushed(volume: &VolumeId, outcome: &Outcome, target: &File) -> Result<(), Error> {
    if outcome.messages.contains("Failed to flush") {
        return Err(failure(volume, &outcome.messages));
    }
    target.sync_all().map_err(|error| failure(volume, &format!("cannot flush the copy: {error}")))
}

/// The end of a [`long_command`].
pub(crate) struct Outcome {
    pub(crate) status: ExitStatus,
    /// The first lines of its standard error; its status if there are none.
    pub(crate) messages: String,
}

/// What a running command has printed.
enum Event {
    Progress(f64),
    Corruption,
}

/// Runs a [`long_command`], and kills it at the first corruption that it reports.
///
/// # Errors
/// If it cannot be started, or the observer has cancelled it.
pub(crate) fn watch(
    image: impl Display,
    command: &mut Command,
    observe: Observer<'_>,
) -> Result<Outcome, Error> {
    let spawned = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let mut child = spawned.map_err(|error| Error::failed(&image, format!("cannot run setpriv: {error}")))?;
    let (stdout, stderr) = child.stdout.take().zip(child.stderr.take()).expect("both are piped");
    let (sender, events) = mpsc::channel();
    // The receiver outlives both threads.
    let notify = move |event| {
        let _ = sender.send(event);
    };
    let (is_cancelled, messages) = thread::scope(|scope| {
        let notify_too = notify.clone();
        let messages =
            scope.spawn(move || messages(BufReader::new(stderr), || notify_too(Event::Corruption)));
        scope.spawn(move || {
            let lines = BufReader::new(stdout).split(b'\r').map_while(Result::ok);
            lines.filter_map(|line| fraction(&line)).map(Event::Progress).for_each(notify);
        });
        let mut done = 0.0;
        let mut is_cancelled = false;
        let must_kill = loop {
            match events.recv_timeout(OBSERVE_INTERVAL) {
                Ok(Event::Progress(fraction)) => done = fraction,
                Ok(Event::Corruption) => break true,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => break false,
            }
            is_cancelled = observe(done).is_break();
            if is_cancelled {
                break true;
            }
        };
        if must_kill {
            // Fails only if it has exited.
            let _ = child.kill();
        }
        (is_cancelled, messages.join().unwrap_or_default())
    });
    let status = child.wait().map_err(|error| Error::failed(&image, error))?;
    match status.code() {
        _ if is_cancelled => Err(Error::failed(image, "the operation was cancelled")),
        Some(NOT_FOUND) => Err(not_started(image, messages)),
        _ if messages.is_empty() => Ok(Outcome { status, messages: format!("{PROGRAM} failed: {status}") }),
        _ => Ok(Outcome { status, messages }),
    }
}

/// The first lines of standard error. A damaged image can produce a line for each of its clusters, gigabytes in all, so
/// reading ends at the first corruption.
fn messages(stderr: impl BufRead, on_corruption: impl FnOnce()) -> String {
    let mut kept = Vec::new();
    // Leaks are harmless.
    for line in stderr.split(b'\n').map_while(Result::ok).filter(|line| !line.starts_with(b"Leaked ")) {
        if kept.len() < MESSAGE_LINES {
            kept.push(String::from_utf8_lossy(&line).into_owned());
        }
        if line.starts_with(b"ERROR") {
            on_corruption();
            break;
        }
    }
    kept.join("; ")
}

/// Parses a progress line such as `(12.50/100%)`.
fn fraction(line: &[u8]) -> Option<f64> {
    let percent = std::str::from_utf8(line).ok()?.trim().strip_prefix('(')?.strip_suffix("/100%)")?;
    percent.parse::<f64>().ok().map(|percent| (percent / 100.0).clamp(0.0, 1.0))
}

fn not_started(image: impl Display, error: impl Display) -> Error {
    Error::failed(image, format!("cannot run {PROGRAM}: {error}; is the package qemu-utils installed?"))
}

/// The error for a failed command.
pub(crate) fn failure(image: impl Display, messages: &str) -> Error {
    if messages.contains(NO_SPACE) {
        return Error::File { path: image.to_string().into(), source: io::ErrorKind::StorageFull.into() };
    }
    Error::failed(image, messages)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_whose_flush_has_failed_is_an_error() {
        let volume: VolumeId = "local:100/vm-100-disk-0.qcow2".parse().unwrap();
        let check = |messages: &str, file: File| {
            let outcome = Outcome { status: ExitStatus::default(), messages: messages.to_owned() };
            check_flushed(&volume, &outcome, &file).is_ok()
        };
        assert!(check("", tempfile::tempfile().unwrap()));
        assert!(!check("qemu-img: Failed to flush the L2 table cache", tempfile::tempfile().unwrap()));
        assert!(!check("", File::open("/dev/full").unwrap()), "it cannot be synced");
    }

    #[test]
    fn only_progress_lines_have_a_fraction() {
        assert_eq!(fraction(b"    (12.50/100%)"), Some(0.125));
        assert_eq!(fraction(b"\n"), None);
    }

    #[test]
    fn a_flood_of_errors_ends_at_the_first() {
        let mut flood = Command::new("sh");
        flood.args([
            "-c",
            "trap '' PIPE; echo 'Leaked cluster 1' >&2; while :; do echo 'ERROR cluster 2' >&2; done",
        ]);
        let outcome = watch("a.img", &mut flood, &mut |_| std::ops::ControlFlow::Continue(())).unwrap();
        assert_eq!((outcome.status.code(), outcome.messages.as_str()), (None, "ERROR cluster 2"));
    }

    #[test]
    fn a_limited_command_has_its_limits_and_its_death_is_reported() {
        let limits = run("a.img", limited("sh", &["-c", "ulimit -H -d; ulimit -H -t"])).unwrap();
        assert_eq!(limits, "2097152\n120\n");
        let error = run("a.img", limited("sh", &["-c", "kill -KILL $$"])).unwrap_err().to_string();
        assert!(error.contains("a.img") && error.contains("SIGKILL"), "{error}");
    }
}
