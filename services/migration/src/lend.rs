//! Lending a connection to QEMU, which then sends or takes memory with nobody between.
//!
//! guestd fetches it at a socket and passes it on. The connection is shut down as soon as either daemon lets go of that
//! socket, or dies: so it ends when one that this daemon carries would.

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

/// Ends the connection for all who have it.
struct Lent(std::net::TcpStream);

impl Drop for Lent {
    fn drop(&mut self) {
        // The other node may have been first.
        let _ = self.0.shutdown(Shutdown::Both);
    }
}

/// Lends a connection until the borrower leaves, or this future is dropped.
pub(crate) async fn lend(connection: TcpStream, mut borrower: UnixStream) -> io::Result<()> {
    let lent = Lent(connection.into_std()?);
    let send = || {
        let rights = [ControlMessage::ScmRights(&[lent.0.as_raw_fd()])];
        // A descriptor travels only with a byte.
        Ok(sendmsg::<()>(borrower.as_raw_fd(), &[IoSlice::new(&[0])], &rights, MsgFlags::MSG_NOSIGNAL, None)?)
    };
    borrower.async_io(Interest::WRITABLE, send).await?;
    // It says nothing; however it leaves, that is the end.
    let _ = borrower.read_u8().await;
    Ok(())
}

/// A socket in a guest's directory. It is removed with this value: the guest may stay here, and its directory with it.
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
    async fn a_lent_connection_ends_with_its_lender_though_the_borrower_still_has_it() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let near = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (mut far, _) = listener.accept().await.unwrap();
        let (own, borrower) = UnixStream::pair().unwrap();
        let lending = tokio::spawn(lend(near, own));
        // Unread, the descriptor keeps the connection open as QEMU would.
        borrower.readable().await.unwrap();

        lending.abort();

        assert_eq!(far.read(&mut [0]).await.unwrap(), 0);
    }
}
