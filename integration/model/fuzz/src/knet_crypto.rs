//! Nothing opens that was not sealed with the same key; what was sealed opens, once, unchanged. Who has the key, and
//! signs any bytes at all, gets no further than with a packet that was sealed properly.

use std::sync::LazyLock;

use bytes::Bytes;
use membership_core::knet::{
    Cipher, CryptoConfig, Hash,
    crypto::{Protection, SALT},
};

use crate::{feed::Feed, heap, seeds};

/// The second byte of an input that stands for the key of the recorded packets.
pub const RECORDED_KEY: u8 = 0;
static RECORDED: LazyLock<Vec<u8>> = LazyLock::new(seeds::recorded_key);

/// Settings for the first two bytes of an input.
#[must_use]
pub fn settings(choice: u8, key: u8) -> CryptoConfig {
    let ciphers = [Cipher::None, Cipher::Aes128, Cipher::Aes192, Cipher::Aes256];
    let hashes = [Hash::None, Hash::Md5, Hash::Sha1, Hash::Sha256, Hash::Sha384, Hash::Sha512];
    CryptoConfig {
        cipher: ciphers[usize::from(choice % 4)],
        hash: hashes[usize::from(choice / 4 % 6)],
        key: if key == RECORDED_KEY { RECORDED.clone() } else { vec![key; 128 + usize::from(key)] }.into(),
    }
}

/// See the module.
pub fn check(input: &[u8]) {
    heap::within(64 * 1024 + 16 * input.len(), || {
        let mut feed = Feed(input);
        let config = settings(feed.byte(), feed.byte());
        let Ok(protection) = Protection::new(&config) else {
            assert!(config.hash == Hash::None && config.cipher != Cipher::None);
            return;
        };
        let Some(protection) = protection else { return };
        let (at, bit) = (usize::from(feed.short()), feed.byte() % 8);
        let text = Bytes::copy_from_slice(feed.0);
        let signer = Protection::new(&CryptoConfig { cipher: Cipher::None, ..config.clone() });
        let signed = signer.ok().flatten().expect("there is a hash").seal([0; SALT], &[&text]);
        for datagram in [&text, &signed] {
            if let Ok(clear) = protection.open(datagram.clone()) {
                let salt = datagram.first_chunk::<SALT>().copied().unwrap_or_default();
                assert_eq!(
                    protection.seal(salt, &[&clear]),
                    datagram,
                    "opened, so it was sealed with this key"
                );
            }
        }
        if text.is_empty() && config.cipher == Cipher::None {
            return;
        }
        let sealed = protection.seal([7; SALT], &[&text]);
        assert_eq!(protection.open(sealed.clone()), Ok(text.clone()));
        let mut damaged = sealed.to_vec();
        let at = at % damaged.len();
        damaged[at] ^= 1 << bit;
        assert!(protection.open(damaged.into()).is_err(), "bit {bit} of byte {at}");
        assert!(protection.open(sealed.slice(..sealed.len() - 1)).is_err());
    });
}
