//! Opens an image that is not in use through `qemu-nbd`, which handles its format. Blocking.

use std::{
    fs, io,
    marker::PhantomData,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use quorate_formats::guest::volume::Format;
use quorate_storage::tracking::Mark;
use rustix::process::{Pid, Signal, kill_process};

use super::nbd::{Nbd, NbdError};
use crate::suits_direct_io;

/// Runs `qemu-nbd` unless the daemon, whose PID is `$0`, has died before `setpriv` could set the parent-death signal.
const LAUNCH_SCRIPT: &str = r#"
[ "$PPID" = "$0" ] || exit
command -v qemu-nbd && exec qemu-nbd "$@"
echo "cannot run qemu-nbd; is the package qemu-utils installed?" >&2
"#;
/// QEMU's NBD server allocates a buffer for each request. By default, glibc returns a large one to the kernel at once, and the page
/// faults of the next cost as much as all other work on a large write.
pub const KEEP_BUFFERS: [(&str, &str); 2] =
    [("MALLOC_MMAP_THRESHOLD_", "16777216"), ("MALLOC_TRIM_THRESHOLD_", "67108864")];
/// Name of the one export.
pub const EXPORT: &str = "disk";
/// How long `qemu-nbd` may take to listen.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long it may take to close its image.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between connection attempts, and between looks for its exit.
const RETRY_INTERVAL: Duration = Duration::from_millis(5);

/// A `qemu-nbd` process that serves one connection at a time. It is ended on drop, and dies with the thread that started it:
/// an orphan would wait for its client for ever, and keep the image locked.
#[derive(Debug)]
pub struct QemuNbd {
    child: Child,
    socket: PathBuf,
    _mark: Mark,
    _not_send: PhantomData<*const ()>,
}

impl QemuNbd {
    /// Exports an image on a unique socket path and connects to it. An error contains the stderr of `qemu-nbd`.
    pub fn open(
        path: &Path,
        format: Format,
        socket: PathBuf,
        writable: bool,
    ) -> Result<(Self, Nbd<std::os::unix::net::UnixStream>), NbdError> {
        Self::start(path, format, socket, if writable { &[] } else { &["--read-only"] })
    }

    /// Exports an image under the name [`EXPORT`], for another process that connects later.
    pub fn serve(path: &Path, format: Format, socket: PathBuf, writable: bool) -> Result<Self, NbdError> {
        let options: &[&str] = match writable {
            // That process has many writes in flight, so the page cache would only add a copy.
            true if suits_direct_io(path, format) => &["--persistent", "--cache=none"],
            true => &["--persistent"],
            false => &["--persistent", "--read-only"],
        };
        let (image, disk) = Self::start(path, format, socket, options)?;
        disk.disconnect();
        Ok(image)
    }

    fn start(
        path: &Path,
        format: Format,
        socket: PathBuf,
        options: &[&str],
    ) -> Result<(Self, Nbd<std::os::unix::net::UnixStream>), NbdError> {
        let _ = fs::remove_file(&socket);
        let mut command = Command::new("setpriv");
        command.envs(KEEP_BUFFERS);
        // It can miss a SIGTERM while it starts.
        command.args(["--pdeathsig", "KILL", "sh", "-c", LAUNCH_SCRIPT]).arg(std::process::id().to_string());
        command.args(["-f", format.name(), "-x", EXPORT, "--discard=unmap", "-k"]).arg(&socket);
        command.args(options).arg(path).stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let mut mark = Mark::attach(&mut command);
        let child = command.spawn().map_err(|error| {
            let message = format!("cannot run setpriv: {error}; is the package util-linux installed?");
            io::Error::new(error.kind(), message)
        })?;
        mark.started(child.id());
        let mut image = Self { child, socket, _mark: mark, _not_send: PhantomData };
        let disk = image.connect()?;
        Ok((image, disk))
    }

    #[expect(clippy::disallowed_methods, reason = "qemu-nbd does not signal readiness; the wait is bounded")]
    fn connect(&mut self) -> Result<Nbd<std::os::unix::net::UnixStream>, NbdError> {
        let begun = Instant::now();
        loop {
            match Nbd::connect(&self.socket, EXPORT) {
                Err(NbdError::Io(error)) if is_not_listening(&error) && begun.elapsed() < START_TIMEOUT => {}
                result => return result,
            }
            if self.child.try_wait()?.is_some() {
                let stderr = self.child.stderr.take().map(io::read_to_string).transpose()?;
                return Err(NbdError::Rejected(stderr.unwrap_or_default().trim().to_owned()));
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }
}

/// Whether the server is not listening yet.
fn is_not_listening(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::ConnectionRefused)
}

impl Drop for QemuNbd {
    fn drop(&mut self) {
        // If it were killed, Ceph would keep the image watched and locked for another 30 s.
        if matches!(self.child.try_wait(), Ok(None)) {
            let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
        }
        let begun = Instant::now();
        while matches!(self.child.try_wait(), Ok(None)) && begun.elapsed() < STOP_TIMEOUT {
            #[expect(clippy::disallowed_methods, reason = "a child cannot be awaited with a deadline")]
            std::thread::sleep(RETRY_INTERVAL);
        }
        // Flushed data is durable, so killing it is safe.
        let _ = self.child.kill();
        let _ = self.child.wait();
        let _ = fs::remove_file(&self.socket);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_reads_back_its_data_and_zeros_elsewhere() {
        if !test_support::skip::has_qemu() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        for format in [Format::Raw, Format::Qcow2] {
            let path = dir.path().join(format.name());
            let made = Command::new("qemu-img")
                .args(["create", "-q", "-f", format.name()])
                .arg(&path)
                .arg("8M")
                .status();
            assert!(made.unwrap().success());
            let socket = dir.path().join("socket");
            let (image, mut disk) = QemuNbd::open(&path, format, socket.clone(), true).unwrap();
            assert_eq!(disk.bytes(), 8 << 20);
            disk.write(3 << 20, &[7; 65536]).unwrap();
            disk.flush().unwrap();
            disk.disconnect();
            drop(image);

            let (_image, mut disk) = QemuNbd::open(&path, format, socket, false).unwrap();
            let zeros: u64 =
                disk.status(0, 3 << 20).unwrap().iter().filter(|s| s.is_zero).map(|s| s.bytes).sum();
            // qemu-img writes the first block of a raw image.
            assert!(zeros >= (3 << 20) - 4096, "{zeros}");
            let mut read = vec![1; 1 << 17];
            disk.read((3 << 20) - 65536, &mut read).unwrap();
            assert!(read[..65536].iter().all(|b| *b == 0) && read[65536..].iter().all(|b| *b == 7));
            assert!(matches!(disk.write(0, &[1]), Err(NbdError::Failed(_))), "it is open for reading");
        }
    }
}
