//! How the ring's packets are protected: `secauth`, `crypto_cipher`, `crypto_hash`, `crypto_model`.
//!
//! Source: corosync.conf(5), checked against `corosync -t` 3.1.7: `secauth: on` means aes256 and sha256, each of
//! the two other options overrides its half, a cipher needs a hash, and only knet can protect anything.

pub use quorate_types::corosync::{Cipher, Hash};

use crate::{
    Reason, Transport,
    read::{Mistakes, SWITCH, SWITCH_WORDS, Scope},
};

/// Both together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Protection {
    /// Against reading.
    pub cipher: Cipher,
    /// Against forging.
    pub hash: Hash,
}

impl Protection {
    /// What `secauth: on` means, and what `pvecm create` writes.
    pub const SECAUTH: Self = Self { cipher: Cipher::Aes256, hash: Hash::Sha256 };

    /// Whether packets are authenticated, and thereby a key is needed.
    #[must_use]
    pub fn needs_key(self) -> bool {
        self.hash != Hash::None
    }
}

/// corosync takes every word but `on` for off. That is safe only if off was meant, or if both halves are set anyway.
fn read_secauth(totem: &Scope<'_>, mistakes: &mut Mistakes) -> bool {
    const KEY: &str = "secauth";
    let means_off =
        |word: &str| ["off", "no", "0", "false", "none"].iter().any(|off| word.eq_ignore_ascii_case(off));
    let is_harmless =
        totem.text(KEY).is_some_and(means_off) || totem.has("crypto_cipher") && totem.has("crypto_hash");
    let secauth = if is_harmless {
        totem.word_switch(mistakes, KEY)
    } else {
        totem.word(mistakes, KEY, SWITCH_WORDS, &SWITCH)
    };
    secauth.unwrap_or(false)
}

pub(crate) fn read(totem: &Scope<'_>, transport: Transport, mistakes: &mut Mistakes) -> Protection {
    let secauth = read_secauth(totem, mistakes);
    let base = if secauth { Protection::SECAUTH } else { Protection::default() };
    let ciphers = [
        ("none", Cipher::None),
        ("aes128", Cipher::Aes128),
        ("aes192", Cipher::Aes192),
        ("aes256", Cipher::Aes256),
    ];
    let hashes = [
        ("none", Hash::None),
        ("md5", Hash::Md5),
        ("sha1", Hash::Sha1),
        ("sha256", Hash::Sha256),
        ("sha384", Hash::Sha384),
        ("sha512", Hash::Sha512),
    ];
    let cipher = totem.word(mistakes, "crypto_cipher", "none, aes128, aes192, aes256", &ciphers);
    let hash = totem.word(mistakes, "crypto_hash", "none, md5, sha1, sha256, sha384, sha512", &hashes);
    // Which library: the packets are the same.
    totem.word(mistakes, "crypto_model", "nss, openssl", &[("nss", ()), ("openssl", ())]);
    let protection = Protection { cipher: cipher.unwrap_or(base.cipher), hash: hash.unwrap_or(base.hash) };
    let mut conflict = |key: &str, with| {
        mistakes.add(totem.line_of(key), totem.path(key), Reason::Conflict { with });
    };
    if protection.cipher != Cipher::None && protection.hash == Hash::None {
        conflict("crypto_cipher", "crypto_hash: none, because encryption requires authentication");
    }
    if transport != Transport::Knet && protection.needs_key() {
        conflict("transport", "secauth, crypto_cipher or crypto_hash: only knet protects packets");
    }
    protection
}
