//! A QEMU process that is no child of this one: found by its number, held by a pidfd.
//!
//! The number alone proves nothing, it may be another program's by now. The process is opened first and looked at then: what
//! was looked at cannot be replaced by another one any more.

use std::{fs, io, os::fd::OwnedFd, path::Path};

use procfs_core::{
    FromRead as _,
    process::{Stat, Status},
};
use rustix::{
    io::Errno,
    process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal},
};
use tokio::io::{Interest, unix::AsyncFd};

use crate::run_dir;

/// A process that ran when it was opened.
#[derive(Debug)]
pub struct Process {
    pid: u32,
    descriptor: AsyncFd<OwnedFd>,
    /// Its arguments, each terminated by a null byte.
    command: Vec<u8>,
}

impl Process {
    /// The process that a file names, if it runs and its command line has the argument `mark`.
    ///
    /// A failed lookup also returns `None`. Use [`Self::find`] before a cleanup, a start or the release of a lease.
    pub fn from_pid_file(path: &Path, mark: &str) -> Option<Self> {
        Self::open(path, mark).ok().flatten()
    }

    /// Like [`Self::from_pid_file`], but retries a failed lookup, so `None` proves that the process does not run.
    pub async fn find(path: &Path, mark: &str) -> Option<Self> {
        run_dir::retry_read(path, || Self::open(path, mark)).await
    }

    pub(crate) fn open(path: &Path, mark: &str) -> io::Result<Option<Self>> {
        let number = String::from_utf8_lossy(&read_or_empty(path)?).trim().parse::<i32>().ok();
        let Some(pid) = number.filter(|number| *number > 0).and_then(Pid::from_raw) else { return Ok(None) };
        let descriptor = match pidfd_open(pid, PidfdFlags::empty()) {
            // The last two mean that a thread of another process has reused the number.
            Err(Errno::SRCH | Errno::INVAL | Errno::NOENT) => return Ok(None),
            opened => opened?,
        };
        let pid = pid.as_raw_nonzero().get().unsigned_abs();
        let command = read_or_empty(Path::new(&format!("/proc/{pid}/cmdline")))?;
        if !has_argument(&command, mark) {
            return Ok(None);
        }
        #[expect(
            deprecated,
            reason = "an OwnedFd keeps its descriptor valid; what replaces it needs unsafe code"
        )]
        let descriptor = AsyncFd::with_interest(descriptor, Interest::READABLE)?;
        Ok(Some(Self { pid, descriptor, command }))
    }

    /// Its number.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// The bytes of memory that it has touched, without mapped files; `None` if it has exited.
    pub fn touched_bytes(&self) -> Option<u64> {
        let status = Status::from_file(format!("/proc/{}/status", self.pid)).ok()?;
        let kib = [status.rssanon, status.rssshmem, status.vmswap, status.hugetlbpages];
        Some(kib.into_iter().flatten().sum::<u64>() * 1024)
    }

    /// Whether it was started with an option and this value.
    pub fn has_option(&self, option: &str, value: &str) -> bool {
        let words = || self.command.split(|byte| *byte == 0);
        words().zip(words().skip(1)).any(|pair| pair == (option.as_bytes(), value.as_bytes()))
    }

    /// Waits for its end.
    pub async fn exited(&self) {
        // A pidfd is readable from the end of the process on; an error means that it cannot be waited for.
        let _ = self.descriptor.readable().await;
    }

    /// Whether it runs and was not stopped.
    pub fn is_active(&self) -> bool {
        !matches!(state(Path::new(&format!("/proc/{}", self.pid))), None | Some('T' | 't' | 'Z' | 'X'))
    }

    /// Like [`Self::is_active`], but also `true` if its state cannot be read.
    pub(crate) fn may_be_active(&self) -> bool {
        let Ok(stat) = read_or_empty(Path::new(&format!("/proc/{}/stat", self.pid))) else { return true };
        Stat::from_read(stat.as_slice()).is_ok_and(|stat| !matches!(stat.state, 'T' | 't' | 'Z' | 'X'))
    }

    /// Whether a signal has stopped one of its threads, after which no other returns to user space.
    pub fn has_stopped(&self) -> bool {
        let threads = fs::read_dir(format!("/proc/{}/task", self.pid));
        threads.into_iter().flatten().flatten().any(|thread| state(&thread.path()) == Some('T'))
    }

    /// Ends it at once; one that is gone needs nothing.
    pub fn kill(&self) -> io::Result<()> {
        self.signal(Signal::KILL)
    }

    /// Sends a signal; a process that has exited needs none.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        match pidfd_send_signal(self.descriptor.get_ref(), signal) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}

/// The content of a file; empty if the file or its process does not exist.
fn read_or_empty(path: &Path) -> io::Result<Vec<u8>> {
    fs::read(path).or_else(|error| match Errno::from_io_error(&error) {
        Some(Errno::NOENT | Errno::NOTDIR | Errno::SRCH) => Ok(Vec::new()),
        _ => Err(error),
    })
}

fn has_argument(command: &[u8], mark: &str) -> bool {
    command.split(|byte| *byte == 0).any(|word| word == mark.as_bytes())
}

/// The state of the process or thread with this directory in `/proc`.
fn state(directory: &Path) -> Option<char> {
    Stat::from_file(directory.join("stat")).ok().map(|stat| stat.state)
}

/// Whether any process has this argument on its command line. If the processes cannot be listed, one may have it.
pub fn any_has_argument(mark: &str) -> bool {
    let Ok(entries) = fs::read_dir("/proc") else { return true };
    entries.flatten().any(|entry| match fs::read(entry.path().join("cmdline")) {
        Ok(command) => has_argument(&command, mark),
        Err(error) => {
            matches!(Errno::from_io_error(&error), Some(Errno::MFILE | Errno::NFILE | Errno::NOMEM))
        }
    })
}

#[cfg(test)]
mod tests {
    use std::process::Stdio;

    use super::*;

    fn sleeper() -> std::process::Child {
        let mut command = std::process::Command::new("tail");
        command.args(["-f", "/dev/null"]).stdout(Stdio::null()).stderr(Stdio::null());
        command.spawn().expect("tail is everywhere")
    }

    #[tokio::test]
    async fn a_process_is_held_until_its_end() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pid");
        let mut child = sleeper();
        fs::write(&path, format!("{}\n", child.id())).unwrap();
        // A child has its command line a moment after it was started.
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
        let process = loop {
            match Process::from_pid_file(&path, "/dev/null") {
                Some(process) => break process,
                None => assert!(std::time::Instant::now() < deadline, "it is found"),
            }
            tokio::task::yield_now().await;
        };
        process.kill().unwrap();
        process.exited().await;
        child.wait().unwrap();
        assert!(process.kill().is_ok(), "killing what is gone is no error");
        assert!(Process::from_pid_file(&path, "/dev/null").is_none());
    }

    #[tokio::test]
    async fn a_reused_pid_is_not_mistaken_for_the_guest() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("pid");
        fs::write(&path, std::process::id().to_string()).unwrap();
        assert!(Process::from_pid_file(&path, "unix:/run/g/qmp.sock").is_none());
        fs::write(&path, "-1").unwrap();
        assert!(Process::from_pid_file(&path, "x").is_none());
    }

    #[tokio::test]
    async fn a_failed_lookup_is_retried_and_not_taken_for_an_exit() {
        let dir = tempfile::tempdir().unwrap();
        let (path, mark) = (dir.path().join("pid"), std::env::args().next().unwrap());
        assert!(Process::find(&path, &mark).await.is_none());

        fs::create_dir(&path).unwrap();
        let repair = async {
            fs::remove_dir(&path).unwrap();
            fs::write(&path, std::process::id().to_string()).unwrap();
        };
        let mut found = std::pin::pin!(Process::find(&path, &mark));
        tokio::select! {
            biased;
            _ = &mut found => panic!("the lookup cannot have succeeded"),
            () = repair => {}
        }
        assert_eq!(found.await.unwrap().pid(), std::process::id());
    }
}
