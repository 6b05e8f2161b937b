//! The two slots of crypto settings that key rotation needs, and the salt generator.
//!
//! 1. [`Slots::load`] puts the new settings into the free slot: they are accepted from now on
//! 2. [`Slots::switch`] starts sending with them
//! 3. [`Slots::drop_old`] stops accepting the old ones
//!
//! Received packets are tried with the settings in use first, then with the other ones. When crypto
//! is being switched on or off, one of the two is cleartext, and such packets are accepted until
//! step 3. Source: corosync `exec/cfg.c` and `exec/totemknet.c`.

use bytes::{BufMut, Bytes, BytesMut};
use rand_chacha::{
    ChaCha20Rng,
    rand_core::{Rng, SeedableRng},
};

use super::{
    aead::MasterKey,
    crypto::{CryptoConfig, CryptoError, OpenError, Overhead, Protection, SALT},
};

/// The active settings, and the next or previous ones.
#[derive(Debug)]
pub(super) struct Slots {
    /// The settings for sending; `None` is cleartext.
    sending: Option<Protection>,
    /// Additional settings for receiving.
    other: Option<Option<Protection>>,
    salts: ChaCha20Rng,
}

impl Slots {
    /// Begins with one set of settings. The salts come from `seed`, which must be secret, random,
    /// and new in every process.
    ///
    /// # Errors
    /// [`CryptoError`] if the settings are invalid.
    pub(super) fn new(config: &CryptoConfig, seed: [u8; 32]) -> Result<Self, CryptoError> {
        let sending = Protection::new(config)?;
        Ok(Self { sending, other: None, salts: ChaCha20Rng::from_seed(seed) })
    }

    /// Accepts packets of new settings, too; replaces those that were loaded or left before.
    ///
    /// # Errors
    /// [`CryptoError`] if the settings are invalid; nothing is changed then.
    pub(super) fn load(&mut self, config: &CryptoConfig) -> Result<(), CryptoError> {
        self.other = Some(Protection::new(config)?);
        Ok(())
    }

    /// Sends with the other settings from now on; those used before are still accepted.
    ///
    /// # Errors
    /// [`CryptoError::NothingLoaded`]; nothing is changed then.
    pub(super) fn switch(&mut self) -> Result<(), CryptoError> {
        let loaded = self.other.take().ok_or(CryptoError::NothingLoaded)?;
        self.other = Some(std::mem::replace(&mut self.sending, loaded));
        Ok(())
    }

    /// Accepts only the active settings.
    pub(super) fn drop_old(&mut self) {
        self.other = None;
    }

    /// The bytes that knet's format adds to a packet.
    #[must_use]
    pub(super) fn overhead(&self) -> Overhead {
        self.sending.as_ref().map(Protection::overhead).unwrap_or_default()
    }

    /// Packets are sent encrypted or at least authenticated.
    #[must_use]
    pub(super) fn is_protected(&self) -> bool {
        self.sending.is_some()
    }

    /// Seals a packet that is given in parts.
    pub(super) fn seal(&mut self, pieces: &[&[u8]]) -> Bytes {
        if let Some(protection) = &self.sending {
            return protection.seal(salt(&mut self.salts), pieces);
        }
        let mut clear = BytesMut::with_capacity(pieces.iter().map(|piece| piece.len()).sum());
        for piece in pieces {
            clear.put_slice(piece);
        }
        clear.freeze()
    }

    /// Seals the fragments of a packet into one buffer. Returns it with the length of the first datagram.
    pub(super) fn seal_all<'a>(&mut self, fragments: impl Iterator<Item = [&'a [u8]; 3]>) -> (Bytes, usize) {
        let Some(protection) = &self.sending else {
            let parts: Vec<&[u8]> = fragments.flatten().collect();
            return (parts.concat().into(), parts.iter().take(3).map(|part| part.len()).sum());
        };
        match &protection.seal_all(fragments.map(|parts| (salt(&mut self.salts), parts)))[..] {
            [only] => (only.clone(), only.len()),
            all => (all.concat().into(), all.first().map_or(0, Bytes::len)),
        }
    }

    /// The AEAD key for sending; `None` without a cipher.
    pub(super) fn sending_master(&self) -> Option<&MasterKey> {
        self.sending.as_ref()?.master()
    }

    /// The AEAD key of each accepted slot; `None` for one without a cipher.
    pub(super) fn accepted_masters(&self) -> impl Iterator<Item = Option<&MasterKey>> {
        std::iter::once(&self.sending).chain(&self.other).map(|slot| slot.as_ref()?.master())
    }

    /// Whether all accepted settings have a cipher. A peer with a session then never sends data in knet's format.
    pub(super) fn requires_cipher(&self) -> bool {
        self.accepted_masters().all(|master| master.is_some())
    }

    /// The cipher for sending in knet's format.
    pub(super) fn cipher_name(&self) -> Option<&'static str> {
        self.sending.as_ref()?.cipher_name()
    }

    /// Unpredictable bytes.
    pub(super) fn random(&mut self) -> [u8; 16] {
        salt(&mut self.salts)
    }

    /// Authenticates and decrypts a datagram in knet's format.
    ///
    /// # Errors
    /// [`OpenError`] if no accepted settings match; nothing is parsed before authentication.
    pub(super) fn open(&self, datagram: Bytes) -> Result<Bytes, OpenError> {
        let mut rejection = OpenError::TooShort;
        let keys = [self.sending.as_ref(), self.other.as_ref().and_then(Option::as_ref)];
        for protection in keys.into_iter().flatten() {
            match protection.verify(&datagram) {
                Ok(()) => return protection.decrypt(datagram),
                Err(error) => rejection = error,
            }
        }
        let accepts_clear = self.sending.is_none() || matches!(self.other, Some(None));
        if accepts_clear { Ok(datagram) } else { Err(rejection) }
    }
}

fn salt(salts: &mut ChaCha20Rng) -> [u8; SALT] {
    let mut salt = [0; SALT];
    salts.fill_bytes(&mut salt);
    salt
}
