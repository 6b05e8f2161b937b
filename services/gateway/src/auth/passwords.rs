//! Password hashes in the format of crypt(3).
//!
//! New hashes use yescrypt (`$y$`), as Debian does; `$5$` and `$6$` hashes of older files are also verified.

use std::sync::LazyLock;

use sha_crypt::ShaCrypt;
use yescrypt::{PasswordHasher as _, PasswordVerifier, Yescrypt};

use crate::error::Error;

/// Characters of a password. Source: what Proxmox VE accepts.
pub const LENGTH: std::ops::RangeInclusive<usize> = 8..=64;

/// Verified for an unknown user, so that timing does not reveal which users exist.
static DUMMY_HASH: LazyLock<String> = LazyLock::new(|| hash("nobody has this password").unwrap_or_default());

/// The hash of a new password. Takes tens of milliseconds and 16 MiB.
///
/// # Errors
/// INTERNAL if the operating system provides no random bytes.
pub fn hash(password: &str) -> Result<String, Error> {
    let hash = Yescrypt::default().hash_password(password.as_bytes());
    let hash = hash.map_err(|error| Error::Internal(format!("the password cannot be hashed: {error}")))?;
    Ok(hash.as_str().to_owned())
}

/// Verifies a password. Without a usable hash the result is false, after the same amount of work.
#[must_use]
pub fn verify(password: &str, hash: Option<&str>) -> bool {
    let known = hash.is_some_and(is_affordable);
    let hash = hash.filter(|hash| is_affordable(hash));
    let hash = hash.unwrap_or_else(|| DUMMY_HASH.as_str());
    let right = match hash.get(..3) {
        Some("$y$") => {
            PasswordVerifier::<str>::verify_password(&Yescrypt::default(), password.as_bytes(), hash)
        }
        _ => PasswordVerifier::<str>::verify_password(&ShaCrypt::default(), password.as_bytes(), hash),
    };
    known && right.is_ok()
}

/// Whether a hash needs at most 64 MiB and fewer than a million rounds. The stored parameters determine the cost of a login.
pub(super) fn is_affordable(hash: &str) -> bool {
    let mut fields = hash.split('$').skip(1);
    let (method, cost) = (fields.next(), fields.next().unwrap_or_default());
    match (method, cost.as_bytes()) {
        (Some("y"), [b'j', b'7'..=b'9' | b'A' | b'B', b'5' | b'T']) => true,
        (Some("5" | "6"), _) => cost.strip_prefix("rounds=").is_none_or(|rounds| rounds.len() <= 6),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_password_is_verified_against_its_hash() {
        let hash = hash("correct horse").unwrap();
        assert!(hash.starts_with("$y$"), "{hash}");
        assert!(verify("correct horse", Some(&hash)));
        assert!(!verify("correct horses", Some(&hash)));
        assert!(!verify("nobody has this password", None), "the dummy hash never authenticates");
    }

    #[test]
    fn hashes_that_crypt_of_debian_12_made_are_understood() {
        // python3 -c 'import crypt; print(crypt.crypt("correct horse", SALT))'
        for hash in VECTORS {
            assert!(verify("correct horse", Some(hash)), "{hash}");
            assert!(!verify("wrong", Some(hash)), "{hash}");
        }
    }

    const VECTORS: [&str; 3] = [
        "$y$j9T$LvtEyVz8ISnP/u.GQqz8t1$FS6ftMWRoXz1zCfo4HgqoBh6kJt/sgzPoYiY76egCOB",
        "$5$abcdefghijklmnop$eLlGDRRp0Ru9mPmgmlr4LXrFitzWX28EZT5eMNr5fN6",
        "$6$rounds=6000$abcdefghijklmnop$2pPvPPKK15ossl1ff9tuXoCVvYllPRTitUZzuopHra9UqPVzspAlRxjEey4/oatP3QWo63qZLM6jyth7cPyJC1",
    ];

    #[test]
    fn an_expensive_hash_is_rejected() {
        for hash in ["$y$jFT$a$b", "$y$j9T.$a$b", "$5$rounds=99999999$a$b", "$2b$12$a", "", "x"] {
            assert!(!is_affordable(hash), "{hash}");
        }
        assert!(VECTORS.iter().all(|hash| is_affordable(hash)));
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]
        #[test]
        fn a_malformed_hash_never_panics(hash in "[$y5a-z0-9./]{0,24}") {
            prop_assert!(!verify("x", Some(&hash)));
        }
    }
}
