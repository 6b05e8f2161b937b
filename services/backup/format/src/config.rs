//! The file `config`, which makes a directory a repository.

use serde::Deserialize;
use serde_json::json;

use crate::{Fault, Id, crypto::Key, from_json, to_json};

/// The largest file.
pub const BYTES_MAX: u64 = 64 << 10;
/// The degree of the polynomial with which restic finds the boundaries of chunks.
const DEGREE: u32 = 53;

/// The encrypted file of a new repository. Its content depends only on the key, so two concurrent creations agree.
#[must_use]
pub fn encode(master: &Key) -> Vec<u8> {
    let candidate = |number: u32| {
        let bytes = master.derive(&format!("polynomial {number}")).0;
        let bits = u64::from_le_bytes(*bytes.first_chunk().expect("a key has 64 bytes"));
        (bits % (1 << DEGREE)) | (1 << DEGREE) | 1
    };
    let polynomial =
        (0..100_000).map(candidate).find(|it| is_irreducible(*it)).expect("one in 27 is irreducible");
    let id = Id::of(&master.derive("repository ID").0);
    master.seal(&to_json(&json!({ "version": 2, "id": id, "chunker_polynomial": format!("{polynomial:x}") })))
}

/// Verifies the key and the version.
///
/// # Errors
/// [`Fault::Mac`] for another key.
pub fn verify(master: &Key, file: &[u8]) -> Result<(), Fault> {
    #[derive(Deserialize)]
    struct Config {
        version: u32,
    }
    match from_json::<Config>(&master.open(file)?)?.version {
        2 => Ok(()),
        version @ 3.. => Err(Fault::Newer(version)),
        _ => Err(Fault::invalid("it has an old format; run 'restic migrate upgrade_repo_v2'")),
    }
}

/// Rabin's test for a polynomial over GF(2) of the prime [`DEGREE`]: it has no root, and divides `x^(2^DEGREE) - x`.
pub(crate) fn is_irreducible(polynomial: u64) -> bool {
    let square = |value: u64| {
        (0..DEGREE).rev().fold(0, |product: u64, bit| {
            let shifted = product << 1;
            shifted ^ (polynomial * (shifted >> DEGREE)) ^ (value * (value >> bit & 1))
        })
    };
    let has_root = polynomial & 1 == 0 || polynomial.count_ones().is_multiple_of(2);
    !has_root && (0..DEGREE).fold(0b10, |power, _| square(power)) == 0b10
}
