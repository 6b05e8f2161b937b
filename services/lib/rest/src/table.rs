//! The route table: the lookup by path, directory indexes, and calls without HTTP.

use std::{collections::BTreeMap, sync::LazyLock};

use http::Method;
use serde_json::{Value, json};

use crate::{
    Backend, Error, Reply, Result, Route, Upload, decode::Raw, route::variable, routes, unimplemented,
};

/// Every route.
pub(crate) static ROUTES: LazyLock<Vec<Route>> = LazyLock::new(|| unimplemented::declare(routes::all()));
static ROOT: LazyLock<Directory> = LazyLock::new(|| {
    let mut root = Directory::default();
    for route in ROUTES.iter() {
        let directory = segments(&route.path).fold(&mut root, |directory, segment| match variable(segment) {
            None => directory.literals.entry(segment).or_default(),
            Some(_) if segment.starts_with("{*") => directory.rest.get_or_insert_default(),
            Some(_) => directory.variable.get_or_insert_default(),
        });
        directory.routes.push(route);
    }
    root
});

#[derive(Default)]
struct Directory {
    routes: Vec<&'static Route>,
    literals: BTreeMap<&'static str, Directory>,
    variable: Option<Box<Directory>>,
    rest: Option<Box<Directory>>,
}

/// What a method and a path refer to.
pub(crate) enum Target {
    /// A route, with the values of its path variables.
    Route(&'static Route, Vec<String>),
    /// A directory without a GET route of its own, with its index.
    Index(Value),
}

fn segments(path: &str) -> impl Iterator<Item = &str> {
    path.split('/').filter(|segment| !segment.is_empty())
}

impl Directory {
    /// The directory at `path`, and the values of its variables. A literal takes precedence over a variable.
    fn find(&self, path: &[&str]) -> Option<(&Self, Vec<String>)> {
        let Some((first, others)) = path.split_first() else { return Some((self, Vec::new())) };
        let by_variable = || {
            let (directory, mut captured) = self.variable.as_ref()?.find(others)?;
            captured.insert(0, (*first).to_owned());
            Some((directory, captured))
        };
        let by_rest = || Some((self.rest.as_deref()?, vec![path.join("/")]));
        self.literals.get(*first).and_then(|child| child.find(others)).or_else(by_variable).or_else(by_rest)
    }
}

fn directory(path: &str) -> Option<(&'static Directory, Vec<String>)> {
    ROOT.find(&segments(path).collect::<Vec<_>>())
}

/// Looks up a decoded path below `/api2/json`; a 501 if there is no such route.
pub(crate) fn find(method: &Method, path: &str) -> Result<Target> {
    if let Some((directory, captured)) = directory(path) {
        if let Some(route) = directory.routes.iter().find(|route| route.method == *method) {
            return Ok(Target::Route(route, captured));
        }
        if *method == Method::GET && !directory.literals.is_empty() {
            let entries = directory.literals.keys().map(|name| match segments(path).last() {
                Some("ha" | "apt") => json!({ "id": name, "name": name, "subdir": name }),
                _ => json!({ "name": name, "subdir": name }),
            });
            return Ok(Target::Index(entries.collect()));
        }
    }
    let path: Vec<&str> = segments(path).collect();
    Err(Error::unsupported(format!("Method '{method} /{}' not implemented", path.join("/"))))
}

impl Target {
    pub(crate) async fn run(self, backend: Backend, raw: Raw, upload: Option<Upload>) -> Result<Reply> {
        match self {
            Self::Route(route, captured) => route.run(backend, captured, raw, upload).await,
            Self::Index(data) => {
                raw.validate(&[], Vec::new()).map(|_| Reply { data, total: None, changes: None })
            }
        }
    }
}

/// Calls a route without HTTP.
///
/// # Errors
/// Those of the route; 400 for invalid parameters; 501 if there is no such route.
pub async fn call(
    backend: Backend,
    method: &Method,
    path: &str,
    parameters: Vec<(String, String)>,
    upload: Option<Upload>,
) -> Result<Reply> {
    let mut raw = Raw::default();
    for (key, value) in parameters {
        raw.push(key, Ok(value))?;
    }
    find(method, path)?.run(backend, raw, upload).await
}

/// The routes of a path, one for each method.
#[must_use]
pub fn routes_at(path: &str) -> &'static [&'static Route] {
    directory(path).map_or(&[], |(directory, _)| &directory.routes)
}

/// The fixed names below a path, and the parameter that names its other children; `None` for an unknown path.
#[must_use]
pub fn children(path: &str) -> Option<(Vec<&'static str>, Option<&'static str>)> {
    let (directory, captured) = directory(path)?;
    let mut below = directory.variable.as_deref().or(directory.rest.as_deref());
    while let Some(empty) = below.filter(|below| below.routes.is_empty()) {
        below = empty.literals.values().next().or(empty.variable.as_deref()).or(empty.rest.as_deref());
    }
    let param = below.and_then(|below| below.routes[0].path_params.get(captured.len()));
    Some((directory.literals.keys().copied().collect(), param.map(|param| param.name.as_str())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_route_is_reachable_and_declares_each_parameter_once() {
        for route in ROUTES.iter() {
            let name = format!("{} {}", route.method, route.path);
            let example: Vec<&str> =
                segments(&route.path).map(|part| variable(part).map_or(part, |_| "100")).collect();
            let Ok(Target::Route(found, captured)) = find(&route.method, &example.join("/")) else {
                panic!("{name} is not found")
            };
            assert!(std::ptr::eq(found, route), "{name} is hidden by {}", found.path);
            assert_eq!(captured.len(), route.path_params.len(), "{name}");
            assert!(route.summary.ends_with('.'), "{name}");
            for param in &route.params {
                let same = route
                    .params
                    .iter()
                    .filter(|other| (&other.name, other.count) == (&param.name, param.count));
                assert_eq!(same.count(), 1, "{name}: {}", param.name);
            }
        }
    }

    #[test]
    fn a_directory_lists_its_children_and_an_unknown_method_is_a_501() {
        let Ok(Target::Index(index)) = find(&Method::GET, "/cluster/") else { panic!("no index") };
        assert!(index.as_array().unwrap().contains(&json!({ "name": "nextid", "subdir": "nextid" })));
        assert_eq!(children("/nodes"), Some((Vec::new(), Some("node"))));
        let error = find(&Method::PUT, "//version/").err().unwrap();
        assert_eq!(error.to_string(), "501 Method 'PUT /version' not implemented");
    }
}
