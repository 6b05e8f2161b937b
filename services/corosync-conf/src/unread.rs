//! Keys that are kept in the file and have no effect.
//!
//! The keys that take effect are those of the manual, which a test compares with the readers.

use std::{collections::BTreeSet, sync::LazyLock};

use crate::{ConfError, Entry, Reason, Section, Tree, manual};

/// The most keys that are reported.
const REPORTED_MAX: usize = 64;
/// The most characters of a key's path that are reported.
const PATH_MAX: usize = 120;
/// Keys that are not read, with the value that asks for what happens anyway.
const DEFAULTS: [(&str, &str); 4] = [
    ("logging.debug", "off"),
    ("logging.to_syslog", "yes"),
    ("totem.interface.knet_transport", "udp"),
    ("totem.knet_compression_model", "none"),
];

static READ: LazyLock<BTreeSet<String>> = LazyLock::new(|| {
    let links = (1..8).map(|link| format!("nodelist.node.ring{link}_addr"));
    manual::paths().chain(links).collect()
});

/// A warning for each key without effect, in the order of the text.
pub(crate) fn warnings(tree: &Tree) -> Vec<ConfError> {
    let mut found = Vec::new();
    visit(&tree.root, "", &mut found);
    found
}

fn visit(section: &Section, prefix: &str, found: &mut Vec<ConfError>) {
    let path = |name: &str| prefix.chars().chain(name.chars()).take(PATH_MAX).collect::<String>();
    for entry in &section.entries {
        match entry {
            _ if found.len() == REPORTED_MAX => return,
            Entry::Section(inner) => visit(inner, &format!("{}.", path(&inner.name)), found),
            Entry::Key(key) => {
                let path = path(&key.key);
                if key.key.contains('.') || !has_effect(&path, &key.value) {
                    found.push(ConfError::new(key.line, path, Reason::NotRead));
                }
            }
        }
    }
}

fn has_effect(path: &str, value: &str) -> bool {
    match path {
        "quorum.device.heuristics.mode" => value == "off",
        _ => READ.contains(path) || DEFAULTS.contains(&(path, value)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(text: &str) -> Vec<String> {
        warnings(&Tree::parse(text).unwrap()).into_iter().map(|warning| warning.key).collect()
    }

    #[test]
    fn unsupported_misplaced_and_misspelled_keys_are_named() {
        let text = "logging {\n debug: on\n to_syslog: yes\n}\ntotem {\n token: 9000\n tokn: 9000\n two_node: 1\n \
                    knet_compression_model: zlib\n interface {\n linknumber: 0\n knet_transport: sctp\n }\n}\n\
                    nodelist {\n node {\n ring7_addr: a\n }\n}\nquorum.two_node: 1\n";
        let expected = [
            "logging.debug",
            "totem.tokn",
            "totem.two_node",
            "totem.knet_compression_model",
            "totem.interface.knet_transport",
            "quorum.two_node",
        ];
        assert_eq!(keys(text), expected);
    }

    #[test]
    fn the_number_of_warnings_is_bounded() {
        assert_eq!(keys(&format!("totem {{\n{}}}\n", "x: 1\n".repeat(1000))).len(), REPORTED_MAX);
    }
}
