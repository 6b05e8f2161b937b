//! The report of a large cluster on one screen.

use super::{Document, Found, details, group_by, totals};
use crate::output::printable;

/// A report with more nodes or findings is summarized.
const NODES_MAX: usize = 8;
const FINDINGS_MAX: usize = 50;
/// The height of a screen.
const LINES_MAX: usize = 24;
/// IDs that get an example and its remedy, in three lines each.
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
    if complete.lines().count() <= LINES_MAX && all().all(|found| found.reason.len() <= REASON_CHARS_MAX) {
        return Some(complete);
    }
    let (mut examples, mut others) = (Vec::new(), Vec::new());
    for (kind, list) in lists {
        for group in group_by(list, |found| &found.id) {
            let title = format!("{kind}[{}] x{}", printable(&group[0].id), group.len());
            if examples.len() < EXAMPLES_MAX && kind != "muted" {
                examples.push(example(&title, &group));
            } else {
                others.push(title);
            }
        }
    }
    examples.extend((!others.is_empty()).then(|| others.join(", ") + "\n"));
    Some(format!("{head}\n{}{}'pvecm doctor --all' lists each one\n", examples.concat(), totals(document)))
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
        let finding = |index| Finding {
            id: format!("ID{}", index % ids),
            node: format!("n{}", index % nodes),
            reason: format!("cause {index}"),
            way_out: "remedy".into(),
            ..Finding::default()
        };
        let findings = (0..findings).map(finding).collect();
        let nodes = vec![NodeFacts { version: "1".into(), quorate: true, ..NodeFacts::default() }; nodes];
        text(&ExamineClusterResponse { nodes, findings, ..Default::default() }.into())
    }

    #[test]
    fn a_large_report_fits_on_a_screen_and_names_every_id() {
        let text = report(32, 992, 31).unwrap();
        assert_eq!(text.lines().count(), LINES_MAX, "{text}");
        assert!((0..31).all(|id| text.contains(&format!("error[ID{id}] x32"))), "{text}");
        assert!(
            text.contains(" on n0, n31, n30, n29, n28 and 27 more, such as\n  n0: cause 0\n  remedy\n"),
            "{text}"
        );
    }

    #[test]
    fn nothing_is_left_out_while_it_fits() {
        assert_eq!(report(8, 50, 1), None);
        assert!(report(32, 9, 1).unwrap().ends_with("ID0 n8: cause 8\n  remedy\n\n9 findings\n"));
    }
}
