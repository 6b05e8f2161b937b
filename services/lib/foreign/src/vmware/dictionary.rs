//! The `key = "value"` syntax of `.vmx` files and disk descriptors.

use std::{collections::BTreeMap, str::FromStr};

use encoding_rs::Encoding;

use super::{TEXT_BYTES_MAX, quoted};

/// The entries of a file, by their keys in lower case.
#[derive(Debug, Default)]
pub(super) struct Dictionary(BTreeMap<String, String>);

impl Dictionary {
    /// Parses numbered lines from [`lines`].
    pub(super) fn parse<'a>(lines: impl Iterator<Item = (usize, &'a str)>) -> Result<Self, String> {
        let mut entries = BTreeMap::new();
        for (number, line) in lines {
            let (key, value) =
                entry(line).ok_or_else(|| format!("line {number} is invalid: expected KEY = \"VALUE\""))?;
            if entries.insert(key.to_ascii_lowercase(), value.to_owned()).is_some_and(|old| old != value) {
                return Err(format!("line {number} gives {} a second value; remove one", quoted(key)));
            }
        }
        Ok(Self(entries))
    }

    /// The value of a key in lower case, unless it is missing or empty.
    pub(super) fn get(&self, key: &str) -> Option<&str> {
        self.0.get(key).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// The value of a keyword, in lower case; empty if it is missing.
    pub(super) fn word(&self, key: &str) -> String {
        self.get(key).unwrap_or_default().to_ascii_lowercase()
    }

    /// The value of a free text, in which `|22` stands for the byte 0x22; empty if it is missing.
    pub(super) fn text(&self, key: &str) -> String {
        let mut parts = self.get(key).unwrap_or_default().split('|');
        let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
        for part in parts {
            let (byte, rest) = match part.get(..2).and_then(hex_byte) {
                Some(byte) => (byte, &part[2..]),
                None => (b'|', part),
            };
            bytes.push(byte);
            bytes.extend(rest.as_bytes());
        }
        String::from_utf8_lossy(&bytes).into_owned()
    }

    pub(super) fn flag(&self, key: &str) -> Result<Option<bool>, String> {
        match self.word(key).as_str() {
            "" => Ok(None),
            "true" | "yes" | "1" => Ok(Some(true)),
            "false" | "no" | "0" => Ok(Some(false)),
            _ => Err(self.invalid(key, "TRUE or FALSE")),
        }
    }

    pub(super) fn number<T: FromStr>(&self, key: &str) -> Result<Option<T>, String> {
        self.get(key).map(|value| value.parse().map_err(|_| self.invalid(key, "a number"))).transpose()
    }

    /// The message for a key whose value is not the `expected` one.
    pub(super) fn invalid(&self, key: &str, expected: &str) -> String {
        let value = quoted(self.get(key).unwrap_or_default());
        format!("invalid value {value} of {}: expected {expected}", quoted(key))
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }
}

/// The text of a file, in the encoding that it declares.
pub(super) fn decode(bytes: &[u8]) -> Result<String, String> {
    if bytes.len() > TEXT_BYTES_MAX {
        return Err(format!("it has more than {TEXT_BYTES_MAX} bytes; expected a short text file"));
    }
    let lossy = String::from_utf8_lossy(bytes);
    let mut entries = lines(&lossy).filter_map(|(_, line)| entry(line));
    let declared = entries.find(|(key, _)| matches!(*key, ".encoding" | "encoding"));
    let label = declared.map_or("UTF-8", |(_, label)| label);
    let encoding = Encoding::for_label(label.as_bytes());
    let encoding = encoding.ok_or_else(|| format!("its encoding {} is unknown", quoted(label)))?;
    match encoding.decode(bytes) {
        // A descriptor may be padded to a whole sector.
        (text, _, false) => Ok(text.trim_end_matches('\0').to_owned()),
        _ => Err(format!("it is not text in the encoding {}", encoding.name())),
    }
}

/// The lines that are neither empty nor comments, with their numbers.
pub(super) fn lines(text: &str) -> impl Iterator<Item = (usize, &str)> {
    (1..).zip(text.lines().map(str::trim)).filter(|(_, line)| !line.is_empty() && !line.starts_with('#'))
}

/// Parses exactly two hex digits.
pub(super) fn hex_byte(digits: &str) -> Option<u8> {
    let is_hex = digits.len() == 2 && digits.bytes().all(|digit| digit.is_ascii_hexdigit());
    u8::from_str_radix(digits, 16).ok().filter(|_| is_hex)
}

fn entry(line: &str) -> Option<(&str, &str)> {
    let (key, value) = line.split_once('=')?;
    let (key, value) = (key.trim(), value.trim());
    let Some(value) = value.strip_prefix('"') else { return Some((key, value)) };
    let (value, rest) = value.split_once('"')?;
    (rest.is_empty() || rest.trim_start().starts_with('#')).then_some((key, value))
}
