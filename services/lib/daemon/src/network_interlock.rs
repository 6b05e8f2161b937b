//! Keeps a network trial and the start of a guest apart. Each side [announces](announce) itself first, and then
//! [looks](announced) for the other, so at least one of them sees the other.
//!
//! An announcement is a locked, empty file `NAME.TIME.PID` in `run/quorate/network-interlock/SIDE`. It ends with its process.

use std::{
    collections::BTreeSet,
    fs::{self, File, TryLockError},
    io::{self},
    path::PathBuf,
    time::Duration,
};

use crate::{Root, clock::since_boot};

/// Exceeds a trial with the slowest checks and rollback. After it, even a hung process holds no start.
const TRIAL_MAX: Duration = Duration::from_secs(300);

/// The party that makes an announcement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// A trial, from before its last check of the guests to the end of its rollback.
    Trial,
    /// A guest that is starting, or getting a disk or a NIC.
    Guest,
}

impl Side {
    fn directory(self, root: &Root) -> PathBuf {
        root.run_dir().join("network-interlock").join(if self == Self::Trial { "trials" } else { "guests" })
    }
}

/// Lasts until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct Announcement {
    path: PathBuf,
    lock: File,
}

impl Drop for Announcement {
    fn drop(&mut self) {
        // Either ends it, and so does the close once no forked child shares the descriptor.
        let _ = (fs::remove_file(&self.path), self.lock.unlock());
    }
}

/// Announces a trial by its ID or a guest by its VMID. `name` must be a file name without a dot.
///
/// # Errors
/// If the file cannot be created.
pub fn announce(root: &Root, side: Side, name: &str) -> io::Result<Announcement> {
    announce_at(root, side, name, since_boot())
}

fn announce_at(root: &Root, side: Side, name: &str, now: Duration) -> io::Result<Announcement> {
    let (directory, name) =
        (side.directory(root), format!("{name}.{}.{}", now.as_nanos(), std::process::id()));
    fs::create_dir_all(&directory)?;
    // It is locked before it is visible, so an unlocked file is always a leftover.
    let hidden = directory.join(format!(".{name}"));
    let mut announcement = Announcement { lock: File::create_new(&hidden)?, path: hidden };
    announcement.lock.lock()?;
    let path = directory.join(name);
    fs::rename(&announcement.path, &path)?;
    announcement.path = path;
    Ok(announcement)
}

/// The names in the present announcements of a side. Removes those of processes that have died.
///
/// # Errors
/// If an announcement cannot be read.
pub fn announced(root: &Root, side: Side) -> io::Result<BTreeSet<String>> {
    announced_at(root, side, since_boot())
}

fn announced_at(root: &Root, side: Side, now: Duration) -> io::Result<BTreeSet<String>> {
    let mut names = BTreeSet::new();
    let Some(entries) = crate::if_found(fs::read_dir(side.directory(root)))? else { return Ok(names) };
    for entry in entries {
        let entry = entry?;
        let file_name = entry.file_name().to_string_lossy().into_owned();
        let mut fields = file_name.split('.');
        let Some(name) = fields.next().filter(|name| !name.is_empty()) else { continue };
        let since = fields.next().and_then(|nanos| nanos.parse().ok()).map(Duration::from_nanos);
        let is_expired = side == Side::Trial && since.is_some_and(|since| since + TRIAL_MAX <= now);
        let Some(file) = crate::if_found(File::open(entry.path()))? else { continue };
        match file.try_lock_shared() {
            Ok(()) => drop(fs::remove_file(entry.path())),
            Err(TryLockError::WouldBlock) => names.extend((!is_expired).then(|| name.to_owned())),
            Err(TryLockError::Error(error)) => return Err(error),
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn an_announcement_ends_with_its_holder_and_that_of_a_trial_also_with_time() {
        let temporary = tempfile::tempdir().unwrap();
        let root = Root::new(temporary.path());
        let names = |side, now| Vec::from_iter(announced_at(&root, side, now).unwrap());
        let [trial, guest] = [(Side::Trial, "a"), (Side::Guest, "100")]
            .map(|(side, name)| announce_at(&root, side, name, Duration::ZERO).unwrap());
        assert_eq!(names(Side::Trial, TRIAL_MAX / 2), ["a"]);
        assert!(names(Side::Trial, TRIAL_MAX).is_empty());
        assert_eq!(names(Side::Guest, TRIAL_MAX), ["100"]);
        drop(guest);
        assert!(names(Side::Guest, Duration::ZERO).is_empty());

        // As after a crash.
        trial.lock.unlock().unwrap();
        assert!(names(Side::Trial, Duration::ZERO).is_empty());
        assert!(!trial.path.exists());
    }

    #[test]
    fn the_sides_never_miss_each_other() {
        let temporary = tempfile::tempdir().unwrap();
        let (root, barrier) = (Root::new(temporary.path()), Barrier::new(2));
        let misses = |own, other| {
            let round = |_| {
                barrier.wait();
                let _announcement = announce(&root, own, "1").unwrap();
                let has_missed = announced(&root, other).unwrap().is_empty();
                barrier.wait();
                has_missed
            };
            (0..100).map(round).collect::<Vec<bool>>()
        };
        std::thread::scope(|scope| {
            let of_trial = scope.spawn(|| misses(Side::Trial, Side::Guest));
            let of_guest = misses(Side::Guest, Side::Trial);
            assert!(of_trial.join().unwrap().into_iter().zip(of_guest).all(|both| both != (true, true)));
        });
    }
}
