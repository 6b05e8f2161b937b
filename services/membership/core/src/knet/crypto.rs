//! knet's encryption format: a random salt, AES-CBC, and an HMAC over both.
//!
//! ```text
//! with a cipher:    | salt 16 | AES-CBC(packet, PKCS#7 padding) | HMAC |
//! hash alone:       | packet | HMAC |
//! ```
//!
//! The salt is the IV. The AES key is the beginning of the key file, the HMAC key is all of it. A
//! packet is authenticated, in constant time, before anything in it is decrypted or parsed.
//! The AES key schedule and the HMAC state are computed once, not per packet.
//!
//! The format has no replay protection or key derivation; `aead.rs` has both. Source: kronosnet `libknet/crypto_nss.c`.

mod lanes;

use std::fmt;

use aes::{
    Aes128, Aes192, Aes256,
    cipher::{BlockModeDecrypt, BlockModeEncrypt, InnerIvInit, KeyInit, block_padding::NoPadding},
};
use bytes::{BufMut, Bytes, BytesMut};
use hmac::{Hmac, Mac as _};
use lanes::{LANES, LANES_MIN};
use md5::Md5;
pub use quorate_types::corosync::{Cipher, Hash};
use ring::hmac::{HMAC_SHA256, HMAC_SHA512, Key as RingKey};
use sha1::Sha1;
use sha2::{Sha384, Sha512};
use zeroize::Zeroizing;

use super::aead::MasterKey;

/// Bytes of salt before the encrypted part.
pub const SALT: usize = 16;
/// Block size of AES in bytes.
pub const BLOCK: usize = 16;
/// Minimum key length in bytes.
pub const KEY_MIN: usize = 128;
/// Maximum key length in bytes.
pub const KEY_MAX: usize = 4096;

/// The bytes of a key file. Wiped from memory on drop, never printed.
#[derive(Clone, Default, PartialEq, Eq, derive_more::Debug)]
#[debug("Key({} bytes)", self.0.len())]
pub struct Key(Zeroizing<Vec<u8>>);

impl From<Vec<u8>> for Key {
    fn from(bytes: Vec<u8>) -> Self {
        Self(Zeroizing::new(bytes))
    }
}

/// How packets are protected.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CryptoConfig {
    /// The cipher. It requires a hash.
    pub cipher: Cipher,
    /// The hash.
    pub hash: Hash,
    /// The whole key file, [`KEY_MIN`] to [`KEY_MAX`] bytes; ignored when both are `None`.
    pub key: Key,
}

/// Invalid crypto settings. The active ones stay unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CryptoError {
    /// A cipher without a hash: nothing would be authenticated.
    #[error("crypto_cipher needs a crypto_hash")]
    CipherWithoutHash,
    /// The key is too short or too long.
    #[error("the key has {length} bytes, expected {KEY_MIN} to {KEY_MAX}")]
    KeyLength {
        /// Its length in bytes.
        length: usize,
    },
    /// There is nothing to switch to.
    #[error("no new crypto settings are loaded")]
    NothingLoaded,
}

/// Why a datagram was rejected. It is dropped and counted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// Too short to hold salt, a block and the HMAC.
    #[error("the datagram is too short to be authenticated")]
    TooShort,
    /// The HMAC does not match.
    #[error("the datagram failed authentication")]
    NotAuthentic,
    /// Authentic, but the encrypted part is not whole blocks, or its padding is wrong.
    #[error("the datagram cannot be decrypted")]
    BadCiphertext,
}

/// Bytes that protection adds, and the block that the packet is padded to; zero without.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Overhead {
    /// Salt and digest, in bytes.
    pub fixed: usize,
    /// Padding goes up to a multiple of this; 0 = no padding.
    pub block: usize,
}

/// One key, ready for use. Wiped from memory on drop.
#[derive(Clone)]
pub struct Protection {
    cipher: Option<Aes>,
    mac: Mac,
    /// Present if there is a cipher.
    master: Option<MasterKey>,
}

#[derive(Clone)]
enum Aes {
    Aes128(Box<Aes128>),
    Aes192(Box<Aes192>),
    Aes256(Box<Aes256>),
}

/// The state is as sensitive as the key. Boxed, so that a move leaves no copy behind.
#[derive(Clone)]
enum Mac {
    Md5(Box<Hmac<Md5>>),
    Sha1(Box<Hmac<Sha1>>),
    /// The usual one. Its assembly is about twice as fast as portable code on CPUs without SHA instructions.
    Sha256(Box<RingKey>),
    Sha384(Box<Hmac<Sha384>>),
    Sha512(Box<Hmac<Sha512>>),
}

impl fmt::Debug for Protection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Protection").field("overhead", &self.overhead()).finish_non_exhaustive()
    }
}

impl Protection {
    /// Validates the settings and prepares the key; `None` for cleartext.
    ///
    /// # Errors
    /// [`CryptoError`] for a cipher without a hash or a key of a wrong length.
    pub fn new(config: &CryptoConfig) -> Result<Option<Self>, CryptoError> {
        let Some(mac) = Mac::new(config)? else {
            return Ok(None);
        };
        let key = &config.key.0;
        let cipher = match config.cipher {
            Cipher::None => None,
            Cipher::Aes128 => {
                Some(Aes::Aes128(Box::new(Aes128::new(key[..16].try_into().expect("16 bytes")))))
            }
            Cipher::Aes192 => {
                Some(Aes::Aes192(Box::new(Aes192::new(key[..24].try_into().expect("24 bytes")))))
            }
            Cipher::Aes256 => {
                Some(Aes::Aes256(Box::new(Aes256::new(key[..32].try_into().expect("32 bytes")))))
            }
        };
        let master = cipher.is_some().then(|| MasterKey::new(key));
        Ok(Some(Self { cipher, mac, master }))
    }

    pub(super) fn master(&self) -> Option<&MasterKey> {
        self.master.as_ref()
    }

    pub(super) fn cipher_name(&self) -> Option<&'static str> {
        self.cipher.as_ref().map(|cipher| match cipher {
            Aes::Aes128(_) => "aes128-cbc",
            Aes::Aes192(_) => "aes192-cbc",
            Aes::Aes256(_) => "aes256-cbc",
        })
    }

    /// The bytes that sealing adds to a packet.
    #[must_use]
    pub fn overhead(&self) -> Overhead {
        let digest = self.mac.length();
        match self.cipher {
            Some(_) => Overhead { fixed: SALT + digest, block: BLOCK },
            None => Overhead { fixed: digest, block: 0 },
        }
    }

    /// Seals a packet that is given in pieces. The salt must be unpredictable; without a cipher it
    /// is not used.
    #[must_use]
    pub fn seal(&self, salt: [u8; SALT], pieces: &[&[u8]]) -> Bytes {
        let mut out = self.lay_out(salt, pieces);
        if let Some(cipher) = &self.cipher {
            cipher.encrypt(salt, &mut out[SALT..]);
        }
        self.mac.append(&mut out);
        out.freeze()
    }

    /// The same as [`Protection::seal`] for each packet, but faster: CBC is serial within a packet, so
    /// interleaving the blocks of several packets keeps the CPU's pipeline full.
    pub(super) fn seal_all<'a>(
        &self,
        packets: impl Iterator<Item = ([u8; SALT], [&'a [u8]; 3])>,
    ) -> Vec<Bytes> {
        let mut all: Vec<BytesMut> = packets.map(|(salt, pieces)| self.lay_out(salt, &pieces)).collect();
        for some in all.chunks_mut(LANES) {
            if let Some(cipher) = &self.cipher {
                cipher.encrypt_interleaved(some);
            }
            some.iter_mut().for_each(|out| self.mac.append(out));
        }
        all.into_iter().map(BytesMut::freeze).collect()
    }

    /// Salt, packet and padding, still in cleartext, with room for the HMAC.
    fn lay_out(&self, salt: [u8; SALT], pieces: &[&[u8]]) -> BytesMut {
        let length: usize = pieces.iter().map(|piece| piece.len()).sum();
        let mut out = BytesMut::with_capacity(SALT + length + BLOCK + self.mac.length());
        if self.cipher.is_some() {
            out.put_slice(&salt);
        }
        for piece in pieces {
            out.put_slice(piece);
        }
        if self.cipher.is_some() {
            let padding = BLOCK - length % BLOCK;
            out.put_bytes(u8::try_from(padding).expect("padding is at most a block"), padding);
        }
        out
    }

    /// Authenticates a datagram and returns the packet in it. The memory of the datagram is reused
    /// if nothing else refers to it.
    ///
    /// # Errors
    /// [`OpenError`]; nothing is parsed before authentication.
    pub fn open(&self, datagram: Bytes) -> Result<Bytes, OpenError> {
        self.verify(&datagram)?;
        self.decrypt(datagram)
    }

    /// Whether the datagram carries the HMAC of this key.
    ///
    /// # Errors
    /// [`OpenError::TooShort`] or [`OpenError::NotAuthentic`].
    pub(super) fn verify(&self, datagram: &[u8]) -> Result<(), OpenError> {
        let length_min = if self.cipher.is_some() { SALT + BLOCK } else { 1 };
        let covered = datagram.len().checked_sub(self.mac.length()).filter(|covered| *covered >= length_min);
        let (covered, digest) = datagram.split_at(covered.ok_or(OpenError::TooShort)?);
        if self.mac.verify(covered, digest) { Ok(()) } else { Err(OpenError::NotAuthentic) }
    }

    /// Decrypts a verified datagram.
    pub(super) fn decrypt(&self, datagram: Bytes) -> Result<Bytes, OpenError> {
        let end = datagram.len() - self.mac.length();
        let Some(cipher) = &self.cipher else {
            return Ok(datagram.slice(..end));
        };
        if !(end - SALT).is_multiple_of(BLOCK) {
            return Err(OpenError::BadCiphertext);
        }
        let mut clear = BytesMut::from(datagram);
        let (salt, encrypted) = clear[..end].split_first_chunk_mut().ok_or(OpenError::TooShort)?;
        cipher.decrypt(*salt, encrypted);
        let padding = usize::from(*encrypted.last().ok_or(OpenError::TooShort)?);
        let is_padding = |bytes: &[u8]| bytes.iter().all(|byte| usize::from(*byte) == padding);
        let length = encrypted.len();
        if !(1..=BLOCK).contains(&padding) || !is_padding(&encrypted[length - padding..]) {
            return Err(OpenError::BadCiphertext);
        }
        Ok(clear.freeze().slice(SALT..SALT + length - padding))
    }
}

impl Aes {
    /// Encrypts whole blocks in place.
    fn encrypt(&self, iv: [u8; SALT], blocks: &mut [u8]) {
        fn run<C: BlockModeEncrypt>(cbc: C, blocks: &mut [u8]) {
            let length = blocks.len();
            cbc.encrypt_padded::<NoPadding>(blocks, length).expect("whole blocks");
        }
        match self {
            Self::Aes128(key) => run(cbc::Encryptor::inner_iv_init(&**key, &iv.into()), blocks),
            Self::Aes192(key) => run(cbc::Encryptor::inner_iv_init(&**key, &iv.into()), blocks),
            Self::Aes256(key) => run(cbc::Encryptor::inner_iv_init(&**key, &iv.into()), blocks),
        }
    }

    /// Encrypts up to [`LANES`] packets in place, each of which is its IV and whole blocks.
    fn encrypt_interleaved(&self, packets: &mut [BytesMut]) {
        match self {
            _ if packets.len() < LANES_MIN => {
                for (iv, blocks) in packets.iter_mut().filter_map(|packet| packet.split_first_chunk_mut()) {
                    self.encrypt(*iv, blocks);
                }
            }
            Self::Aes128(key) => lanes::encrypt(&**key, packets),
            Self::Aes192(key) => lanes::encrypt(&**key, packets),
            Self::Aes256(key) => lanes::encrypt(&**key, packets),
        }
    }

    /// Decrypts whole blocks in place.
    fn decrypt(&self, iv: [u8; SALT], blocks: &mut [u8]) {
        fn run<C: BlockModeDecrypt>(cbc: C, blocks: &mut [u8]) {
            cbc.decrypt_padded::<NoPadding>(blocks).expect("whole blocks");
        }
        match self {
            Self::Aes128(key) => run(cbc::Decryptor::inner_iv_init(&**key, &iv.into()), blocks),
            Self::Aes192(key) => run(cbc::Decryptor::inner_iv_init(&**key, &iv.into()), blocks),
            Self::Aes256(key) => run(cbc::Decryptor::inner_iv_init(&**key, &iv.into()), blocks),
        }
    }
}

/// Runs the first expression on an HMAC of the `hmac` crate, and the second on one of `ring`.
macro_rules! with_mac {
    ($self:expr, $mac:ident => $what:expr, $key:ident => $with_ring:expr) => {
        match $self {
            Mac::Md5($mac) => $what,
            Mac::Sha1($mac) => $what,
            Mac::Sha256($key) => $with_ring,
            Mac::Sha384($mac) => $what,
            Mac::Sha512($mac) => $what,
        }
    };
}

impl Drop for Mac {
    fn drop(&mut self) {
        // Neither crate zeroizes or exposes its state, so overwrite it with that of an all-zero key.
        fn wipe<M: KeyInit>(mac: &mut M) {
            *mac = M::new(&Default::default());
            zeroize::optimization_barrier(&*mac);
        }
        with_mac!(self, mac => wipe(&mut **mac), key => {
            // The state of SHA-512 fills the whole key, while that of SHA-256 leaves padding.
            **key = RingKey::new(HMAC_SHA512, &[]);
            zeroize::optimization_barrier(&**key);
        });
    }
}

impl Mac {
    fn new(config: &CryptoConfig) -> Result<Option<Self>, CryptoError> {
        let key = &config.key.0[..];
        let length = key.len();
        if config.hash == Hash::None {
            return if config.cipher == Cipher::None {
                Ok(None)
            } else {
                Err(CryptoError::CipherWithoutHash)
            };
        }
        if !(KEY_MIN..=KEY_MAX).contains(&length) {
            return Err(CryptoError::KeyLength { length });
        }
        let invalid_length = |_| CryptoError::KeyLength { length };
        Ok(Some(match config.hash {
            Hash::None => return Ok(None),
            Hash::Md5 => Self::Md5(Box::new(KeyInit::new_from_slice(key).map_err(invalid_length)?)),
            Hash::Sha1 => Self::Sha1(Box::new(KeyInit::new_from_slice(key).map_err(invalid_length)?)),
            Hash::Sha256 => Self::Sha256(Box::new(RingKey::new(HMAC_SHA256, key))),
            Hash::Sha384 => Self::Sha384(Box::new(KeyInit::new_from_slice(key).map_err(invalid_length)?)),
            Hash::Sha512 => Self::Sha512(Box::new(KeyInit::new_from_slice(key).map_err(invalid_length)?)),
        }))
    }

    fn length(&self) -> usize {
        match self {
            Self::Md5(_) => Hash::Md5.digest_length(),
            Self::Sha1(_) => Hash::Sha1.digest_length(),
            Self::Sha256(_) => Hash::Sha256.digest_length(),
            Self::Sha384(_) => Hash::Sha384.digest_length(),
            Self::Sha512(_) => Hash::Sha512.digest_length(),
        }
    }

    /// Appends the HMAC of the buffer's contents.
    fn append(&self, out: &mut BytesMut) {
        with_mac!(self, mac => {
            let mut mac = (**mac).clone();
            mac.update(out);
            out.put_slice(&mac.finalize().into_bytes());
        }, key => {
            let tag = ring::hmac::sign(key, out);
            out.put_slice(tag.as_ref());
        });
    }

    /// Whether `digest` is the HMAC of `covered`. Compares in constant time.
    fn verify(&self, covered: &[u8], digest: &[u8]) -> bool {
        with_mac!(self, mac => {
            let mut mac = (**mac).clone();
            mac.update(covered);
            mac.verify_slice(digest).is_ok()
        }, key => ring::hmac::verify(key, covered, digest).is_ok())
    }
}

#[cfg(test)]
mod tests;
