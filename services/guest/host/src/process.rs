//! A QEMU process that is no child of this one: found by its number, held by a pidfd.
//!
//! The number alone proves nothing, it may be another program's by now. The process is opened first and looked at then: what
//! was looked at cannot be replaced by another one any more.

use std::{fs, io, os::fd::OwnedFd, path::Path};

use procfs_core::{
    FromRead as _,
    process::{Stat, Status},
};
use rustix::process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal};
use tokio::io::{Interest, unix::AsyncFd};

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
    pub fn from_pid_file(path: &Path, mark: &str) -> Option<Self> {
        let pid = fs::read_to_string(path).ok()?.trim().parse().ok().filter(|pid: &i32| *pid > 0)?;
        let descriptor = pidfd_open(Pid::from_raw(pid)?, PidfdFlags::empty()).ok()?;
        let command = fs::read(format!("/proc/{pid}/cmdline")).ok()?;
        let is_it = command.split(|byte| *byte == 0).any(|word| word == mark.as_bytes());
        #[expect(
            deprecated,
            reason = "an OwnedFd keeps its descriptor valid; what replaces it needs unsafe code"
        )]
        let descriptor = AsyncFd::with_interest(descriptor, Interest::READABLE).ok()?;
        is_it.then(|| Self { pid: pid.unsigned_abs(), descriptor, command })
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
            Ok(()) | Err(rustix::io::Errno::SRCH) => Ok(()),
            Err(errno) => Err(errno.into()),
        }
    }
}

/// The state of the process or thread with this directory in `/proc`.
fn state(directory: &Path) -> Option<char> {
    Stat::from_file(directory.join("stat")).ok().map(|stat| stat.state)
}

/// Whether any process has this argument on its command line. If the processes cannot be listed, one may have it.
pub fn any_has_argument(mark: &str) -> bool {
    let Ok(entries) = fs::read_dir("/proc") else { return true };
    let commands = entries.flatten().filter_map(|entry| fs::read(entry.path().join("cmdline")).ok());
    commands.into_iter().any(|command| command.split(|byte| *byte == 0).any(|word| word == mark.as_bytes()))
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
}
