//! Keeps a dead NFS server from blocking every process that the daemon starts.
//!
//! A new process closes its copies of the daemon's descriptors, and closing a writable one on NFS waits until the file's cached
//! writes have reached the server. Its parent waits too. So a file on NFS that stays open is either written past the cache, or
//! by a child process while the daemon has only a read-only descriptor.

use std::{fs::File, io, os::fd::AsRawFd as _};

use nix::{
    fcntl::{FcntlArg, OFlag, fcntl},
    sys::statfs::{NFS_SUPER_MAGIC, fstatfs},
};

/// Whether closing a writable descriptor of this file waits for a server.
///
/// # Errors
/// If its file system fails.
pub fn flushes_on_close(file: &File) -> io::Result<bool> {
    Ok(fstatfs(file)?.filesystem_type() == NFS_SUPER_MAGIC)
}

/// Makes the writes to a file on NFS synchronous, and leaves any other file as it is. NFS needs no alignment for that.
///
/// # Errors
/// If its file system fails.
pub fn bypass(file: File) -> io::Result<File> {
    if flushes_on_close(&file)? {
        fcntl(&file, FcntlArg::F_SETFL(OFlag::O_DIRECT))?;
    }
    Ok(file)
}

/// Another descriptor of a file, which can sync it but not write to it.
///
/// # Errors
/// If it cannot be opened.
pub fn read_only(file: &File) -> io::Result<File> {
    File::open(format!("/proc/thread-self/fd/{}", file.as_raw_fd()))
}
