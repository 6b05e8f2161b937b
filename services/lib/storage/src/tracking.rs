//! Lets a daemon find the tools that its killed predecessor has left at work on a guest's volumes.
//!
//! Such a tool gets an empty, locked file as its standard input, and so holds the `flock` until it exits. The file is named
//! `VMID[+VMID...].TOKEN[.PID]`. A command without a volume's name, such as the mount of a share, is not tracked.

use std::{
    collections::BTreeSet,
    fs::{self, File, TryLockError},
    io,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    sync::{
        OnceLock,
        atomic::{AtomicU64, Ordering},
    },
    time::UNIX_EPOCH,
};

use quorate_program::Program;
use quorate_types::Vmid;

static DIRECTORY: OnceLock<PathBuf> = OnceLock::new();

/// Tracks all further tools of this process in its node's `directory`. Only the first call counts.
pub fn enable(directory: PathBuf) {
    let _ = DIRECTORY.set(directory);
}

/// Tracks a program that has all its arguments and needs no input.
pub fn tracked(mut program: Program) -> Program {
    let mut mark = Mark::attach(program.command());
    program.while_running(|pid| {
        mark.started(pid);
        mark
    })
}

/// The file of a running tool, if it has one. Drop it when the tool has exited.
#[derive(Debug)]
#[must_use]
pub struct Mark(Option<PathBuf>);

impl Mark {
    /// Tracks a command that has all its arguments and needs no input.
    pub fn attach(command: &mut Command) -> Self {
        DIRECTORY.get().map_or(Self(None), |directory| Self::attach_in(directory, command))
    }

    /// Like [`Self::attach`], in this directory. If that is full, the tool runs untracked: deletions must still work.
    pub fn attach_in(directory: &Path, command: &mut Command) -> Self {
        static COUNT: AtomicU64 = AtomicU64::new(0);
        let vmids: Vec<String> = owners(command).iter().map(ToString::to_string).collect();
        if vmids.is_empty() {
            return Self(None);
        }
        let time = UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
        let count = COUNT.fetch_add(1, Ordering::Relaxed);
        let path = directory.join(format!("{}.{time}-{count}", vmids.join("+")));
        let Ok(file) = create_locked(&path) else { return Self(None) };
        command.stdin(file);
        Self(Some(path))
    }

    /// Records the tool's process.
    pub fn started(&mut self, pid: u32) {
        let Some(path) = &mut self.0 else { return };
        let mut named = path.clone().into_os_string();
        named.push(format!(".{pid}"));
        if fs::rename(path.as_path(), &named).is_ok() {
            *path = named.into();
        }
    }
}

impl Drop for Mark {
    fn drop(&mut self) {
        if let Some(path) = &self.0 {
            let _ = fs::remove_file(path);
        }
    }
}

fn create_locked(path: &Path) -> io::Result<File> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(path)?;
    file.try_lock()?;
    Ok(file)
}

/// The guests whose volumes a command names.
fn owners(command: &Command) -> BTreeSet<Vmid> {
    let mut found = BTreeSet::new();
    for argument in command.get_args() {
        let text = argument.to_string_lossy();
        let words: Vec<&str> = text.split(|letter: char| !letter.is_ascii_alphanumeric()).collect();
        let names = words.windows(2).filter(|pair| matches!(pair[0], "vm" | "base" | "subvol"));
        found.extend(names.filter_map(|pair| pair[1].parse::<Vmid>().ok()));
    }
    found
}

/// A tool of an earlier daemon.
#[derive(Debug)]
pub struct Orphan {
    /// The guests whose volumes it names.
    pub vmids: Vec<Vmid>,
    /// Its process; `None` if the daemon was killed while it started the tool.
    pub pid: Option<u32>,
    file: File,
}

impl Orphan {
    /// Opens the file of a [`Mark`]; `None` for any other.
    ///
    /// # Errors
    /// The file exists and cannot be opened, so its tool may still run.
    pub fn open(path: &Path) -> io::Result<Option<Self>> {
        let parse = || {
            let (vmids, rest) = path.file_name()?.to_str()?.split_once('.')?;
            let vmids = vmids.split('+').map(|vmid| vmid.parse().ok()).collect::<Option<Vec<Vmid>>>()?;
            Some((vmids, rest.split_once('.').and_then(|(_, pid)| pid.parse().ok())))
        };
        let Some((vmids, pid)) = parse() else { return Ok(None) };
        match File::open(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            file => Ok(Some(Self { vmids, pid, file: file? })),
        }
    }

    /// Whether it still runs. A daemon that it has started may keep the lock, and does not count.
    #[must_use]
    pub fn is_running(&self) -> bool {
        matches!(self.file.try_lock(), Err(TryLockError::WouldBlock))
            && self.pid.is_none_or(|pid| Path::new("/proc").join(pid.to_string()).exists())
    }

    /// Its command line; empty if that is unknown.
    #[must_use]
    pub fn command_line(&self) -> String {
        let bytes =
            self.pid.and_then(|pid| fs::read(format!("/proc/{pid}/cmdline")).ok()).unwrap_or_default();
        String::from_utf8_lossy(&bytes).replace('\0', " ").trim_end().to_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_command_belongs_to_the_guests_whose_volumes_it_names() {
        for (line, expected) in [
            ("--name vm-101-disk-0 pve/base-100-disk-0", vec![100, 101]),
            ("--force pve/snap_vm-100-disk-0_s", vec![100]),
            ("rollback tank/subvol-200-disk-1@s", vec![200]),
            ("file.filename=/nas/images/100/vm-100-disk-0.qcow2", vec![100]),
            ("192.0.2.100:/vm-store /mnt/pve/nas", vec![]),
        ] {
            let found = owners(Command::new("tool").args(line.split(' ')));
            assert_eq!(found.into_iter().map(Vmid::get).collect::<Vec<_>>(), expected, "{line}");
        }
    }

    #[test]
    fn a_lock_that_outlasts_its_tool_does_not_count() {
        let directory = tempfile::tempdir().unwrap();
        // This command keeps the locked file open, as a daemon of the tool would.
        let mut holder = Command::new("tool");
        let mut mark = Mark::attach_in(directory.path(), holder.arg("vm-100-disk-0"));
        let mut child = Command::new("sleep").arg("600").spawn().unwrap();
        mark.started(child.id());
        let path = fs::read_dir(directory.path()).unwrap().next().unwrap().unwrap().path();
        let orphan = Orphan::open(&path).unwrap().unwrap();

        let was_running = orphan.is_running();
        child.kill().unwrap();
        child.wait().unwrap();

        assert_eq!((orphan.pid, was_running, orphan.is_running()), (Some(child.id()), true, false));
        drop(mark);
        assert!(!path.exists());
    }

    #[test]
    fn a_mark_that_cannot_be_opened_is_an_error() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("100.1-0");
        assert!(Orphan::open(&path).unwrap().is_none());
        std::os::unix::fs::symlink(&path, &path).unwrap();
        assert!(Orphan::open(&path).is_err());
    }
}
