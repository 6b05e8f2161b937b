//! The top-level modules of the CLI form no import cycle.

use std::collections::{BTreeMap, BTreeSet};

use style_tests::sources;

type Graph = BTreeMap<String, BTreeSet<String>>;

fn first_identifier(text: &str) -> String {
    text.trim_start().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect()
}

/// The top-level modules that a source names in `crate::` paths, outside its comments and its test module.
fn imports(source: &str) -> BTreeSet<String> {
    let code = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let code: String = code.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let mut modules = BTreeSet::new();
    for path in code.split("crate::").skip(1) {
        modules.insert(first_identifier(path));
        let mut depth = 0;
        for (index, c) in path.char_indices() {
            depth += i32::from(c == '{') - i32::from(c == '}');
            if depth <= 0 {
                break;
            }
            if depth == 1 && matches!(c, '{' | ',') {
                modules.insert(first_identifier(&path[index + 1..]));
            }
        }
    }
    modules.remove("");
    modules
}

/// Removes modules that import no remaining module until none is left to remove. The rest is in a cycle or imports one.
fn cyclic(mut graph: Graph) -> Graph {
    let is_leaf = |graph: &Graph, name: &String| {
        graph[name].iter().all(|import| import == name || !graph.contains_key(import))
    };
    while let Some(leaf) = graph.keys().find(|name| is_leaf(&graph, name)).cloned() {
        graph.remove(&leaf);
    }
    graph
}

#[test]
fn the_modules_of_the_cli_form_no_import_cycle() {
    let mut graph = Graph::new();
    for file in sources(".rs").expect("the sources can be read") {
        if let Some(path) = file.path.strip_prefix("cli/src/") {
            graph.entry(first_identifier(path)).or_default().extend(imports(&file.text));
        }
    }
    assert!(graph["qm"].contains("program"), "imports were found: {graph:?}");
    assert_eq!(cyclic(graph), Graph::new());
}

#[test]
fn a_cycle_through_a_grouped_import_is_found() {
    let a = imports("use crate::{c::{self, X}, b};\n// crate::d\n");
    assert_eq!(a, BTreeSet::from(["b".to_owned(), "c".to_owned()]));
    let graph =
        Graph::from([("a".into(), a), ("b".into(), imports("crate::a::f()")), ("c".into(), imports(""))]);
    assert_eq!(cyclic(graph).into_keys().collect::<Vec<_>>(), ["a", "b"]);
}
