//! The output formats of `pvesh`.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::output::{columns, printable};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, clap::ValueEnum)]
pub(super) enum Format {
    #[default]
    Text,
    Json,
    JsonPretty,
    Yaml,
}

pub(super) fn render(value: &Value, format: Format, has_header: bool) -> String {
    match format {
        Format::Text => text(value, has_header),
        Format::Json => format!("{value}\n"),
        Format::JsonPretty => format!("{value:#}\n"),
        Format::Yaml => {
            std::iter::once("---".to_owned()).chain(yaml(value)).map(|line| line + "\n").collect()
        }
    }
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => printable(text).into_owned(),
        other => other.to_string(),
    }
}

/// An object as a table of keys and values, a list of objects as a table with a column for each key, and others as lines.
fn text(value: &Value, has_header: bool) -> String {
    let rows: Vec<Vec<String>> = match value {
        Value::Null => return String::new(),
        Value::Object(members) => {
            let rows = members.iter().map(|(key, value)| vec![printable(key).into_owned(), cell(value)]);
            std::iter::once(vec!["key".to_owned(), "value".to_owned()]).chain(rows).collect()
        }
        Value::Array(entries) if !entries.is_empty() && entries.iter().all(Value::is_object) => {
            let keys: BTreeSet<&String> =
                entries.iter().filter_map(Value::as_object).flat_map(|entry| entry.keys()).collect();
            let header: Vec<String> = keys.iter().map(|key| printable(key).into_owned()).collect();
            let rows =
                entries.iter().map(|entry| keys.iter().map(|key| cell(&entry[key.as_str()])).collect());
            std::iter::once(header).chain(rows).collect()
        }
        Value::Array(entries) => return entries.iter().map(|entry| cell(entry) + "\n").collect(),
        scalar => return cell(scalar) + "\n",
    };
    columns(&rows[usize::from(!has_header)..])
}

/// A scalar or an empty collection. Strings are always quoted, and characters that YAML 1.1 treats specially are escaped.
fn scalar(value: &Value) -> String {
    let escape = |c: char| match c {
        '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{fffe}' | '\u{ffff}' => {
            format!("\\u{:04x}", u32::from(c))
        }
        c => c.to_string(),
    };
    value.to_string().chars().map(escape).collect()
}

/// The lines of a value in block style.
fn yaml(value: &Value) -> Vec<String> {
    let is_block = |value: &Value| {
        value.as_array().is_some_and(|items| !items.is_empty())
            || value.as_object().is_some_and(|members| !members.is_empty())
    };
    let mut lines = Vec::new();
    match value {
        Value::Array(items) if is_block(value) => {
            for item in items {
                let prefixes = std::iter::once("- ").chain(std::iter::repeat("  "));
                lines.extend(prefixes.zip(yaml(item)).map(|(prefix, line)| format!("{prefix}{line}")));
            }
        }
        Value::Object(members) if is_block(value) => {
            for (key, member) in members {
                let is_plain = key.starts_with(|c: char| c.is_ascii_alphabetic())
                    && key.chars().all(|c| c.is_ascii_alphanumeric() || "_-.".contains(c))
                    && !["y", "n", "yes", "no", "on", "off", "true", "false", "null"]
                        .contains(&key.to_lowercase().as_str());
                let key = if is_plain { key.clone() } else { scalar(&key.as_str().into()) };
                if is_block(member) {
                    lines.push(format!("{key}:"));
                    lines.extend(yaml(member).iter().map(|line| format!("  {line}")));
                } else {
                    lines.push(format!("{key}: {}", scalar(member)));
                }
            }
        }
        _ => lines.push(scalar(value)),
    }
    lines
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_format_keeps_user_text_in_its_place() {
        let value = json!([{ "id": 1, "name": "a\nb: c" }, { "id": 22, "n": [1], "tags": [] }]);
        let table = "id  n    name     tags\n1        a\\nb: c\n22  [1]           []\n";
        assert_eq!(render(&value, Format::Text, true), table);
        let yaml = "---\n- id: 1\n  name: \"a\\nb: c\"\n- id: 22\n  \"n\":\n    - 1\n  tags: []\n";
        assert_eq!(render(&value, Format::Yaml, true), yaml);
        assert_eq!(render(&json!({ "a": "b" }), Format::Text, false), "a  b\n");
        assert_eq!(render(&Value::Null, Format::Json, true), "null\n");
    }
}
