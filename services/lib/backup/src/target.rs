//! The address and the credentials of a storage.

use std::{fmt, path::PathBuf, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::{Error, ErrorKind};

/// A storage: one repository for each guest, and the repository `catalog`, which lists them.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Target {
    /// The parent of the repositories.
    pub place: Place,
    /// The password of all repositories.
    pub password: Secret,
    /// The user and password of a REST server, or the access key and secret key of S3.
    pub login: Option<(String, Secret)>,
    /// The `http_proxy` of datacenter.cfg.
    pub proxy: Option<Secret>,
    /// A directory for keys and listings, which the worker creates for root alone. It may be shared by storages, or deleted.
    pub cache: PathBuf,
}

/// A string that `Debug` does not show.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret(pub String);

impl fmt::Debug for Secret {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("(secret)")
    }
}

/// The address of a storage. It never contains credentials.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Place {
    /// `/PATH`
    Directory(PathBuf),
    /// `rest:http[s]://HOST[:PORT][/PATH]`, without the prefix and a final slash.
    Rest(String),
    /// `s3:http[s]://HOST[:PORT]/BUCKET[/PATH]`
    S3 {
        /// The URL without a path.
        endpoint: String,
        /// The bucket and the path in it.
        path: String,
    },
}

impl FromStr for Place {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let is_plain = !text.contains(char::is_control) && !text.split('/').any(|part| part == "..");
        // The message does not repeat the text, which may contain a password.
        parse(text).filter(|_| is_plain).ok_or_else(|| {
            ErrorKind::Invalid.error(
                "invalid repository: expected /PATH, rest:https://HOST/PATH or s3:https://HOST/BUCKET/PATH, \
                 without credentials",
            )
        })
    }
}

fn parse(text: &str) -> Option<Place> {
    if text.starts_with('/') {
        return Some(Place::Directory(text.into()));
    }
    let (kind, address) = text.trim_end_matches('/').split_once(':')?;
    let (scheme, rest) =
        address.split_once("://").filter(|(scheme, _)| ["http", "https"].contains(scheme))?;
    let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
    let is_url = rest.chars().all(|letter| letter.is_ascii_alphanumeric() || "-._~:/[]%".contains(letter));
    match kind {
        _ if host.is_empty() || !is_url => None,
        "rest" => Some(Place::Rest(address.to_owned())),
        "s3" if !path.is_empty() => {
            Some(Place::S3 { endpoint: format!("{scheme}://{host}"), path: path.to_owned() })
        }
        _ => None,
    }
}

impl fmt::Display for Place {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Directory(path) => write!(formatter, "{}", path.display()),
            Self::Rest(url) => write!(formatter, "rest:{url}"),
            Self::S3 { endpoint, path } => write!(formatter, "s3:{endpoint}/{path}"),
        }
    }
}

/// Whether this can name a repository, a disk, an attachment or a label: up to 128 letters, digits, `-`, `_` and `.`,
/// beginning with a letter or a digit.
#[must_use]
pub fn is_valid_name(name: &str) -> bool {
    name.len() <= 128
        && name.starts_with(|first: char| first.is_ascii_alphanumeric())
        && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.".contains(letter))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_printed_as_it_was_written() {
        for text in ["/mnt/a b", "rest:https://[::1]:8000/a", "s3:http://host/bucket/a"] {
            assert_eq!(text.parse::<Place>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn credentials_and_other_back_ends_are_rejected_without_being_repeated() {
        for text in
            ["rest:https://me:hush@host/", "rclone::sftp,ssh=hush:", "s3:https://hush", "hush", "/a/../hush"]
        {
            assert!(!text.parse::<Place>().unwrap_err().message.contains("hush"), "{text}");
        }
    }
}
