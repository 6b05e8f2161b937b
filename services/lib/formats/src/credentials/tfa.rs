//! `priv/tfa.cfg`: the users' second factors, as JSON or, before Proxmox VE 7.1, as `USER:TYPE:DATA` records.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::{
    settings::TFA,
    syntax::{record, text},
};

/// The users for whom a password is not enough. `None` if the file is invalid; the parser's message could quote a secret.
#[must_use]
pub fn users_with_factor(content: &[u8]) -> Option<BTreeSet<String>> {
    let text = String::from_utf8_lossy(content);
    let json = text.trim_start_matches(text::BOM).trim();
    if json.starts_with('{') { of_json(json) } else { of_records(&text) }
}

fn of_records(text: &str) -> Option<BTreeSet<String>> {
    let lines = text::lines(text).map(str::trim);
    // A CR may hide another user's record, also in a comment.
    let lines = lines.filter(|line| text::has_bare_cr(line) || !line.is_empty() && !line.starts_with('#'));
    let user = |line: &str| {
        let mut fields = record::fields(line);
        let (user, _kind) = (fields.next()?, fields.next()?);
        (user.contains('@') && !user.contains('"') && !text::has_bare_cr(line)).then(|| user.to_owned())
    };
    lines.map(user).collect()
}

fn of_json(text: &str) -> Option<BTreeSet<String>> {
    let file: Value = serde_json::from_str(text).ok()?;
    let Some(users) = file.get("users") else {
        // An unknown key may be `users`, misspelled.
        return file.as_object()?.keys().all(|key| TFA.knows(key)).then(BTreeSet::new);
    };
    let has_factor = |user: &Value| user.as_object().is_none_or(|kinds| kinds.values().any(is_active));
    Some(
        users
            .as_object()?
            .iter()
            .filter(|(_, user)| has_factor(user))
            .map(|(name, _)| name.clone())
            .collect(),
    )
}

/// Whether a value of a user's record (`totp`, `recovery`, a lockout, an unknown kind) could restrict a login.
fn is_active(value: &Value) -> bool {
    match value {
        Value::Null | Value::Bool(false) => false,
        Value::Array(entries) => entries.iter().any(|entry| entry.get("enable") != Some(&Value::Bool(false))),
        _ => true,
    }
}
