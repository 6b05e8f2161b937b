//! corosync.conf(5): the manual page, made from the tables of `docs/reference/corosync-conf.md`.

use std::fmt::Write as _;

/// The documentation: sections of the file as headings, each with a sentence and a table of its keys.
const KEYS: &str = include_str!("../../../../docs/reference/corosync-conf.md");

/// What stands before the keys on the page. Source of the form: man-pages(7).
const HEAD: &str = r#".TH COROSYNC.CONF 5 "" Quorate "File formats"
.SH NAME
corosync.conf \- the configuration of a cluster: nodes, addresses, votes, timers
.SH SYNOPSIS
.I /etc/pve/corosync.conf
.br
.I /etc/corosync/corosync.conf
.SH DESCRIPTION
The file in
.I /etc/pve
is the cluster's, and the one to edit: all nodes store it first, then activate it together. The other is the local
copy from which a node starts. Edit a copy, increase
.BR config_version ,
and move it into place:
.PP
.nf
cp /etc/pve/corosync.conf /etc/pve/corosync.conf.new
editor /etc/pve/corosync.conf.new
pvecm doctor \-\-conf /etc/pve/corosync.conf.new
mv /etc/pve/corosync.conf.new /etc/pve/corosync.conf
.fi
.PP
A line opens a section
.RB ( "name {" ),
closes it
.RB ( } ),
or sets a key
.RB ( "key: value" ).
A
.B #
begins a comment. Keys that are not listed here, such as those of the section
.BR logging ,
are kept and have no effect;
.B pvecm doctor
warns about them. The syntax is that of corosync 3, whose nodes can join the same ring.
.PP
A change takes effect while the ring runs, unless noted for the key.
"#;

/// What stands after them.
const TAIL: &str = r#".SH ERRORS
An invalid file is rejected with the line and key of each error. A node that starts with an unusable local file has no
ring;
.B pvecm status
and
.B journalctl \-u corosync
show the cause, and the node recovers as soon as the file is corrected. If the nodelist is missing or one of its addresses does not
resolve, the log also contains corosync's message:
.IR "nodelist or quorum.expected_votes must be configured!"
.SH SEE ALSO
.BR pvecm (1),
.BR quorate (8)
"#;

/// The page for man(1).
#[must_use]
pub fn man_page() -> String {
    let mut page = HEAD.to_owned();
    let (_, sections) = KEYS.split_once("\n## ").unwrap_or_default();
    for section in sections.split("\n## ") {
        let mut lines = section.lines();
        let name = lines.next().unwrap_or_default().trim_matches('`');
        let _ = writeln!(page, ".SH SECTION {}", name.to_uppercase());
        for line in lines.filter(|line| !line.is_empty()) {
            match cells(line) {
                Some([key, value, default, change, meaning]) => {
                    let _ = writeln!(page, ".TP\n.BR {} \": {}\"", key.trim_matches('`'), roff(value));
                    let _ = writeln!(page, "{}", roff(meaning));
                    if !default.is_empty() {
                        let _ = writeln!(page, "Default: {}.", roff(default));
                    }
                    page.push_str(in_words(change));
                }
                None if line.starts_with('|') => {}
                None => _ = writeln!(page, "{}", roff(line)),
            }
        }
    }
    page + TAIL
}

/// The cells of a key's row.
fn cells(line: &str) -> Option<[&str; 5]> {
    let row = line.strip_prefix("| `")?.strip_suffix('|')?;
    let cells: Vec<&str> = row.split('|').map(str::trim).collect();
    cells.try_into().ok()
}

fn in_words(change: &str) -> &'static str {
    match change {
        "live" => "",
        "rejoin" => "A change makes the node leave the ring and rejoin.\n",
        _ => "It cannot be changed.\n",
    }
}

fn roff(text: &str) -> String {
    text.replace('\\', "\\e").replace('-', "\\-").replace('`', "")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate_formats::settings::{COROSYNC, Support, Values};

    use super::*;

    /// The path of every documented key, such as `totem.token`.
    fn documented() -> BTreeSet<String> {
        let of_section = |section: &'static str| {
            let name = section.lines().next().unwrap_or_default().trim_matches('`');
            section
                .lines()
                .filter_map(cells)
                .map(move |[key, ..]| format!("{name}.{}", key.trim_matches('`')))
        };
        KEYS.split("\n## ").skip(1).flat_map(of_section).collect()
    }

    #[test]
    fn every_key_that_is_read_is_in_the_manual_and_no_other() {
        let mut documented = documented();
        // The row of `ring0_addr` describes them.
        documented.extend((1..8).map(|link| format!("nodelist.node.ring{link}_addr")));
        let mut known = BTreeSet::new();
        for section in COROSYNC {
            for row in section.keys.rows {
                let is_read = row.support == Support::Implemented && matches!(row.values, Values::Any);
                for path in row.patterns().map(|(key, _)| format!("{}.{key}", section.path)) {
                    assert!(!is_read || documented.contains(&path), "{path} is not in the manual");
                    known.insert(path);
                }
            }
        }
        assert_eq!(documented.difference(&known).next(), None, "not in the support table");
    }

    #[test]
    fn the_page_tells_of_each_key_its_value_default_and_change() {
        let page = man_page();
        let entry = ".TP\n.BR token_coefficient \": ms\"\nAdded to token";
        assert!(page.contains(entry), "{page}");
        assert!(page.contains("\nDefault: 650.\n.TP\n"), "{page}");
        assert!(page.contains("\nDefault: knet.\nA change makes the node leave the ring"), "{page}");
        assert_eq!(page.matches(".TP\n").count(), KEYS.lines().filter_map(cells).count());
        let request =
            |line: &str| line.starts_with('\'') || line.starts_with('.') && !line.starts_with(".BR");
        assert!(!KEYS.lines().any(request), "a line that man would take for a request");
    }
}
