//! Creates [harmless device nodes](guest_core::container::mknod) for unprivileged containers.
//!
//! Each call runs on a new thread with the caller's root directory, user and group, and with no capability but `CAP_MKNOD`.
//! LXC's monitor sends one call at a time, and reconnects after a restart of guestd.

use std::{
    fs::{self, File},
    io::{self, IoSliceMut},
    mem::MaybeUninit,
    os::{fd::OwnedFd, unix::fs::FileExt as _},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use guest_core::container::mknod::{self, Call};
use guestd_volumes::Node;
use nix::{
    sched::{CloneFlags, unshare},
    unistd::{Gid, Uid, setfsgid, setfsuid},
};
use parking_lot::Mutex;
use rustix::{
    fs::{FileType, Mode, OFlags, ResolveFlags, chmod, mknodat, openat, openat2},
    io::Errno,
    net::{self, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendFlags, SocketFlags},
    process::{chroot, fchdir, umask},
    thread::{CapabilitySet, CapabilitySets, set_capabilities, set_thread_groups},
};

use crate::error::Error;

const PATH_MAX: usize = 4096;
/// The pause after a failed `accept`, as without free descriptors.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The socket of a node.
pub(crate) fn socket(node: &Node) -> PathBuf {
    node.root.run_dir().join("mknod")
}

/// The server, which starts with the first container that needs it.
#[derive(Default)]
pub struct Server {
    is_started: Mutex<bool>,
}

impl Server {
    /// Serves the containers of an earlier guestd, if that had any.
    pub fn resume(&self, node: &Node) {
        if socket(node).exists()
            && let Err(error) = self.start(node)
        {
            tracing::error!(%error, "containers cannot create device nodes");
        }
    }

    pub(crate) fn start(&self, node: &Node) -> Result<(), Error> {
        let (mut is_started, path) = (self.is_started.lock(), socket(node));
        if !*is_started {
            listen(&path).map_err(Error::file(&path))?;
            *is_started = true;
        }
        Ok(())
    }
}

#[expect(clippy::disallowed_methods, reason = "a back-off on a thread of its own")]
fn listen(path: &Path) -> io::Result<()> {
    let _ = fs::remove_file(path);
    let listener =
        net::socket_with(net::AddressFamily::UNIX, net::SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
    net::bind(&listener, &net::SocketAddrUnix::new(path)?)?;
    chmod(path, Mode::RUSR | Mode::WUSR)?;
    net::listen(&listener, 128)?;
    let accept = move || {
        let monitor = net::accept_with(&listener, SocketFlags::CLOEXEC)?;
        thread::Builder::new().spawn(move || while serve(&monitor).is_some() {})
    };
    thread::Builder::new().name("mknod".to_owned()).spawn(move || {
        loop {
            if let Err(error) = accept() {
                tracing::warn!(%error, "cannot accept a container's mknod calls");
                thread::sleep(RETRY_INTERVAL);
            }
        }
    })?;
    Ok(())
}

/// Serves one call; `None` at the end of the connection.
fn serve(monitor: &OwnedFd) -> Option<()> {
    let (mut buffer, mut space) = ([0; 1024], [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(4))]);
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received =
        net::recvmsg(monitor, &mut [IoSliceMut::new(&mut buffer)], &mut control, RecvFlags::CMSG_CLOEXEC)
            .ok()?;
    let message = buffer.get(..received.bytes)?;
    let files: Vec<File> = match control.drain().next()? {
        RecvAncillaryMessage::ScmRights(files) => files.map(File::from).collect(),
        _ => return None,
    };
    let result = match (Call::parse(message), &files[..]) {
        (Some(call), [process, memory, ..]) => thread::scope(|scope| {
            let worker = thread::Builder::new().spawn_scoped(scope, || create(call, process, memory))?;
            worker.join().unwrap_or_else(|_| Err(Errno::IO.into()))
        }),
        _ => Err(io::Error::from(Errno::PERM)),
    };
    let errno = result.err().map_or(0, |error| error.raw_os_error().unwrap_or(nix::libc::EIO));
    net::send(monitor, &mknod::reply(message, errno)?, SendFlags::NOSIGNAL).ok().map(drop)
}

/// `process` is the caller's directory in `/proc`. The thread is of no further use afterwards.
fn create(call: Call, process: &File, memory: &File) -> io::Result<()> {
    let mut path = vec![0; PATH_MAX];
    let length = memory.read_at(&mut path, call.path_address).map_err(|_| Errno::FAULT)?;
    let end = path[..length].iter().position(|byte| *byte == 0).ok_or(Errno::NAMETOOLONG)?;
    path.truncate(end);
    let start = match call.directory.filter(|_| !path.starts_with(b"/")) {
        Some(descriptor) => format!("fd/{descriptor}"),
        None => "cwd".to_owned(),
    };
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let start = openat(process, start, flags, Mode::empty())?;
    impersonate(process)?;
    let (parent, name) =
        path.split_at(path.iter().rposition(|byte| *byte == b'/').map_or(0, |slash| slash + 1));
    let parent = openat2(start, [parent, b"."].concat(), flags, Mode::empty(), ResolveFlags::NO_MAGICLINKS)?;
    Ok(mknodat(parent, name, FileType::CharacterDevice, Mode::from_raw_mode(call.mode), call.device.into())?)
}

/// Confines this thread to the files of a process that has `CAP_MKNOD` in its user namespace.
fn impersonate(process: &File) -> io::Result<()> {
    let open = |name: &str, flags: OFlags| openat(process, name, flags | OFlags::CLOEXEC, Mode::empty());
    let status = io::read_to_string(File::from(open("status", OFlags::RDONLY)?))?;
    // The last of the four IDs is the one for file access.
    let last = |name: &str, radix: u32| {
        let word = status.lines().find_map(|line| line.strip_prefix(name)?.split_whitespace().next_back());
        word.and_then(|word| u64::from_str_radix(word, radix).ok()).ok_or(Errno::PERM)
    };
    let (uid, gid) = (Uid::from_raw(last("Uid:", 10)? as u32), Gid::from_raw(last("Gid:", 10)? as u32));
    let only = CapabilitySet::MKNOD;
    unshare(CloneFlags::CLONE_FS)?;
    umask(Mode::from_raw_mode(last("Umask:", 8)? as u32));
    fchdir(open("root", OFlags::PATH)?)?;
    chroot(".")?;
    set_thread_groups(&[])?;
    // These return the previous ID and no error, so a second call verifies them.
    let switch = || (setfsuid(uid), setfsgid(gid));
    switch();
    if switch() != (uid, gid) || last("CapEff:", 16)? & only.bits() == 0 {
        return Err(Errno::PERM.into());
    }
    Ok(set_capabilities(
        None,
        CapabilitySets { effective: only, permitted: only, inheritable: CapabilitySet::empty() },
    )?)
}
