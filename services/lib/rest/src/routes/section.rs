//! Parameters and replies for the sections of `storage.cfg`, `jobs.cfg` and the HA files, typed by their tables of settings.

use std::collections::BTreeMap;

use quorate_formats::{
    settings::{Row, Schema, Values},
    syntax::property,
};
use serde_json::{Map, Value};

use crate::{Context, Error, Param, Result, reply::flag};

/// A parameter for each key of a table, followed by `delete` and `digest` if they are for an update.
pub(super) fn params(schema: &Schema, is_update: bool) -> Vec<Param> {
    let mut rows = BTreeMap::new();
    for row in schema.rows {
        for (name, count) in row.patterns() {
            rows.entry(name).or_insert((row, count));
        }
    }
    let param = |(name, (row, count)): (&str, (&Row, Option<u32>))| {
        let param = match name {
            "vmid" | "exclude" | "nodes" | "content" => Param::list(name),
            _ if is_boolean(row) => Param::boolean(name),
            _ => Param::string(name),
        };
        let param = if let Some(count) = count { param.indexed(count as usize) } else { param };
        param.describe(row.note)
    };
    let mut params: Vec<Param> = rows.into_iter().map(param).collect();
    if is_update {
        params.push(Param::list("delete").describe("Settings to remove."));
        params.push(Param::string("digest").describe("Fail if the file no longer has this digest."));
    }
    params
}

/// The settings of a request, without the parameters `other`. Those in `delete` get an empty value.
pub(super) fn settings(c: &Context, other: &[&str]) -> Result<Vec<(String, String)>> {
    let is_setting = |key: &str| !other.contains(&key) && !["delete", "digest"].contains(&key);
    let given = c.given().filter(|(key, _)| is_setting(key)).map(|(key, value)| (key.to_owned(), value));
    let mut settings: BTreeMap<String, String> = given.collect();
    for key in c.list("delete") {
        if settings.insert(key.clone(), String::new()).is_some_and(|value| !value.is_empty()) {
            return Err(Error::param("delete", format!("cannot set and delete '{key}' at the same time")));
        }
    }
    Ok(settings.into_iter().collect())
}

/// The settings of a section as an object. The first line of a repeated key applies.
pub(super) fn object(schema: &Schema, settings: impl Iterator<Item = (String, String)>) -> Value {
    let mut object = Map::new();
    for (key, text) in settings {
        let typed = match schema.rows.iter().find(|row| row.has_name(&key)) {
            Some(row) if is_boolean(row) => {
                property::boolean(&text).or(text.is_empty().then_some(true)).map(|on| flag(on).into())
            }
            Some(Row { values: Values::Integer | Values::Range(..), .. }) => {
                text.parse::<u64>().ok().map(Value::from)
            }
            _ => None,
        };
        object.entry(key).or_insert(typed.unwrap_or(Value::String(text)));
    }
    Value::Object(object)
}

fn is_boolean(row: &Row) -> bool {
    matches!(row.values, Values::Boolean | Values::True | Values::False | Values::OneOf("0 1"))
}

#[cfg(test)]
mod tests {
    use quorate_formats::settings::{JOBS, STORAGE};
    use serde_json::json;

    use super::*;

    #[test]
    fn flags_and_counts_are_numbers_and_invalid_ones_stay_text() {
        let typed = |schema, lines: &[(&str, &str)]| {
            object(schema, lines.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())))
        };
        let storage =
            typed(&STORAGE.keys, &[("disable", ""), ("shared", "no"), ("pool", "1"), ("pool", "b")]);
        assert_eq!(storage, json!({"disable": 1, "shared": 0, "pool": "1"}));
        let job = typed(&JOBS.keys, &[("vmid", "100"), ("bwlimit", "5"), ("stopwait", "long")]);
        assert_eq!(job, json!({"vmid": "100", "bwlimit": 5, "stopwait": "long"}));
    }
}
