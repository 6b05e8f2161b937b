//! Lists as text or JSON.

use prost_types::Timestamp;
use serde_json::Value;

use crate::{
    error::Error,
    output::{Output, columns, printable},
};

/// Unix seconds; 0 if unset.
pub(super) fn seconds(time: Option<Timestamp>) -> i64 {
    time.map_or(0, |time| time.seconds)
}

/// A value as a table shows it. Of objects in a list, only the token ID.
pub(super) fn cell(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => printable(text).into_owned(),
        Value::Array(items) => items.iter().map(cell).collect::<Vec<_>>().join(","),
        Value::Object(_) => cell(&value["tokenid"]),
        other => other.to_string(),
    }
}

/// Prints objects as JSON, or as a table with the columns that `keys` names.
pub(super) fn print(out: &mut Output<'_>, keys: &str, rows: Vec<Value>) -> Result<(), Error> {
    let header = keys.split(' ').map(str::to_uppercase).collect();
    let cells = rows.iter().map(|row| keys.split(' ').map(|key| cell(&row[key])).collect());
    out.answer(&rows, || columns(&std::iter::once(header).chain(cells).collect::<Vec<_>>()))
}
