//! `.config/node-tests` names tests that exist, so that a rename does not silently move one into another set.

use std::fs;

use style_tests::{sources, top};

#[test]
fn every_listed_node_test_exists() {
    let rust = sources(".rs").expect("the sources can be read");
    let list = fs::read_to_string(top().join(".config/node-tests")).expect("the list can be read");
    let is_valid = |line: &str| {
        let ["quick" | "alone" | "extended", package, filter] =
            line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            return false;
        };
        let Some((module, name)) = filter.rsplit_once("::") else { return false };
        let directory = package.trim_end_matches("-tests").replace("guest", "guests");
        let stem = format!("integration/nodes/{directory}/tests/{}", module.replace("::", "/"));
        let paths = [format!("{stem}.rs"), format!("{stem}/mod.rs")];
        let item =
            if name == "scenarios_without_faults" { "scenarios!".into() } else { format!("fn {name}") };
        rust.iter().any(|file| paths.contains(&file.path) && file.text.contains(&item))
    };
    let entries = list.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let invalid: Vec<&str> = entries.filter(|line| !is_valid(line)).collect();
    assert!(
        invalid.is_empty(),
        "expected 'quick|alone|extended PACKAGE MODULE::NAME' of a test: {invalid:#?}"
    );
}
