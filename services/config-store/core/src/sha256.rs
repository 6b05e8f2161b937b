//! SHA-256 from `ring`, whose assembly is about twice as fast as portable code on CPUs without SHA instructions.

use ring::digest::{Context, SHA256};

/// The SHA-256 of `bytes`.
#[must_use]
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    sha256_of(&[bytes])
}

/// The SHA-256 of the concatenation of `parts`.
pub(crate) fn sha256_of(parts: &[&[u8]]) -> [u8; 32] {
    let mut context = Context::new(&SHA256);
    parts.iter().for_each(|part| context.update(part));
    context.finish().as_ref().try_into().expect("a SHA-256 digest has 32 bytes")
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};
    use sha2::{Digest as _, Sha256};

    use super::*;

    proptest! {
        /// Release 0.1.0 computed its stored digests and checksums with `sha2`.
        #[test]
        fn digests_are_those_of_the_sha2_crate(parts in vec(vec(any::<u8>(), 0..300), 0..4)) {
            let whole = parts.concat();
            let expected: [u8; 32] = Sha256::digest(&whole).into();
            let parts: Vec<&[u8]> = parts.iter().map(Vec::as_slice).collect();
            prop_assert_eq!((sha256(&whole), sha256_of(&parts)), (expected, expected));
        }
    }
}
