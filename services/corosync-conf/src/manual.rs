//! corosync.conf(5): the manual page, made from the tables of `docs/operations/corosync-conf.md`.

use std::fmt::Write as _;

/// The documentation: sections of the file as headings, each with a sentence and a table of its keys.
const KEYS: &str = include_str!("../../../docs/operations/corosync-conf.md");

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

/// The path of every documented key, such as `totem.token`.
pub(crate) fn paths() -> impl Iterator<Item = String> {
    KEYS.split("\n## ").skip(1).flat_map(|section| {
        let name = section.lines().next().unwrap_or_default().trim_matches('`');
        section.lines().filter_map(cells).map(move |[key, ..]| format!("{name}.{}", key.trim_matches('`')))
    })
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

    use super::*;

    /// The readers of the file, as source text.
    const READERS: [&str; 5] = [
        include_str!("totem.rs"),
        include_str!("protection.rs"),
        include_str!("nodelist.rs"),
        include_str!("quorum.rs"),
        include_str!("device.rs"),
    ];

    fn documented() -> BTreeSet<&'static str> {
        let rows = KEYS.lines().filter_map(cells);
        rows.filter_map(|[key, ..]| key.trim_matches('`').rsplit('.').next()).collect()
    }

    /// Words in quotes that follow a call that reads a value, and the fields of the timers.
    fn read_keys(source: &'static str) -> BTreeSet<&'static str> {
        let source = source.split("#[cfg(test)]").next().unwrap();
        let calls = ["(mistakes, \"", ".text(\"", "owned(\"", "switch(\"", "KEY: &str = \""];
        let found = calls.iter().flat_map(|call| source.split(call).skip(1));
        let mut keys: BTreeSet<&str> = found.filter_map(|rest| rest.split('"').next()).collect();
        if let Some((_, timing)) = source.split_once("\ntiming! {") {
            let fields = timing.split("\n}").next().unwrap().lines().map(str::trim);
            keys.extend(
                fields.filter(|line| !line.starts_with("//")).filter_map(|line| line.strip_suffix(',')),
            );
        }
        keys
    }

    #[test]
    fn every_key_that_is_read_is_in_the_manual_and_no_other() {
        let read: BTreeSet<&str> = READERS.into_iter().flat_map(read_keys).chain(["sched_rr"]).collect();
        let documented = documented();
        assert!(read.len() > 60, "{read:?}");
        assert_eq!(read.difference(&documented).collect::<Vec<_>>(), [&""; 0], "not in the manual");
        assert_eq!(documented.difference(&read).collect::<Vec<_>>(), [&""; 0], "not read");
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
