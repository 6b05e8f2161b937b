//! The machine-readable result of one command: exit code, reason code, and the keys and types of its JSON.
//!
//! Items are like `exit=255`, `reason=NOT_FOUND` and `.members[].name:string`. A key whose value was null has no type. In a stream whose
//! documents have an `event`, its value precedes the key: `moved.target:string`.

use std::collections::BTreeSet;

use playground::shell::Said;
use serde_json::Value;

/// Events that are only printed if an operation takes long enough.
const TIMED_EVENTS: [&str; 1] = ["progress"];

/// The items of a command's result.
#[must_use]
pub fn items(said: &Said) -> BTreeSet<String> {
    let mut items = BTreeSet::new();
    items.extend(said.code.map(|code| format!("exit={code}")));
    let reasons = said.err.lines().filter_map(|line| line.strip_prefix("error[")?.split_once("]: "));
    items.extend(reasons.map(|(reason, _)| format!("reason={reason}")));
    let documents = serde_json::Deserializer::from_str(&said.out).into_iter::<Value>();
    for document in documents.map_while(Result::ok) {
        let event = document["event"].as_str().unwrap_or_default();
        if !TIMED_EVENTS.contains(&event) {
            add_keys(event, &document, &mut items);
        }
    }
    items
}

fn add_keys(path: &str, value: &Value, items: &mut BTreeSet<String>) {
    let kind = match value {
        Value::Null => "",
        Value::Bool(_) => ":bool",
        Value::Number(number) if number.is_f64() => ":float",
        Value::Number(_) => ":integer",
        Value::String(_) => ":string",
        Value::Array(elements) => {
            elements.iter().for_each(|element| add_keys(&format!("{path}[]"), element, items));
            ":array"
        }
        Value::Object(fields) => {
            fields.iter().for_each(|(key, field)| add_keys(&format!("{path}.{key}"), field, items));
            ":object"
        }
    };
    items.insert(format!("{}{kind}", if path.is_empty() { "." } else { path }).replace(' ', "_"));
}
