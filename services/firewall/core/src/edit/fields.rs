//! An entry as named fields, in the user's own spelling. The parser validates their values.

use std::collections::BTreeMap;

use quorate_formats::settings::excerpt;

use super::{EditError, SectionKind};
use crate::file::{content, is_header};

/// Values by the names of Proxmox VE's API.
pub type Fields = BTreeMap<String, String>;

pub(super) const COMMENT: &str = "comment";
/// Bytes of one value.
const VALUE_MAX: usize = 1024;
/// The fields of a rule that are options, and their flags.
const FLAGS: [(&str, &str); 8] = [
    ("iface", "i"),
    ("source", "source"),
    ("dest", "dest"),
    ("proto", "p"),
    ("sport", "sport"),
    ("dport", "dport"),
    ("icmp-type", "icmp-type"),
    ("log", "log"),
];

/// The value of a field; empty if it is not set.
pub(super) fn get<'a>(fields: &'a Fields, name: &str) -> &'a str {
    fields.get(name).map_or("", String::as_str)
}

/// Splits a line without its comment; `None` if the fields cannot hold all of it.
pub(super) fn parse(kind: SectionKind, text: &str) -> Option<Fields> {
    let pair = |names: [&str; 2], (first, second): (&str, &str)| -> Fields {
        names
            .into_iter()
            .zip([first, second])
            .map(|(name, value)| (name.into(), value.trim().into()))
            .collect()
    };
    Some(match kind {
        SectionKind::Options => pair(["name", "value"], text.split_once(':')?),
        SectionKind::Aliases => pair(["name", "cidr"], text.split_once(char::is_whitespace)?),
        SectionKind::IpSet => {
            pair(["nomatch", "cidr"], text.strip_prefix('!').map_or(("", text), |it| ("1", it)))
        }
        SectionKind::Rules | SectionKind::Group => parse_rule(text)?,
    })
}

fn parse_rule(text: &str) -> Option<Fields> {
    let (enable, text) = text.strip_prefix('|').map_or(("1", text), |rest| ("0", rest));
    let mut words = text.split_whitespace();
    let (direction, second) = (words.next()?.to_ascii_lowercase(), words.next()?);
    let (service, action) = match (direction.as_str(), second.split_once('(')) {
        ("group", _) => ("", second.to_owned()),
        ("in" | "out" | "forward", Some((name, rest))) => {
            (name, rest.strip_suffix(')')?.to_ascii_uppercase())
        }
        ("in" | "out" | "forward", None) => ("", second.to_ascii_uppercase()),
        _ => return None,
    };
    let mut fields = vec![
        ("enable", enable),
        ("type", direction.as_str()),
        ("macro", service),
        ("action", action.as_str()),
    ];
    while let Some(word) = words.next() {
        let word = word.strip_prefix('-')?.trim_start_matches('-');
        let (name, _) = FLAGS.into_iter().find(|(name, flag)| word == *name || word == *flag)?;
        fields.push((name, words.next()?));
    }
    Some(fields.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
}

/// Whether an entry of this kind has such a field.
pub(super) fn is_known(kind: SectionKind, name: &str) -> bool {
    match kind {
        _ if name == COMMENT => true,
        SectionKind::Options => matches!(name, "name" | "value"),
        SectionKind::Aliases => matches!(name, "name" | "cidr"),
        SectionKind::IpSet => matches!(name, "nomatch" | "cidr"),
        SectionKind::Rules | SectionKind::Group => {
            matches!(name, "enable" | "type" | "macro" | "action" | "text")
                || FLAGS.iter().any(|it| it.0 == name)
        }
    }
}

/// Trims a caller's value, and checks that it cannot become another field, entry or section.
pub(super) fn clean(name: &str, value: &str) -> Result<String, EditError> {
    let reject = |expected: &str| {
        Err(EditError::field(name, format!("invalid {name} '{}': expected {expected}", excerpt(value))))
    };
    if value.len() > VALUE_MAX {
        return reject("at most 1024 bytes");
    }
    let value = value.trim();
    if value.contains(|letter: char| letter.is_control() || matches!(letter, '\u{2028}' | '\u{2029}')) {
        return reject("one line without control characters");
    }
    let word = value.split(',').map(str::trim).collect::<Vec<_>>().join(",");
    match name {
        "text" if content(value) != value || is_header(value) => reject("a rule without a comment"),
        COMMENT | "text" => Ok(value.to_owned()),
        "enable" | "nomatch" if !matches!(value, "" | "0" | "1") => reject("0 or 1"),
        _ if word.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_-.,:/+@=".contains(&byte)) => {
            Ok(word)
        }
        _ => reject("one word, or a list separated by commas"),
    }
}

/// The line of an entry, without its comment.
pub(super) fn format(kind: SectionKind, fields: &Fields) -> Result<String, EditError> {
    let value = |name: &str| get(fields, name);
    let required = |name: &str| match value(name) {
        "" => Err(EditError::field(name, format!("{name} is required"))),
        value => Ok(value),
    };
    Ok(match kind {
        SectionKind::Options => format!("{}: {}", required("name")?, required("value")?),
        SectionKind::Aliases => format!("{} {}", required("name")?, required("cidr")?),
        SectionKind::IpSet => [if value("nomatch") == "1" { "!" } else { "" }, required("cidr")?].concat(),
        _ if fields.contains_key("text") => required("text")?.to_owned(),
        SectionKind::Rules | SectionKind::Group => {
            let mark = if value("enable") == "0" { "|" } else { "" };
            let (direction, action) = (required("type")?.to_ascii_uppercase(), required("action")?);
            let mut words = vec![match value("macro") {
                "" => format!("{mark}{direction} {action}"),
                service => format!("{mark}{direction} {service}({action})"),
            }];
            let set = FLAGS.into_iter().filter(|(name, _)| !value(name).is_empty());
            words.extend(set.map(|(name, flag)| format!("-{flag} {}", value(name))));
            words.join(" ")
        }
    })
}

/// The field that a message of the parser is about, if that is clear.
pub(super) fn blame(fields: &Fields, message: &str) -> Option<String> {
    const CANDIDATES: [(&str, &str); 15] = [
        ("invalid direction", "type"),
        ("invalid action", "action"),
        ("unknown group", "action"),
        ("unknown macro", "macro"),
        ("invalid interface", "iface"),
        ("invalid protocol", "proto"),
        ("ports require", "proto"),
        ("an ICMP type requires", "proto"),
        ("invalid ICMP type", "icmp-type dport"),
        ("invalid port", "dport sport"),
        ("-log", "log"),
        ("invalid name", "name source dest cidr action"),
        ("invalid address", "source dest cidr"),
        ("invalid prefix", "source dest cidr"),
        ("unknown", "source dest cidr"),
    ];
    if fields.contains_key("value") {
        return fields.get("name").cloned();
    }
    let (_, names) = CANDIDATES.into_iter().find(|(start, _)| message.starts_with(start))?;
    let quoted = message.split('\'').nth(1).unwrap_or_default().to_ascii_lowercase();
    let is_quoted = |name: &&str| *name == names || get(fields, name).to_ascii_lowercase().contains(&quoted);
    names.split(' ').find(is_quoted).map(str::to_owned)
}
