//! Wire format of the name probe. A query carries a salted hash, so it does not reveal the cluster name.
//!
//! | offset | query, 128 bytes | reply |
//! |---:|---|---|
//! | 0 | `QNAM` | `QNAM` |
//! | 4 | format version 1 | 1 |
//! | 5 | type 1 | type 2 |
//! | 6 | 16-byte nonce | the query's nonce |
//! | 22 | SHA-256 of nonce and cluster name | name of the responding node |
//! | 54 | zero padding, so that a reply cannot amplify traffic | |

use quorate_types::NodeName;
use sha2::{Digest as _, Sha256};

const MAGIC: &[u8; 4] = b"QNAM";
const LAYOUT: u8 = 1;
const QUERY: u8 = 1;
const REPLY: u8 = 2;
/// Length of the common header.
const HEAD: usize = 22;
const DIGEST_END: usize = HEAD + 32;
/// Size of a query in bytes.
pub(super) const SIZE: usize = 128;

/// A query for a cluster name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Query {
    nonce: [u8; 16],
    digest: [u8; 32],
}

impl Query {
    /// Creates a query with a random nonce.
    pub(super) fn new(cluster: &str) -> Self {
        let nonce: [u8; 16] = rand::random();
        Self { digest: digest(&nonce, cluster), nonce }
    }

    /// Whether the query is for this name.
    pub(super) fn is_about(&self, cluster: &str) -> bool {
        digest(&self.nonce, cluster) == self.digest
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut bytes = head(QUERY, &self.nonce);
        bytes.extend(self.digest);
        bytes.resize(SIZE, 0);
        bytes
    }

    /// Parses a query.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let (nonce, rest) = body(QUERY, bytes).filter(|_| bytes.len() == SIZE)?;
        Some(Self { nonce, digest: rest.get(..DIGEST_END - HEAD)?.try_into().ok()? })
    }

    /// Encodes the reply of `node`.
    pub(super) fn reply(&self, node: &NodeName) -> Vec<u8> {
        let mut bytes = head(REPLY, &self.nonce);
        bytes.extend(node.as_str().bytes());
        bytes
    }

    /// The responding node, if `bytes` is a reply to this query.
    pub(super) fn parse_reply(&self, bytes: &[u8]) -> Option<NodeName> {
        let (nonce, name) = body(REPLY, bytes)?;
        std::str::from_utf8(name).ok()?.parse().ok().filter(|_| nonce == self.nonce)
    }
}

fn digest(nonce: &[u8; 16], cluster: &str) -> [u8; 32] {
    Sha256::new().chain_update(nonce).chain_update(cluster).finalize().into()
}

fn head(kind: u8, nonce: &[u8; 16]) -> Vec<u8> {
    [&MAGIC[..], &[LAYOUT, kind], nonce].concat()
}

fn body(kind: u8, bytes: &[u8]) -> Option<([u8; 16], &[u8])> {
    let rest = bytes.strip_prefix(MAGIC)?.strip_prefix(&[LAYOUT, kind])?;
    let (nonce, rest) = rest.split_first_chunk()?;
    Some((*nonce, rest))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn node() -> NodeName {
        "hp1".parse().unwrap()
    }

    #[test]
    fn a_question_is_understood_by_who_has_the_name_and_does_not_tell_it() {
        let query = Query::new("lab");
        let bytes = query.encode();
        let heard = Query::decode(&bytes).unwrap();

        assert!(heard.is_about("lab") && !heard.is_about("lab2"));
        assert!(!bytes.windows(3).any(|part| part == b"lab"));
        assert_eq!(query.parse_reply(&heard.reply(&node())), Some(node()));
    }

    #[test]
    fn an_answer_belongs_to_one_question_and_is_shorter() {
        let query = Query::new("lab");
        let longest: NodeName = "n".repeat(63).parse().unwrap();
        assert!(query.reply(&longest).len() < SIZE);
        assert_eq!(Query::new("lab").parse_reply(&query.reply(&node())), None);
        assert_eq!(query.parse_reply(&query.encode()), None);
        assert_eq!(Query::decode(&query.encode()[..SIZE - 1]), None);
    }

    proptest! {
        #[test]
        fn no_bytes_make_the_readers_panic(
            tail in prop::collection::vec(any::<u8>(), 0..160),
            kind in 0_u8..4,
            whole in any::<bool>(),
        ) {
            let bytes = if whole { [&MAGIC[..], &[LAYOUT, kind], &tail].concat() } else { tail };
            let _ = Query::decode(&bytes);
            let _ = Query::new("lab").parse_reply(&bytes);
        }
    }
}
