//! A restore plan, as text and as JSON.

use quorate_proto::cluster::v1::{PlanRestoreResponse, RestoreChange, RestoreChangeKind};
use serde::Serialize;
use tonic::{Status, Streaming};

use crate::output::printable;

/// The JSON document of `pvecm cfg restore`, `pvecm cfg import` and `pvecm pull --config`.
#[derive(Debug, Default, Serialize)]
pub(super) struct Plan {
    pub(super) changes: Vec<Change>,
    unchanged: u64,
    #[serde(rename = "only_in_the_tree")]
    only_in_store: u64,
    #[serde(rename = "spared")]
    skipped: Vec<String>,
    pub(super) conflicts: Vec<String>,
    /// Settings that stay inactive until `pvecm cfg activate`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) held: Vec<String>,
    /// The objects that `pvecm pull --config` adds.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) added: Vec<String>,
    /// The objects that it leaves out, each with the cause.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) left_out: Vec<String>,
    /// Empty if the plan cannot be applied.
    #[serde(skip)]
    pub(super) id: String,
    #[serde(skip)]
    pub(super) warnings: Vec<String>,
}

#[derive(Debug, Serialize)]
pub(super) struct Change {
    /// `directory`, `new`, `changed` or `interim`.
    step: &'static str,
    path: String,
    /// Size of the new content in bytes.
    size: u64,
}

impl From<RestoreChange> for Change {
    fn from(change: RestoreChange) -> Self {
        let step = match change.kind() {
            RestoreChangeKind::Directory => "directory",
            RestoreChangeKind::New => "new",
            RestoreChangeKind::Changed => "changed",
            RestoreChangeKind::Interim => "interim",
            RestoreChangeKind::Unspecified => "unknown",
        };
        Self { step, path: change.path, size: change.size }
    }
}

impl Plan {
    /// Joins the pages of a plan; `None` if the last one is missing.
    pub(super) async fn receive(mut pages: Streaming<PlanRestoreResponse>) -> Result<Option<Self>, Status> {
        let mut plan = Self::default();
        while let Some(page) = pages.message().await? {
            plan.changes.extend(page.changes.into_iter().map(Change::from));
            plan.skipped.extend(page.skipped);
            plan.added.extend(page.added);
            plan.left_out.extend(page.left_out);
            plan.conflicts.extend(page.conflicts.iter().map(|conflict| printable(conflict).into_owned()));
            if let Some(summary) = page.summary {
                let (unchanged, only_in_store) = (summary.unchanged, summary.only_in_store);
                return Ok(Some(Self {
                    id: summary.plan_id,
                    warnings: summary.warnings,
                    held: summary.held,
                    unchanged,
                    only_in_store,
                    ..plan
                }));
            }
        }
        Ok(None)
    }

    /// One line per path, then the totals.
    pub(super) fn text(&self) -> String {
        let line = |Change { step, path, size }: &Change| match (*step, printable(path)) {
            ("directory", path) => format!("directory  {path}/\n"),
            ("interim", path) => format!("interim    {path}  raised until the last change\n"),
            (step, path) => format!("{step:<11}{path}  {size} bytes\n"),
        };
        let mut text: String = self.changes.iter().map(line).collect();
        let why = "the cluster keeps its current identity and credentials";
        text.extend(self.skipped.iter().map(|path| format!("spared     {}  {why}\n", printable(path))));
        text.extend(self.held.iter().map(|setting| format!("held       {}\n", printable(setting))));
        text.extend(self.conflicts.iter().map(|conflict| format!("conflict   {conflict}\n")));
        text + &format!(
            "{} to change, {} unchanged, {} not in the backup (kept), {} conflicts\n",
            self.changes.len(),
            self.unchanged,
            self.only_in_store,
            self.conflicts.len()
        )
    }

    /// The plan of a merge: one line per object, then the totals.
    pub(super) fn merge_text(&self) -> String {
        let lists = [
            ("add", &self.added),
            ("held", &self.held),
            ("left out", &self.left_out),
            ("conflict", &self.conflicts),
        ];
        let lines = lists
            .into_iter()
            .flat_map(|(label, items)| items.iter().map(move |item| (label, printable(item))));
        let text: String = lines.map(|(label, item)| format!("{label:<11}{item}\n")).collect();
        format!("{text}{} to add, {} left out\n", self.added.len(), self.left_out.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_plan_has_one_line_per_path_and_its_released_json_keys() {
        let change = |kind: RestoreChangeKind, path: &str| {
            Change::from(RestoreChange { kind: kind.into(), path: path.to_owned(), size: 3 })
        };
        let plan = Plan {
            changes: vec![change(RestoreChangeKind::Directory, "d"), change(RestoreChangeKind::New, "d/a\n")],
            skipped: vec!["priv/pve-root-ca.key".to_owned()],
            only_in_store: 4,
            id: "1".to_owned(),
            ..Plan::default()
        };
        let expected = "\
directory  d/
new        d/a\\n  3 bytes
spared     priv/pve-root-ca.key  the cluster keeps its current identity and credentials
2 to change, 0 unchanged, 4 not in the backup (kept), 0 conflicts
";
        assert_eq!(plan.text(), expected);
        let expected = serde_json::json!({
            "changes": [{ "step": "directory", "path": "d", "size": 3 }, { "step": "new", "path": "d/a\n", "size": 3 }],
            "unchanged": 0, "only_in_the_tree": 4, "spared": ["priv/pve-root-ca.key"], "conflicts": [],
        });
        assert_eq!(serde_json::to_value(&plan).unwrap(), expected);
    }
}
