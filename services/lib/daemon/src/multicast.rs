//! Multicast on one interface: joining a group there, and sending from there. The interface is named by one of its addresses.

use std::{io, net::IpAddr};

use nix::net::if_::if_nametoindex;
use socket2::Socket;

use crate::interfaces;

/// Has the interface with the address `local` receive what is sent to a group. Does nothing for an address that is no group.
///
/// # Errors
/// Whatever the operating system says: no such interface, no memory for more groups.
pub fn join(socket: &Socket, group: IpAddr, local: IpAddr) -> io::Result<()> {
    match (group, local) {
        (IpAddr::V4(group), IpAddr::V4(local)) if group.is_multicast() => {
            socket.join_multicast_v4(&group, &local)
        }
        (IpAddr::V6(group), local) => socket.join_multicast_v6(&group, interface_of(local)?),
        _ => Ok(()),
    }
}

/// Has a socket send to groups through the interface with the address `local`; with `loopback` sockets of this machine
/// hear it, too. A packet passes `ttl` - 1 routers.
///
/// # Errors
/// Whatever the operating system says: no such interface.
pub fn send_from(socket: &Socket, local: IpAddr, ttl: u8, loopback: bool) -> io::Result<()> {
    match local {
        IpAddr::V4(local) => {
            socket.set_multicast_if_v4(&local)?;
            socket.set_multicast_loop_v4(loopback)?;
            socket.set_multicast_ttl_v4(ttl.into())
        }
        IpAddr::V6(_) => {
            socket.set_multicast_if_v6(interface_of(local)?)?;
            socket.set_multicast_loop_v6(loopback)?;
            socket.set_multicast_hops_v6(ttl.into())
        }
    }
}

/// The number of the interface that has an address: IPv6 names interfaces, not addresses.
fn interface_of(local: IpAddr) -> io::Result<u32> {
    let found = interfaces::configured()?.into_iter().find(|configured| configured.address == local);
    let configured = found.ok_or_else(|| io::Error::from(io::ErrorKind::AddrNotAvailable))?;
    Ok(if_nametoindex(configured.interface.as_str())?)
}
