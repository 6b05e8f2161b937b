//! `priv/shadow.cfg`: one `NAME:HASH:` record for each user of the realm `pve`.
//!
//! A line grants a login only if Proxmox VE or the first release would accept it. Unlike in other files, a byte order mark, blanks
//! around a colon and CR line ends therefore make a line invalid; [`check`] reports it.

use std::collections::BTreeSet;

use crate::{
    settings::{Finding, Support},
    syntax::{
        record::{self, Record},
        text,
    },
    users::{REALM, ROOT},
};

/// The name under which a user's hash is stored; `None` for a user who cannot have one. That of `root@pam` is no valid user
/// name, so no user of the realm `pve` shares it.
#[must_use]
pub fn name_of(user: &str) -> Option<&str> {
    const OF_ROOT: &str = "root!pam";
    match user.rsplit_once('@')? {
        _ if user == ROOT => Some(OF_ROOT),
        (name, REALM) if name != OF_ROOT => Some(name),
        _ => None,
    }
}

/// The name and the hash, which may be empty. The first release needs no final colon; Proxmox VE allows indentation.
fn entry(line: &str) -> Option<(&str, &str)> {
    let record = line.trim_ascii_start().trim_end();
    if record.contains(|letter: char| letter.is_whitespace() || letter == text::BOM) {
        return None;
    }
    let mut fields = record::fields(record);
    let (name, hash) = (fields.next()?, fields.next()?);
    let is_complete = !hash.is_empty() && line.trim_ascii_end().ends_with(':');
    (fields.all(str::is_empty) && (is_complete || !is_indented(line))).then_some((name, hash))
}

fn is_indented(line: &str) -> bool {
    line.starts_with(char::is_whitespace)
}

/// The hash of a user (without realm), if it has one.
///
/// Of repeated lines, the first that is not indented applies, as in the first release; without one the last, as in Proxmox VE.
#[must_use]
pub fn hash_of<'a>(shadow: &'a str, user: &str) -> Option<&'a str> {
    let own = || text::lf_lines(shadow).filter(|line| record::fields(line).next() == Some(user));
    let is_plain = |line: &&str| line.strip_prefix(user).is_some_and(|rest| rest.starts_with(':'));
    let (_, hash) = entry(own().find(is_plain).or_else(|| own().next_back())?)?;
    Some(hash).filter(|hash| !hash.is_empty())
}

/// The names that have a hash.
#[must_use]
pub fn names(shadow: &str) -> BTreeSet<&str> {
    let entries = text::lf_lines(shadow).filter_map(entry);
    entries.filter(|(_, hash)| !hash.is_empty()).map(|(name, _)| name).collect()
}

/// The file with a user's hash replaced, or removed if `hash` is `None`. All its earlier lines go, valid or not.
#[must_use]
pub fn with_hash(shadow: &str, user: &str, hash: Option<&str>) -> String {
    let mut records = record::parse(shadow.as_bytes());
    records.retain(|line| record::fields(&line.text()).next() != Some(user));
    records.extend(hash.map(|hash| Record::new(&[user, hash])));
    String::from_utf8_lossy(&record::print(&records)).into_owned()
}

/// A warning for each invalid or repeated line.
#[must_use]
pub fn check(shadow: &str) -> Vec<Finding> {
    let mut seen = BTreeSet::new();
    Finding::collect((1_usize..).zip(text::lf_lines(shadow)).filter_map(|(number, line)| {
        let reason = match entry(line) {
            _ if line.trim().is_empty() || line.starts_with('#') => return None,
            Some((name, _)) if seen.insert(name) => return None,
            Some(_) => "repeated: only one of the user's hashes applies; set its password again",
            None => "ignored: expected 'NAME:HASH:', without blanks or a byte order mark",
        };
        Some(Finding::new(&format!("line {number}"), Support::Ignored, reason))
    }))
}
