//! The section types and keys of `notifications.cfg` and `priv/notifications.cfg`.

use quorate_formats::{
    settings::excerpt,
    syntax::{property, section::Section, text},
};

pub(crate) const PUBLIC_PATH: &str = "notifications.cfg";
pub(crate) const PRIVATE_PATH: &str = "priv/notifications.cfg";
pub(crate) const MATCHER: &str = "matcher";

pub(crate) struct Schema {
    kind: &'static str,
    keys: &'static str,
    /// Its key in the private file.
    pub(crate) secret: Option<&'static str>,
}

static SCHEMAS: [Schema; 5] = [
    Schema { kind: "sendmail", keys: "mailto mailto-user from-address author", secret: None },
    Schema {
        kind: "smtp",
        keys: "server port mode username mailto mailto-user from-address author",
        secret: Some("password"),
    },
    Schema { kind: "gotify", keys: "server", secret: Some("token") },
    Schema { kind: "webhook", keys: "url method header body", secret: Some("secret") },
    Schema {
        kind: MATCHER,
        keys: "target match-field match-severity match-calendar mode invert-match",
        secret: None,
    },
];

impl Schema {
    pub(crate) fn of(kind: &str) -> Result<&'static Self, String> {
        let found = SCHEMAS.iter().find(|schema| schema.kind == kind);
        found.ok_or_else(|| invalid("type", kind, "sendmail, smtp, gotify, webhook or matcher"))
    }

    /// Its keys in the public file.
    pub(crate) fn keys(&self) -> impl Iterator<Item = &'static str> {
        self.keys.split(' ').chain(["comment", "disable"])
    }

    pub(crate) fn check_key(&self, key: &str) -> Result<(), String> {
        if self.keys().any(|known| known == key) {
            Ok(())
        } else if self.secret == Some(key) {
            Err(format!("'{key}' belongs in {PRIVATE_PATH}"))
        } else {
            Err(invalid("key", key, &self.keys().chain(self.secret).collect::<Vec<_>>().join(", ")))
        }
    }
}

/// Whether one line of the key can hold several values.
pub(crate) fn is_list(key: &str) -> bool {
    ["mailto", "mailto-user", "target"].contains(&key)
}

pub(crate) fn is_repeatable(key: &str) -> bool {
    is_list(key) || key.starts_with("match-") || ["header", "secret"].contains(&key)
}

pub(crate) fn is_flag(key: &str) -> bool {
    ["disable", "invert-match"].contains(&key)
}

pub(crate) fn values<'a>(section: &'a Section, key: &str) -> Vec<&'a str> {
    let lines = section.entries().filter(|(found, _)| *found == key).map(|(_, value)| value);
    if is_list(key) { lines.flat_map(text::list).collect() } else { lines.collect() }
}

pub(crate) fn required<'a>(section: &'a Section, key: &str) -> Result<&'a str, String> {
    section.get(key).ok_or_else(|| format!("'{key}' is required"))
}

/// The value of a key with fixed choices, of which the first is the default.
pub(crate) fn choice(section: &Section, key: &str, choices: &[&'static str]) -> Result<&'static str, String> {
    let value = section.get(key).unwrap_or(choices[0]);
    let found = choices.iter().copied().find(|choice| choice.eq_ignore_ascii_case(value));
    found.ok_or_else(|| invalid(key, value, &choices.join(" or ")))
}

/// Checks the booleans, and that no other key than a repeatable one is repeated.
pub(crate) fn check_values(schema: &Schema, section: &Section) -> Result<(), String> {
    schema.keys().chain(schema.secret).try_for_each(|key| match values(section, key)[..] {
        [_, _, ..] if !is_repeatable(key) => Err(format!("'{key}' takes only one value")),
        [value] if is_flag(key) && property::boolean(value).is_none() => Err(invalid(key, value, "0 or 1")),
        _ => Ok(()),
    })
}

/// The error for a value that is not secret.
pub(crate) fn invalid(key: &str, value: &str, expected: &str) -> String {
    format!("invalid {key} '{}': expected {expected}", excerpt(value))
}

pub(crate) fn check_name(name: &str) -> Result<(), String> {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    if is_plain && (1..=64).contains(&name.len()) && !name.starts_with(['.', '-']) {
        return Ok(());
    }
    Err(invalid("name", name, "up to 64 letters, digits, '_', '.' and '-', without a leading '.' or '-'"))
}
