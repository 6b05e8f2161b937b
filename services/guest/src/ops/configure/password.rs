//! Password hashes for guests, in the format of crypt(3).

use sha_crypt::{PasswordHasher as _, ShaCrypt};

/// The longest password that crypt(3) verifies, in bytes. The time for a hash also grows with the square of the length.
const LENGTH_MAX: usize = 511;

/// The SHA-512 hash of a password, which every Linux distribution verifies. A value that is a hash already is returned as it is.
pub(crate) fn hash(password: &str) -> Result<String, String> {
    if password.len() > LENGTH_MAX {
        return Err(format!("the password is too long; Linux verifies at most {LENGTH_MAX} bytes"));
    }
    if is_hash(password.trim()) {
        return Ok(password.trim().to_owned());
    }
    // Twelve bytes encode to the 16 characters that crypt(3) uses at most.
    let hash = ShaCrypt::SHA512.hash_password_with_salt(password.as_bytes(), &rand::random::<[u8; 12]>());
    Ok(hash.expect("the salt and the default parameters are valid").as_str().to_owned())
}

/// Whether this has the form of an MD5, bcrypt, SHA-2 or yescrypt hash.
fn is_hash(text: &str) -> bool {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"$./=".contains(&byte));
    match text.split('$').collect::<Vec<_>>()[..] {
        ["", "1" | "2a" | "2b" | "2y" | "5" | "6" | "y", _, .., digest] => is_plain && digest.len() >= 22,
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use sha_crypt::PasswordVerifier;

    use super::*;

    #[test]
    fn a_password_is_hashed_once() {
        for password in ["secret", "$6$only$short"] {
            let hashed = hash(password).unwrap();
            assert!(
                PasswordVerifier::<str>::verify_password(&ShaCrypt::SHA512, password.as_bytes(), &hashed)
                    .is_ok()
            );
            assert_eq!(hash(&hashed).unwrap(), hashed);
            assert_ne!(hash(password).unwrap(), hashed);
        }
    }
}
