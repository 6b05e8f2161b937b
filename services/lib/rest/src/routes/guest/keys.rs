//! Configuration keys as parameters and in replies. Their names and types come from the support table.

use std::collections::BTreeMap;

use quorate_formats::{
    guest::{container, keys, references, settings},
    settings::{Access, Row, Values},
    syntax::property,
};
use quorate_proto::guest::v1::ConfigEntry;
use serde_json::Value;

use super::{Kind, VM};
use crate::{Context, Error, Param, Result, reply::flag};

/// The JSON type of a key.
enum Type {
    Boolean,
    Integer,
    Number,
    String,
}

fn type_of(row: &Row) -> Type {
    match row.values {
        Values::Boolean | Values::True | Values::False => Type::Boolean,
        Values::Integer | Values::Range(..) => Type::Integer,
        Values::Decimal => Type::Number,
        _ if row.names == "cpulimit" => Type::Number,
        _ => Type::String,
    }
}

/// The keys that a caller can set.
pub(super) fn params(kind: Kind) -> Vec<Param> {
    let settings =
        settings::schema(kind.0).settings().filter(|(.., row)| row.policy.access != Access::Daemon);
    settings
        .map(|(name, count, row)| {
            let param = match type_of(row) {
                _ if name == "tags" => Param::list(name),
                Type::Boolean => Param::boolean(name),
                Type::Integer => Param::integer(name),
                Type::Number => Param::number(name),
                Type::String => Param::string(name),
            };
            let param =
                param.describe(if name == "cdrom" { "short for ide2 with media=cdrom" } else { row.note });
            match count {
                Some(count) => param.indexed(count as usize),
                None => param,
            }
        })
        .collect()
}

/// The keys among a call's parameters.
pub(super) struct Given {
    pub(super) entries: Vec<ConfigEntry>,
    /// The keys with an empty value, which stands for none.
    pub(super) cleared: Vec<String>,
}

/// Collects the keys, and names all invalid ones in one error. A disk given as a bare size goes to the parameter `storage`.
pub(super) fn given(c: &Context, kind: Kind) -> Result<Given> {
    let schema = settings::schema(kind.0);
    let (mut given, mut complaints) = (Given { entries: Vec::new(), cleared: Vec::new() }, BTreeMap::new());
    for (name, value) in c.given().filter(|(name, _)| schema.knows(name) && *name != "digest") {
        if value.trim().is_empty() {
            given.cleared.push(if name == "cdrom" { "ide2" } else { name }.to_owned());
            continue;
        }
        let (key, value) = match name {
            "cdrom" if c.has("ide2") => {
                return Err(Error::param("cdrom", "it stands for ide2, which is also given"));
            }
            "cdrom" if property::find(&value, "media").is_none() => ("ide2", format!("{value},media=cdrom")),
            "cdrom" => ("ide2", value),
            "tags" => (name, c.list(name).join(";")),
            _ => (name, value),
        };
        // Only the guest's node can validate a volume.
        if references::is_volume_key(key) {
            let value = on_storage(&value, c.str("storage").unwrap_or("local"));
            given.entries.push(ConfigEntry { key: key.to_owned(), value });
            continue;
        }
        match if kind == VM { keys::check(key, &value) } else { container::keys::check(key, &value) } {
            Ok(()) => given.entries.push(ConfigEntry { key: key.to_owned(), value }),
            Err(error) => drop(complaints.insert(key.to_owned(), error.reason)),
        }
    }
    if complaints.is_empty() { Ok(given) } else { Err(Error::params(complaints)) }
}

/// Turns `8,ssd=1` into `STORAGE:8,ssd=1`.
fn on_storage(line: &str, storage: &str) -> String {
    property::replace_values(line, |part| {
        let is_size =
            !part.value.is_empty() && part.value.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
        (is_size && matches!(part.key, None | Some("file" | "volume")))
            .then(|| format!("{storage}:{}", part.value))
    })
}

/// A value with the JSON type of its key. A malformed one stays a string.
pub(super) fn to_json(kind: Kind, key: &str, value: &str) -> Value {
    let integer = || value.parse::<i64>().ok().map(Value::from);
    let typed = match settings::schema(kind.0).first_row(key).map(type_of) {
        _ if key == "snaptime" => integer(),
        // Telmate's provider requires a string, and bpg's compares the description with its final line feed.
        _ if kind != VM && key == "cpulimit" => None,
        _ if kind != VM && key == "description" => Some(format!("{value}\n").into()),
        Some(Type::Boolean) => property::boolean(value).map(|value| flag(value).into()),
        Some(Type::Integer) => integer(),
        Some(Type::Number) => {
            integer().or_else(|| value.parse().ok().and_then(serde_json::Number::from_f64).map(Value::from))
        }
        Some(Type::String) | None => None,
    };
    typed.unwrap_or_else(|| value.into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{super::CONTAINER, *};

    #[test]
    fn values_have_the_types_that_clients_decode() {
        for (kind, key, value, expected) in [
            (VM, "cores", "2", json!(2)),
            (VM, "memory", "512", json!("512")),
            (CONTAINER, "memory", "512", json!(512)),
            (CONTAINER, "cores", "2", json!(2)),
            (VM, "agent", "1", json!("1")),
            (VM, "onboot", "yes", json!(1)),
            (VM, "numa", "0", json!(0)),
            (VM, "numa0", "cpus=0", json!("cpus=0")),
            (VM, "cpulimit", "1.5", json!(1.5)),
            (VM, "cpulimit", "NaN", json!("NaN")),
            (CONTAINER, "cpulimit", "0", json!("0")),
            (CONTAINER, "description", "a", json!("a\n")),
            (VM, "description", "a", json!("a")),
            (VM, "name", "100", json!("100")),
            (VM, "unknown", "1", json!("1")),
        ] {
            assert_eq!(to_json(kind, key, value), expected, "{key}");
        }
    }

    #[test]
    fn only_a_bare_size_gets_the_default_storage() {
        let lines = ["8", "0.5,mp=/a", "volume=2,backup=0", "local:8,iops=100", "none,media=cdrom"];
        let expected =
            ["nas:8", "nas:0.5,mp=/a", "volume=nas:2,backup=0", "local:8,iops=100", "none,media=cdrom"];
        assert_eq!(lines.map(|line| on_storage(line, "nas")), expected);
    }
}
