//! The reply to a learner's touch. It travels in `Fetched` messages of the group, like a [response](crate::fetch::Response).
//!
//! Each message starts with 8 zero bytes in place of a transfer ID, a kind (1) and the touch's request ID (16).

use bytes::{BufMut, Bytes, BytesMut};

use crate::{operation::RequestId, wire::Reader};

const COMMITTED: u8 = 4;
const REJECTED: u8 = 5;
const PART: u8 = 6;

/// One message of the reply to a touch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Confirmation {
    pub(crate) request: RequestId,
    pub(crate) body: Body,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Body {
    /// A part of the file's content, for a learner that lacks it.
    Part { index: u16, content: Bytes },
    /// The touch is committed, and the file had this SHA-256. `parts` is the number of parts sent before this message.
    Committed { digest: [u8; 32], parts: u16 },
    /// The touch was rejected, or its path is not a file.
    Rejected,
}

impl Confirmation {
    pub(crate) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u64_le(0);
        out.put_u8(match self.body {
            Body::Part { .. } => PART,
            Body::Committed { .. } => COMMITTED,
            Body::Rejected => REJECTED,
        });
        out.put_slice(&self.request.0);
        match &self.body {
            Body::Part { index, content } => {
                out.put_u16_le(*index);
                out.put_slice(content);
            }
            Body::Committed { digest, parts } => {
                out.put_slice(digest);
                out.put_u16_le(*parts);
            }
            Body::Rejected => {}
        }
        out.freeze()
    }

    /// `None` for other bytes, such as a response.
    pub(crate) fn decode(bytes: Bytes) -> Option<Self> {
        let mut reader = Reader::new(bytes);
        let (_, kind, request) = (reader.u64().ok()?, reader.u8().ok()?, RequestId(reader.array().ok()?));
        let body = match kind {
            PART => Body::Part { index: reader.u16().ok()?, content: reader.rest() },
            COMMITTED => Body::Committed { digest: reader.array().ok()?, parts: reader.u16().ok()? },
            REJECTED => Body::Rejected,
            _ => return None,
        };
        Some(Self { request, body })
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    fn bodies() -> impl Strategy<Value = Body> {
        prop_oneof![
            (any::<u16>(), vec(any::<u8>(), 0..40))
                .prop_map(|(index, content)| Body::Part { index, content: content.into() }),
            any::<([u8; 32], u16)>().prop_map(|(digest, parts)| Body::Committed { digest, parts }),
            Just(Body::Rejected),
        ]
    }

    proptest! {
        #[test]
        fn confirmations_round_trip(request: [u8; 16], body in bodies()) {
            let confirmation = Confirmation { request: RequestId(request), body };
            prop_assert_eq!(Confirmation::decode(confirmation.encode()), Some(confirmation));
        }

        #[test]
        fn only_a_complete_message_of_a_known_kind_decodes(kind in 0u8..9, rest in vec(any::<u8>(), 0..80)) {
            let length = match kind {
                COMMITTED => 50,
                REJECTED => 16,
                PART => 18,
                _ => usize::MAX,
            };
            let decoded = Confirmation::decode([&[0; 8][..], &[kind], &rest].concat().into());
            prop_assert_eq!(decoded.is_some(), rest.len() >= length);
        }
    }
}
