//! AES-256-GCM for data packets between Quorate nodes: key derivation and the datagram format.
//!
//! | offset | size | field |
//! |---:|---:|---|
//! | 0 | 4 | magic, "QGC1" |
//! | 4 | 2 | node id of the sender |
//! | 6 | 4 | key id |
//! | 10 | 8 | salt |
//! | 18 | 8 | counter |
//! | 26 | | encrypted knet data packet, then 16 bytes of tag |
//!
//! Integers are little endian. The header is the associated data, and its bytes 10 to 21 are the nonce.
//!
//! Sources: `services/membership/core/src/knet/README.md`; RFC 5869; NIST SP 800-38D.

use std::fmt;

use bytes::BufMut;
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey},
    hmac::{self, HMAC_SHA256},
};
use zeroize::Zeroizing;

const MAGIC: [u8; 4] = *b"QGC1";
const HEADER: usize = 26;
const TAG: usize = 16;
/// Bytes that sealing adds to a packet.
pub(super) const OVERHEAD: usize = HEADER + TAG;
/// The counter's bits above these select the traffic key. One key thus seals at most 2^38 bytes, within the limit of RFC 8446, 5.5.
const GENERATION_SHIFT: u32 = 22;

/// Identifies one start of a sender. Random, and not secret.
pub(super) type SessionId = [u8; 16];

/// The first four bytes of a session id.
pub(super) fn short_id(&[a, b, c, d, ..]: &SessionId) -> u32 {
    u32::from_le_bytes([a, b, c, d])
}

/// HKDF-SHA-256's pseudorandom key of a key file. Wiped on drop.
#[derive(Clone)]
pub(super) struct MasterKey {
    secret: Zeroizing<Vec<u8>>,
    id: u32,
}

impl MasterKey {
    pub(super) fn new(key_file: &[u8]) -> Self {
        let secret = hmac::sign(&hmac::Key::new(HMAC_SHA256, b"quorate knet aead 1"), key_file);
        let mut master = Self { secret: secret.as_ref().to_vec().into(), id: 0 };
        let id = master.expand(&[b"id"]);
        master.id = u32::from_le_bytes(*id.as_ref().first_chunk().expect("a digest has 32 bytes"));
        master
    }

    /// The first block of HKDF-Expand.
    fn expand(&self, info: &[&[u8]]) -> hmac::Tag {
        let mut context = hmac::Context::with_key(&hmac::Key::new(HMAC_SHA256, &self.secret));
        info.iter().for_each(|part| context.update(part));
        context.update(&[1]);
        context.sign()
    }
}

/// The cleartext header of a datagram.
#[derive(Debug, Clone, Copy)]
pub(super) struct Header {
    pub(super) node: u16,
    pub(super) key_id: u32,
    salt: [u8; 8],
    pub(super) counter: u64,
}

impl Header {
    /// Returns `None` if the datagram has another format. The fields are not authenticated yet.
    pub(super) fn parse(datagram: &[u8]) -> Option<Self> {
        let (&node, rest) = datagram.strip_prefix(&MAGIC)?.split_first_chunk()?;
        let (&key_id, rest) = rest.split_first_chunk()?;
        let (&salt, rest) = rest.split_first_chunk()?;
        let counter = u64::from_le_bytes(*rest.first_chunk()?);
        Some(Self { node: u16::from_le_bytes(node), key_id: u32::from_le_bytes(key_id), salt, counter })
    }

    fn nonce(&self) -> Nonce {
        let mut nonce = [0; 12];
        nonce[..8].copy_from_slice(&self.salt);
        nonce[8..].copy_from_slice(&self.counter.to_le_bytes()[..4]);
        Nonce::assume_unique_for_key(nonce)
    }
}

/// The key of one generation. Wiped on drop.
struct TrafficKey {
    master_id: u32,
    generation: u64,
    key: Box<LessSafeKey>,
}

fn gcm_key(bytes: &[u8]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, bytes).expect("the key has 32 bytes"))
}

impl Drop for TrafficKey {
    fn drop(&mut self) {
        *self.key = gcm_key(&[0; 32]);
        zeroize::optimization_barrier(&*self.key);
    }
}

/// The traffic keys of one sender's session. The last one used is cached; deriving another costs about as much as one HMAC of knet.
pub(super) struct SessionKeys {
    node: u16,
    id: SessionId,
    cached: Option<TrafficKey>,
}

impl fmt::Debug for SessionKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SessionKeys").field("id", &self.id).finish_non_exhaustive()
    }
}

impl SessionKeys {
    pub(super) fn new(node: u16, id: SessionId) -> Self {
        Self { node, id, cached: None }
    }

    pub(super) fn id(&self) -> &SessionId {
        &self.id
    }

    /// Names a key file and this session, so that a receiver needs no trial decryption.
    pub(super) fn key_id(&self, master: &MasterKey) -> u32 {
        master.id ^ short_id(&self.id)
    }

    fn key(&mut self, master: &MasterKey, counter: u64) -> &LessSafeKey {
        let generation = counter >> GENERATION_SHIFT;
        self.cached.take_if(|key| (key.master_id, key.generation) != (master.id, generation));
        let derive = || {
            let key = master.expand(&[b"key", &self.node.to_le_bytes(), &self.id, &generation.to_le_bytes()]);
            TrafficKey { master_id: master.id, generation, key: Box::new(gcm_key(key.as_ref())) }
        };
        &self.cached.get_or_insert_with(derive).key
    }

    /// Appends the datagram of a packet, which is given in parts. A session must use each `counter` only once.
    pub(super) fn seal(
        &mut self,
        master: &MasterKey,
        salt: [u8; 8],
        counter: u64,
        parts: &[&[u8]],
        out: &mut Vec<u8>,
    ) {
        let header = Header { node: self.node, key_id: self.key_id(master), salt, counter };
        let start = out.len();
        out.put_slice(&MAGIC);
        out.put_u16_le(header.node);
        out.put_u32_le(header.key_id);
        out.put_slice(&salt);
        out.put_u64_le(counter);
        parts.iter().for_each(|part| out.put_slice(part));
        let (head, packet) = out[start..].split_at_mut(HEADER);
        let tag =
            self.key(master, counter).seal_in_place_separate_tag(header.nonce(), Aad::from(&*head), packet);
        out.put_slice(tag.expect("a datagram is far below GCM's length limit").as_ref());
    }

    /// Decrypts the datagram with this `header` in place. Returns its packet, or `None` if authentication fails.
    pub(super) fn open<'a>(
        &mut self,
        master: &MasterKey,
        header: &Header,
        datagram: &'a mut [u8],
    ) -> Option<&'a [u8]> {
        let (head, sealed) = datagram.split_at_mut_checked(HEADER)?;
        let key = self.key(master, header.counter);
        key.open_in_place(header.nonce(), Aad::from(&*head), sealed).ok().map(|packet| &*packet)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected values come from OpenSSL's HKDF and AES-GCM.
    #[test]
    fn datagrams_of_two_generations_match_the_test_vectors_and_open_in_any_order() {
        let master = MasterKey::new(&[1; 128]);
        let [mut sender, mut receiver] = [(); 2].map(|()| SessionKeys::new(2, [3; 16]));
        for (counter, expected) in [
            (
                1 << 22,
                "5147433102007446f2530404040404040404000040000000000042295be9b2d846140ffcc0c8044db6ba181fcbc9",
            ),
            (
                (1 << 22) - 1,
                "5147433102007446f2530404040404040404ffff3f000000000043c8f1b4a24cfbe9355b5dabbe54bb939c6e0293",
            ),
        ] {
            let mut datagram = Vec::new();
            sender.seal(&master, [4; 8], counter, &[b"ri", b"ng"], &mut datagram);
            let hex: Vec<String> = datagram.iter().map(|byte| format!("{byte:02x}")).collect();
            assert_eq!(hex.concat(), expected);

            let header = Header::parse(&datagram).unwrap();
            assert_eq!(SessionKeys::new(1, [3; 16]).open(&master, &header, &mut datagram.clone()), None);
            assert_eq!(receiver.open(&master, &header, &mut datagram), Some(&b"ring"[..]));
        }
    }
}
