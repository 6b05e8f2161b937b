//! The UDP sockets that all transports use.

use std::{
    io::{self, IoSlice},
    iter,
    net::{SocketAddr, UdpSocket},
    os::fd::AsRawFd as _,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use bytes::Bytes;
use nix::{
    errno::Errno,
    sys::socket::{ControlMessage, MsgFlags, MultiHeaders, SockaddrStorage, sendmmsg, setsockopt, sockopt},
};
use quorate_types::NodeId;
use socket2::{Domain, Protocol, Socket, Type};
use tokio::net::unix::pipe::Receiver;

use super::peers::{Peer, Peers};

/// Maximum size of a received datagram, regardless of the local MTU setting.
pub(super) const DATAGRAM_MAX: usize = 65_536;
/// Maximum datagrams from unknown senders that are skipped before yielding to the timers.
const UNKNOWN_DATAGRAMS_PER_TURN: usize = 64;
/// Kernel buffers in bytes: a few rotations of full windows from many members.
const SOCKET_BUFFER: usize = 4 << 20;
/// Prioritizes ring packets over bulk traffic in this host's queues. Source: socket(7), `SO_PRIORITY` (6 is the highest
/// unprivileged value).
const PRIORITY: u32 = 6;
/// How long a drained socket is assumed to stay empty.
const DRAINED_FOR: Duration = Duration::from_millis(1);

/// Creates an unbound socket with the ring's buffer sizes and priority.
pub(super) fn unbound(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    // Without CAP_NET_ADMIN the kernel may grant less (net.core.rmem_max): that only means more retransmissions.
    if setsockopt(&socket, sockopt::RcvBufForce, &SOCKET_BUFFER).is_err() {
        let _ = socket.set_recv_buffer_size(SOCKET_BUFFER);
    }
    if setsockopt(&socket, sockopt::SndBufForce, &SOCKET_BUFFER).is_err() {
        let _ = socket.set_send_buffer_size(SOCKET_BUFFER);
    }
    let _ = socket.set_priority(PRIORITY);
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_nonblocking(true)?;
    Ok(socket)
}

/// The usable buffer size of such a socket, in bytes. The kernel reserves half of the granted size for bookkeeping.
/// Source: socket(7).
pub(super) fn buffer(address: SocketAddr) -> io::Result<u32> {
    let socket = unbound(address)?;
    let granted = socket.recv_buffer_size()?.min(socket.send_buffer_size()?);
    Ok(u32::try_from(granted / 2).unwrap_or(u32::MAX))
}

/// A ring socket. The runtime polls it only for readability, because writability would be signaled after every
/// datagram. A packet that does not fit into the send buffer is treated as lost.
#[derive(Debug)]
pub(super) struct RingSocket {
    socket: UdpSocket,
    /// A duplicate descriptor, used only for readiness. A pipe end is the only type that the runtime registers for a
    /// single direction.
    input: Receiver,
    /// When the last read of this turn emptied the socket, if it did.
    drained_at: Option<Instant>,
}

impl RingSocket {
    /// Binds a new socket to one address and port.
    ///
    /// # Errors
    /// The OS error: address in use, address not local, or permission denied.
    pub(super) fn open(address: SocketAddr) -> io::Result<Self> {
        Self::bind(unbound(address)?, address)
    }

    /// As [`RingSocket::open`], for an [`unbound`] socket that has further options.
    pub(super) fn bind(socket: Socket, address: SocketAddr) -> io::Result<Self> {
        socket.bind(&address.into())?;
        let input = Receiver::from_owned_fd_unchecked(socket.try_clone()?.into())?;
        Ok(Self { socket: socket.into(), input, drained_at: None })
    }

    pub(super) fn get(&self) -> &UdpSocket {
        &self.socket
    }

    pub(super) fn poll_readable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.input.poll_read_ready(context)
    }

    /// The result of `read`, or `None` if no datagram is pending.
    fn read<T>(&self, read: impl FnOnce(&UdpSocket) -> io::Result<T>) -> Option<T> {
        match self.input.try_io(|| read(&self.socket)) {
            Ok(read) => Some(read),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => None,
            // For example, ICMP port unreachable for an earlier send. Reading continues in the next turn.
            Err(error) => {
                tracing::trace!(%error, "receive");
                None
            }
        }
    }

    /// The number of datagrams that `read` receives, or `None` if none is pending. `read` must have room for several.
    ///
    /// A batch of one means that the socket is drained, and the runtime signals the next datagram, so the next read in
    /// this turn skips the system call. After a delay it does not: a token that has arrived meanwhile must be handled
    /// before its timeout.
    pub(super) fn read_batch(
        &mut self,
        now: Instant,
        read: impl FnOnce(&UdpSocket) -> io::Result<usize>,
    ) -> Option<usize> {
        let is_empty = self.drained_at.take().is_some_and(|at| at.elapsed() <= DRAINED_FOR);
        let count =
            self.read(|socket| if is_empty { Err(io::ErrorKind::WouldBlock.into()) } else { read(socket) })?;
        self.drained_at = (count == 1).then_some(now);
        Some(count)
    }

    /// Must precede [`RingSocket::read_batch`] whenever the runtime has run, because it may have reported new input.
    pub(super) fn begin_turn(&mut self) {
        self.drained_at = None;
    }

    /// The next datagram from a known node, or `None` if none is pending. `buffer` has [`DATAGRAM_MAX`] bytes.
    pub(super) fn receive(
        &self,
        buffer: &mut [u8],
        peers: &mut Peers,
        now: Instant,
    ) -> Option<(NodeId, Bytes)> {
        for _ in 0..UNKNOWN_DATAGRAMS_PER_TURN {
            let (length, from) = self.read(|socket| socket.recv_from(buffer))?;
            if let Some(node) = peers.received(now, from, length) {
                return Some((node, Bytes::copy_from_slice(&buffer[..length])));
            }
        }
        None
    }

    /// Sends the same bytes to each address, in one system call unless some sends fail. Returns the failed addresses
    /// with their errors. With `segment`, the kernel splits the bytes into datagrams of that length (GSO).
    pub(super) fn send(
        &self,
        to: &[SocketAddr],
        bytes: &[u8],
        segment: Option<u16>,
    ) -> Vec<(SocketAddr, Errno)> {
        let addresses: Vec<_> = to.iter().map(|&address| Some(SockaddrStorage::from(address))).collect();
        let (contents, cut) = ([IoSlice::new(bytes)], segment.as_ref().map(ControlMessage::UdpGsoSegments));
        let mut headers = MultiHeaders::preallocate(to.len(), segment.map(|_| nix::cmsg_space!(u16)));
        let (mut next, mut failed) = (0, Vec::new());
        while next < to.len() {
            let (socket, each, flags) = (self.socket.as_raw_fd(), iter::repeat(&contents), MsgFlags::empty());
            // The kernel stops at a failed message, and returns its error only if it is first in the batch. Source:
            // sendmmsg(2).
            match sendmmsg(socket, &mut headers, each, &addresses[next..], cut.as_slice(), flags) {
                Ok(sent) => next += sent.count(),
                Err(error) => {
                    tracing::trace!(%error, to = %to[next], "send");
                    failed.push((to[next], error));
                    next += 1;
                }
            }
        }
        failed
    }

    /// Sends a packet to each peer and updates its counters. A failed send is treated as packet loss.
    pub(super) fn send_to<'a>(&self, peers: impl IntoIterator<Item = &'a mut Peer>, packet: &[u8]) {
        let peers: Vec<&mut Peer> = peers.into_iter().collect();
        let addresses: Vec<SocketAddr> = peers.iter().map(|peer| peer.address).collect();
        let failed = self.send(&addresses, packet, None);
        for peer in peers {
            peer.counters.sent(packet.len(), failed.iter().all(|(address, _)| *address != peer.address));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn listener() -> (UdpSocket, SocketAddr) {
        let socket = UdpSocket::bind("127.0.0.1:0").expect("bind");
        socket.set_read_timeout(Some(std::time::Duration::from_secs(10))).expect("timeout");
        let address = socket.local_addr().expect("bound");
        (socket, address)
    }

    fn next(socket: &UdpSocket) -> Vec<u8> {
        let mut buffer = [0; 16];
        let length = socket.recv(&mut buffer).expect("a datagram");
        buffer[..length].to_vec()
    }

    #[tokio::test]
    async fn the_read_after_a_lone_datagram_is_skipped_unless_it_is_late_or_in_another_turn() {
        let mut socket = RingSocket::open("127.0.0.1:0".parse().expect("address")).expect("bind");
        socket.get().send_to(b"a", socket.get().local_addr().expect("bound")).expect("sent");
        std::future::poll_fn(|context| socket.poll_readable(context)).await.expect("runtime is up");
        let stale = Instant::now().checked_sub(2 * DRAINED_FOR).expect("after the boot");
        let fresh = Instant::now() + Duration::from_hours(1);

        assert_eq!(socket.read_batch(stale, |_| Ok(1)), Some(1));
        assert_eq!(socket.read_batch(fresh, |_| Ok(2)), Some(2));
        assert_eq!(socket.read_batch(fresh, |_| Ok(1)), Some(1));
        socket.begin_turn();
        assert_eq!(socket.read_batch(fresh, |_| Ok(1)), Some(1));
        assert_eq!(socket.read_batch(fresh, |_| Ok(1)), None);
    }

    #[tokio::test]
    async fn a_failed_send_does_not_affect_the_other_addresses() {
        let sender = RingSocket::open("127.0.0.1:0".parse().expect("address")).expect("bind");
        let ((one, first), (other, last)) = (listener(), listener());
        let no_port = "127.0.0.1:0".parse().expect("address");

        let failed = sender.send(&[first, no_port, last], b"aabbc", Some(2));

        assert_eq!(failed, [(no_port, Errno::EINVAL)]);
        for receiver in [one, other] {
            assert_eq!([(); 3].map(|()| next(&receiver)), [&b"aa"[..], b"bb", b"c"]);
        }
    }
}
