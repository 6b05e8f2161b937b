//! Requests that change an open file or an entry's attributes.

use std::{sync::Arc, time::SystemTime};

use config_store_core::{ConfigPath, Operation};
use fuser::{FileType, OpenFlags, TimeOrNow};
use nix::fcntl::OFlag;
use quorate_daemon::clock;
use tracing::Instrument as _;

use super::{
    attributes::{is_own_mode, is_private},
    errno::FsError,
    files::{File, Handle, Location},
    fixed::Fixed,
    notices::Job,
    reading::has,
    shared::{Shared, StatWithTtl, path_of, span},
};
use crate::generated::GeneratedFile;

/// The attributes that a `setattr` changes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SetAttr {
    pub(super) mode: Option<u32>,
    pub(super) uid: Option<u32>,
    pub(super) gid: Option<u32>,
    pub(super) size: Option<u64>,
    pub(super) mtime: Option<TimeOrNow>,
    pub(super) handle: Option<u64>,
}

/// The asynchronous work that remains after a `setattr`.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Remaining {
    Nothing,
    /// Flush the file.
    Flush,
    /// Set the time of this path.
    Mtime(ConfigPath, u32),
}

impl Shared {
    /// Buffers a write. Returns the file if it must be flushed before the reply.
    pub(super) fn write(
        self: &Arc<Self>,
        handle: u64,
        offset: u64,
        data: &[u8],
        flags: OpenFlags,
    ) -> Result<Option<u64>, FsError> {
        let ino = match self.handle(handle).ok_or(FsError::Handle)? {
            Handle::Generated { .. } => return self.write_debug(offset, data).map(|()| None),
            Handle::File { ino, writes: true, .. } => ino,
            Handle::File { .. } | Handle::Directory { .. } => return Err(FsError::Handle),
        };
        self.check_writable()?;
        let mut table = self.table();
        let file = table.files.get_mut(ino).ok_or(FsError::Handle)?;
        self.check_exists(file)?;
        // The truncation may have been flushed alone, at an apparent last close, and rejected. The old tail must not survive.
        if file.truncated_by.take().is_some_and(|by| by.handle == handle) {
            file.pending.set_size(0);
        }
        // The kernel's size may be stale, because another node may have written too.
        let appends = has(flags, OFlag::O_APPEND);
        let offset =
            if appends { file.size() } else { usize::try_from(offset).map_err(|_| FsError::TooLarge)? };
        let file_max = self.file_max(&file.location);
        if offset.saturating_add(data.len()) > file_max {
            return Err(FsError::TooLarge);
        }
        match appends {
            true => file.pending.append(offset, data),
            false => file.pending.write(offset, data),
        }
        let others_read = file.handles > 1;
        let at_once = file.pending.is_full(file_max) || has(flags, OFlag::O_SYNC | OFlag::O_DSYNC);
        if !at_once {
            self.arm(ino, file);
        }
        drop(table);
        if others_read {
            self.jobs.push(vec![Job::Data(ino)]);
        }
        Ok(at_once.then_some(ino))
    }

    /// The file's size limit, in bytes.
    fn file_max(&self, location: &Location) -> usize {
        let tree = self.view.tree();
        path_of(location, &tree).map_or_else(|| tree.limits().file, |path| tree.file_max(&path))
    }

    fn write_debug(&self, offset: u64, data: &[u8]) -> Result<(), FsError> {
        match (offset, data.get(..2)) {
            (0, Some(b"0\n")) => self.generated.set_debug(false),
            (0, Some(b"1\n")) => self.generated.set_debug(true),
            _ => return Err(FsError::Debug),
        }
        Ok(())
    }

    /// Rejects writes to a file that another node removed. A file that was removed here stays writable, as POSIX specifies.
    fn check_exists(&self, file: &mut File) -> Result<(), FsError> {
        let exists = file.refresh(&self.view.tree()) || matches!(file.location, Location::Unsent { .. });
        if exists || file.removed_here { Ok(()) } else { Err(FsError::Removed) }
    }

    /// Sets the attributes that can be changed.
    pub(super) fn set_attributes(
        self: &Arc<Self>,
        ino: u64,
        requested: SetAttr,
    ) -> Result<Remaining, FsError> {
        if let Some(fixed) = Fixed::of(ino) {
            let only_resizes = requested.mode.is_none() && requested.uid.is_none() && requested.gid.is_none();
            let is_debug = fixed == Fixed::Generated(GeneratedFile::Debug);
            return if is_debug && only_resizes { Ok(Remaining::Nothing) } else { Err(FsError::Fixed) };
        }
        let (kind, path) = self.kind_and_path(ino)?;
        self.check_mode_and_owner(kind, path.as_ref(), requested)?;
        if requested.size.is_none() && requested.mtime.is_none() {
            return Ok(Remaining::Nothing);
        }
        self.check_writable()?;
        let mut remaining = Remaining::Nothing;
        if let Some(size) = requested.size {
            self.set_size(ino, kind, size)?;
            // A truncation through a handle is sent with the next write, not before.
            if requested.handle.is_none() {
                remaining = Remaining::Flush;
            }
        }
        if let Some(mtime) = requested.mtime.map(seconds) {
            let mut table = self.table();
            match (table.files.get_mut(ino).filter(|file| file.is_dirty()), path) {
                (Some(file), _) => {
                    file.pending.mtime = Some(mtime);
                    // The other changes may be in flight already, with no close to follow.
                    self.arm(ino, file);
                }
                (None, Some(path)) => remaining = Remaining::Mtime(path, mtime),
                (None, None) => {}
            }
        }
        Ok(remaining)
    }

    fn kind_and_path(&self, ino: u64) -> Result<(FileType, Option<ConfigPath>), FsError> {
        let mut table = self.table();
        let tree = self.view.tree();
        let (stat, _) = self.stat(&mut table, &tree, ino)?;
        let path = match table.files.get(ino) {
            Some(file) => path_of(&file.location, &tree),
            None => table.inodes.entry_of(ino).and_then(|inode| tree.path_of(inode)),
        };
        Ok((stat.kind, path))
    }

    /// Modes and owners are derived from the path. Setting them to any other value is rejected.
    fn check_mode_and_owner(
        &self,
        kind: FileType,
        path: Option<&ConfigPath>,
        requested: SetAttr,
    ) -> Result<(), FsError> {
        let private = path.is_some_and(is_private);
        let mode = requested.mode.is_none_or(|mode| is_own_mode(kind, private, mode));
        let owner =
            requested.uid.is_none_or(|uid| uid == 0) && requested.gid.is_none_or(|gid| gid == self.gid);
        if mode && owner { Ok(()) } else { Err(FsError::Implied) }
    }

    fn set_size(self: &Arc<Self>, ino: u64, kind: FileType, size: u64) -> Result<(), FsError> {
        if kind == FileType::Directory {
            return Err(FsError::IsADirectory);
        }
        let mut table = self.table();
        if table.files.get(ino).is_none() {
            let inode = table.inodes.entry_of(ino).ok_or(FsError::Stale)?;
            table.files.of_tree(ino, inode, &self.view.tree());
        }
        let file = table.files.get_mut(ino).ok_or(FsError::Stale)?;
        self.check_exists(file)?;
        let max = self.file_max(&file.location);
        let Some(size) = usize::try_from(size).ok().filter(|size| *size <= max) else {
            table.files.remove_if_unused(ino);
            return Err(FsError::TooLarge);
        };
        file.pending.set_size(size);
        file.truncated_by = None;
        self.arm(ino, file);
        Ok(())
    }

    /// Does the remaining work, and returns the resulting attributes.
    pub(super) async fn finish(
        self: &Arc<Self>,
        ino: u64,
        remaining: Remaining,
    ) -> Result<StatWithTtl, FsError> {
        match remaining {
            Remaining::Nothing => {}
            Remaining::Flush => self.flush_all(ino).await?,
            Remaining::Mtime(path, mtime) => {
                let span = span("utimens", &path);
                self.commit(Operation::SetMtime { path, mtime }).instrument(span).await?;
            }
        }
        self.attributes(ino, None)
    }
}

/// Whole UTC seconds, clamped to the years 1970 to 2106.
fn seconds(time: TimeOrNow) -> u32 {
    match time {
        TimeOrNow::Now => clock::now() as u32,
        TimeOrNow::SpecificTime(time) => since_epoch(time),
    }
}

fn since_epoch(time: SystemTime) -> u32 {
    let seconds = quorate_daemon::clock::unix_seconds(time);
    u32::try_from(seconds).unwrap_or(u32::MAX)
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    #[test]
    fn times_are_whole_seconds_of_an_unsigned_number() {
        let at = |seconds| TimeOrNow::SpecificTime(UNIX_EPOCH + Duration::from_secs(seconds));
        assert_eq!((seconds(at(0)), seconds(at(1_700_000_000))), (0, 1_700_000_000));
        assert_eq!(seconds(at(1 << 40)), u32::MAX);
        assert_eq!(since_epoch(UNIX_EPOCH - Duration::from_secs(1)), 0);
    }
}
