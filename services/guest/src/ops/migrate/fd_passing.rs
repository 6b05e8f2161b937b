//! Receives the connection to the other node that migrationd passes to QEMU (`services/migration/core/README.md`, "Connections").

use std::{
    io::{self, IoSliceMut},
    os::fd::{AsRawFd, RawFd},
    path::Path,
};

use nix::sys::socket::{ControlMessageOwned, MsgFlags, Shutdown, recvmsg, shutdown};
use tokio::{
    io::{AsyncReadExt as _, Interest},
    net::UnixStream,
};

/// A socket received with `SCM_RIGHTS`. Dropping it shuts the connection down, also for QEMU.
pub(crate) struct PassedSocket {
    connection: RawFd,
    migrationd: UnixStream,
}

impl PassedSocket {
    /// Receives the descriptor from the Unix socket `name` in a VM's run directory.
    pub(crate) async fn receive_from(directory: &Path, name: &str) -> io::Result<Self> {
        if !name.starts_with("mig-") || name.contains('/') {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a migration socket"));
        }
        let migrationd = UnixStream::connect(directory.join(name)).await?;
        let receive = || {
            let (mut byte, mut rights) = ([0], nix::cmsg_space!(RawFd));
            let mut bytes = [IoSliceMut::new(&mut byte)];
            let got = recvmsg::<()>(
                migrationd.as_raw_fd(),
                &mut bytes,
                Some(&mut rights),
                MsgFlags::MSG_CMSG_CLOEXEC,
            )?;
            match got.cmsgs()?.next() {
                Some(ControlMessageOwned::ScmRights(all)) if !all.is_empty() => Ok(all[0]),
                _ => Err(io::Error::other("migrationd has no connection to the other node")),
            }
        };
        let connection = migrationd.async_io(Interest::READABLE, receive).await?;
        Ok(Self { connection, migrationd })
    }

    /// Holds the socket until migrationd closes its side or exits.
    pub(crate) async fn hold(mut self) {
        let _ = self.migrationd.read_u8().await;
    }
}

impl AsRawFd for PassedSocket {
    fn as_raw_fd(&self) -> RawFd {
        self.connection
    }
}

impl Drop for PassedSocket {
    fn drop(&mut self) {
        // migrationd may have shut it down already.
        let _ = shutdown(self.connection, Shutdown::Both);
        let _ = nix::unistd::close(self.connection);
    }
}
