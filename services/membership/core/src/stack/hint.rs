//! Hints: short messages sent to the other members of a group immediately, without the token and unordered.
//!
//! An ordered send needs the token, which wakes every node on its way. A fact that holds whenever it arrives, such as
//! "this is on my disk", needs no ordering. A hint may be lost, duplicated or reordered; its sender repeats it in order later.
//!
//! Hints need a small ring whose members have all negotiated them. Otherwise, a hint is sent as an ordinary message.
//!
//! | offset | size | field |
//! |---:|---:|---|
//! | 0 | 13 | the common header of all packets, with type 64 |
//! | 13 | 12 | ring id |
//! | 25 | 4 | process id of the sender |
//! | 29 | 1 | length of the group's name |
//! | 30 | | the name, then the payload |

use bytes::{BufMut as _, Bytes, BytesMut};
use quorate_types::{NodeId, RingId};

use super::{ClientId, GroupEvent, Output, RejectReason, Stack};
use crate::{
    cpg::{GroupName, Member},
    service::{read_ring, read_u32},
    srp::{
        Destination, FEW_NODES,
        message::{MAGIC, VERSION},
    },
};

/// Maximum payload of a hint in bytes: it fits into one datagram on any link. A longer one is sent as an ordinary message.
pub const HINT_MAX: usize = 256;
/// Packet type: far from corosync's, which end at 5.
pub(super) const TYPE_HINT: u8 = 64;

const HEAD: [u8; 5] = [MAGIC[0], MAGIC[1], VERSION, TYPE_HINT, 0];
const NAME_AT: usize = 30;

/// A hint's wire fields.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Hint {
    from: Member,
    ring: RingId,
    group: GroupName,
    payload: Bytes,
}

impl Hint {
    fn encode(&self) -> Bytes {
        let name = self.group.as_bytes();
        let mut out = BytesMut::with_capacity(NAME_AT + name.len() + self.payload.len());
        out.put_slice(&HEAD);
        out.put_u32_le(self.from.node.get());
        out.put_u32_le(0);
        out.put_u32_le(self.ring.rep);
        out.put_u64_le(self.ring.seq);
        out.put_u32_le(self.from.pid);
        out.put_u8(u8::try_from(name.len()).expect("a group's name has at most 128 bytes"));
        out.put_slice(name);
        out.put_slice(&self.payload);
        out.freeze()
    }

    fn decode(datagram: &Bytes) -> Option<Self> {
        let name_end = NAME_AT + usize::from(*datagram.get(NAME_AT - 1)?);
        let group = GroupName::new(datagram.get(NAME_AT..name_end)?).ok()?;
        if !datagram.starts_with(&HEAD) || datagram.len() - name_end > HINT_MAX {
            return None;
        }
        let node = NodeId::new(read_u32(datagram, 5).ok()?).ok()?;
        let from = Member { node, pid: read_u32(datagram, 25).ok()? };
        Some(Self { from, ring: read_ring(datagram, 13).ok()?, group, payload: datagram.slice(name_end..) })
    }
}

impl Stack {
    /// In a large ring all members would send to all simultaneously; there the token serializes them.
    fn has_hints(&self) -> bool {
        !self.waiting && self.features.agreed().has_hints() && self.members.len() <= FEW_NODES
    }

    pub(super) fn group_hint(&mut self, client: ClientId, payload: Bytes) -> Result<(), RejectReason> {
        if !self.has_hints() || payload.len() > HINT_MAX {
            return self.group_multicast(client, payload);
        }
        let ((pid, group), _) = self.clients.sender(client)?;
        let (from, ring) = (Member { node: self.me, pid: *pid }, self.ring.progress().ring);
        let packet = Hint { from, ring, group: group.clone(), payload }.encode();
        // No broadcast: a configured node outside the ring may be corosync.
        for &member in self.members.iter().filter(|member| **member != self.me) {
            self.outputs.push_back(Output::Send { to: Destination::Node(member), packet: packet.clone() });
        }
        Ok(())
    }

    /// Delivers a hint only if another member of the group sent it on the current ring.
    pub(super) fn handle_hint(&mut self, datagram: &Bytes) {
        let Some(Hint { from, ring, group, payload }) = Hint::decode(datagram) else {
            return self.stats.malformed += 1;
        };
        let is_current = self.has_hints() && ring == self.ring.progress().ring;
        if is_current && from.node != self.me && self.cpg.table().has(&group, from) {
            let event = GroupEvent::Hint { origin: from.node, pid: from.pid, payload };
            self.clients.notify_unordered(&group, &event, &mut self.outputs);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn a_hint_round_trips(
            node in 1..u32::MAX,
            pid in any::<u32>(),
            (rep, seq) in any::<(u32, u64)>(),
            name in vec(any::<u8>(), 1..=128),
            payload in vec(any::<u8>(), 0..=HINT_MAX),
        ) {
            let from = Member { node: NodeId::new(node).unwrap(), pid };
            let group = GroupName::new(name).unwrap();
            let hint = Hint { from, ring: RingId { rep, seq }, group, payload: payload.into() };
            prop_assert_eq!(Hint::decode(&hint.encode()), Some(hint));
        }

        #[test]
        fn arbitrary_bytes_decode_to_a_short_hint_or_none(rest in vec(any::<u8>(), 0..600)) {
            let hint = Hint::decode(&[&HEAD[..], &rest].concat().into());
            prop_assert!(hint.is_none_or(|hint| hint.payload.len() <= HINT_MAX));
        }
    }
}
