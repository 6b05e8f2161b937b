//! Serves the retransmission requests of a token.
//!
//! A broadcast is one copy per member. If these overflow a link's buffer, they do so every time, and the same members miss them.
//! Such a packet is no longer broadcast. Instead, each visit sends the oldest missing packet, first, to one member that lacks it.
//!
//! Differs: corosync repeats the broadcast.

use quorate_types::NodeId;

use super::{Destination, Output, Ring, message::OrfToken};

/// Broadcast retransmissions of a large packet by one member.
const BROADCASTS_MAX: u32 = 2;
/// A broadcast of more bytes, counting all copies, is large.
const BURST_MAX: usize = 12 * 1024;
/// One in this many such visits broadcasts anyway, so that a member that receives nothing does not hold up the others.
const BROADCAST_INTERVAL: u32 = 64;
/// Requests for this many of the oldest such packets stay in the token. All of them would fill its list.
const REQUESTS_KEPT: u32 = 8;

/// The retransmissions of one visit.
#[derive(Debug, Default)]
pub(super) struct Retransmitted {
    pub(super) packets: u32,
    /// A broadcast has overflowed a link, so a burst of new packets would too.
    pub(super) is_congested: bool,
}

impl Ring {
    /// Retransmits up to `allowed` packets.
    pub(super) fn serve_requests(&mut self, token: &mut OrfToken, allowed: u32) -> Retransmitted {
        if token.rtr.is_empty() {
            return Retransmitted::default();
        }
        let (copies, oldest) = (self.ring_members().len().saturating_sub(1), token.aru.wrapping_add(1));
        let ring_id = self.ring_id;
        let overflows = |ring: &Self, seq: u32| {
            // Only knet has such packets. The other transports send one datagram, which may be a multicast.
            ring.params.net_mtu as usize > BURST_MAX
                && ring.order.retransmissions(seq) >= BROADCASTS_MAX
                && ring.order.get(seq).is_some_and(|stored| stored.raw.len() * copies > BURST_MAX)
        };
        let needs_repair = token.rtr.iter().any(|item| item.ring_id == ring_id && overflows(self, item.seq));
        let mut count = u32::from(needs_repair && allowed > 0 && self.send_to_laggard(token, oldest));
        self.rotation.repair_visits = self.rotation.repair_visits.wrapping_add(needs_repair.into());
        let broadcasts_all = self.rotation.repair_visits.is_multiple_of(BROADCAST_INTERVAL);
        token.rtr.retain(|item| {
            if item.ring_id != ring_id {
                return true;
            }
            if !broadcasts_all && overflows(self, item.seq) {
                // A member with a better link may serve it.
                return item.seq.wrapping_sub(oldest) < REQUESTS_KEPT;
            }
            let Some(stored) = self.order.get(item.seq).filter(|_| count < allowed) else { return true };
            self.outputs.push_back(Output::Send { to: Destination::All, packet: stored.raw.clone() });
            self.order.count_retransmission(item.seq);
            count += 1;
            false
        });
        self.stats.mcast_retx += u64::from(count);
        Retransmitted { packets: count, is_congested: needs_repair }
    }

    /// Sends a packet to the member that has lowered the token's aru. Returns whether there is one, and the packet is here.
    fn send_to_laggard(&mut self, token: &OrfToken, seq: u32) -> bool {
        let laggard = NodeId::new(token.aru_addr).ok().filter(|node| *node != self.me);
        let (Some(node), Some(stored)) = (laggard, self.order.get(seq)) else { return false };
        self.outputs.push_back(Output::Send { to: Destination::Node(node), packet: stored.raw.clone() });
        true
    }
}
