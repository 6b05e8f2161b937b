//! restic's authenticated encryption: `nonce || AES-256-CTR(plaintext) || Poly1305-AES(ciphertext)`.

use aes::{
    Aes128, Aes256,
    cipher::{BlockCipherEncrypt as _, KeyInit as _, KeyIvInit as _, StreamCipher as _},
};
use poly1305::Poly1305;
use ring::{
    hmac,
    rand::{SecureRandom as _, SystemRandom},
};

use crate::Fault;

/// The bytes that encryption adds.
pub const OVERHEAD: usize = 32;

/// The AES-256 key, then the keys `k` and `r` of Poly1305-AES.
#[derive(Clone, PartialEq, Eq)]
pub struct Key(pub [u8; 64]);

/// Bytes from the kernel's generator.
#[must_use]
pub fn random<const N: usize>() -> [u8; N] {
    let mut bytes = [0; N];
    SystemRandom::new().fill(&mut bytes).expect("the kernel supplies random bytes");
    bytes
}

impl Key {
    /// An independent key for this purpose.
    #[must_use]
    pub fn derive(&self, purpose: &str) -> Self {
        let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA512, &self.0), purpose.as_bytes());
        Self(tag.as_ref().try_into().expect("SHA-512 has 64 bytes"))
    }

    /// Encrypts with a random nonce.
    #[must_use]
    pub fn seal(&self, plain: &[u8]) -> Vec<u8> {
        let mut sealed = Vec::new();
        self.seal_into(plain, &mut sealed);
        sealed
    }

    /// The same into a buffer, whose content is replaced.
    pub fn seal_into(&self, plain: &[u8], sealed: &mut Vec<u8>) {
        let nonce = random();
        sealed.resize(plain.len() + OVERHEAD, 0);
        let (text, mac) = sealed[16..].split_at_mut(plain.len());
        self.cipher(&nonce).apply_keystream_b2b(plain, text);
        mac.copy_from_slice(&self.mac(&nonce, text));
        sealed[..16].copy_from_slice(&nonce);
    }

    /// Verifies and decrypts.
    ///
    /// # Errors
    /// [`Fault::Mac`].
    pub fn open(&self, sealed: &[u8]) -> Result<Vec<u8>, Fault> {
        let mut plain = Vec::new();
        self.open_into(sealed, &mut plain).map(|()| plain)
    }

    /// The same into a buffer, whose content is replaced.
    ///
    /// # Errors
    /// [`Fault::Mac`].
    pub fn open_into(&self, sealed: &[u8], plain: &mut Vec<u8>) -> Result<(), Fault> {
        let (nonce, rest) = sealed.split_first_chunk().ok_or(Fault::Mac)?;
        let (text, mac) = rest.split_last_chunk().ok_or(Fault::Mac)?;
        // Comparing two integers takes the same time wherever they differ.
        if u128::from_ne_bytes(self.mac(nonce, text)) ^ u128::from_ne_bytes(*mac) != 0 {
            return Err(Fault::Mac);
        }
        plain.resize(text.len(), 0);
        self.cipher(nonce).apply_keystream_b2b(text, plain);
        Ok(())
    }

    fn part<const N: usize>(&self, start: usize) -> [u8; N] {
        *self.0[start..].first_chunk().expect("the part is within the key")
    }

    fn cipher(&self, nonce: &[u8; 16]) -> ctr::Ctr128BE<Aes256> {
        ctr::Ctr128BE::new(&self.part::<32>(0).into(), nonce.into())
    }

    fn mac(&self, nonce: &[u8; 16], text: &[u8]) -> [u8; 16] {
        let mut pad = (*nonce).into();
        Aes128::new(&self.part::<16>(32).into()).encrypt_block(&mut pad);
        let mut key = [0; 32];
        key[..16].copy_from_slice(&self.0[48..]);
        key[16..].copy_from_slice(&pad);
        Poly1305::new(&key.into()).compute_unpadded(text).into()
    }
}
