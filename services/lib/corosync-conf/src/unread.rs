//! Keys that are kept in the file and have no effect.
//!
//! The support table of `quorate-formats` decides which they are.

use quorate_formats::{
    settings::{COROSYNC, Support, Values, corosync_keys},
    syntax::text::is_near,
};

use crate::{ConfError, Entry, Key, Reason, Section, Tree};

/// The most keys that are reported.
const REPORTED_MAX: usize = 64;
/// The most characters of a key's path that are reported.
const PATH_MAX: usize = 120;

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
                let reason = why_ignored(prefix.trim_end_matches('.'), key);
                found.extend(reason.map(|reason| ConfError::new(key.line, path(&key.key), reason)));
            }
        }
    }
}

fn why_ignored(section: &str, key: &Key) -> Option<Reason> {
    match corosync_keys(section).and_then(|keys| keys.row(&key.key, &key.value)) {
        Some(_) if key.value.is_empty() => Some(Reason::NoValue),
        Some(row) if row.support == Support::Implemented => None,
        Some(row) => Some(Reason::Ignored { note: row.note }),
        None => Some(likely_meant(section, &key.key).unwrap_or(Reason::NotRead)),
    }
}

/// The key that is one typo away in the same section, else the same key in another section, else one typo away there.
fn likely_meant(written_in: &str, written: &str) -> Option<Reason> {
    let written = written.rsplit('.').next()?.to_ascii_lowercase().replace('-', "_");
    let candidates = COROSYNC.iter().flat_map(|section| {
        let rows = section.keys.rows.iter();
        let rows =
            rows.filter(|row| row.support == Support::Implemented && matches!(row.values, Values::Any));
        rows.flat_map(|row| row.patterns()).map(|(key, _)| (section.path, key))
    });
    let near = candidates.filter(|(_, key)| is_near(key, &written));
    let (section, key) = near.min_by_key(|(section, key)| (*section != written_in, *key != written))?;
    Some(Reason::Misspelled { section, key })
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
    fn a_warning_names_the_consequence_or_the_likely_spelling() {
        for (section, line, expected) in [
            ("totem", "tokn: 1", "unknown key; did you mean 'token' in the section totem?"),
            ("totem", "Link-Mode: rr", "unknown key; did you mean 'link_mode' in the section totem?"),
            ("totem", "two_node: 1", "unknown key; did you mean 'two_node' in the section quorum?"),
            ("qourum", "two_nodes: 1", "unknown key; did you mean 'two_node' in the section quorum?"),
            (
                "totem",
                "knet_compression_model: zlib",
                "this node sends no compressed packets, and drops those that it receives",
            ),
            ("totem", "nonsense: 1", "it is not supported, misspelled or in the wrong section"),
        ] {
            let found = warnings(&Tree::parse(&format!("{section} {{\n{line}\n}}\n")).unwrap());
            assert_eq!(found[0].reason.to_string(), format!("is ignored: {expected}"));
        }
    }

    #[test]
    fn the_number_of_warnings_is_bounded() {
        assert_eq!(keys(&format!("totem {{\n{}}}\n", "x: 1\n".repeat(1000))).len(), REPORTED_MAX);
    }
}
