//! The process lock: only one of configd and pmxcfs (local mode) may open the config store. The kernel releases the
//! lock when its holder exits or crashes.

use std::{
    fs::{self, DirBuilder, File, OpenOptions},
    io,
    os::unix::fs::{DirBuilderExt as _, FileExt as _, OpenOptionsExt as _},
    path::PathBuf,
    time::{Duration, Instant},
};

use nix::{
    errno::Errno,
    fcntl::{Flock, FlockArg},
};
use quorate_daemon::{Root, process::is_exiting};
use tokio::time::sleep;

use crate::mount::stuck;

/// Timeout for a pmxcfs to exit after a stop request. It exceeds the timeout of its calls.
const EXIT_TIMEOUT: Duration = Duration::from_secs(15);
/// Polling interval: the release of a lock raises no event.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Mode of the sockets' directory, which also holds the lock.
const DIR_MODE: u32 = 0o750;
const FILE_MODE: u32 = 0o640;
const FILE_NAME: &str = "configd.lock";

/// The program that opens the config store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Program {
    /// The daemon of a node.
    Configd,
    /// The config store in local mode.
    Pmxcfs,
}

/// The reason the lock cannot be acquired.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LockError {
    /// A configd holds the lock.
    #[error(
        "configd is running ({0}) and has the config store open; stop it first with 'systemctl stop pve-cluster', \
         or stop the quorate-node that started it"
    )]
    Configd(String),
    /// A pmxcfs holds the lock.
    #[error(
        "pmxcfs is running ({0}) and has the config store open in local mode; stop it first with 'killall pmxcfs'"
    )]
    Pmxcfs(String),
    /// The lock file cannot be used.
    #[error("cannot lock {path}")]
    File {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
}

/// A guard that excludes other processes of this root from the config store.
#[derive(Debug)]
pub(crate) struct Lock {
    _file: Flock<File>,
}

impl Program {
    /// The name of the process.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Configd => "configd",
            Self::Pmxcfs => "pmxcfs",
        }
    }
}

impl Lock {
    /// Acquires the lock. configd waits for a stopping pmxcfs, because `killall pmxcfs` does not. Both wait for an exiting holder.
    pub(crate) async fn take(root: &Root, program: Program) -> Result<Self, LockError> {
        let path = root.run_dir().join(FILE_NAME);
        let failed = |source| LockError::File { path: path.clone(), source };
        DirBuilder::new().recursive(true).mode(DIR_MODE).create(root.run_dir()).map_err(failed)?;
        let opened = OpenOptions::new().create(true).truncate(false).write(true).mode(FILE_MODE).open(&path);
        let mut file = opened.map_err(failed)?;
        let end = Instant::now() + EXIT_TIMEOUT;
        let mut is_released = false;
        loop {
            file = match Flock::lock(file, FlockArg::LockExclusiveNonblock) {
                Ok(file) => {
                    let owner = format!("{} process {}\n", program.name(), std::process::id());
                    file.set_len(0).and_then(|()| file.write_all_at(owner.as_bytes(), 0)).map_err(failed)?;
                    return Ok(Self { _file: file });
                }
                Err((file, Errno::EWOULDBLOCK)) => file,
                Err((_, errno)) => return Err(failed(errno.into())),
            };
            let holder = fs::read_to_string(&path).map_err(failed)?;
            if let Some(pid) = pid_of(&holder).filter(|pid| is_exiting(*pid) && Instant::now() < end) {
                if !std::mem::replace(&mut is_released, true) {
                    match stuck::release(root, pid) {
                        Ok(false) => {}
                        Ok(true) => tracing::warn!(pid, "aborted the mount of an earlier configd"),
                        Err(error) => tracing::warn!(pid, %error, "cannot abort an earlier configd's mount"),
                    }
                }
                sleep(POLL_INTERVAL).await;
                continue;
            }
            match holder.trim_end().split_once(' ') {
                Some(("pmxcfs", _)) if program == Program::Configd && Instant::now() < end => {
                    sleep(POLL_INTERVAL).await
                }
                Some(("pmxcfs", process)) => return Err(LockError::Pmxcfs(process.to_owned())),
                Some((_, process)) => return Err(LockError::Configd(process.to_owned())),
                // The holder has not written its name yet.
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }
}

/// The process that last acquired the lock. It may have exited.
pub(crate) fn last_holder(root: &Root) -> Option<u32> {
    pid_of(&fs::read_to_string(root.run_dir().join(FILE_NAME)).ok()?)
}

fn pid_of(holder: &str) -> Option<u32> {
    holder.split_whitespace().next_back()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_lock_error_names_the_holder_and_how_to_stop_it() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let root = Root::new(dir.path());
        let configd = Lock::take(&root, Program::Configd).await.expect("the lock is free");
        assert_eq!(last_holder(&root), Some(std::process::id()));
        let error = Lock::take(&root, Program::Pmxcfs).await.expect_err("configd has it").to_string();
        let process = format!("(process {})", std::process::id());
        assert!(error.contains(&process) && error.contains("systemctl stop pve-cluster"), "{error}");

        drop(configd);
        let _pmxcfs = Lock::take(&root, Program::Pmxcfs).await.expect("configd has ended");
        let error = Lock::take(&root, Program::Pmxcfs).await.expect_err("another has it").to_string();
        assert!(error.contains("killall pmxcfs"), "{error}");
    }

    #[tokio::test]
    async fn configd_waits_for_a_stopping_pmxcfs() {
        let dir = tempfile::tempdir().expect("temporary directory");
        let root = Root::new(dir.path());
        let pmxcfs = Lock::take(&root, Program::Pmxcfs).await.expect("the lock is free");
        let waiting = tokio::spawn({
            let root = root.clone();
            async move { Lock::take(&root, Program::Configd).await.map(drop).map_err(|error| error.to_string()) }
        });
        tokio::task::yield_now().await;
        assert!(!waiting.is_finished());

        drop(pmxcfs);

        assert_eq!(waiting.await.expect("no panic"), Ok(()));
    }
}
