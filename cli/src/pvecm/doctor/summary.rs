//! The report of a large cluster on one screen.

use super::{Document, Found, details, group_by, totals};
use crate::output::printable;

/// A report with more nodes or findings is summarized.
const NODES_MAX: usize = 8;
const FINDINGS_MAX: usize = 50;
const SCREEN_ROWS: usize = 24;
const SCREEN_COLUMNS: usize = 80;
/// IDs that get an example and its remedy, if the screen has room.
const EXAMPLES_MAX: usize = 6;
const NAMES_MAX: usize = 5;
/// A longer reason loses its middle, which is usually a list of guests or volumes.
const REASON_CHARS_MAX: usize = 200;

/// `None` if the report is small enough to be printed in full.
pub(super) fn text(document: &Document) -> Option<String> {
    let Document { nodes, findings, warnings, notes, muted } = document;
    let lists = [("error", findings), ("warning", warnings), ("note", notes), ("muted", muted)];
    let all = || lists.iter().flat_map(|(_, list)| list.iter());
    if nodes.len() <= NODES_MAX && all().count() <= FINDINGS_MAX {
        return None;
    }
    let quorate = nodes.iter().filter(|node| node.quorate).count();
    let versions = names(nodes.iter().map(|node| node.version.as_str()));
    let head = format!("{} node(s) responded, {quorate} with quorum; version {versions}\n", nodes.len());
    let complete = [head.as_str(), &details(document), &totals(document)].concat();
    if rows(&complete) <= SCREEN_ROWS && all().all(|found| found.reason.len() <= REASON_CHARS_MAX) {
        return Some(complete);
    }
    let (mut titles, mut examples) = (Vec::new(), Vec::new());
    for (kind, list) in lists {
        for group in group_by(list, |found| &found.id) {
            let title = format!("{kind}[{}] x{}", printable(&group[0].id), group.len());
            if examples.len() < EXAMPLES_MAX && kind != "muted" {
                examples.push(example(&title, &group));
            }
            titles.push(title);
        }
    }
    // Every ID is named, and the first has an example, even if that takes more than a screen.
    loop {
        let others = &titles[examples.len()..];
        let others = if others.is_empty() { String::new() } else { others.join(", ") + "\n" };
        let (shown, totals) = (examples.concat(), totals(document));
        let text = format!("{head}\n{shown}{others}{totals}'pvecm doctor --all' lists each one\n");
        if rows(&text) <= SCREEN_ROWS || examples.len() <= 1 {
            return Some(text);
        }
        examples.pop();
    }
}

/// The height of a text whose long lines wrap.
fn rows(text: &str) -> usize {
    text.lines().map(|line| line.chars().count().div_ceil(SCREEN_COLUMNS).max(1)).sum()
}

fn example(title: &str, group: &[&Found]) -> String {
    let nodes = names(group.iter().map(|found| found.node.as_deref().unwrap_or("the cluster")));
    let Found { node, reason, way_out, .. } = group[0];
    let mut reason: Vec<char> = reason.chars().collect();
    if reason.len() > REASON_CHARS_MAX {
        let (head, tail) = (REASON_CHARS_MAX / 3, reason.len() - REASON_CHARS_MAX / 2);
        reason = [&reason[..head], &['.'; 3][..], &reason[tail..]].concat();
    }
    let reason =
        node.as_ref().map(|node| format!("{node}: ")).unwrap_or_default() + &String::from_iter(reason);
    let lead = if group.len() > 1 { ", such as" } else { "" };
    format!("{title} on {nodes}{lead}\n  {}\n  {}\n", printable(&reason), printable(way_out))
}

/// The first distinct names, and the number of the others.
fn names<'a>(all: impl Iterator<Item = &'a str>) -> String {
    let mut seen = std::collections::BTreeSet::new();
    let mut names: Vec<_> = all.filter(|name| seen.insert(*name)).map(printable).collect();
    names.truncate(NAMES_MAX);
    match seen.len() - names.len() {
        0 => names.join(", "),
        more => format!("{} and {more} more", names.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::gateway::v1::{ExamineClusterResponse, Finding, NodeFacts};

    use super::*;

    /// The findings have distinct reasons, and these many IDs.
    fn report(nodes: usize, findings: usize, ids: usize) -> Option<String> {
        report_with_remedy(nodes, findings, ids, "remedy")
    }

    fn report_with_remedy(nodes: usize, findings: usize, ids: usize, remedy: &str) -> Option<String> {
        let finding = |index| Finding {
            id: format!("ID{}", index % ids),
            node: format!("n{}", index % nodes),
            reason: format!("cause {index}"),
            way_out: remedy.into(),
            ..Finding::default()
        };
        let findings = (0..findings).map(finding).collect();
        let nodes = vec![NodeFacts { version: "1".into(), quorate: true, ..NodeFacts::default() }; nodes];
        text(&ExamineClusterResponse { nodes, findings, ..Default::default() }.into())
    }

    #[test]
    fn a_large_report_fits_on_a_screen_and_names_every_id() {
        let text = report(32, 992, 31).unwrap();
        assert_eq!(rows(&text), 23, "{text}");
        assert!((0..31).all(|id| text.contains(&format!("error[ID{id}] x32"))), "{text}");
        assert!(
            text.contains(" on n0, n31, n30, n29, n28 and 27 more, such as\n  n0: cause 0\n  remedy\n"),
            "{text}"
        );
    }

    #[test]
    fn wrapped_lines_leave_room_for_fewer_examples() {
        let remedy = "x".repeat(200);
        let text = report_with_remedy(32, 5, 5, &remedy).unwrap();
        assert_eq!((text.matches(&remedy).count(), rows(&text)), (3, 21), "{text}");
        assert!(text.contains("\nerror[ID3] x1, error[ID4] x1\n"), "{text}");
    }

    #[test]
    fn nothing_is_left_out_while_it_fits() {
        assert_eq!(report(8, 50, 1), None);
        assert!(report(32, 9, 1).unwrap().ends_with("ID0 n8: cause 8\n  remedy\n\n9 findings\n"));
    }
}
