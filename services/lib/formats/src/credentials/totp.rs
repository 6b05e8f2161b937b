//! The `otpauth://totp/` URI, in which authenticator apps and `priv/tfa.cfg` hold a TOTP secret.

use data_encoding::BASE32_NOPAD;

use crate::syntax::text::percent_decode;

/// The hash function of the HMAC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Algorithm {
    /// The default.
    Sha1,
    /// SHA-256.
    Sha256,
    /// SHA-512.
    Sha512,
}

/// The parameters of RFC 6238. Never printed.
pub struct Totp {
    /// The shared secret.
    pub secret: Vec<u8>,
    /// Digits of a code: 6 to 8.
    pub digits: u32,
    /// Seconds per time step.
    pub period: u64,
    /// The hash function.
    pub algorithm: Algorithm,
}

impl Totp {
    /// Reads a URI.
    ///
    /// # Errors
    /// A description of the expected format. It does not quote the URI, which holds the secret.
    pub fn parse(uri: &str) -> Result<Self, &'static str> {
        let query = uri.trim().strip_prefix("otpauth://totp/").and_then(|rest| rest.split_once('?'));
        let (_, query) = query.ok_or("expected otpauth://totp/LABEL?secret=BASE32")?;
        let value = |key: &str| {
            query.split('&').find_map(|pair| pair.strip_prefix(key)?.strip_prefix('=')).map(percent_decode)
        };
        let secret = value("secret").unwrap_or_default().replace([' ', '='], "").to_ascii_uppercase();
        let mut base32 = BASE32_NOPAD.specification();
        base32.check_trailing_bits = false;
        let secret = base32.encoding().ok().and_then(|base32| base32.decode(secret.as_bytes()).ok());
        let digits = value("digits").map_or(Some(6), |text| text.parse().ok());
        let period = value("period").map_or(Some(30), |text| text.parse().ok());
        Ok(Self {
            secret: secret
                .filter(|secret| secret.len() >= 10)
                .ok_or("the secret must be at least 16 base32 characters")?,
            digits: digits.filter(|digits| (6..=8).contains(digits)).ok_or("digits must be 6, 7 or 8")?,
            period: period
                .filter(|period| (1..=3600).contains(period))
                .ok_or("the period must be 1 to 3600 seconds")?,
            algorithm: match value("algorithm").map(|name| name.to_ascii_uppercase()).as_deref() {
                None | Some("SHA1") => Algorithm::Sha1,
                Some("SHA256") => Algorithm::Sha256,
                Some("SHA512") => Algorithm::Sha512,
                Some(_) => return Err("the algorithm must be SHA1, SHA256 or SHA512"),
            },
        })
    }
}

/// The URI of a secret with the default parameters.
#[must_use]
pub fn uri(user: &str, secret: &[u8]) -> String {
    let account = user.replace('@', "%40").replace('+', "%2B");
    format!("otpauth://totp/Quorate:{account}?secret={}&issuer=Quorate", BASE32_NOPAD.encode(secret))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: proptest::test_runner::RngSeed::Fixed(27), ..ProptestConfig::default() })]
        #[test]
        fn a_uri_keeps_its_secret_or_is_rejected(
            secret in prop::collection::vec(any::<u8>(), 10..40),
            rest in "(&(digits|period|algorithm|x)=[0-9%a]{0,3}){0,3}",
        ) {
            let uri = uri("a+b@pve", &secret);
            prop_assert_eq!(&Totp::parse(&uri).unwrap().secret, &secret);
            if let Ok(totp) = Totp::parse(&(uri + &rest)) {
                prop_assert!(totp.secret == secret && totp.period > 0 && totp.digits <= 8);
            }
        }
    }
}
