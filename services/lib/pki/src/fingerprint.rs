//! The SHA-256 fingerprint of a certificate, by which clients and tokens pin it.

use std::{fmt, str::FromStr};

use data_encoding::{HEXUPPER, HEXUPPER_PERMISSIVE};
use sha2::{Digest, Sha256};

/// SHA-256 of a certificate's DER bytes.
///
/// Written as 32 hex pairs with colons (`AB:CD:...`), read in either case, as in Proxmox VE.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug)]
#[debug("{self}")]
pub struct Fingerprint(pub [u8; 32]);

/// A fingerprint that cannot be parsed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FingerprintError {
    /// Not 32 pairs.
    #[error("invalid fingerprint: expected 32 hex pairs separated by colons, found {pairs}")]
    Pairs {
        /// How many were found.
        pairs: usize,
    },
    /// A pair that is not two hex digits.
    #[error("invalid fingerprint: '{pair}' is not a hex pair")]
    Hex {
        /// What was found.
        pair: String,
    },
}

impl Fingerprint {
    /// The fingerprint of a certificate in DER.
    #[must_use]
    pub fn of(der: &[u8]) -> Self {
        Self(Sha256::digest(der).into())
    }
}

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.map(|byte| HEXUPPER.encode(&[byte])).join(":"))
    }
}

impl FromStr for Fingerprint {
    type Err = FingerprintError;

    fn from_str(text: &str) -> Result<Self, FingerprintError> {
        let pairs: Vec<&str> = text.trim().split(':').collect();
        if pairs.len() != 32 {
            return Err(FingerprintError::Pairs { pairs: pairs.len() });
        }
        let mut bytes = [0; 32];
        for (byte, pair) in bytes.iter_mut().zip(pairs) {
            *byte = hex_pair(pair).ok_or_else(|| FingerprintError::Hex { pair: pair.to_owned() })?;
        }
        Ok(Self(bytes))
    }
}

fn hex_pair(pair: &str) -> Option<u8> {
    let [byte] = HEXUPPER_PERMISSIVE.decode(pair.as_bytes()).ok()?[..] else { return None };
    Some(byte)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_fingerprint_prints_as_32_upper_case_pairs() {
        let text = Fingerprint::of(b"abc").to_string();
        assert!(text.starts_with("BA:78:16:BF:"), "{text}");
        assert_eq!(text.len(), 95);
    }

    #[test]
    fn each_bad_fingerprint_says_why() {
        assert_eq!("AB:CD".parse::<Fingerprint>(), Err(FingerprintError::Pairs { pairs: 2 }));
        let text = Fingerprint([0; 32]).to_string().replacen("00", "+1", 1);
        assert_eq!(text.parse::<Fingerprint>(), Err(FingerprintError::Hex { pair: "+1".into() }));
    }

    proptest! {
        #[test]
        fn what_was_printed_reads_back_in_either_case(bytes: [u8; 32]) {
            let printed = Fingerprint(bytes).to_string();
            prop_assert_eq!(printed.parse(), Ok(Fingerprint(bytes)));
            prop_assert_eq!(printed.to_lowercase().parse(), Ok(Fingerprint(bytes)));
        }

        #[test]
        fn no_text_makes_the_reader_panic(text in ".{0,120}") {
            let _ = text.parse::<Fingerprint>();
        }
    }
}
