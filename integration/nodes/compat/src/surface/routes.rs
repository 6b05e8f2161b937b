//! REST routes and their parameters, from the OpenAPI description that a node serves.
//!
//! | item | meaning |
//! |---|---|
//! | `vmid:integer` | a parameter and its type |
//! | `mode=stop` | one of its enumerated values |
//! | `range(vmid)=100..` | it accepts at least these numbers |
//! | `required()=node,vmid` | no other parameter is required |
//! | `public()` | the route needs no credentials |

use std::collections::{BTreeMap, BTreeSet};

use playground::Node;
use serde_json::{Value, json};

use super::Surface;
use crate::nodes;

/// Fetches a cluster member's OpenAPI description.
pub async fn fetch(node: &Node) -> Value {
    let url = format!("https://{}:8006/api2/openapi.json", node.address());
    serde_json::from_str(&nodes::ok(node, &format!("curl -fsSk --noproxy * {url}")).await).expect("JSON")
}

/// All routes. Of a numbered parameter such as `scsi0` to `scsi30`, only the first and the last are recorded.
#[must_use]
pub fn record(description: &Value) -> Surface {
    let mut surface = Surface::default();
    for (subject, route) in routes(description) {
        surface.add(&subject, route.items(|name| !route.is_inner(name)));
    }
    surface
}

/// All routes, with the released ranges and sets of required parameters that they still satisfy.
#[must_use]
pub fn observe(description: &Value, released: &Surface) -> Surface {
    let mut surface = Surface::default();
    for (subject, route) in routes(description) {
        let items = released.0.get(&subject).into_iter().flatten();
        surface.add(&subject, items.filter(|item| route.satisfies(item) == Some(true)).cloned());
        surface.add(&subject, route.items(|_| true));
    }
    surface
}

struct Route<'a> {
    /// The schemas of the parameters in the path, the query and the body.
    schemas: BTreeMap<&'a str, &'a Value>,
    required: BTreeSet<&'a str>,
    is_public: bool,
}

fn fields(value: &Value) -> impl Iterator<Item = (&str, &Value)> {
    value.as_object().into_iter().flatten().map(|(key, value)| (key.as_str(), value))
}

fn strings(value: &Value) -> impl Iterator<Item = &str> {
    value.as_array().into_iter().flatten().filter_map(Value::as_str)
}

fn routes(description: &Value) -> impl Iterator<Item = (String, Route<'_>)> {
    fields(&description["paths"]).flat_map(|(path, methods)| {
        fields(methods).map(move |(method, operation)| {
            (format!("{path} {}", method.to_uppercase()), Route::new(operation))
        })
    })
}

impl<'a> Route<'a> {
    fn new(operation: &'a Value) -> Self {
        let (mut schemas, mut required) = (BTreeMap::new(), BTreeSet::new());
        for parameter in operation["parameters"].as_array().into_iter().flatten() {
            let name = parameter["name"].as_str().expect("a name");
            schemas.insert(name, &parameter["schema"]);
            required.extend((parameter["required"] == true).then_some(name));
        }
        for (_, body) in fields(&operation["requestBody"]["content"]) {
            schemas.extend(fields(&body["schema"]["properties"]));
            required.extend(strings(&body["schema"]["required"]));
        }
        Self { schemas, required, is_public: operation["security"] == json!([]) }
    }

    /// Whether a parameter is numbered, and has a predecessor and a successor.
    fn is_inner(&self, name: &str) -> bool {
        let stem = name.trim_end_matches(|c: char| c.is_ascii_digit());
        let exists = |index: i64| self.schemas.contains_key(format!("{stem}{index}").as_str());
        name[stem.len()..].parse().is_ok_and(|index: i64| exists(index - 1) && exists(index + 1))
    }

    fn items(&self, is_wanted: impl Fn(&str) -> bool) -> Vec<String> {
        let required: Vec<&str> = self.required.iter().copied().collect();
        let mut items = vec![format!("required()={}", required.join(","))];
        items.extend(self.is_public.then(|| "public()".to_owned()));
        for (name, schema) in self.schemas.iter().filter(|(name, _)| is_wanted(name)) {
            let kind = schema["type"].as_str().expect("a type");
            items.push(format!("{name}:{kind}"));
            items.extend(strings(&schema["enum"]).map(|value| format!("{name}={value}")));
            if ["integer", "number"].contains(&kind) {
                let [min, max] = ["minimum", "maximum"]
                    .map(|key| schema.get(key).map(Value::to_string).unwrap_or_default());
                items.push(format!("range({name})={min}..{max}"));
            }
        }
        items
    }

    /// Whether the route is at least as permissive as a constraint; `None` for another item or an unknown parameter.
    fn satisfies(&self, item: &str) -> Option<bool> {
        if let Some(names) = item.strip_prefix("required()=") {
            return Some(self.required.iter().all(|own| names.split(',').any(|name| name == *own)));
        }
        let (name, range) = item.strip_prefix("range(")?.split_once(")=")?;
        let ((min, max), schema) = (range.split_once("..")?, self.schemas.get(name)?);
        Some(
            schema["minimum"].as_f64().unwrap_or(f64::MIN) <= min.parse().unwrap_or(f64::MIN)
                && schema["maximum"].as_f64().unwrap_or(f64::MAX) >= max.parse().unwrap_or(f64::MAX),
        )
    }
}
