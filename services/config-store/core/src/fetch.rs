//! Requests and responses of a snapshot transfer, between a learner and its source.
//!
//! They travel point to point, or inside `Fetch` and `Fetched` messages of the group. A learner has one request outstanding.
//! Every request starts with the learner's node id (4 bytes), the transfer id (8) and a kind (1); every response with the
//! transfer id and a kind.
//!
//! Responses of kinds 4 to 6 are [confirmations](crate::confirmation).

use bytes::{BufMut, Bytes, BytesMut};
use quorate_types::NodeId;

use crate::{
    checksum::Checksum,
    epoch::Epoch,
    log::ChainHash,
    message::{BUCKETS, PIECE_MAX, WANT_MAX, numbers, put_numbers},
    wire::{Put, Reader, WireError},
};

/// A learner's request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Request {
    pub(crate) learner: NodeId,
    pub(crate) transfer: u64,
    pub(crate) query: Query,
}

/// The kind of a request, with its arguments.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Query {
    /// Take a snapshot at this place in the group's order. Its first stream has the log, and an index of the
    /// buckets that differ from these sums.
    Open { epoch: Epoch, log_end: Option<LogEnd>, sums: Vec<u64> },
    /// Start a stream of these entries, and return its first piece.
    Entries { inodes: Vec<u64>, bytes_max: usize },
    /// The next piece of the stream.
    Next { bytes_max: usize },
    /// Drop the snapshot. It has no response.
    Close,
}

/// The last version in a learner's log, and the hash of its history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct LogEnd {
    pub(crate) version: u64,
    pub(crate) chain: ChainHash,
}

/// The source's response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Response {
    pub(crate) transfer: u64,
    /// `None` if the source has no such snapshot, or is not in the epoch.
    pub(crate) chunk: Option<Chunk>,
}

/// A piece of a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Chunk {
    /// Only in the response to [`Query::Open`].
    pub(crate) header: Option<Header>,
    pub(crate) last: bool,
    pub(crate) bytes: Bytes,
}

/// Describes a snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Header {
    /// Its position in the epoch.
    pub(crate) position: u64,
    pub(crate) checksum: Checksum,
    /// The learner's history is a prefix of the source's, so the stream has only the log records after it.
    pub(crate) continues_log: bool,
    /// Where the source takes point-to-point requests; empty if it has published no address.
    pub(crate) address: String,
}

impl Request {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u32_le(self.learner.get());
        out.put_u64_le(self.transfer);
        match &self.query {
            Query::Open { epoch, log_end, sums } => {
                out.put_u8(if log_end.is_some() { 5 } else { 1 });
                out.put_epoch(*epoch);
                put_numbers(&mut out, sums);
                if let Some(LogEnd { version, chain }) = log_end {
                    out.put_u64_le(*version);
                    out.put_slice(chain);
                }
            }
            Query::Entries { inodes, bytes_max: PIECE_MAX } => {
                out.put_u8(2);
                put_numbers(&mut out, inodes);
            }
            Query::Entries { inodes, bytes_max } => {
                out.put_u8(6);
                put_numbers(&mut out, inodes);
                out.put_count(*bytes_max);
            }
            Query::Next { bytes_max: PIECE_MAX } => out.put_u8(3),
            Query::Next { bytes_max } => {
                out.put_u8(7);
                out.put_count(*bytes_max);
            }
            Query::Close => out.put_u8(4),
        }
        out.freeze()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(bytes);
        let (learner, transfer) = (reader.node()?, reader.u64()?);
        let query = match reader.u8()? {
            1 => Query::Open { epoch: reader.epoch()?, sums: numbers(&mut reader, BUCKETS)?, log_end: None },
            2 => Query::Entries { inodes: numbers(&mut reader, WANT_MAX)?, bytes_max: PIECE_MAX },
            3 => Query::Next { bytes_max: PIECE_MAX },
            4 => Query::Close,
            5 => Query::Open {
                epoch: reader.epoch()?,
                sums: numbers(&mut reader, BUCKETS)?,
                log_end: Some(LogEnd { version: reader.u64()?, chain: reader.array()? }),
            },
            6 => Query::Entries {
                inodes: numbers(&mut reader, WANT_MAX)?,
                bytes_max: piece_size(&mut reader)?,
            },
            7 => Query::Next { bytes_max: piece_size(&mut reader)? },
            value => return Err(WireError::Unknown { what: "snapshot request", value: value.into() }),
        };
        reader.finish()?;
        Ok(Self { learner, transfer, query })
    }
}

/// Reads a requested piece size, and limits it to what a message can carry.
fn piece_size(reader: &mut Reader) -> Result<usize, WireError> {
    Ok((reader.u32()? as usize).clamp(1, PIECE_MAX))
}

impl Response {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u64_le(self.transfer);
        let Some(Chunk { header, last, bytes }) = &self.chunk else {
            out.put_u8(0);
            return out.freeze();
        };
        out.put_u8(header.as_ref().map_or(2, |header| if header.continues_log { 3 } else { 1 }));
        if let Some(header) = header {
            out.put_u64_le(header.position);
            out.put_slice(&header.checksum.to_bytes());
            out.put_short(header.address.as_bytes());
        }
        out.put_u8((*last).into());
        out.put_slice(bytes);
        out.freeze()
    }

    pub(crate) fn decode(bytes: Bytes) -> Result<Self, WireError> {
        let mut reader = Reader::new(bytes);
        let transfer = reader.u64()?;
        let header = match reader.u8()? {
            0 => return reader.finish().map(|()| Self { transfer, chunk: None }),
            kind @ (1 | 3) => Some(Header {
                position: reader.u64()?,
                checksum: Checksum::from_bytes(reader.array()?),
                continues_log: kind == 3,
                address: reader.text("address")?,
            }),
            2 => None,
            value => return Err(WireError::Unknown { what: "snapshot response", value: value.into() }),
        };
        let last = reader.flag("last")?;
        Ok(Self { transfer, chunk: Some(Chunk { header, last, bytes: reader.rest() }) })
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, option, prelude::*};

    use super::*;
    use crate::confirmation::Confirmation;
    use crate::quorum::tests::node;

    fn queries() -> impl Strategy<Value = Query> {
        let epoch = any::<(u64, u32, u32)>().prop_map(|(seq, rep, round)| Epoch { seq, rep, round });
        let log_end = any::<(u64, ChainHash)>().prop_map(|(version, chain)| LogEnd { version, chain });
        prop_oneof![
            (epoch, option::of(log_end), vec(any::<u64>(), 0..9))
                .prop_map(|(epoch, log_end, sums)| Query::Open { epoch, log_end, sums }),
            (vec(any::<u64>(), 0..9), 1..=PIECE_MAX)
                .prop_map(|(inodes, bytes_max)| Query::Entries { inodes, bytes_max }),
            (1..=PIECE_MAX).prop_map(|bytes_max| Query::Next { bytes_max }),
            Just(Query::Close),
        ]
    }

    fn chunks() -> impl Strategy<Value = Chunk> {
        let header =
            any::<(u64, [u8; 32], bool, String)>().prop_map(|(position, sum, continues_log, address)| {
                Header { continues_log, position, checksum: Checksum::from_bytes(sum), address }
            });
        (option::of(header), any::<bool>(), vec(any::<u8>(), 0..40)).prop_map(|(header, last, bytes)| Chunk {
            header,
            last,
            bytes: bytes.into(),
        })
    }

    #[test]
    fn the_messages_of_level_2_have_the_bytes_of_release_0_2_0() {
        let number = |value: u64| value.to_le_bytes().to_vec();
        let list = [vec![1, 0, 0, 0], number(9)].concat();
        let epoch = Epoch { seq: 5, rep: 6, round: 7 };
        for (query, bytes) in [
            (
                Query::Open { epoch, log_end: None, sums: vec![9] },
                [&[1][..], &number(5), &[6, 0, 0, 0, 7, 0, 0, 0], &list].concat(),
            ),
            (Query::Entries { inodes: vec![9], bytes_max: PIECE_MAX }, [&[2][..], &list].concat()),
            (Query::Next { bytes_max: PIECE_MAX }, vec![3]),
            (Query::Close, vec![4]),
        ] {
            let (request, bytes) = (
                Request { learner: node(3), transfer: 8, query },
                [vec![3, 0, 0, 0], number(8), bytes].concat(),
            );
            assert_eq!(
                (request.encode(), Request::decode(bytes.clone().into())),
                (bytes.into(), Ok(request))
            );
        }
        let header = Header {
            position: 4,
            checksum: Checksum::from_bytes([2; 32]),
            continues_log: false,
            address: "a".into(),
        };
        let response = Response {
            transfer: 8,
            chunk: Some(Chunk { header: Some(header), last: false, bytes: Bytes::new() }),
        };
        let bytes = [number(8), vec![1], number(4), vec![2; 32], vec![1, 0, b'a', 0]].concat();
        assert_eq!((response.encode(), Response::decode(bytes.clone().into())), (bytes.into(), Ok(response)));
    }

    proptest! {
        #[test]
        fn requests_and_responses_round_trip(transfer: u64, query in queries(), chunk in option::of(chunks())) {
            let request = Request { learner: node(3), transfer, query };
            prop_assert_eq!(Request::decode(request.encode()), Ok(request));
            let response = Response { transfer, chunk };
            prop_assert_eq!(Confirmation::decode(response.encode()), None);
            prop_assert_eq!(Response::decode(response.encode()), Ok(response));
        }

        #[test]
        fn a_truncated_request_is_rejected(query in queries(), cut in any::<prop::sample::Index>()) {
            let bytes = Request { learner: node(3), transfer: 1, query }.encode();
            prop_assert!(Request::decode(bytes.slice(..cut.index(bytes.len()))).is_err());
        }

        #[test]
        fn decoding_never_panics(kind in 0u8..9, bytes in vec(any::<u8>(), 0..80)) {
            let _ = Request::decode([&[1; 12][..], &[kind], &bytes].concat().into());
            let _ = Response::decode([&[1; 8][..], &[kind], &bytes].concat().into());
        }
    }
}
