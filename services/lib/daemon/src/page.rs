//! Paging of sorted lists.
//!
//! A page token holds the key of the last entry, so entries that come or go between calls shift no others. The gateway may hide
//! that entry from the caller, so the key is masked with a secret of this process. A token therefore expires with the process.

use std::{
    hash::{BuildHasher as _, RandomState},
    sync::LazyLock,
};

use data_encoding::HEXLOWER;
use quorate_types::Reason;
use tonic::{Code, Status};

/// A randomly keyed hash function.
static SECRET: LazyLock<RandomState> = LazyLock::new(RandomState::new);

/// The page of `items` after `token`, and the token of the next page, which is empty on the last one.
///
/// `items` must be sorted by `key`, and keys must be unique. A `size` of 0 is unlimited.
///
/// # Errors
/// INVALID_ARGUMENT, reason `PAGE_TOKEN_INVALID`, for a token that this process did not issue.
pub fn page<T>(
    mut items: Vec<T>,
    size: u32,
    token: &str,
    key: impl Fn(&T) -> String,
) -> Result<(Vec<T>, String), Status> {
    if !token.is_empty() {
        let message = "the page token is invalid or has expired; start again with the first page";
        let invalid = || crate::status::plain(Code::InvalidArgument, Reason::PageTokenInvalid, message);
        let last = decode(token).ok_or_else(invalid)?;
        items.drain(..items.partition_point(|item| key(item) <= last));
    }
    let size = size as usize;
    if size == 0 || items.len() <= size {
        return Ok((items, String::new()));
    }
    items.truncate(size);
    let next = encode(&key(&items[size - 1]));
    Ok((items, next))
}

/// The hash of the key and the masked key, in hex.
fn encode(key: &str) -> String {
    let tag = SECRET.hash_one(key);
    HEXLOWER.encode(&[&tag.to_be_bytes(), &mask(tag, key.as_bytes())[..]].concat())
}

fn decode(token: &str) -> Option<String> {
    let bytes = HEXLOWER.decode(token.as_bytes()).ok()?;
    let (tag, masked) = bytes.split_first_chunk::<8>()?;
    let tag = u64::from_be_bytes(*tag);
    String::from_utf8(mask(tag, masked)).ok().filter(|key| SECRET.hash_one(key.as_str()) == tag)
}

/// Its own inverse.
fn mask(tag: u64, bytes: &[u8]) -> Vec<u8> {
    bytes.iter().enumerate().map(|(at, byte)| byte ^ SECRET.hash_one((tag, at)) as u8).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn pages_cover_the_list_once_although_it_changes() {
        let (first, token) = page(vec![1, 2, 3, 4], 2, "", u8::to_string).unwrap();
        assert_eq!(first, [1, 2]);
        assert_eq!(page(vec![3, 4], 2, &token, u8::to_string).unwrap(), (vec![3, 4], String::new()));
        assert_eq!(page(vec![1, 2, 3], 0, "", u8::to_string).unwrap(), (vec![1, 2, 3], String::new()));
    }

    proptest! {
        #[test]
        fn only_an_issued_token_is_accepted(text in "\\PC{1,20}|[0-9a-f]{16,24}") {
            prop_assert!(page(vec![1], 1, &text, u8::to_string).is_err());
            prop_assert_eq!(decode(&encode(&text)), Some(text));
        }
    }
}
