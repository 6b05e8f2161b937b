//! TOTP codes (RFC 6238) and recovery keys, as Proxmox VE computes them.

use data_encoding::HEXLOWER;
use hmac::{Hmac, Mac, digest::KeyInit};
use quorate_formats::credentials::{
    tokens,
    totp::{Algorithm, Totp},
};
use sha1::Sha1;
use sha2::{Sha256, Sha512};

fn mac<M: Mac + KeyInit>(key: &[u8], message: &[u8]) -> Vec<u8> {
    let mac = M::new_from_slice(key).expect("HMAC takes keys of every length");
    mac.chain_update(message).finalize().into_bytes().to_vec()
}

/// The code of a time step.
#[must_use]
pub fn code(totp: &Totp, step: u64) -> String {
    let hash = match totp.algorithm {
        Algorithm::Sha1 => mac::<Hmac<Sha1>>(&totp.secret, &step.to_be_bytes()),
        Algorithm::Sha256 => mac::<Hmac<Sha256>>(&totp.secret, &step.to_be_bytes()),
        Algorithm::Sha512 => mac::<Hmac<Sha512>>(&totp.secret, &step.to_be_bytes()),
    };
    let offset = usize::from(hash[hash.len() - 1] & 0xf);
    let number =
        u32::from_be_bytes([hash[offset] & 0x7f, hash[offset + 1], hash[offset + 2], hash[offset + 3]]);
    format!("{:0width$}", number % 10_u32.pow(totp.digits), width = totp.digits as usize)
}

/// The time step, at most one away from `now`, that has this code.
#[must_use]
pub fn step_of(totp: &Totp, given: &str, now: u64) -> Option<u64> {
    let (step, given) = (now / totp.period, given.replace(' ', ""));
    (step.saturating_sub(1)..=step + 1)
        .rfind(|step| tokens::same(code(totp, *step).as_bytes(), given.as_bytes()))
}

/// A new recovery key: `xxxx-xxxx-xxxx-xxxx`.
#[must_use]
pub fn recovery_key() -> String {
    rand::random::<[u16; 4]>().map(|group| format!("{group:04x}")).join("-")
}

/// The stored form of a recovery key.
#[must_use]
pub fn recovery_hash(secret: &str, key: &str) -> String {
    HEXLOWER.encode(&mac::<Hmac<Sha256>>(secret.as_bytes(), key.as_bytes()))
}

/// A random UUID.
#[must_use]
pub fn uuid() -> String {
    quorate_formats::guest::values::uuid(rand::random())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_vectors_of_rfc_6238_are_accepted_within_one_step() {
        for (algorithm, length, code) in [
            (Algorithm::Sha1, 20, "07081804"),
            (Algorithm::Sha256, 32, "68084774"),
            (Algorithm::Sha512, 64, "25091201"),
        ] {
            let totp =
                Totp { secret: b"1234567890".repeat(7)[..length].to_vec(), digits: 8, period: 30, algorithm };
            let steps = [-60, -30, 0, 30, 60]
                .map(|skew| step_of(&totp, code, 1_111_111_109_u64.saturating_add_signed(skew)));
            let step = Some(37_037_036);
            assert_eq!(steps, [None, step, step, step, None], "{algorithm:?}");
        }
    }
}
