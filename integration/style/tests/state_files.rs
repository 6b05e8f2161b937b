//! Every state file below `priv/quorate` has a row in the table of state files.

use quorate_formats::state_files;
use style_tests::sources;

const DIRECTORY: &str = "priv/quorate/";

#[test]
fn every_name_below_priv_quorate_is_declared_as_a_state_file() {
    let all = sources(".rs").expect("the sources can be read");
    let is_product =
        |path: &str| (path.starts_with("services/") || path.starts_with("cli/")) && !path.contains("tests");
    let mut paths = Vec::new();
    for file in all.iter().filter(|file| is_product(&file.path)) {
        let code = file.text.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
        for rest in code.split(&format!("\"{DIRECTORY}")).skip(1) {
            let name = rest.split(['"', '/', ' ']).next().unwrap_or_default();
            paths.push((format!("{DIRECTORY}{name}"), &file.path));
        }
    }
    assert!(!paths.is_empty(), "the paths were found");
    paths.retain(|(path, _)| state_files::find(path).is_none());
    assert!(paths.is_empty(), "add a row to services/lib/formats/src/state_files.rs for: {paths:#?}");
}
