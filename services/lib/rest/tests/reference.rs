//! The manual's list of routes is generated from the route table.

use std::{env, fmt::Write as _, fs};

use quorate_rest::{Route, children, routes_at};

const HEAD: &str = "# REST routes

<!-- Generated from services/lib/rest/src/routes: UPDATE_DOCS=1 cargo test -p quorate-rest --test reference -->

These are the routes of the [REST API](rest.md), below `/api2/json`. `pvesh usage PATH -v` and `/api2/openapi.json` describe their parameters.
";

/// Adds the routes at and below a path.
fn collect(path: &str, found: &mut Vec<&'static Route>) {
    found.extend_from_slice(routes_at(path));
    let (names, variable) = children(path).expect("its parent has named it");
    for name in names.into_iter().map(String::from).chain(variable.map(|name| format!("{{{name}}}"))) {
        collect(&format!("{path}/{name}"), found);
    }
}

fn reference_page() -> String {
    let mut routes = Vec::new();
    collect("", &mut routes);
    routes.sort_by_key(|route| (route.path.replace('*', ""), route.method.to_string()));
    assert!(routes.len() > 200, "the table was read: {} routes", routes.len());
    let (mut page, mut last_area) = (HEAD.to_owned(), "");
    for Route { method, path, summary, .. } in routes {
        let area = path.split('/').nth(1).unwrap_or_default();
        if area != last_area {
            let _ = write!(page, "\n## /{area}\n\n| route | purpose |\n|---|---|\n");
            last_area = area;
        }
        let _ = writeln!(page, "| `{method} {}` | {} |", path.replace('*', ""), summary.replace('|', "\\|"));
    }
    page
}

#[test]
fn the_list_of_routes_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../docs/reference/routes.md");
    if env::var_os("UPDATE_DOCS").is_some() {
        fs::write(path, reference_page()).unwrap();
    }
    assert!(
        fs::read_to_string(path).unwrap() == reference_page(),
        "docs/reference/routes.md is stale: UPDATE_DOCS=1 cargo test -p quorate-rest --test reference"
    );
}
