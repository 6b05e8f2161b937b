//! Renders the guests' keys for `--help` and for the web UI.

use std::fmt::Write as _;

use serde_json::{Value, json};

use super::{Access, CONTAINER, Row, Schema, Support, VM, Values};

/// The values of a row, in words.
pub(super) fn values(row: &Row) -> String {
    row.policy
        .bounds
        .map_or_else(|| row.values.to_string(), |(min, max, unit)| format!("{min} to {max} {unit}"))
}

/// The implemented keys of a guest, as command-line options.
#[must_use]
pub fn help(schema: &Schema) -> String {
    let is_implemented = |row: &Row| row.support == Support::Implemented;
    let mut settings: Vec<_> = schema
        .settings()
        .filter(|(.., row)| is_implemented(row) && row.policy.access != Access::Daemon)
        .collect();
    settings.sort_by_key(|(name, count, _)| (*name, *count));
    let mut text = String::from("Configuration keys:\n");
    for (name, count, first) in settings {
        let index = count.map(|count| format!("[0-{}]", count - 1)).unwrap_or_default();
        let default = first
            .policy
            .initial
            .or(first.policy.default)
            .map(|value| format!(" [default: {value}]"))
            .unwrap_or_default();
        let _ = writeln!(text, "  --{name}{index}{default}");
        for row in schema
            .rows
            .iter()
            .filter(|row| is_implemented(row) && row.patterns().any(|key| key == (name, count)))
        {
            let line = match row.values {
                Values::Options { .. } if row.policy.bounds.is_some() => values(row),
                Values::Options { schema, .. } => {
                    let mut names: Vec<_> = schema
                        .rows
                        .iter()
                        .filter(|row| is_implemented(row))
                        .flat_map(Row::patterns)
                        .map(|(name, _)| name)
                        .collect();
                    names.dedup();
                    format!("OPTION=VALUE,... with {}", names.join(", "))
                }
                Values::Any => row.note.to_owned(),
                _ => format!("{} ({})", row.note, values(row)),
            };
            let _ = writeln!(text, "      {line}");
        }
    }
    text
}

/// The web UI's `table.json`, one key per line. `net#` stands for the numbered keys.
#[must_use]
pub fn web_table() -> String {
    let [vm, container] = [&VM, &CONTAINER].map(|schema| {
        let settings = schema.settings().filter(|(.., row)| row.policy.access != Access::Daemon);
        settings.map(|(name, count, row)| web_row(schema, name, count, row)).collect::<Vec<_>>().join(",\n")
    });
    format!("{{\n  \"vm\": {{\n{vm}\n  }},\n  \"container\": {{\n{container}\n  }}\n}}\n")
}

fn web_row(schema: &Schema, name: &str, count: Option<u32>, row: &Row) -> String {
    let policy = row.policy;
    let is_plain = count.is_none()
        && policy.access.allows_users()
        && schema
            .rows
            .iter()
            .filter(|other| other.has_name(name) && !matches!(other.values, Values::Other))
            .count()
            == 1;
    let (input, unnamed) = match row.values {
        Values::Options { default, .. } => (None, default),
        _ if !is_plain => (None, None),
        Values::Boolean => (Some("flag"), None),
        _ => (Some("text"), None),
    };
    let fields = [
        ("privileges", policy.privileges.iter().map(|privilege| privilege.name()).collect::<Value>()),
        ("sysModify", json!(policy.needs_sys_modify.then_some(true))),
        ("slots", json!(count)),
        ("unnamed", json!(unnamed)),
        ("fallback", json!(policy.default)),
        ("initial", json!(policy.initial)),
        ("min", json!(policy.bounds.map(|(min, ..)| min))),
        ("max", json!(policy.bounds.map(|(_, max, _)| max))),
        ("input", json!(input)),
        ("note", json!(input.map(|_| row.note))),
    ];
    let fields: Vec<_> = fields
        .iter()
        .filter(|(_, value)| !value.is_null())
        .map(|(field, value)| format!("\"{field}\": {value}"))
        .collect();
    format!("    \"{name}{}\": {{ {} }}", count.map_or("", |_| "#"), fields.join(", "))
}
