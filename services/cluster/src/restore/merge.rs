//! Turns the files of another cluster into a backup that only adds to this one. The planner and the hold treat it like any other.

use quorate_config_backup::{Entry, Node, Snapshot};
use quorate_config_merge::{Files, Merged, is_input, merge};

/// Replaces the uploaded files by those of this cluster that change, and returns the report.
pub(super) fn apply(upload: &mut Snapshot, current: &Snapshot) -> Merged {
    let mut merged = merge(&inputs(upload), &inputs(current));
    let entry = |content: Vec<u8>| Entry { node: Node::File(content.into()), version: 0, modified: 0 };
    *upload =
        std::mem::take(&mut merged.files).into_iter().map(|(path, content)| (path, entry(content))).collect();
    merged
}

fn inputs(snapshot: &Snapshot) -> Files {
    let paths = snapshot.keys().filter(|path| is_input(path));
    paths.filter_map(|path| Some((path.clone(), super::content(snapshot, path)?.to_vec()))).collect()
}
