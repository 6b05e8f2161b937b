//! Passes a TCP connection to QEMU (`SCM_RIGHTS`), so that memory bypasses the daemons.
//!
//! guestd fetches the descriptor from a Unix socket and hands it to QEMU. The connection is shut down as soon as either
//! daemon closes that socket or dies, so it has the same lifetime as a proxied connection.

use std::{
    io::{self, IoSlice},
    net::Shutdown,
    os::fd::AsRawFd as _,
    path::{Path, PathBuf},
};

use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};
use tokio::{
    io::{AsyncReadExt as _, Interest},
    net::{TcpStream, UnixListener, UnixStream},
};

/// Shuts the connection down for every process that holds its descriptor.
struct ShutdownOnDrop(std::net::TcpStream);

impl Drop for ShutdownOnDrop {
    fn drop(&mut self) {
        // The peer may have closed it already.
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

/// Sends the descriptor, and keeps the connection open until the receiver disconnects or this future is dropped.
pub(crate) async fn pass_fd(connection: TcpStream, mut receiver: UnixStream) -> io::Result<()> {
    let connection = ShutdownOnDrop(connection.into_std()?);
    let send = || {
        let rights = [ControlMessage::ScmRights(&[connection.0.as_raw_fd()])];
        // Ancillary data needs at least one byte of payload.
        Ok(sendmsg::<()>(receiver.as_raw_fd(), &[IoSlice::new(&[0])], &rights, MsgFlags::MSG_NOSIGNAL, None)?)
    };
    receiver.async_io(Interest::WRITABLE, send).await?;
    // The receiver never writes; this returns when it disconnects.
    let _ = receiver.read_u8().await;
    Ok(())
}

/// A listening socket in a guest's run directory. Unlinked on drop, because the directory may outlive the migration.
pub(crate) struct GuestSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl GuestSocket {
    pub(crate) fn bind(path: &Path) -> io::Result<Self> {
        let _ = std::fs::remove_file(path);
        Ok(Self { listener: UnixListener::bind(path)?, path: path.to_owned() })
    }

    pub(crate) async fn accept(&self) -> io::Result<UnixStream> {
        Ok(self.listener.accept().await?.0)
    }
}

impl Drop for GuestSocket {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn a_passed_connection_closes_with_the_sender_although_the_receiver_holds_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut far, _) = listener.accept().await.unwrap();
        let (own, receiver) = UnixStream::pair().unwrap();
        let passing = tokio::spawn(pass_fd(near, own));
        // Unread, the descriptor keeps the connection open as QEMU would.
        receiver.readable().await.unwrap();

        passing.abort();

        assert_eq!(far.read(&mut [0]).await.unwrap(), 0);
    }
}
