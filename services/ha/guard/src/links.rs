//! Sets network devices up and down, without running a program. Source: rtnetlink(7).

use std::{io, os::fd::AsRawFd as _};

use nix::{
    libc::{IFF_UP, IFLA_IFNAME, NLM_F_ACK, NLM_F_REQUEST, RTM_SETLINK},
    sys::socket::{AddressFamily, MsgFlags, SockFlag, SockProtocol, SockType, recv, send, socket},
};

/// The sizes of `struct nlmsghdr`, `struct ifinfomsg` and `struct rtattr`.
const HEADER: usize = 16;
const INTERFACE: usize = 16;
const ATTRIBUTE: usize = 4;

/// Sets a device of this network namespace up or down.
pub(crate) fn set_up(name: &str, is_up: bool) -> io::Result<()> {
    let socket =
        socket(AddressFamily::Netlink, SockType::Raw, SockFlag::SOCK_CLOEXEC, SockProtocol::NetlinkRoute)?;
    send(socket.as_raw_fd(), &request(name, is_up), MsgFlags::empty())?;
    // The kernel has queued its response by now.
    let mut response = [0; HEADER + 4];
    recv(socket.as_raw_fd(), &mut response, MsgFlags::MSG_DONTWAIT)?;
    match i32::from_ne_bytes(*response.last_chunk().expect("it has four bytes")) {
        0 => Ok(()),
        error => Err(io::Error::from_raw_os_error(-error)),
    }
}

fn request(name: &str, is_up: bool) -> Vec<u8> {
    let attribute = ATTRIBUTE + name.len() + 1;
    let length = HEADER + INTERFACE + attribute.next_multiple_of(4);
    let mut bytes = Vec::with_capacity(length);
    bytes.extend((length as u32).to_ne_bytes());
    bytes.extend(RTM_SETLINK.to_ne_bytes());
    bytes.extend(((NLM_F_REQUEST | NLM_F_ACK) as u16).to_ne_bytes());
    // The sequence number and the port; the family, type and index.
    bytes.extend([0; 16]);
    let flags = if is_up { IFF_UP } else { 0 };
    bytes.extend(flags.to_ne_bytes());
    bytes.extend(IFF_UP.to_ne_bytes());
    bytes.extend((attribute as u16).to_ne_bytes());
    bytes.extend(IFLA_IFNAME.to_ne_bytes());
    bytes.extend(name.bytes());
    bytes.resize(length, 0);
    bytes
}
