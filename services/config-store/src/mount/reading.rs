//! Requests that are served from memory: lookup, getattr, open, read.

use std::{ffi::OsStr, sync::Arc, time::Duration};

use bytes::Bytes;
use fuser::{FopenFlags, OpenAccMode, OpenFlags};
use nix::fcntl::OFlag;

use super::{
    errno::{self, FsError},
    files::{Handle, Truncator},
    fixed::Fixed,
    inodes::{Cached, ROOT_INO},
    shared::{Shared, StatWithTtl, Table},
};
use crate::generated::GeneratedFile;

/// A file handle and its FUSE open flags.
pub(super) type Opened = (u64, FopenFlags);

/// Whether one of the flags is set.
pub(super) fn has(flags: OpenFlags, flag: OFlag) -> bool {
    flags.0 & flag.bits() != 0
}

/// Whether the flags allow writing.
pub(super) fn writes(flags: OpenFlags) -> bool {
    flags.acc_mode() != OpenAccMode::O_RDONLY
}

impl Shared {
    /// Resolves a name; `None` if it does not exist.
    pub(super) fn lookup(&self, parent: u64, name: &OsStr, pid: u32) -> Result<Option<StatWithTtl>, FsError> {
        let name = match errno::name(name) {
            // Such a name cannot exist.
            Err(FsError::NotUtf8) => return Ok(None),
            name => name?,
        };
        if let Some((ino, fixed)) = Fixed::named(name).filter(|_| parent == ROOT_INO) {
            let stat = self.fixed_stat(ino, fixed);
            self.table().inodes.record_lookup(ino, None);
            return Ok(Some((stat, Duration::ZERO)));
        }
        let mut table = self.table();
        let tree = self.view.tree();
        let key = (table.directory(&tree, parent)?, Arc::from(name));
        let Some(ino) = table.resolve(&tree, &key) else { return Ok(None) };
        let attrs = self.stat(&mut table, &tree, ino)?;
        if let Some(entry) = tree.child(key.0, &key.1).filter(|entry| !entry.is_directory()) {
            table.retries.found(pid, attrs.0, &tree, entry);
        }
        self.record_lookup(&mut table, &tree, ino, key);
        Ok(Some(attrs))
    }

    pub(super) fn attributes(&self, ino: u64, handle: Option<u64>) -> Result<StatWithTtl, FsError> {
        let Some(fixed) = Fixed::of(ino) else {
            let mut table = self.table();
            let tree = self.view.tree();
            return self.stat(&mut table, &tree, ino);
        };
        let mut stat = self.fixed_stat(ino, fixed);
        if let Some(Handle::Generated { content }) = handle.and_then(|handle| self.handle(handle)) {
            stat.size = content.len();
        }
        Ok((stat, Duration::ZERO))
    }

    /// Like [`Self::attributes`], for a thread that may be opening the file: the kernel requests them for its permission check.
    pub(super) fn attributes_for(
        &self,
        ino: u64,
        handle: Option<u64>,
        pid: u32,
    ) -> Result<StatWithTtl, FsError> {
        match self.attributes(ino, handle) {
            Err(FsError::Stale) => {
                self.table().retries.gone(pid, ino).map(|(stat, _)| (stat, Duration::ZERO))
            }
            attrs => attrs,
        }
    }

    pub(super) fn handle(&self, handle: u64) -> Option<Handle> {
        self.table().files.handle(handle).cloned()
    }

    /// Opens an existing file.
    pub(super) fn open(self: &Arc<Self>, ino: u64, flags: OpenFlags, pid: u32) -> Result<Opened, FsError> {
        if let Some(fixed) = Fixed::of(ino) {
            return self.open_fixed(fixed, flags);
        }
        let truncates = has(flags, OFlag::O_TRUNC);
        if truncates {
            self.check_writable()?;
        }
        let mut table = self.table();
        if truncates && let Some(key) = table.inodes.place(ino).cloned() {
            table.files.clear_lost_data(&key);
        }
        self.open_known(&mut table, ino, flags, truncates, pid)
    }

    /// Opens an existing file, and optionally truncates it. Other nodes see the truncation only after a write or the close.
    pub(super) fn open_known(
        self: &Arc<Self>,
        table: &mut Table,
        ino: u64,
        flags: OpenFlags,
        truncates: bool,
        pid: u32,
    ) -> Result<Opened, FsError> {
        let tree = self.view.tree();
        if table.files.get(ino).is_none() {
            match table.inodes.entry_of(ino).and_then(|inode| tree.entry(inode)) {
                Some(entry) if entry.is_directory() => return Err(FsError::IsADirectory),
                Some(entry) => {
                    table.files.of_tree(ino, entry.inode(), &tree);
                }
                None => {
                    let (stat, content) = table.retries.gone(pid, ino)?;
                    table.files.revive(ino, content, stat.mtime);
                }
            }
        }
        table.retries.end(pid);
        let handle = table.files.open(ino, writes(flags) || truncates);
        let file = table.files.get_mut(ino).ok_or(FsError::Stale)?;
        file.refresh(&tree);
        if truncates {
            file.pending.set_size(0);
            file.truncated_by = Some(Truncator { handle, pid });
            self.arm(ino, file);
        }
        if writes(flags) || truncates {
            // Writes bypass the page cache.
            return Ok((handle, FopenFlags::FOPEN_DIRECT_IO));
        }
        let version = file.version(&tree).filter(|_| !file.is_dirty());
        let cached = version.map_or(Cached::Stale, |version| table.inodes.opened(ino, version));
        let flags = FopenFlags::FOPEN_NOFLUSH
            | match cached {
                Cached::Stale => FopenFlags::FOPEN_DIRECT_IO,
                Cached::Attributes => FopenFlags::empty(),
                Cached::Pages => FopenFlags::FOPEN_KEEP_CACHE,
            };
        Ok((handle, flags))
    }

    fn open_fixed(&self, fixed: Fixed, flags: OpenFlags) -> Result<Opened, FsError> {
        let Fixed::Generated(file) = fixed else { return Err(FsError::Fixed) };
        if writes(flags) && file != GeneratedFile::Debug {
            return Err(FsError::Fixed);
        }
        let content = self.generated.content(file);
        let handle = self.table().files.add(Handle::Generated { content });
        Ok((handle, FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_NOFLUSH))
    }

    /// Up to `size` bytes from an offset.
    pub(super) fn read(&self, handle: u64, offset: u64, size: u32) -> Result<Bytes, FsError> {
        let content = {
            let mut table = self.table();
            match table.files.handle(handle).cloned().ok_or(FsError::Handle)? {
                Handle::Generated { content } => content,
                Handle::Directory { .. } => return Err(FsError::IsADirectory),
                Handle::File { ino, .. } => {
                    let tree = self.view.tree();
                    let file = table.files.get_mut(ino).ok_or(FsError::Handle)?;
                    file.refresh(&tree);
                    file.content()
                }
            }
        };
        let from = usize::try_from(offset).unwrap_or(usize::MAX).min(content.len());
        let to = from.saturating_add(size as usize).min(content.len());
        Ok(content.slice(from..to))
    }
}
