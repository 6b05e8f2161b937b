//! Changes the links and addresses of this network namespace, and resets its TCP connections, without running a program.
//!
//! No call waits for a response or needs a runtime, so the HA guard can use them while it fences.
//! Sources: rtnetlink(7), `sock_diag(7)`.

#[cfg(test)]
mod tests;

use std::{io, net::IpAddr, time::Duration};

use netlink_packet_core::{
    DefaultMessage, Emitable as _, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_REPLACE, NLM_F_REQUEST,
    NetlinkHeader, NetlinkMessage, NetlinkMessagePayload, NetlinkPayload,
};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    address::{AddressAttribute, AddressCacheInfo, AddressFlags, AddressMessage},
    link::{LinkAttribute, LinkFlags, LinkMessage},
};
use nix::libc::{EADDRNOTAVAIL, ENODEV, ENXIO, IPPROTO_TCP, NETLINK_ROUTE, NETLINK_SOCK_DIAG};

/// Sets a link up or down.
///
/// # Errors
/// The kernel's error, which is `ENODEV` if there is no such link.
pub fn set_link_up(name: &str, is_up: bool) -> io::Result<()> {
    let mut link = LinkMessage::default();
    link.header.change_mask = LinkFlags::Up;
    link.header.flags.set(LinkFlags::Up, is_up);
    link.attributes.push(LinkAttribute::IfName(name.to_owned()));
    request(NETLINK_ROUTE, NLM_F_ACK, RouteNetlinkMessage::SetLink(link)).map(drop)
}

/// An address that only receives connections. It is a /32 or /128 without a route, and it is deprecated, so the kernel never
/// selects it as a source (RFC 6724, rule 3).
#[derive(Debug, Clone, Copy)]
pub struct PassiveAddress<'a> {
    /// The address.
    pub ip: IpAddr,
    /// The index of its link.
    pub link: u32,
    /// Its label. Only IPv4 has labels.
    pub label: &'a str,
}

impl PassiveAddress<'_> {
    /// Adds the address, or resets its lifetime. The kernel removes it when the whole seconds of `lifetime` have passed.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn assign(self, lifetime: Duration) -> io::Result<()> {
        let (mut message, mut lifetimes) = (self.message(), AddressCacheInfo::default());
        lifetimes.ifa_valid = lifetime.as_secs() as u32;
        let mut flags = AddressFlags::NoPrefixRoute;
        flags.set(AddressFlags::NoDad, self.ip.is_ipv6());
        message.attributes.extend([AddressAttribute::CacheInfo(lifetimes), AddressAttribute::Flags(flags)]);
        request(
            NETLINK_ROUTE,
            NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE,
            RouteNetlinkMessage::NewAddress(message),
        )
        .map(drop)
    }

    /// Removes the address, if it and its link still exist.
    ///
    /// # Errors
    /// The kernel's error.
    pub fn remove(self) -> io::Result<()> {
        match request(NETLINK_ROUTE, NLM_F_ACK, RouteNetlinkMessage::DelAddress(self.message())) {
            Err(error) if matches!(error.raw_os_error(), Some(EADDRNOTAVAIL | ENODEV | ENXIO)) => Ok(()),
            result => result.map(drop),
        }
    }

    fn message(self) -> AddressMessage {
        let (mut message, (family, octets)) = (AddressMessage::default(), family_and_octets(self.ip));
        message.header.family = family;
        message.header.prefix_len = octets.len() as u8 * 8;
        message.header.index = self.link;
        message.attributes = vec![AddressAttribute::Local(self.ip), AddressAttribute::Address(self.ip)];
        message.attributes.extend(self.ip.is_ipv4().then(|| AddressAttribute::Label(self.label.to_owned())));
        message
    }
}

/// Resets the TCP connections to a local address. A kernel without `CONFIG_INET_DIAG_DESTROY` leaves them open.
///
/// # Errors
/// If the connections cannot be listed.
pub fn reset_connections(ip: IpAddr) -> io::Result<()> {
    /// `SOCK_DIAG_BY_FAMILY` and `SOCK_DESTROY`.
    const LIST: u16 = 20;
    const DESTROY: u16 = 21;
    /// `TCP_ESTABLISHED` and `TCP_CLOSE_WAIT`.
    const STATES: u32 = (1 << 1) | (1 << 8);

    let (family, octets) = family_and_octets(ip);
    // This builds a `struct inet_diag_req_v2`, which ends with the 48 bytes of a socket's ID.
    let query = |kind, id: &[u8]| {
        DefaultMessage::new(
            kind,
            [&[family.into(), IPPROTO_TCP as u8, 0, 0][..], &STATES.to_ne_bytes(), id].concat(),
        )
    };
    for socket in request(NETLINK_SOCK_DIAG, NLM_F_DUMP, query(LIST, &[0; 48]))? {
        // In a response, the ID follows four bytes of state. It begins with the two ports and the local address.
        if let Some(id) = socket.payload().get(4..52).filter(|id| id[4..].starts_with(&octets)) {
            // The connection may have ended since it was listed.
            let _ = request(NETLINK_SOCK_DIAG, NLM_F_ACK, query(DESTROY, id));
        }
    }
    Ok(())
}

fn family_and_octets(ip: IpAddr) -> (AddressFamily, Vec<u8>) {
    match ip {
        IpAddr::V4(ip) => (AddressFamily::Inet, ip.octets().to_vec()),
        IpAddr::V6(ip) => (AddressFamily::Inet6, ip.octets().to_vec()),
    }
}

/// Sends one request, and returns the responses up to its acknowledgement or the end of its dump.
///
/// The kernel queues each response during the preceding `send` or `recv`, so the socket does not have to block.
fn request(
    protocol: i32,
    flags: u16,
    payload: impl NetlinkMessagePayload,
) -> io::Result<Vec<DefaultMessage>> {
    let (header, mut bytes) = (NetlinkHeader::new(NLM_F_REQUEST | flags, 0, 0), Vec::new());
    NetlinkMessage::new(header, payload.into()).emit(&mut bytes).map_err(io::Error::other)?;
    let socket = netlink_sys::Socket::new(protocol)?;
    socket.set_nonblocking(true)?;
    socket.send(&bytes, 0)?;
    let mut responses = Vec::new();
    loop {
        let (batch, _) = socket.recv_from_full()?;
        let mut rest = &batch[..];
        while !rest.is_empty() {
            let message = NetlinkMessage::deserialize(rest).map_err(io::Error::other)?;
            rest = rest.get((message.header.length as usize).next_multiple_of(4)..).unwrap_or_default();
            match message.payload {
                NetlinkPayload::InnerMessage(response) => responses.push(response),
                NetlinkPayload::Error(error) if !error.is_ack() => return Err(error.into()),
                _ => return Ok(responses),
            }
        }
    }
}
