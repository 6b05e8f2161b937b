//! The receive path: access list, authentication, sender, then a handler per packet type.
//!
//! Only the source address and the AEAD header are read before authentication.

use std::{net::SocketAddr, time::Instant};

use bytes::{Buf, Bytes};
use quorate_types::NodeId;

use super::{
    Links,
    aead::Header,
    config::LinkMode,
    crypto::OpenError,
    fragments::{Fragment, FragmentOutcome},
    host::Host,
    io::Output,
    packet::{Body, DataHeader, PING_LENGTH, Packet, PacketError, Ping, Pmtud, parse_data},
    session::Offer,
    stats::Drop,
    window::Seen,
};

/// After a gap of this many AEAD counters, knet's 16-bit sequence numbers are ambiguous.
const SEQUENCE_GAP_MAX: u64 = 1 << 15;

/// Where a packet came from: the link whose socket received it, the address, and the host.
#[derive(Debug, Clone, Copy)]
struct Source {
    link: u8,
    from: SocketAddr,
    node: NodeId,
}

impl Links {
    /// Handles a datagram in the caller's buffer, which may be overwritten. An invalid one is counted and dropped.
    pub fn receive(&mut self, now: Instant, link: u8, from: SocketAddr, datagram: &mut [u8]) {
        if let Err(reason) = self.handle_datagram(now, link, from, datagram) {
            tracing::trace!(link, %from, reason = reason.name(), "dropped");
            self.stats.count_drop(reason);
        }
        self.find_deadline(now);
    }

    fn handle_datagram(
        &mut self,
        now: Instant,
        link: u8,
        from: SocketAddr,
        datagram: &mut [u8],
    ) -> Result<(), Drop> {
        let listed = &self.config.listed;
        if self.config.config.block_unlisted_ips && !listed.contains(&(link, from.ip().to_canonical())) {
            self.unlisted_senders.record(now, from.ip());
            return Err(Drop::UnlistedAddress);
        }
        if let Some(header) = Header::parse(datagram)
            && let Ok(node) = NodeId::new(header.node.into())
            && self.hosts.contains_key(&node)
        {
            return self.handle_aead(Source { link, from, node }, &header, datagram);
        }
        let length = datagram.len();
        let opened = self.crypto.open(Bytes::copy_from_slice(datagram)).map_err(|error| match error {
            OpenError::TooShort => Drop::TooShort,
            OpenError::NotAuthentic => Drop::NotAuthentic,
            OpenError::BadCiphertext => Drop::BadCiphertext,
        })?;
        let packet = Packet::from_wire(&opened).map_err(|error| match error {
            PacketError::TooShort => Drop::TooShort,
            PacketError::BadVersion(_) => Drop::BadVersion,
            PacketError::UnknownType(_) => Drop::UnknownType,
            PacketError::NoSender => Drop::NoSuchHost,
        })?;
        let node = NodeId::new(packet.node.into()).map_err(|_| Drop::NoSuchHost)?;
        let host = self.hosts.get_mut(&node).ok_or(Drop::NoSuchHost)?;
        let requires_aead = host.aead.session.is_some() && self.crypto.requires_cipher();
        let source = Source { link, from, node };
        match packet.body {
            Body::Data(..) if requires_aead => Err(Drop::LegacyFormat),
            Body::Data(header, payload) => {
                count_data(host, source, length)?;
                self.handle_data(source, header, payload)
            }
            Body::Ping(ping) => self.handle_ping(source, length, ping, requires_aead),
            Body::Pong(pong) => {
                let offer = Offer::parse(&opened[PING_LENGTH..]);
                self.handle_pong(now, source, length, pong, offer)
            }
            Body::Pmtud(probe, _) => self.handle_probe(source, length, probe),
            Body::PmtudReply(reply) => self.handle_probe_reply(now, source, length, reply),
        }
    }

    fn handle_aead(&mut self, source: Source, header: &Header, datagram: &mut [u8]) -> Result<(), Drop> {
        let length = datagram.len();
        let host = self.hosts.get_mut(&source.node).ok_or(Drop::NoSuchHost)?;
        let keys = &mut host.aead.session.as_mut().ok_or(Drop::UnknownSession)?.keys;
        let master =
            self.crypto.accepted_masters().flatten().find(|master| keys.key_id(master) == header.key_id);
        let packet =
            keys.open(master.ok_or(Drop::UnknownSession)?, header, datagram).ok_or(Drop::NotAuthentic)?;
        // Before the replay check, so that a copy from a wrong address cannot displace the original.
        count_data(host, source, length)?;
        let window = &mut host.aead.session.as_mut().ok_or(Drop::UnknownSession)?.window;
        let gap = header.counter.saturating_sub(window.end());
        if !window.accept(header.counter) {
            let expects_copies = self.config.config.link_mode == LinkMode::Active;
            return Err(if expects_copies { Drop::Duplicate } else { Drop::Replayed });
        }
        if gap >= SEQUENCE_GAP_MAX {
            host.reset_receive_state();
        }
        let (data, payload) = parse_data(header.node, packet).ok_or(Drop::BadCiphertext)?;
        self.handle_data(source, data, payload)
    }

    /// Reassembles and delivers authenticated data. A borrowed payload is copied once.
    fn handle_data(
        &mut self,
        source: Source,
        header: DataHeader,
        mut payload: impl Buf + AsRef<[u8]>,
    ) -> Result<(), Drop> {
        let host = self.hosts.get_mut(&source.node).ok_or(Drop::NoSuchHost)?;
        check_data(&header)?;
        if !host.reachable {
            return Err(Drop::UnreachableSource);
        }
        match host.window.look_up(header.seq) {
            Seen::Duplicate => return Err(Drop::Duplicate),
            Seen::Jump => host.reassembly.clear(),
            Seen::New => {}
        }
        let packet = if header.fragments == 1 {
            payload.copy_to_bytes(payload.remaining())
        } else {
            let DataHeader { seq, fragment: number, fragments: count, .. } = header;
            let fragment = Fragment { seq, number, count, piece: payload };
            match host.reassembly.insert(&mut host.window, &fragment) {
                FragmentOutcome::Buffered => return Ok(()),
                FragmentOutcome::Complete(packet) => packet,
                FragmentOutcome::Duplicate => return Err(Drop::DuplicateFragment),
                FragmentOutcome::Bad => return Err(Drop::BadFragment),
            }
        };
        host.window.set_delivered(header.seq);
        let target = target_of(&packet).ok_or(Drop::NotTotem)?;
        if target != 0 && target != u32::from(self.config.me) {
            return Err(Drop::ForeignTarget);
        }
        self.stats.delivered += 1;
        self.outputs.push_back(Output::Deliver { from: source.node, packet });
        Ok(())
    }

    /// Responds to the configured address, even while the link is down.
    fn handle_ping(
        &mut self,
        source: Source,
        length: usize,
        ping: Ping,
        requires_aead: bool,
    ) -> Result<(), Drop> {
        self.check_link(source, ping.link)?;
        let host = self.hosts.get_mut(&source.node).ok_or(Drop::NoSuchHost)?;
        let link = host.links.get_mut(&ping.link).ok_or(Drop::WrongLink)?;
        link.stats.rx.ping.count(length);
        // A ping can be a replay. With AEAD, sessions and counters reveal restarts and gaps instead.
        if !requires_aead && host.window.handle_ping(ping.seq, ping.timed != 0) {
            host.reassembly.clear();
        }
        let sent = self.send_control(source.node, ping.link, Body::Pong(ping));
        self.count_tx(source.node, ping.link, |tx| tx.pong.count(sent));
        Ok(())
    }

    fn handle_pong(
        &mut self,
        now: Instant,
        source: Source,
        length: usize,
        pong: Ping,
        offer: Option<Offer>,
    ) -> Result<(), Drop> {
        self.check_link(source, pong.link)?;
        let sent_at = self.clock.sent_at(pong.time).ok_or(Drop::BadTime)?;
        let latency = now.checked_duration_since(sent_at).ok_or(Drop::BadTime)?;
        let host = self.hosts.get_mut(&source.node).ok_or(Drop::NoSuchHost)?;
        let link = host.links.get_mut(&pong.link).ok_or(Drop::WrongLink)?;
        link.stats.rx.pong.count(length);
        self.deadline_moved = true;
        let came_up = link.handle_pong(now, latency).ok_or(Drop::BadTime)?;
        let probe = if came_up { link.begin_discovery(now) } else { None };
        self.negotiate(now, sent_at, source.node, offer);
        if came_up {
            self.link_changed(source.node, pong.link, true);
            self.send_probe(source.node, pong.link, probe);
            self.refresh();
        }
        Ok(())
    }

    /// Updates the AEAD sessions from a valid pong.
    fn negotiate(&mut self, now: Instant, sent_at: Instant, node: NodeId, offer: Option<Offer>) {
        if let Some(offer) = offer.filter(|offer| self.session.is_rolled_back(offer)) {
            tracing::warn!(peer = %node, "this node's memory was rolled back or cloned; starting a new AEAD session");
            self.session.renew(self.config.me, self.session.salted(self.crypto.random()));
            // The clock was rolled back too, so this pong and others can be replays from after the snapshot.
            self.clock.renew(self.session.salted(self.crypto.random()));
            self.hosts.entry(node).and_modify(|host| host.aead.skip_to(&offer));
            self.hosts.values_mut().for_each(|host| host.aead.is_stale = true);
            return;
        }
        let (Some(host), Ok(id)) = (self.hosts.get_mut(&node), u16::try_from(node.get())) else { return };
        if let Some(offer) = offer.filter(|_| !host.reachable || host.aead.is_stale) {
            host.aead.skip_to(&offer);
        }
        if host.aead.update(now, sent_at, id, offer) {
            tracing::info!(%node, supports_aead = offer.is_some(), "knet session");
            host.reset_receive_state();
            self.routes.rebuild(self.config.config.link_mode, &self.hosts);
        }
    }

    fn handle_probe(&mut self, source: Source, length: usize, probe: Pmtud) -> Result<(), Drop> {
        self.check_link(source, probe.link)?;
        self.count_rx(source.node, probe.link, length);
        let sent = self.send_control(source.node, probe.link, Body::PmtudReply(probe));
        self.count_tx(source.node, probe.link, |tx| tx.pmtud.count(sent));
        Ok(())
    }

    fn handle_probe_reply(
        &mut self,
        now: Instant,
        source: Source,
        length: usize,
        reply: Pmtud,
    ) -> Result<(), Drop> {
        self.check_link(source, reply.link)?;
        self.count_rx(source.node, reply.link, length);
        let host = self.hosts.get_mut(&source.node).ok_or(Drop::NoSuchHost)?;
        let link = host.links.get_mut(&reply.link).ok_or(Drop::WrongLink)?;
        let next = link.handle_probe_reply(now, reply.size).map_err(|()| Drop::UnexpectedReply)?;
        self.deadline_moved = true;
        self.send_probe(source.node, reply.link, next);
        self.refresh();
        Ok(())
    }

    /// A packet that names its link must have come over it and, if the access list is on, from the
    /// host's address there.
    ///
    /// Differs: the reference takes the number modulo 8 and does not compare it with the socket.
    fn check_link(&self, source: Source, link: u8) -> Result<(), Drop> {
        let host = self.hosts.get(&source.node).ok_or(Drop::NoSuchHost)?;
        if link != source.link || !host.links.contains_key(&link) {
            return Err(Drop::WrongLink);
        }
        if self.config.config.block_unlisted_ips && !host.is_address_of(link, source.from.ip()) {
            return Err(Drop::WrongAddress);
        }
        Ok(())
    }

    fn count_rx(&mut self, node: NodeId, link: u8, length: usize) {
        if let Some(link) = self.hosts.get_mut(&node).and_then(|host| host.links.get_mut(&link)) {
            link.stats.rx.pmtud.count(length);
        }
    }
}

/// Counts a data packet on the link of its source address, which must be one of the host's.
fn count_data(host: &mut Host, source: Source, length: usize) -> Result<(), Drop> {
    let number = host.link_of(source.from, source.link).ok_or(Drop::WrongAddress)?;
    host.links.get_mut(&number).ok_or(Drop::WrongAddress)?.stats.rx.data.count(length);
    Ok(())
}

fn check_data(header: &DataHeader) -> Result<(), Drop> {
    match header {
        DataHeader { channel, .. } if *channel != 0 => Err(Drop::BadChannel),
        DataHeader { compression, .. } if *compression != 0 => Err(Drop::Compressed),
        DataHeader { fragments: 0, .. } => Err(Drop::BadFragment),
        _ => Ok(()),
    }
}

/// The field `target_nodeid` of a ring packet; `None` for any other packet.
fn target_of(packet: &[u8]) -> Option<u32> {
    let (magic, rest) = packet.split_first_chunk::<2>()?;
    let target = *rest.get(7..)?.first_chunk()?;
    match magic {
        [0x70, 0xc0] => Some(u32::from_le_bytes(target)),
        [0xc0, 0x70] => Some(u32::from_be_bytes(target)),
        _ => None,
    }
}
