//! The reader agrees with the support table. That it reads no key without a row is asserted by the reader itself, in unit tests.

use quorate_formats::settings::{COROSYNC, Support, Values};

use crate::{ClusterConf, ConfErrors, Reason, Tree};

/// Has every section, so that every key is looked up.
const FILE: &str = "\
nodelist {\n node {\n name: a\n nodeid: 1\n ring0_addr: 10.0.0.1\n }\n}\n\
totem {\n cluster_name: lab\n config_version: 1\n interface {\n }\n}\n\
quorum {\n provider: corosync_votequorum\n device {\n model: net\n net {\n host: b\n }\n heuristics {\n }\n }\n}\n\
system {\n}\nlogging {\n}\n";

/// The configuration with one key set, and the keys of its warnings.
fn read(path: &str, value: &str) -> Result<(ClusterConf, Vec<String>), ConfErrors> {
    let mut tree = Tree::parse(FILE).unwrap();
    tree.set(path, value).unwrap();
    let mut conf = ClusterConf::from_tree(&tree)?;
    let warnings = conf.warnings.drain(..).map(|warning| warning.key).collect();
    // Kept only so that a link change can update it.
    conf.totem.interfaces[0].bindnetaddr = None;
    Ok((conf, warnings))
}

#[test]
fn a_key_changes_the_configuration_exactly_if_the_table_implements_it() {
    let plain = ClusterConf::parse(FILE).unwrap();
    assert_eq!(plain.warnings, []);
    for section in COROSYNC {
        for row in section.keys.rows {
            for path in row.patterns().map(|(key, _)| format!("{}.{key}", section.path)) {
                match (row.support, row.values) {
                    (Support::Implemented, Values::Any) => {
                        let is_read = match read(&path, "no such value") {
                            Ok((conf, warnings)) if warnings.is_empty() => conf != plain,
                            // The reader has seen the value, and falls back to the default as corosync does.
                            Ok(_) => {
                                let mut tree = Tree::parse(FILE).unwrap();
                                tree.set(&path, "no such value").unwrap();
                                let warnings = ClusterConf::from_tree(&tree).unwrap().warnings;
                                let is_about_value = |reason: &Reason| {
                                    matches!(
                                        reason,
                                        Reason::IgnoredWord { .. }
                                            | Reason::Spelling { .. }
                                            | Reason::Unnamed
                                    )
                                };
                                warnings
                                    .iter()
                                    .any(|warning| warning.key == path && is_about_value(&warning.reason))
                            }
                            Err(errors) => errors.0.iter().any(|error| error.key == path),
                        };
                        assert!(is_read, "{path} is implemented, but not read");
                    }
                    (Support::Implemented, Values::OneOf(default)) => {
                        assert_eq!(read(&path, default), Ok((plain.clone(), Vec::new())), "{path}");
                    }
                    (Support::Ignored, _) => {
                        assert_eq!(read(&path, "no such value"), Ok((plain.clone(), vec![path])));
                    }
                    _ => panic!("the reader does not apply such a row: {path}"),
                }
            }
        }
    }
}
