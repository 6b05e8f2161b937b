//! Requests that are served from memory: lookup, getattr, open, read.

use std::{ffi::OsStr, sync::Arc, time::Duration};

use bytes::Bytes;
use fuser::{FopenFlags, OpenAccMode, OpenFlags};
use nix::fcntl::OFlag;

use super::{
    errno::{self, Refused},
    files::{Emptier, Handle},
    fixed::Fixed,
    inodes::{Cached, ROOT_INO},
    shared::{Shared, Table, Told},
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
    pub(super) fn lookup(&self, parent: u64, name: &OsStr, pid: u32) -> Result<Option<Told>, Refused> {
        let name = match errno::name(name) {
            // Such a name cannot exist.
            Err(Refused::NotText) => return Ok(None),
            name => name?,
        };
        if let Some((ino, fixed)) = Fixed::named(name).filter(|_| parent == ROOT_INO) {
            let facts = self.fixed_facts(ino, fixed);
            self.table().inodes.tell(ino, None);
            return Ok(Some((facts, Duration::ZERO)));
        }
        let mut table = self.table();
        let tree = self.view.tree();
        let key = (table.directory(&tree, parent)?, Arc::from(name));
        let Some(ino) = table.truth(&tree, &key) else { return Ok(None) };
        let told = self.facts(&mut table, &tree, ino)?;
        if let Some(entry) = tree.child(key.0, &key.1).filter(|entry| !entry.is_directory()) {
            table.retries.found(pid, told.0, entry.content());
        }
        self.tell(&mut table, &tree, ino, key);
        Ok(Some(told))
    }

    pub(super) fn attributes(&self, ino: u64, handle: Option<u64>) -> Result<Told, Refused> {
        let Some(fixed) = Fixed::of(ino) else {
            let mut table = self.table();
            let tree = self.view.tree();
            return self.facts(&mut table, &tree, ino);
        };
        let mut facts = self.fixed_facts(ino, fixed);
        if let Some(Handle::Generated { content }) = handle.and_then(|handle| self.handle(handle)) {
            facts.size = content.len();
        }
        Ok((facts, Duration::ZERO))
    }

    /// Like [`Self::attributes`], for a thread that may be opening the file: the kernel requests them for its permission check.
    pub(super) fn attributes_for(&self, ino: u64, handle: Option<u64>, pid: u32) -> Result<Told, Refused> {
        match self.attributes(ino, handle) {
            Err(Refused::Stale) => {
                self.table().retries.gone(pid, ino).map(|(facts, _)| (facts, Duration::ZERO))
            }
            told => told,
        }
    }

    pub(super) fn handle(&self, handle: u64) -> Option<Handle> {
        self.table().files.handle(handle).cloned()
    }

    /// Opens an existing file.
    pub(super) fn open(self: &Arc<Self>, ino: u64, flags: OpenFlags, pid: u32) -> Result<Opened, Refused> {
        if let Some(fixed) = Fixed::of(ino) {
            return self.open_fixed(fixed, flags);
        }
        let empties = has(flags, OFlag::O_TRUNC);
        if empties {
            self.must_be_writable()?;
        }
        let mut table = self.table();
        if empties && let Some(key) = table.inodes.place(ino).cloned() {
            table.files.begin_anew(&key);
        }
        self.open_known(&mut table, ino, flags, empties, pid)
    }

    /// Opens an existing file, and optionally truncates it. Other nodes see the truncation only after a write or the close.
    pub(super) fn open_known(
        self: &Arc<Self>,
        table: &mut Table,
        ino: u64,
        flags: OpenFlags,
        empties: bool,
        pid: u32,
    ) -> Result<Opened, Refused> {
        let tree = self.view.tree();
        if table.files.get(ino).is_none() {
            match table.inodes.entry_of(ino).and_then(|inode| tree.entry(inode)) {
                Some(entry) if entry.is_directory() => return Err(Refused::IsADirectory),
                Some(entry) => {
                    table.files.of_tree(ino, entry.inode(), &tree);
                }
                None => {
                    let (facts, content) = table.retries.gone(pid, ino)?;
                    table.files.revive(ino, content, facts.mtime);
                }
            }
        }
        table.retries.end(pid);
        let handle = table.files.open(ino, writes(flags) || empties);
        let file = table.files.get_mut(ino).ok_or(Refused::Stale)?;
        file.refresh(&tree);
        if empties {
            file.pending.set_size(0);
            file.emptied_by = Some(Emptier { handle, pid });
            self.arm(ino, file);
        }
        if writes(flags) || empties {
            // Writes bypass the page cache.
            return Ok((handle, FopenFlags::FOPEN_DIRECT_IO));
        }
        let version = file.version(&tree).filter(|_| !file.is_dirty());
        let cached = version.map_or(Cached::Wrong, |version| table.inodes.opened(ino, version));
        let flags = FopenFlags::FOPEN_NOFLUSH
            | match cached {
                Cached::Wrong => FopenFlags::FOPEN_DIRECT_IO,
                Cached::Attributes => FopenFlags::empty(),
                Cached::Pages => FopenFlags::FOPEN_KEEP_CACHE,
            };
        Ok((handle, flags))
    }

    fn open_fixed(&self, fixed: Fixed, flags: OpenFlags) -> Result<Opened, Refused> {
        let Fixed::Generated(file) = fixed else { return Err(Refused::Fixed) };
        if writes(flags) && file != GeneratedFile::Debug {
            return Err(Refused::Fixed);
        }
        let content = self.generated.content(file);
        let handle = self.table().files.add(Handle::Generated { content });
        Ok((handle, FopenFlags::FOPEN_DIRECT_IO | FopenFlags::FOPEN_NOFLUSH))
    }

    /// Up to `size` bytes from an offset.
    pub(super) fn read(&self, handle: u64, offset: u64, size: u32) -> Result<Bytes, Refused> {
        let content = {
            let mut table = self.table();
            match table.files.handle(handle).cloned().ok_or(Refused::Handle)? {
                Handle::Generated { content } => content,
                Handle::Directory { .. } => return Err(Refused::IsADirectory),
                Handle::File { ino, .. } => {
                    let tree = self.view.tree();
                    let file = table.files.get_mut(ino).ok_or(Refused::Handle)?;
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
