//! Wire format of probes, and the marker of a node that supports them.
//!
//! | offset | size | field |
//! |---:|---:|---|
//! | 0 | 13 | the common header, with type 65; `encapsulated` is 0 in a ping, 1 in an urgent ping and 2 in a pong |
//! | 13 | 4 | the number of the ping |
//! | 17 | 8·n | in a ping, for each node that the sender probes: id u32, missed u16, count u8, quarantined u8 |
//! | 17 | 8 | in a pong, its [`Timing`] as two u32 of microseconds; 0.2.0 omits and ignores it |

use std::{collections::BTreeMap, time::Duration};

use bytes::{BufMut as _, Bytes};
use quorate_types::NodeId;

use super::{
    NODES_MAX,
    record::{Record, WINDOW},
};
use crate::{
    service::{read_u32, u16_at},
    srp::message::{MAGIC, TYPE_OFFSET, VERSION},
};

const TYPE_PROBE: u8 = 65;
const KIND_AT: usize = 4;
const PING: u8 = 0;
const URGENT_PING: u8 = 1;
const PONG: u8 = 2;
const ENTRIES_AT: usize = 17;
const ENTRY: usize = 8;
/// In `encapsulated` of a join or a merge detect, where corosync and 0.1.0 write 0 and read nothing.
const MARK: u8 = b'Q';

/// One node's report about another.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Observation {
    pub(super) record: Record,
    pub(super) quarantined: bool,
}

pub(super) type Report = BTreeMap<NodeId, Observation>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Probe {
    pub(super) from: NodeId,
    pub(super) number: u32,
    pub(super) body: Body,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Body {
    /// An urgent ping makes its receiver probe, too.
    Ping {
        urgent: bool,
        report: Report,
    },
    Pong(Timing),
}

/// The measurements that a node reports in its pongs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Timing {
    /// For how long the ping may have waited because the process was not scheduled.
    pub(super) pause: Duration,
    /// The round trip to the next node in ring order; zero on a LAN.
    pub(super) to_successor: Duration,
}

impl Probe {
    pub(super) fn encode(&self) -> Bytes {
        let (kind, report) = match &self.body {
            Body::Ping { urgent, report } => (if *urgent { URGENT_PING } else { PING }, Some(report)),
            Body::Pong(_) => (PONG, None),
        };
        let mut out = vec![MAGIC[0], MAGIC[1], VERSION, TYPE_PROBE, kind];
        out.put_u32_le(self.from.get());
        out.put_u32_le(0);
        out.put_u32_le(self.number);
        for (node, Observation { record, quarantined }) in report.into_iter().flatten() {
            out.put_u32_le(node.get());
            out.put_u16_le(record.missed);
            out.put_u8(u8::try_from(record.count).expect("a record has at most 16 probes"));
            out.put_u8(u8::from(*quarantined));
        }
        if let Body::Pong(Timing { pause, to_successor }) = self.body {
            for time in [pause, to_successor] {
                out.put_u32_le(u32::try_from(time.as_micros()).unwrap_or(u32::MAX));
            }
        }
        out.into()
    }

    pub(super) fn decode(datagram: &[u8]) -> Option<Self> {
        let entries = datagram.get(ENTRIES_AT..)?;
        if !is_probe(datagram) || entries.len() % ENTRY != 0 || entries.len() > NODES_MAX * ENTRY {
            return None;
        }
        let node = |bytes: &[u8], at| NodeId::new(read_u32(bytes, at).ok()?).ok();
        let entry = |bytes: &[u8]| {
            let record = Record { missed: u16_at(bytes, 4)?, count: u32::from(bytes[6]).min(WINDOW) };
            Some((node(bytes, 0)?, Observation { record, quarantined: bytes[7] != 0 }))
        };
        let time = |at| Duration::from_micros(read_u32(entries, at).unwrap_or(0).into());
        let body = match datagram[KIND_AT] {
            PONG => Body::Pong(Timing { pause: time(0), to_successor: time(4) }),
            kind @ (PING | URGENT_PING) => {
                let report = entries.chunks(ENTRY).map(entry).collect::<Option<_>>()?;
                Body::Ping { urgent: kind == URGENT_PING, report }
            }
            _ => return None,
        };
        Some(Self { from: node(datagram, 5)?, number: read_u32(datagram, 13).ok()?, body })
    }
}

pub(super) fn is_probe(datagram: &[u8]) -> bool {
    datagram.get(TYPE_OFFSET) == Some(&TYPE_PROBE) && datagram.starts_with(&[MAGIC[0], MAGIC[1], VERSION])
}

/// Marks a join or a merge detect: its sender takes part in probing.
pub(super) fn mark(packet: &[u8]) -> Bytes {
    let mut packet = packet.to_vec();
    packet[KIND_AT] = MARK;
    packet.into()
}

pub(super) fn is_marked(packet: &[u8]) -> bool {
    packet.get(KIND_AT) == Some(&MARK)
}

#[cfg(test)]
mod tests {
    use proptest::{
        collection::{btree_map, vec},
        prelude::*,
    };

    use super::*;

    fn node() -> impl Strategy<Value = NodeId> {
        (1..u32::MAX).prop_map(|id| NodeId::new(id).unwrap())
    }

    fn observation() -> impl Strategy<Value = Observation> {
        (any::<u16>(), 0..=WINDOW, any::<bool>()).prop_map(|(missed, count, quarantined)| Observation {
            record: Record { missed, count },
            quarantined,
        })
    }

    #[test]
    fn a_pong_without_timing_is_accepted() {
        let pong = Probe { from: NodeId::new(2).unwrap(), number: 7, body: Body::Pong(Timing::default()) };
        let bytes = pong.encode();
        assert_eq!(bytes.len(), ENTRIES_AT + ENTRY, "0.2.0 accepts only whole entries");
        assert_eq!(Probe::decode(&bytes[..ENTRIES_AT]), Some(pong));
    }

    proptest! {
        #[test]
        fn a_probe_is_decoded_as_it_was_encoded(
            from in node(),
            (number, urgent) in any::<(u32, bool)>(),
            report in btree_map(node(), observation(), 0..=NODES_MAX),
            times in any::<[u32; 2]>(),
        ) {
            let [pause, to_successor] = times.map(|micros| Duration::from_micros(micros.into()));
            for body in [Body::Ping { urgent, report }, Body::Pong(Timing { pause, to_successor })] {
                let probe = Probe { from, number, body };
                prop_assert_eq!(Probe::decode(&probe.encode()), Some(probe));
            }
        }

        #[test]
        fn any_bytes_are_a_bounded_probe_or_none(kind in 0..4_u8, rest in vec(any::<u8>(), 0..400)) {
            let datagram = [&[MAGIC[0], MAGIC[1], VERSION, TYPE_PROBE, kind], &rest[..]].concat();
            if let Some(Probe { body: Body::Ping { report, .. }, .. }) = Probe::decode(&datagram) {
                prop_assert!(report.len() <= NODES_MAX && report.values().all(|seen| seen.record.count <= WINDOW));
            }
        }
    }
}
