//! Announces an address on its link, and asks whether a host answers for it. All functions block.
//!
//! Sources: RFC 826 and RFC 5227 (ARP probes and announcements); RFC 4861, sections 4.3, 4.4 and 7.2.6.

use std::{
    io::{self, ErrorKind, Read as _},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV6},
    os::fd::AsRawFd as _,
    time::{Duration, Instant},
};

use socket2::{Domain, Protocol, Socket, Type};

use super::host::{self, Placement};

/// How long a probe waits for an answer.
const PATIENCE: Duration = Duration::from_millis(200);
const ETHERTYPE_ARP: u16 = 0x0806;
/// Ethernet and IPv4, and the lengths of their addresses.
const ARP_HEADER: [u8; 6] = [0, 1, 8, 0, 6, 4];
const SOLICITATION: u8 = 135;
const ADVERTISEMENT: u8 = 136;
/// The flag that makes an advertisement replace a cached entry.
const OVERRIDE: u8 = 0x20;
const ALL_NODES: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 1);

type Mac = [u8; 6];

/// Sends a gratuitous ARP request or an unsolicited neighbour advertisement.
pub(super) fn announce(placement: &Placement) -> io::Result<()> {
    let (socket, mac) = open(placement)?;
    match placement.ip {
        IpAddr::V4(ip) => socket.send(&arp_request(mac, ip, ip)),
        IpAddr::V6(ip) => {
            let all = SocketAddrV6::new(ALL_NODES, 0, 0, placement.index());
            socket.send_to(&discovery(ADVERTISEMENT, ip, mac), &all.into())
        }
    }
    .map(drop)
}

/// Probes up to `count` times. If a host answers, returns a sentence that says so.
pub(super) fn probe(placement: &Placement, count: u32) -> io::Result<Option<String>> {
    let (mut socket, mac) = open(placement)?;
    let mut packet = [0; 256];
    for _ in 0..count {
        match placement.ip {
            IpAddr::V4(ip) => socket.send(&arp_request(mac, Ipv4Addr::UNSPECIFIED, ip))?,
            IpAddr::V6(ip) => {
                let group = Ipv6Addr::from((0xff02 << 112) | (0x1ff << 24) | (u128::from(ip) & 0xff_ffff));
                let group = SocketAddrV6::new(group, 0, 0, placement.index());
                socket.send_to(&discovery(SOLICITATION, ip, mac), &group.into())?
            }
        };
        let end = Instant::now() + PATIENCE;
        while let Some(left) = end.checked_duration_since(Instant::now()) {
            socket.set_read_timeout(Some(left.max(Duration::from_millis(1))))?;
            let length = match socket.read(&mut packet) {
                Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) => {
                    continue;
                }
                read => read?,
            };
            let Some(owner) = owner(&packet[..length], placement.ip).filter(|owner| *owner != mac) else {
                continue;
            };
            // Linux answers ARP for an address on all its interfaces, so a holder may hear its own second NIC.
            let is_own = host::is_own_mac(owner).inspect_err(
                |error| tracing::warn!(%error, "cannot identify the sender of a probe response"),
            )?;
            if !is_own {
                let owner: Vec<String> = owner.iter().map(|byte| format!("{byte:02x}")).collect();
                let owner = if owner.is_empty() { String::new() } else { format!(" ({})", owner.join(":")) };
                return Ok(Some(format!(
                    "another host{owner} answers for {} on {}",
                    placement.ip, placement.interface
                )));
            }
        }
    }
    Ok(None)
}

fn open(placement: &Placement) -> io::Result<(Socket, Mac)> {
    let mac = placement.link.addr().ok_or(ErrorKind::Unsupported)?;
    if placement.ip.is_ipv4() {
        let socket = Socket::new(Domain::PACKET, Type::RAW, Some(i32::from(ETHERTYPE_ARP.to_be()).into()))?;
        nix::sys::socket::bind(socket.as_raw_fd(), &placement.link)?;
        return Ok((socket, mac));
    }
    // The kernel computes the checksums.
    let socket = Socket::new(Domain::IPV6, Type::RAW, Some(Protocol::ICMPV6))?;
    socket.bind_device(Some(placement.interface.as_bytes()))?;
    socket.set_multicast_hops_v6(255)?;
    socket.set_multicast_loop_v6(false)?;
    Ok((socket, mac))
}

/// A broadcast frame with an ARP request.
fn arp_request(mac: Mac, sender: Ipv4Addr, target: Ipv4Addr) -> Vec<u8> {
    let ethernet = [&[0xff; 6][..], &mac, &ETHERTYPE_ARP.to_be_bytes()].concat();
    [&ethernet[..], &ARP_HEADER, &[0, 1], &mac, &sender.octets(), &[0; 6], &target.octets()].concat()
}

/// A neighbour solicitation or advertisement, with the option for the sender's link-layer address.
fn discovery(kind: u8, target: Ipv6Addr, mac: Mac) -> Vec<u8> {
    let (flags, option) = if kind == ADVERTISEMENT { (OVERRIDE, 2) } else { (0, 1) };
    [&[kind, 0, 0, 0, flags, 0, 0, 0][..], &target.octets(), &[option, 1], &mac].concat()
}

/// If the packet shows that its sender has `ip`: the sender's MAC address, which an advertisement may omit.
fn owner(packet: &[u8], ip: IpAddr) -> Option<&[u8]> {
    match ip {
        IpAddr::V4(ip) => {
            (packet.get(14..20)? == ARP_HEADER && packet.get(28..32)? == ip.octets()).then(|| &packet[22..28])
        }
        IpAddr::V6(ip) => (*packet.first()? == ADVERTISEMENT && packet.get(8..24)? == ip.octets())
            .then(|| packet.get(26..32).filter(|_| packet[24] == 2).unwrap_or_default()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_announcement_of_the_address_names_an_owner() {
        let (mac, v4, v6) = ([2, 0, 0, 0, 0, 1], Ipv4Addr::new(192, 0, 2, 9), "2001:db8::9".parse().unwrap());
        let announcements =
            [(arp_request(mac, v4, v4), v4.into(), 32), (discovery(ADVERTISEMENT, v6, mac), v6.into(), 24)];
        for (packet, ip, needed) in announcements {
            assert_eq!(owner(&packet, ip), Some(&mac[..]));
            for length in 0..packet.len() {
                assert_eq!(owner(&packet[..length], ip).is_some(), length >= needed);
            }
        }
        assert_eq!(owner(&arp_request(mac, Ipv4Addr::UNSPECIFIED, v4), v4.into()), None);
        assert_eq!(owner(&discovery(SOLICITATION, v6, mac), v6.into()), None);
    }
}
