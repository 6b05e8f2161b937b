//! A connection to another node that migrationd lends to QEMU (`docs/protocols/migration.md`, "Connections").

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

/// Dropping it ends the connection, also for QEMU.
pub(crate) struct Borrowed {
    connection: RawFd,
    lender: UnixStream,
}

impl Borrowed {
    /// Fetches it at the socket `name` of a guest's directory.
    pub(crate) async fn fetch(directory: &Path, name: &str) -> io::Result<Self> {
        if !name.starts_with("mig-") || name.contains('/') {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "that is no socket of a migration"));
        }
        let lender = UnixStream::connect(directory.join(name)).await?;
        let receive = || {
            let (mut byte, mut rights) = ([0], nix::cmsg_space!(RawFd));
            let mut bytes = [IoSliceMut::new(&mut byte)];
            let got =
                recvmsg::<()>(lender.as_raw_fd(), &mut bytes, Some(&mut rights), MsgFlags::MSG_CMSG_CLOEXEC)?;
            match got.cmsgs()?.next() {
                Some(ControlMessageOwned::ScmRights(all)) if !all.is_empty() => Ok(all[0]),
                _ => Err(io::Error::other("migrationd has no connection to the other node")),
            }
        };
        let connection = lender.async_io(Interest::READABLE, receive).await?;
        Ok(Self { connection, lender })
    }

    /// Keeps it until its lender lets go, or dies.
    pub(crate) async fn keep(mut self) {
        let _ = self.lender.read_u8().await;
    }
}

impl AsRawFd for Borrowed {
    fn as_raw_fd(&self) -> RawFd {
        self.connection
    }
}

impl Drop for Borrowed {
    fn drop(&mut self) {
        // The lender may have been first.
        let _ = shutdown(self.connection, Shutdown::Both);
        let _ = nix::unistd::close(self.connection);
    }
}
