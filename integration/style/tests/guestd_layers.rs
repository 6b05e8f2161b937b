//! The layers of guestd: its modules import each other in one direction, and one function writes guest configurations.

use std::collections::{BTreeMap, BTreeSet};

use style_tests::{Source, sources};

const DAEMON: &str = "services/guest/src/";
/// The crates that can reach the config store with a guest's lock or state.
const CRATES: [&str; 4] = [
    DAEMON,
    "services/guest/registry/src/",
    "services/guest/fencing/src/",
    "services/guest/replication/src/",
];
const WRITER: &str = "services/guest/registry/src/write/mod.rs";

type Imports = BTreeMap<String, BTreeSet<String>>;

/// The files below these directories, without their comments and tests.
fn product(directories: &[&str]) -> Vec<Source> {
    let mut files = sources(".rs").expect("the sources can be read");
    files.retain(|file| directories.iter().any(|top| file.path.starts_with(top)));
    files.retain(|file| !file.path.ends_with("tests.rs") && !file.path.ends_with("testing.rs"));
    for file in &mut files {
        let code = file.text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        file.text =
            code.lines().filter(|line| !line.trim_start().starts_with("//")).collect::<Vec<_>>().join("\n");
    }
    files
}

fn first_word(text: &str) -> &str {
    text.trim_start()
        .split(|letter: char| !letter.is_alphanumeric() && letter != '_')
        .next()
        .unwrap_or_default()
}

/// The names that follow `root` in paths, also inside braces.
fn names_below(root: &str, code: &str) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for path in code.split(root).skip(1) {
        names.insert(first_word(path));
        let mut depth = 0;
        for (index, letter) in path.char_indices() {
            depth += i32::from(letter == '{') - i32::from(letter == '}');
            match depth {
                ..=0 => break,
                1 if letter == '{' || letter == ',' => drop(names.insert(first_word(&path[index + 1..]))),
                _ => {}
            }
        }
    }
    names.into_iter().filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

/// The modules that lie on a cycle or lead to one, with their imports among them.
fn cyclic(mut imports: Imports) -> Imports {
    loop {
        let left: BTreeSet<String> = imports.keys().cloned().collect();
        imports.retain(|module, used| {
            used.retain(|other| other != module && left.contains(other));
            !used.is_empty()
        });
        if imports.len() == left.len() {
            return imports;
        }
    }
}

/// Whether code passes the path of a guest's configuration to a call that writes, directly or through a variable.
fn writes_a_configuration(code: &str) -> bool {
    let is_path =
        |text: &str| ["config_path(", "guest_config(", ".path()"].iter().any(|call| text.contains(call));
    code.split("fn ").any(|function| {
        let bindings =
            function.split("let ").skip(1).filter_map(|rest| rest.split(';').next()?.split_once('='));
        let patterns = bindings.filter(|(_, value)| is_path(value) && !value.contains(".await"));
        let variables: Vec<&str> =
            patterns.flat_map(|(pattern, _)| pattern.split(['(', ',']).map(first_word)).collect();
        [".put(", ".delete(", ".rename(", ".compare_and_swap("].iter().any(|call| {
            let mut paths = function.split(call).skip(1).filter_map(|rest| rest.split([',', ';']).next());
            paths.any(|path| {
                is_path(path) || variables.contains(&first_word(path.trim_start().trim_start_matches('&')))
            })
        })
    })
}

/// The files that contain this text.
fn files_with(text: &str) -> Vec<String> {
    let files = product(&CRATES).into_iter().filter(|file| file.text.contains(text));
    files.map(|file| file.path.replace("services/guest/", "")).collect()
}

#[test]
fn the_top_level_modules_of_guestd_import_each_other_without_a_cycle() {
    let mut imports = Imports::new();
    for file in product(&[DAEMON]) {
        let path = &file.path[DAEMON.len()..];
        let depth = path.trim_end_matches("/mod.rs").split('/').count();
        let used = imports.entry(first_word(path).to_owned()).or_default();
        used.extend(names_below("crate::", &file.text));
        used.extend(names_below(&"super::".repeat(depth), &file.text));
    }
    assert!(imports["grpc"].contains("ops"), "the imports were found");
    let cyclic = cyclic(imports);
    assert!(cyclic.is_empty(), "move what both need into the lower module: {cyclic:#?}");
}

#[test]
fn one_function_writes_guest_configurations() {
    let files = product(&CRATES).into_iter().filter(|file| writes_a_configuration(&file.text));
    assert_eq!(files.map(|file| file.path).collect::<Vec<_>>(), [WRITER], "use Registry::write");
}

/// The compiler already requires an admission for each write. This keeps an operation from omitting the guest's other conditions.
#[test]
fn only_admit_and_the_engine_get_an_owners_write_access() {
    assert_eq!(files_with(".write_access("), ["registry/src/engine/round.rs", "src/admit/mod.rs"]);
}

#[test]
fn only_a_failover_writes_without_the_guest_lock() {
    let expected = [
        "registry/src/admission.rs",
        "replication/src/sync/actions.rs",
        "src/ops/migrate/target.rs",
        "src/ops/recover.rs",
    ];
    assert_eq!(files_with(".admit_failover("), expected);
    assert_eq!(files_with(".admit_takeover("), ["replication/src/jobs/promote.rs", "src/ops/recover.rs"]);
}

#[test]
fn no_operation_applies_a_rule_of_the_admission_table_itself() {
    assert_eq!(files_with("check_config("), ["registry/src/admission.rs", "src/admit/mod.rs"]);
    assert_eq!(files_with("?.is_listed"), ["src/admit/mod.rs"]);
    for rule in ["flag(\"protection\")", "Error::Protected(", "Error::Template("] {
        assert!(files_with(rule).is_empty(), "state an intent instead of {rule}: {:?}", files_with(rule));
    }
}

#[test]
fn a_cycle_is_found_through_nested_imports() {
    let module = |name: &str, code| (name.to_owned(), names_below("crate::", code));
    let (a, b) = (module("a", "use crate::{x::{c, d}, b::B};"), module("b", "fn f() { crate::c::g() }"));
    assert!(cyclic([a.clone(), b.clone(), module("c", "use crate::c::C;")].into()).is_empty());
    assert_eq!(cyclic([a, b, module("c", "use crate::{\n    a,\n};")].into()).len(), 3);
}

#[test]
fn a_write_of_a_configuration_is_told_from_a_check() {
    assert!(writes_a_configuration("transaction.put(guests.config_path(kind, vmid), text, None);"));
    assert!(writes_a_configuration(
        "let (path, a) = (guest_config(node, kind, vmid), 1); store.delete(&path, None);"
    ));
    assert!(!writes_a_configuration(
        "let path = guests.config_path(kind, vmid); all.check(path, 1); all.put(lease, text);"
    ));
}
