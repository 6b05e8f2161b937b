//! Property strings: `local:100/disk.raw,size=32G,cache=none`.
//!
//! Comma-separated `key=value` pairs, of which one, the default key, may omit `key=`. Values contain no commas. Blanks around
//! keys and values and empty parts are ignored. [`Properties`] rejects a repeated key; unknown keys are left to the schema.

use std::{collections::BTreeMap, fmt};

use crate::settings::excerpt;

/// An invalid property string.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PropertyError {
    /// A part has no key, and there is no default key.
    #[error("invalid option '{}'; expected NAME=VALUE", excerpt(part))]
    NoKey {
        /// The part.
        part: String,
    },
    /// A key is repeated.
    #[error("option '{}' is given twice", excerpt(key))]
    Duplicate {
        /// The key.
        key: String,
    },
    /// A value is not a boolean.
    #[error("invalid value '{key}={}'; expected 0 or 1", excerpt(value))]
    NotBoolean {
        /// The key.
        key: String,
        /// The value.
        value: String,
    },
}

/// One comma-separated part.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Part<'a> {
    /// The text before the first `=`; `None` if there is no `=`.
    pub key: Option<&'a str>,
    /// The text after it, or the whole part.
    pub value: &'a str,
}

impl<'a> Part<'a> {
    fn parse(text: &'a str) -> Option<Self> {
        match text.split_once('=') {
            Some((key, value)) => Some(Self { key: Some(key.trim()), value: value.trim() }),
            None => Some(Self { key: None, value: text.trim() }).filter(|part| !part.value.is_empty()),
        }
    }

    /// The key and the value.
    ///
    /// # Errors
    /// [`PropertyError::NoKey`].
    pub fn resolve(self, default_key: Option<&'a str>) -> Result<(&'a str, &'a str), PropertyError> {
        match self.key.or(default_key) {
            Some("") => Err(PropertyError::NoKey { part: format!("={}", self.value) }),
            Some(key) => Ok((key, self.value)),
            None => Err(PropertyError::NoKey { part: self.value.to_owned() }),
        }
    }
}

/// The parts in order, without validation. For readers that must find an option whatever else is wrong with the string.
pub fn parts(text: &str) -> impl Iterator<Item = Part<'_>> + Clone {
    text.split(',').filter_map(Part::parse)
}

/// The first value of a key, without validating the other parts.
#[must_use]
pub fn find<'a>(text: &'a str, key: &str) -> Option<&'a str> {
    parts(text).find(|part| part.key == Some(key)).map(|part| part.value)
}

/// Replaces the values for which `new_value` returns one. Everything else keeps its text and its order.
pub fn replace_values(text: &str, new_value: impl Fn(Part<'_>) -> Option<String>) -> String {
    let replace = |raw: &str| {
        let part = Part::parse(raw)?;
        let end = raw.trim_end().len();
        Some(format!("{}{}{}", &raw[..end - part.value.len()], new_value(part)?, &raw[end..]))
    };
    text.split(',').map(|raw| replace(raw).unwrap_or_else(|| raw.to_owned())).collect::<Vec<_>>().join(",")
}

/// A validated property string. It is written sorted by key.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Properties(BTreeMap<String, String>);

impl Properties {
    /// Parses a string. A part without `=` is the value of `default_key`.
    ///
    /// # Errors
    /// [`PropertyError`].
    pub fn parse(text: &str, default_key: Option<&str>) -> Result<Self, PropertyError> {
        let mut found = BTreeMap::new();
        for part in parts(text) {
            let (key, value) = part.resolve(default_key)?;
            if found.insert(key.to_owned(), value.to_owned()).is_some() {
                return Err(PropertyError::Duplicate { key: key.to_owned() });
            }
        }
        Ok(Self(found))
    }

    /// The value of a key.
    #[must_use]
    pub fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str)
    }

    /// Removes a key and returns its value.
    pub fn take(&mut self, key: &str) -> Option<String> {
        self.0.remove(key)
    }

    /// Sets a key. The value must not contain a comma.
    pub fn set(&mut self, key: &str, value: &str) {
        self.0.insert(key.to_owned(), value.to_owned());
    }

    /// The value of a key as a boolean; `default` if it is missing.
    ///
    /// # Errors
    /// [`PropertyError::NotBoolean`].
    pub fn boolean(&self, key: &str, default: bool) -> Result<bool, PropertyError> {
        let Some(value) = self.get(key) else { return Ok(default) };
        boolean(value)
            .ok_or_else(|| PropertyError::NotBoolean { key: key.to_owned(), value: value.to_owned() })
    }

    /// Keys and values, sorted by key.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().map(|(key, value)| (key.as_str(), value.as_str()))
    }

    /// Writes the string after a leading part, such as a volume.
    #[must_use]
    pub fn print_after(&self, first: impl fmt::Display) -> String {
        if self.0.is_empty() { first.to_string() } else { format!("{first},{self}") }
    }
}

impl fmt::Display for Properties {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut separator = "";
        self.iter()
            .try_for_each(|(key, value)| write!(f, "{}{key}={value}", std::mem::replace(&mut separator, ",")))
    }
}

/// Parses `1`, `yes`, `on`, `true`, `0`, `no`, `off` or `false`, in any case.
#[must_use]
pub fn boolean(text: &str) -> Option<bool> {
    let is_any = |words: [&str; 4]| words.iter().any(|word| word.eq_ignore_ascii_case(text));
    is_any(["1", "yes", "on", "true"])
        .then_some(true)
        .or(is_any(["0", "no", "off", "false"]).then_some(false))
}

/// Parses a size such as `32G`, `512M` or `4096` into bytes.
#[must_use]
pub fn size(text: &str) -> Option<u64> {
    let (digits, unit) = match text.char_indices().next_back()? {
        (at, 'K' | 'k') => (&text[..at], 1 << 10),
        (at, 'M' | 'm') => (&text[..at], 1 << 20),
        (at, 'G' | 'g') => (&text[..at], 1 << 30),
        (at, 'T' | 't') => (&text[..at], 1 << 40),
        _ => (text, 1),
    };
    let plain = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    if plain { digits.parse::<u64>().ok()?.checked_mul(unit) } else { None }
}

/// Formats a size in the largest unit that divides it.
#[must_use]
pub fn print_size(bytes: u64) -> String {
    for (unit, letter) in [(1 << 40, "T"), (1 << 30, "G"), (1 << 20, "M"), (1 << 10, "K")] {
        if bytes >= unit && bytes.is_multiple_of(unit) {
            return format!("{}{letter}", bytes / unit);
        }
    }
    bytes.to_string()
}
