//! The layout that keeps the build fast: one set of features, and one integration test executable for each crate.

use std::{collections::BTreeSet, process::Command};

use style_tests::{Source, sources, top};

/// The manifests of the workspace's members, with their directories.
fn members() -> Vec<(String, toml::Table)> {
    let manifests = sources("Cargo.toml").expect("the manifests can be read");
    let parse = |file: &Source| file.text.parse::<toml::Table>().expect("cargo has read it, too");
    let root = parse(manifests.iter().find(|file| file.path == "Cargo.toml").expect("a root manifest"));
    let listed = root["workspace"]["members"].as_array().expect("a list of members").clone();
    let member = |file: &Source| {
        let directory = file.path.strip_suffix("/Cargo.toml")?;
        listed.contains(&directory.into()).then(|| (directory.to_owned(), parse(file)))
    };
    manifests.iter().filter_map(member).collect()
}

/// One line for each crate that these arguments of `cargo tree` select, with its version and features.
fn resolved(selection: &[&str], edges: &str) -> BTreeSet<String> {
    let output = Command::new(env!("CARGO"))
        .args(["tree", "--locked", "--offline", "--color=never", "--prefix=none", "--format={p} [{f}]"])
        // Without a target, a crate that is also a build dependency is shown only once.
        .arg("--target=host-tuple")
        .args(["--edges", edges])
        .args(selection)
        .current_dir(top())
        .output()
        .expect("cargo runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8_lossy(&output.stdout)
        .lines()
        .map(|line| line.trim_end_matches(" (*)").to_owned())
        .collect()
}

#[test]
fn every_package_has_the_workspace_features_as_a_dev_dependency() {
    let has_it = |manifest: &toml::Table| {
        manifest.get("dev-dependencies").is_some_and(|table| table.get("workspace-features").is_some())
    };
    let without: Vec<String> = members()
        .into_iter()
        // As a dependency of a macro, it would give all build scripts its features.
        .filter(|(_, manifest)| manifest.get("lib").and_then(|lib| lib.get("proc-macro")).is_none())
        .filter(|(directory, manifest)| directory != "integration/support/features" && !has_it(manifest))
        .map(|(directory, _)| directory)
        .collect();
    assert!(without.is_empty(), "add workspace-features to [dev-dependencies] of {without:?}");
}

#[test]
fn one_package_resolves_the_same_features_as_the_workspace() {
    // Among all edges, a build dependency's features can hide the same ones of a normal dependency.
    for edges in ["normal,build,dev", "normal,dev,no-proc-macro"] {
        let workspace = resolved(&["--workspace"], edges);
        for selection in [&["-p", "workspace-features"][..], &["-p", "quorate"]] {
            let alone = resolved(selection, edges);
            let different: Vec<&String> = alone.difference(&workspace).collect();
            assert!(
                different.is_empty(),
                "{selection:?} would compile these again; enable the workspace's features in \
                 integration/support/features/Cargo.toml: {different:#?}"
            );
        }
    }
}

#[test]
fn every_test_file_is_part_of_its_crates_one_test_executable() {
    let rust = sources(".rs").expect("the sources can be read");
    let mut problems = Vec::new();
    for (directory, manifest) in members() {
        let prefix = format!("{directory}/tests/");
        let name = |file: &Source| Some(file.path.strip_prefix(&prefix)?.strip_suffix(".rs")?.to_owned());
        let files: Vec<String> = rust.iter().filter_map(name).filter(|name| !name.contains('/')).collect();
        let is_discovered = manifest["package"].get("autotests").is_none();
        if is_discovered {
            if files.len() > 1 {
                problems
                    .push(format!("{directory}: set autotests = false and list {files:?} in tests/main.rs"));
            }
            continue;
        }
        let main = rust.iter().find(|file| file.path == format!("{prefix}main.rs"));
        let main = main.map_or("", |file| &file.text);
        for name in files.iter().filter(|name| *name != "main" && !main.contains(&format!("mod {name};"))) {
            problems.push(format!("{prefix}{name}.rs never runs: list it in tests/main.rs"));
        }
    }
    assert!(problems.is_empty(), "{problems:#?}");
}

#[test]
fn no_unit_test_is_in_a_target_whose_tests_are_turned_off() {
    let rust = sources(".rs").expect("the sources can be read");
    let is_off = |target: &toml::Value| target.get("test").and_then(toml::Value::as_bool) == Some(false);
    let mut never_run = Vec::new();
    for (directory, manifest) in members() {
        let bins = manifest.get("bin").and_then(toml::Value::as_array);
        let bins_are_off = bins.is_some_and(|bins| bins.iter().any(is_off));
        let has_lib = rust.iter().any(|file| file.path == format!("{directory}/src/lib.rs"));
        let lib_is_off = if has_lib { manifest.get("lib").is_some_and(is_off) } else { bins_are_off };
        for file in &rust {
            let Some(path) = file.path.strip_prefix(&format!("{directory}/src/")) else { continue };
            let is_off =
                if path.starts_with("bin/") || path == "main.rs" { bins_are_off } else { lib_is_off };
            if is_off && file.text.lines().any(|line| line.trim() == "#[cfg(test)]") {
                never_run.push(&file.path);
            }
        }
    }
    assert!(never_run.is_empty(), "remove 'test = false' from the manifests of {never_run:#?}");
}
