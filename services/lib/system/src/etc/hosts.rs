//! `/etc/hosts`. Source: hosts(5).

use std::path::Path;

use quorate_formats::resolv_conf::{is_domain, is_nameserver as is_address};
use quorate_proto::system::v1::{GetHostsResponse, SetHostsRequest};
use sha1::{Digest as _, Sha1};

use crate::{Error, Result};

const PATH: &str = "etc/hosts";

pub(crate) fn get(root: &Path) -> Result<GetHostsResponse> {
    let text = super::read(root, PATH)?;
    Ok(GetHostsResponse { digest: data_encoding::HEXLOWER.encode(&Sha1::digest(&text)), text })
}

pub(crate) fn set(root: &Path, request: &SetHostsRequest) -> Result<()> {
    let text = normalize(&request.text).map_err(|problem| Error::Invalid("text", problem))?;
    if !request.digest.is_empty() && request.digest != get(root)?.digest {
        return Err(Error::Stale(PATH));
    }
    super::write(root, PATH, &text)
}

/// Validates the entries, drops a byte order mark, and ends each line with a line feed.
fn normalize(text: &str) -> Result<String, String> {
    let (mut normalized, mut has_entry) = (String::new(), false);
    for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
        let words: Vec<&str> = line.split('#').next().unwrap_or_default().split_ascii_whitespace().collect();
        let is_valid = words.split_first().is_none_or(|(address, names)| {
            is_address(address) && !names.is_empty() && names.iter().all(|name| is_domain(name))
        });
        if !is_valid || line.contains(|c: char| c.is_control() && c != '\t') {
            return Err(format!("line {number}: expected an IP address and host names"));
        }
        has_entry |= !words.is_empty();
        normalized.extend([line, "\n"]);
    }
    if !has_entry || normalized.len() > super::FILE_BYTES_MAX {
        return Err("expected at least one entry, and at most 1 MiB".to_owned());
    }
    Ok(normalized)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(48), ..ProptestConfig::default() })]

        #[test]
        fn entries_survive_any_line_ending_and_a_bad_line_is_named(
            text in "( ?(::1|192\\.0\\.2\\.1)([ \t][a-z.-]{1,5}){1,3}( #[ -~]{0,5})?\n\n?){1,4}",
            bad in "::1|[g-z]{1,4} a|::1 a/b|#\u{1b}",
        ) {
            let typed = ["\u{feff}", text.replace('\n', "\r\n").as_str()].concat();
            prop_assert_eq!(normalize(&typed), Ok(text.clone()));
            let place = format!("line {}:", text.lines().count() + 1);
            prop_assert!(normalize(&[text, bad].concat()).unwrap_err().starts_with(&place));
        }
    }
}
