//! The FUSE request handlers. Requests that can be served from memory get their reply at once. For all others, a spawned task
//! takes over the reply, so the FUSE threads never block.

use std::{ffi::OsStr, future::Future, io, path::Path, sync::Arc};

use config_store_core::NAME_MAX;
use fuser::{
    Errno, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo, InitFlags, KernelConfig,
    LockOwner, Mode, OpenFlags, Owner, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory,
    ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs, ReplyWrite, ReplyXattr, Request, SecurityContext,
    WriteFlags, XattrFlags,
};
use quorate_daemon::caller;

use super::{
    attributes::{BLOCK, Stat},
    changes::Created,
    errno::FsError,
    fixed::Fixed,
    flush::RENAME_GRACE,
    shared::{CACHE_TTL, CALLER, Shared, StatWithTtl},
    writing::{Remaining, SetAttr},
};
use crate::generated::GeneratedFile;

/// Maximum size of a FUSE write: a whole file.
const WRITE_MAX: u32 = 1 << 20;

/// Whether this file counts changes of the tree.
fn has_counters(ino: u64) -> bool {
    matches!(Fixed::of(ino), Some(Fixed::Generated(GeneratedFile::Version | GeneratedFile::Vmlist)))
}

/// The file system.
pub(super) struct Pve(pub(super) Arc<Shared>);

impl Pve {
    fn generation(&self, ino: u64) -> Generation {
        Generation(self.0.table().inodes.generation(ino))
    }

    fn entry(&self, reply: ReplyEntry, (stat, ttl): StatWithTtl) {
        let generation = self.generation(stat.ino);
        reply.entry_with_ttls(&ttl, &CACHE_TTL, &stat.attr(self.0.gid), generation);
    }

    /// Replies with a negative entry, which the kernel caches until the name is created.
    fn negative_entry(&self, reply: ReplyEntry) {
        let kind = FileType::RegularFile;
        let absent = Stat { ino: 0, kind, perm: 0, size: 0, mtime: 0, linked: true };
        reply.entry(&CACHE_TTL, &absent.attr(self.0.gid), Generation(0));
    }

    /// Handles a request of a process.
    fn spawn(&self, request: &Request, task: impl Future<Output = ()> + Send + 'static) {
        // A process outside of configd's PID namespace has PID 0.
        let pid = i32::try_from(request.pid()).ok().filter(|pid| *pid > 0);
        // Only an ID-mapped mount, which this file system does not permit, omits the user.
        let uid = request.uid().unwrap_or(u32::MAX);
        self.0.runtime.spawn(CALLER.scope(caller::local(uid, pid), task));
    }

    fn reject(&self, operation: &str, what: impl std::fmt::Display, error: &FsError) -> Errno {
        self.0.reject(operation, what, error)
    }

    /// Replies with the result of a handle's writes, once they are durable or have failed.
    fn flush_handle(&self, request: &Request, closes: bool, ino: u64, handle: u64, reply: ReplyEmpty) {
        let Some(file) = self.0.unflushed(handle) else { return reply.ok() };
        let operation = if closes { "close" } else { "fsync" };
        let (shared, pid) = (Arc::clone(&self.0), request.pid());
        self.spawn(request, async move {
            if closes && shared.is_closed_later(file, handle, pid).await {
                return reply.ok();
            }
            shared.flush(file).await;
            match shared.outcome(handle) {
                Ok(()) => reply.ok(),
                Err(error) => reply.error(shared.reject(operation, shared.path_text(ino), &error)),
            }
        });
    }

    fn remove(&self, request: &Request, parent: INodeNo, name: &OsStr, directory: bool, reply: ReplyEmpty) {
        let operation = if directory { "rmdir" } else { "unlink" };
        let place = match self.0.writable_place(parent.0, name) {
            Ok(place) => place,
            Err(error) => {
                return reply.error(self.reject(operation, self.0.name_text(parent.0, name), &error));
            }
        };
        let shared = Arc::clone(&self.0);
        self.spawn(request, async move {
            let path = place.path.clone();
            match shared.remove(place, directory).await {
                Ok(()) => reply.ok(),
                Err(error) => reply.error(shared.reject(operation, path, &error)),
            }
        });
    }
}

impl Filesystem for Pve {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        let requested = [
            InitFlags::FUSE_ATOMIC_O_TRUNC,
            InitFlags::FUSE_EXPLICIT_INVAL_DATA,
            InitFlags::FUSE_PARALLEL_DIROPS,
        ];
        for flag in requested {
            if config.add_capabilities(flag).is_err() {
                tracing::warn!(?flag, "the kernel's FUSE is older than expected");
            }
        }
        // The parts of a large write must arrive in order.
        config.remove_capabilities(InitFlags::FUSE_ASYNC_DIO);
        let _ = config.set_max_write(WRITE_MAX);
        Ok(())
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        match self.0.lookup(parent.0, name, request.pid()) {
            Ok(Some(attrs)) => self.entry(reply, attrs),
            Ok(None) => self.negative_entry(reply),
            Err(error) => reply.error(error.errno()),
        }
    }

    fn forget(&self, _: &Request, ino: INodeNo, times: u64) {
        let mut table = self.0.table();
        table.inodes.forget(ino.0, times);
        if !table.inodes.knows(ino.0) {
            table.listings.forget(ino.0);
        }
    }

    fn getattr(&self, request: &Request, ino: INodeNo, handle: Option<FileHandle>, reply: ReplyAttr) {
        match self.0.attributes_for(ino.0, handle.map(|handle| handle.0), request.pid()) {
            Ok((stat, ttl)) => reply.attr(&ttl, &stat.attr(self.0.gid)),
            Err(error) => reply.error(error.errno()),
        }
    }

    fn setattr(
        &self,
        request: &Request,
        ino: INodeNo,
        changes: fuser::SetAttr,
        handle: Option<FileHandle>,
        _: bool,
        reply: ReplyAttr,
    ) {
        let fuser::SetAttr { mode, uid, gid, size, mtime, .. } = changes;
        let mode = mode.map(|mode| mode.bits().into());
        let requested = SetAttr { mode, uid, gid, size, mtime, handle: handle.map(|handle| handle.0) };
        let (ino, shared) = (ino.0, Arc::clone(&self.0));
        let respond =
            move |shared: &Shared, attrs: Result<StatWithTtl, FsError>, reply: ReplyAttr| match attrs {
                Ok((stat, ttl)) => reply.attr(&ttl, &stat.attr(shared.gid)),
                Err(error) => reply.error(shared.reject("setattr", shared.path_text(ino), &error)),
            };
        match shared.set_attributes(ino, requested) {
            Ok(Remaining::Nothing) => respond(&shared, shared.attributes(ino, requested.handle), reply),
            Ok(remaining) => self.spawn(request, async move {
                let attrs = shared.finish(ino, remaining).await;
                respond(&shared, attrs, reply);
            }),
            Err(error) => respond(&shared, Err(error), reply),
        }
    }

    fn readlink(&self, _: &Request, ino: INodeNo, reply: ReplyData) {
        match Fixed::of(ino.0) {
            Some(fixed @ Fixed::Link { .. }) => reply.data(fixed.target(&self.0.node).as_bytes()),
            _ => reply.error(Errno::EINVAL),
        }
    }

    fn mknod(
        &self,
        _: &Request,
        at: INodeNo,
        name: &OsStr,
        _: FileType,
        _: Mode,
        _: Mode,
        _: u32,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        reply.error(self.reject("mknod", self.0.name_text(at.0, name), &FsError::NotSupported));
    }

    fn symlink(
        &self,
        _: &Request,
        at: INodeNo,
        name: &OsStr,
        _: &Path,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        reply.error(self.reject("symlink", self.0.name_text(at.0, name), &FsError::NotSupported));
    }

    fn link(&self, _: &Request, _: INodeNo, at: INodeNo, name: &OsStr, reply: ReplyEntry) {
        reply.error(self.reject("link", self.0.name_text(at.0, name), &FsError::NotSupported));
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: Mode,
        _: Mode,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyEntry,
    ) {
        let place = match self.0.writable_place(parent.0, name) {
            Ok(place) => place,
            Err(error) => {
                return reply.error(self.reject("mkdir", self.0.name_text(parent.0, name), &error));
            }
        };
        let pve = Self(Arc::clone(&self.0));
        self.spawn(request, async move {
            let path = place.path.clone();
            match pve.0.mkdir(place).await {
                Ok(attrs) => pve.entry(reply, attrs),
                Err(error) => reply.error(pve.reject("mkdir", path, &error)),
            }
        });
    }

    fn unlink(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(request, parent, name, false, reply);
    }

    fn rmdir(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        self.remove(request, parent, name, true, reply);
    }

    fn rename(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        _: Option<Owner>,
        reply: ReplyEmpty,
    ) {
        let from = self.0.writable_place(parent.0, name);
        let to = self.0.writable_place(new_parent.0, new_name);
        let (from, to) = match (from, to) {
            (Ok(from), Ok(to)) => (from, to),
            (Err(error), _) | (_, Err(error)) => {
                return reply.error(self.reject("rename", self.0.name_text(parent.0, name), &error));
            }
        };
        let shared = Arc::clone(&self.0);
        self.spawn(request, async move {
            let path = to.path.clone();
            match shared.rename(from, to, flags).await {
                Ok(()) => reply.ok(),
                Err(error) => reply.error(shared.reject("rename", path, &error)),
            }
        });
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        _: Mode,
        _: Mode,
        flags: OpenFlags,
        _: bool,
        _: Owner,
        _: &[SecurityContext<'_>],
        reply: ReplyCreate,
    ) {
        let pve = Self(Arc::clone(&self.0));
        let created =
            |pve: &Self, (stat, ttl): StatWithTtl, (handle, flags): (u64, FopenFlags), reply: ReplyCreate| {
                let generation = pve.generation(stat.ino);
                reply.created(&ttl, &stat.attr(pve.0.gid), generation, FileHandle(handle), flags);
            };
        let pid = request.pid();
        match pve.0.create(parent.0, name, flags, pid) {
            Ok(Created::Open(attrs, opened)) => created(&pve, attrs, opened, reply),
            Ok(Created::NeedsCommit(place)) => self.spawn(request, async move {
                let path = place.path.clone();
                match pve.0.create_committed(place, flags, pid).await {
                    Ok((attrs, opened)) => created(&pve, attrs, opened, reply),
                    Err(error) => reply.error(pve.reject("create", path, &error)),
                }
            }),
            Err(error) => reply.error(self.reject("create", self.0.name_text(parent.0, name), &error)),
        }
    }

    fn open(&self, request: &Request, ino: INodeNo, flags: OpenFlags, _: bool, reply: ReplyOpen) {
        match self.0.open(ino.0, flags, request.pid()) {
            // The content is fixed by now. A program that caches by these counters must not read older data afterwards.
            Ok((handle, flags)) if has_counters(ino.0) => {
                let shared = Arc::clone(&self.0);
                self.0.runtime.spawn(async move {
                    shared.jobs.caught_up().await;
                    reply.opened(FileHandle(handle), flags);
                });
            }
            Ok((handle, flags)) => reply.opened(FileHandle(handle), flags),
            Err(error) => reply.error(self.reject("open", self.0.path_text(ino.0), &error)),
        }
    }

    fn read(
        &self,
        _: &Request,
        _: INodeNo,
        handle: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.0.read(handle.0, offset, size) {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(error.errno()),
        }
    }

    fn write(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        flags: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        let length = data.len() as u32;
        match self.0.write(handle.0, offset, data, flags) {
            Ok(None) => reply.written(length),
            Ok(Some(file)) => {
                let shared = Arc::clone(&self.0);
                self.spawn(request, async move {
                    shared.flush(file).await;
                    match shared.outcome(handle.0) {
                        Ok(()) => reply.written(length),
                        Err(error) => reply.error(shared.reject("write", shared.path_text(file), &error)),
                    }
                });
            }
            Err(error) => reply.error(self.reject("write", self.0.path_text(ino.0), &error)),
        }
    }

    fn flush(&self, request: &Request, ino: INodeNo, handle: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        if self.0.may_defer(ino.0) {
            return reply.ok();
        }
        self.flush_handle(request, true, ino.0, handle.0, reply);
    }

    fn fsync(&self, request: &Request, ino: INodeNo, handle: FileHandle, _: bool, reply: ReplyEmpty) {
        self.flush_handle(request, false, ino.0, handle.0, reply);
    }

    fn release(
        &self,
        request: &Request,
        ino: INodeNo,
        handle: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        // The file is still dirty if it was written after the last close (through a mapping), truncated while another handle is
        // open, or is about to be renamed. It is flushed in the background.
        let wait = self.0.unflushed(handle.0).map(|file| self.0.may_defer(file));
        self.0.table().files.close(handle.0);
        reply.ok();
        if let Some(is_renamed_soon) = wait {
            let (shared, ino) = (Arc::clone(&self.0), ino.0);
            self.spawn(request, async move {
                if is_renamed_soon {
                    tokio::time::sleep(RENAME_GRACE).await;
                }
                shared.write_back(ino).await;
            });
        }
    }

    fn opendir(&self, _: &Request, ino: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        match self.0.open_directory(ino.0) {
            Ok((handle, flags)) => reply.opened(FileHandle(handle), flags),
            Err(error) => reply.error(error.errno()),
        }
    }

    fn readdir(&self, _: &Request, ino: INodeNo, handle: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let (entries, position) = match self.0.listing(ino.0, handle.0, offset) {
            Ok(listing) => listing,
            Err(error) => return reply.error(error.errno()),
        };
        for entry in &entries[position..] {
            if reply.add(INodeNo(entry.ino), entry.offset, entry.kind, &*entry.name) {
                break;
            }
        }
        reply.ok();
    }

    fn releasedir(&self, _: &Request, ino: INodeNo, handle: FileHandle, _: OpenFlags, reply: ReplyEmpty) {
        self.0.close_directory(ino.0, handle.0);
        reply.ok();
    }

    fn fsyncdir(&self, request: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        // Except for unsent files, every name is durable once the request that created it has returned.
        let Some(directory) = self.0.table().inodes.entry_of(ino.0) else { return reply.ok() };
        let shared = Arc::clone(&self.0);
        self.spawn(request, async move {
            match shared.flush_unsent(Some(directory)).await {
                Ok(()) => reply.ok(),
                Err(error) => reply.error(shared.reject("fsync", shared.path_text(ino.0), &error)),
            }
        });
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let (limits, bytes, entries) = {
            let tree = self.0.view.tree();
            (tree.limits(), tree.byte_count() as u64, tree.entry_count() as u64)
        };
        let blocks = limits.total as u64 / u64::from(BLOCK);
        let free = blocks.saturating_sub(bytes.div_ceil(BLOCK.into()));
        let files = limits.entries as u64;
        let names = NAME_MAX as u32;
        reply.statfs(blocks, free, free, files, files.saturating_sub(entries), BLOCK, names, BLOCK);
    }

    // The kernel caches ENOSYS, and sends no further xattr requests.
    fn setxattr(
        &self,
        _: &Request,
        _: INodeNo,
        _: &OsStr,
        _: &[u8],
        _: XattrFlags,
        _: u32,
        _: bool,
        reply: ReplyEmpty,
    ) {
        reply.error(Errno::ENOSYS);
    }

    fn getxattr(&self, _: &Request, _: INodeNo, _: &OsStr, _: u32, reply: ReplyXattr) {
        reply.error(Errno::ENOSYS);
    }

    fn listxattr(&self, _: &Request, _: INodeNo, _: u32, reply: ReplyXattr) {
        reply.error(Errno::ENOSYS);
    }

    fn removexattr(&self, _: &Request, _: INodeNo, _: &OsStr, reply: ReplyEmpty) {
        reply.error(Errno::ENOSYS);
    }
}
