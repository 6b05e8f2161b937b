//! The send path from staged messages to the ring: packing, backlog limits and client flow control.
//!
//! Messages are staged whole and packed when the token comes, so that small ones share packets.
//! Only as much as a few token visits can send goes into the ring's queue; the rest stays here,
//! where it still packs well.

use std::time::Instant;

use bytes::Bytes;

use super::{ClientId, Output, RejectReason, Stack, external};
use crate::{
    cpg::{CpgMessage, MCAST_PAYLOAD_MAX, Part},
    pg::{Group, Packer, packer::Fill},
    srp::{self, Guarantee, Params, Phase, Ring},
};

/// Largest payload of one group message in bytes: 1 MiB and room for a header of the application.
pub const GROUP_PAYLOAD_MAX: usize = 1024 * 1024 + 64 * 1024;

/// The send backlog, in bytes, above which client messages are rejected.
pub const BACKLOG_MAX: usize = 4 * 1024 * 1024;

/// Additional backlog reserved for local services, in bytes.
const SERVICE_RESERVE: usize = 1024 * 1024;

/// High and low watermarks for client flow control, as fractions of [`BACKLOG_MAX`].
const FLOW_CLOSE: usize = BACKLOG_MAX / 100 * 75;
const FLOW_OPEN: usize = BACKLOG_MAX / 100 * 30;

/// Packets in the ring's queue above which staged messages stay here.
const RING_BACKLOG_MAX: usize = 128;

/// Staged messages that are not yet in the ring's send queues.
#[derive(Debug)]
pub(super) struct Outbox {
    normal: Packer,
    transitional: Packer,
    /// A message was staged since the ring was last notified.
    touched: bool,
    flow_open: bool,
    packet_max: usize,
    /// Packets that an empty queue of the ring has room for.
    ring_queue_max: usize,
}

impl Outbox {
    pub(super) fn new(params: &Params) -> Self {
        let packet_max = params.net_mtu as usize;
        Self {
            normal: Packer::new(packet_max),
            transitional: Packer::new(packet_max),
            touched: false,
            flow_open: true,
            packet_max,
            ring_queue_max: params.send_queue_packets_max(),
        }
    }

    pub(super) fn set_params(&mut self, params: &Params) {
        self.packet_max = params.net_mtu as usize;
        self.normal.set_payload_max(self.packet_max);
        self.transitional.set_payload_max(self.packet_max);
        self.ring_queue_max = params.send_queue_packets_max();
    }

    /// A configuration is installed: discards the messages staged by an earlier synchronisation. The rest
    /// of a partly sent message must not share a packet with other messages.
    pub(super) fn begin_sync(&mut self) {
        self.transitional.clear_unsent();
        self.transitional.isolate_continuation();
        self.normal.isolate_continuation();
    }

    /// Schedules a notification to the ring if any messages are staged.
    pub(super) fn touch(&mut self) {
        self.touched |= !self.normal.is_empty() || !self.transitional.is_empty();
    }

    pub(super) fn backlog_bytes(&self, ring: &Ring) -> usize {
        self.normal.staged_bytes() + self.ring_backlog(ring, Phase::Normal) * self.packet_max
    }

    fn ring_backlog(&self, ring: &Ring, phase: Phase) -> usize {
        self.ring_queue_max.saturating_sub(ring.queue_room(phase))
    }
}

impl Stack {
    /// Stages a message of the group "a"; `head` and `body` travel as one.
    pub(super) fn stage(&mut self, phase: Phase, head: Bytes, body: Bytes, guarantee: Guarantee) {
        let packer = match phase {
            Phase::Normal => &mut self.outbox.normal,
            Phase::Transitional => &mut self.outbox.transitional,
        };
        packer.stage(Group::Service, head, body, guarantee);
        self.outbox.touched = true;
    }

    /// Stages a message of the group "sync".
    pub(super) fn stage_sync(&mut self, message: Bytes) {
        self.outbox.transitional.stage(Group::Sync, message, Bytes::new(), Guarantee::Agreed);
        self.outbox.touched = true;
    }

    pub(super) fn service_multicast(&mut self, service: u16, message: Bytes) {
        let attached = self.externals.attached().contains(&service);
        let has_room = self.outbox.backlog_bytes(&self.ring) + message.len() <= BACKLOG_MAX + SERVICE_RESERVE;
        if attached && has_room && external::is_sendable(service, &message) {
            self.stage(Phase::Normal, message, Bytes::new(), Guarantee::Agreed);
        } else {
            tracing::warn!(service, attached, has_room, "message of a local service dropped");
            self.stats.service_dropped += 1;
        }
    }

    pub(super) fn group_multicast(&mut self, client: ClientId, payload: Bytes) -> Result<(), RejectReason> {
        let ((pid, group), guarantee) = self.clients.sender(client)?;
        if payload.len() > GROUP_PAYLOAD_MAX {
            return Err(RejectReason::TooLarge);
        }
        if self.outbox.backlog_bytes(&self.ring) + payload.len() > BACKLOG_MAX {
            return Err(RejectReason::QueueFull);
        }
        if payload.len() <= MCAST_PAYLOAD_MAX {
            let header = CpgMessage::mcast_header(group, *pid, self.me, payload.len());
            self.stage(Phase::Normal, header, payload, guarantee);
            return Ok(());
        }
        let (pid, group, total) = (*pid, group.clone(), payload.len());
        for start in (0..total).step_by(MCAST_PAYLOAD_MAX) {
            let part = payload.slice(start..total.min(start + MCAST_PAYLOAD_MAX));
            let place = match (start, start + part.len()) {
                (0, _) => Part::First,
                (_, end) if end == total => Part::Last,
                _ => Part::Continued,
            };
            let header = CpgMessage::partial_header(&group, pid, self.me, (place, part.len(), total));
            self.stage(Phase::Normal, header, part, guarantee);
        }
        Ok(())
    }

    /// Packs staged messages into the ring's queues: the token is here, or about to be handed over.
    pub(super) fn flush(&mut self, now: Instant) {
        while self.ring.queue_room(Phase::Transitional) > 0
            && let Some(packet) = self.outbox.transitional.next_packet(Fill::Any)
        {
            self.ring.handle_input(now, multicast(packet, Phase::Transitional));
        }
        while !self.waiting
            && self.ring.queue_room(Phase::Normal) > 0
            && let Some(packet) = self.next_normal_packet()
        {
            self.ring.handle_input(now, multicast(packet, Phase::Normal));
        }
        self.drain_ring(now);
    }

    fn next_normal_packet(&mut self) -> Option<(Bytes, Guarantee)> {
        let queued = self.outbox.ring_backlog(&self.ring, Phase::Normal);
        if queued >= RING_BACKLOG_MAX {
            return None;
        }
        let fill = if queued < self.ring.visit_max() as usize { Fill::Any } else { Fill::Full };
        self.outbox.normal.next_packet(fill)
    }

    /// Notifies the ring of staged messages, and repeats while that stages new ones. A token held here is forwarded
    /// on the next timer, so everything staged until then is packed together.
    pub(super) fn announce_staged(&mut self, now: Instant) {
        while std::mem::take(&mut self.outbox.touched) {
            self.ring_input(now, srp::Input::NewMessage);
        }
    }

    pub(super) fn update_flow(&mut self) {
        let backlog = self.outbox.backlog_bytes(&self.ring);
        let open = if self.outbox.flow_open { backlog < FLOW_CLOSE } else { backlog < FLOW_OPEN };
        if open != self.outbox.flow_open {
            self.outbox.flow_open = open;
            self.outputs.push_back(Output::Flow { open });
        }
    }
}

fn multicast((payload, guarantee): (Bytes, Guarantee), phase: Phase) -> srp::Input {
    srp::Input::Multicast { payload, phase, guarantee }
}
