//! A member's delivery obligations after an interrupted recovery that others may have completed.
//!
//! In their transitional configuration, those others have delivered all transitional members' messages after a gap, and
//! rely on the remaining members to do the same (P7.1). Remaining members that stay together must deliver the same messages
//! (P4), but their obligations may differ. So in a recovery in which any member has a gap, each member states its
//! obligations, and the members of a transitional configuration meet the union of theirs.
//!
//! A statement is sent as the recovery copy of a message of the *new* ring. That is no member's old ring, so corosync
//! ignores it. Its payload is [`MAGIC`] and node ids, u32 little endian. A transitional member that sends no statement will
//! not meet the obligations, so then no member does.
//!
//! Source: the obligation set of Moser et al., *Extended virtual synchrony*, ICDCS 1994. Differs: corosync has none.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_types::{NodeId, RingId};

use super::message::Mcast;

const MAGIC: &[u8] = b"QOBL";

/// The packet in which `me` reports to the `new` ring the senders whose messages it must deliver.
pub(super) fn statement(me: NodeId, new: RingId, owed: impl Iterator<Item = NodeId>) -> Bytes {
    let ids = owed.flat_map(|node| node.get().to_le_bytes());
    let mcast = Mcast {
        nodeid: me,
        target_nodeid: 0,
        encapsulated: false,
        system_from: me,
        seq: 0,
        this_seqno: 0,
        ring_id: new,
        node_id: 0,
        guarantee: 0,
        payload: MAGIC.iter().copied().chain(ids).collect(),
    };
    mcast.encode()
}

/// The statements of one recovery.
#[derive(Debug, Default)]
pub(super) struct Statements(BTreeMap<NodeId, Vec<NodeId>>);

impl Statements {
    /// Records the payload of a statement; returns false if it is invalid.
    pub(super) fn add(&mut self, from: NodeId, payload: &[u8]) -> bool {
        let Some((ids, [])) = payload.strip_prefix(MAGIC).map(<[u8]>::as_chunks) else { return false };
        let owed: Result<_, _> = ids.iter().map(|id| NodeId::new(u32::from_le_bytes(*id))).collect();
        owed.map(|owed| self.0.insert(from, owed)).is_ok()
    }

    /// The senders whose messages after a gap a transitional configuration delivers: its members, and all their
    /// obligations.
    pub(super) fn senders(&self, transitional: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let stated: Option<Vec<_>> = transitional.iter().map(|node| self.0.get(node)).collect();
        stated.into_iter().flatten().flatten().chain(transitional).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{
        super::message::{Packet, decode},
        *,
    };

    fn set(ids: &[u32]) -> BTreeSet<NodeId> {
        ids.iter().map(|id| NodeId::new(*id).unwrap()).collect()
    }

    fn stated(all: &[(u32, &[u32])]) -> Statements {
        let mut statements = Statements::default();
        for (from, owed) in all {
            let from = NodeId::new(*from).unwrap();
            let packet = statement(from, RingId::new(from, 8), set(owed).into_iter());
            let Ok(Packet::Mcast(mcast)) = decode(&packet) else { panic!("a message") };
            assert!(statements.add(mcast.nodeid, &mcast.payload));
        }
        statements
    }

    #[test]
    fn obligations_are_shared_only_among_transitional_members() {
        let statements = stated(&[(1, &[4]), (2, &[]), (3, &[4, 5]), (7, &[8])]);

        assert_eq!(statements.senders(&set(&[1, 2, 3])), set(&[1, 2, 3, 4, 5]));
    }

    #[test]
    fn a_transitional_member_without_a_statement_makes_all_deliver_like_corosync() {
        assert_eq!(stated(&[(1, &[4]), (2, &[4])]).senders(&set(&[1, 2, 3])), set(&[1, 2, 3]));
    }

    #[test]
    fn an_invalid_statement_is_not_recorded() {
        let mut statements = Statements::default();

        for payload in [&b""[..], b"QOB", b"XOBL\x01\0\0\0", b"QOBL\x01\0\0", b"QOBL\0\0\0\0"] {
            assert!(!statements.add(NodeId::new(1).unwrap(), payload), "{payload:?}");
        }

        assert!(statements.0.is_empty());
    }

    proptest::proptest! {
        #[test]
        fn arbitrary_bytes_are_rejected_or_recorded_in_full(ids: Vec<u8>) {
            let (from, payload) = (NodeId::new(1).unwrap(), [MAGIC, &ids].concat());
            let mut statements = Statements::default();

            if statements.add(from, &payload) {
                let again = statement(from, RingId::new(from, 8), statements.0[&from].iter().copied());
                assert!(again.ends_with(&payload));
            }
        }
    }
}
