//! Validation of the names, text and times in requests, and selection from lists.

use std::collections::BTreeMap;

use prost_types::Timestamp;
use quorate_formats::{
    access::AccessControl,
    users::{REALM, is_plain},
};

use crate::{
    auth::{
        login::{Logins, timestamp},
        passwords::{self, LENGTH},
    },
    error::Error,
};

/// Maximum length in bytes of a comment that requires a privilege to write.
pub(super) const COMMENT_MAX: usize = 2048;
/// Maximum length in bytes of other free text. Any user can store some, and the files have a size limit.
pub(super) const TEXT_MAX: usize = 256;

pub(super) fn user(access: &AccessControl, name: &str) -> Result<String, Error> {
    access.resolve(name).map_err(|error| Error::invalid_field("user", error.to_string()))
}

/// Validates that a new user does not capture the logins of `alice@example.org@pve`, who may omit the realm.
pub(super) fn unambiguous(access: &AccessControl, user: &str) -> Result<(), String> {
    let other = format!("{user}@{REALM}");
    if access.users.contains_key(&other) && access.resolve(user).is_ok_and(|resolved| resolved == other) {
        return Err(format!("it is the short name of {other}"));
    }
    Ok(())
}

/// Whether `user.cfg` can hold this e-mail address.
pub(super) fn is_address(text: &str) -> bool {
    text.split_once('@').is_some_and(|(local, domain)| !local.is_empty() && !domain.is_empty())
        && text.chars().all(|c| c.is_ascii_graphic() && !matches!(c, ':' | '%'))
}

/// Validates the name of a new token, group or role.
pub(super) fn name(field: &'static str, name: &str) -> Result<(), Error> {
    let expected = "expected up to 64 letters, digits, '.', '_' or '-', beginning with a letter or digit";
    if is_plain(name) { Ok(()) } else { Err(Error::invalid_field(field, expected)) }
}

pub(super) fn text(field: &'static str, text: Option<&str>, max: usize) -> Result<(), Error> {
    match text {
        Some(text) if text.len() > max => {
            Err(Error::invalid_field(field, format!("must have at most {max} bytes")))
        }
        _ => Ok(()),
    }
}

/// An expiry time in Unix seconds.
pub(super) fn expiry(time: Option<Timestamp>) -> Result<Option<u64>, Error> {
    let seconds = time.map(|time| u32::try_from(time.seconds).map(u64::from)).transpose();
    seconds.map_err(|_| {
        Error::invalid_field("expires", "must be Unix seconds before the year 2106, or 0 for never")
    })
}

/// A stored time; 0 is unset.
pub(super) fn time(seconds: u64) -> Option<Timestamp> {
    (seconds != 0).then(|| timestamp(seconds))
}

/// Validates and hashes a new password; `None` if it is empty.
pub(super) async fn hash(logins: &Logins, password: String) -> Result<Option<String>, Error> {
    if password.is_empty() {
        return Ok(None);
    }
    if !LENGTH.contains(&password.chars().count()) {
        return Err(password_length());
    }
    let hashed = logins.hashes.run(move || passwords::hash(&password)).await;
    hashed.map_err(|_| Error::Internal("the password hashing task panicked".into()))?.map(Some)
}

pub(super) fn password_length() -> Error {
    Error::invalid_field("password", format!("must have {} to {} characters", LENGTH.start(), LENGTH.end()))
}

pub(super) fn existing<'a, T>(
    kind: &'static str,
    all: &'a BTreeMap<String, T>,
    id: &str,
) -> Result<&'a T, Error> {
    all.get(id).ok_or_else(|| Error::EntryUnknown { kind, id: id.to_owned() })
}

pub(super) fn unused<T>(kind: &'static str, all: &BTreeMap<String, T>, id: &str) -> Result<(), Error> {
    if all.contains_key(id) { Err(Error::EntryExists { kind, id: id.to_owned() }) } else { Ok(()) }
}

/// One page of sorted names: of all, or only of `id` unless that is empty.
pub(super) fn page<'a>(
    names: impl Iterator<Item = &'a String>,
    id: &str,
    (size, token): (u32, &str),
) -> Result<(Vec<&'a String>, String), Error> {
    let names = names.filter(|name| id.is_empty() || *name == id).collect();
    quorate_daemon::page::page(names, size, token, |name: &&String| (*name).clone()).map_err(Error::Upstream)
}
