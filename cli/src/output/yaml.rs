//! A JSON value as a YAML document.

use serde_json::Value;

/// The document, beginning with its marker.
pub(super) fn document(value: &Value) -> String {
    std::iter::once("---".to_owned()).chain(yaml(value)).map(|line| line + "\n").collect()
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
    fn user_text_stays_in_its_place() {
        let value = json!([{ "id": 1, "name": "a\nb: c" }, { "id": 22, "n": [1], "tags": [] }]);
        let yaml = "---\n- id: 1\n  name: \"a\\nb: c\"\n- id: 22\n  \"n\":\n    - 1\n  tags: []\n";
        assert_eq!(document(&value), yaml);
    }
}
