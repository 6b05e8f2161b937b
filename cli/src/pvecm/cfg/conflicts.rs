//! `pvecm cfg conflicts`: shows, restores and dismisses conflict copies.

use clap::Subcommand;
use quorate_proto::config::v1::{
    Conflict, DismissConflictRequest, DropConflictRequest, GetConflictRequest, ListConflictsRequest,
    RestoreConflictRequest, UndoneChange, change, get_conflict_response::Part,
};
use serde::Serialize;

use super::{backup::SNAPSHOT_TIMEOUT, entry::Entry};
use crate::{
    client::Client,
    error::Error,
    output::{Output, note, printable, tabulate},
};

/// Show conflict copies: writes on this node that the cluster's history has replaced.
///
/// These writes were never acknowledged, or were made while quorum was overridden. A conflict copy is kept until it is
/// dropped. If it holds users' changes, 'pvecm doctor' reports it until you restore or dismiss it.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm cfg conflicts
  pvecm cfg conflicts show 0
  pvecm cfg conflicts show 0 storage.cfg > storage.cfg
  pvecm cfg conflicts restore 0 --dry-run
  pvecm cfg conflicts dismiss 0
  pvecm cfg conflicts drop 0")]
pub(crate) struct Args {
    #[command(subcommand)]
    action: Option<Action>,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List this node's conflict copies
    List,
    /// Show the files and changes of a conflict copy, or the content of one file
    Show {
        /// Number of the conflict copy
        #[arg(value_name = "N", value_parser = crate::number::version)]
        number: u64,
        /// Print the content of this file
        #[arg(value_name = "PATH")]
        path: Option<String>,
    },
    /// Apply the users' changes of a conflict copy again; changes nothing if any of them is blocked
    Restore {
        /// Number of the conflict copy
        #[arg(value_name = "N", value_parser = crate::number::version)]
        number: u64,
        /// Show the changes without applying them
        #[arg(long)]
        dry_run: bool,
        /// Also replace files that the cluster has changed or deleted since
        #[arg(long)]
        overwrite: bool,
        /// Skip the blocked changes and apply the others
        #[arg(long)]
        partial: bool,
    },
    /// Accept the loss of a conflict copy's changes; the copy stays on disk
    Dismiss {
        /// Number of the conflict copy
        #[arg(value_name = "N", value_parser = crate::number::version)]
        number: u64,
    },
    /// Delete a conflict copy permanently
    Drop {
        /// Number of the conflict copy
        #[arg(value_name = "N", value_parser = crate::number::version)]
        number: u64,
    },
}

impl Args {
    /// Whether the config store or a copy may be changed.
    pub(super) const fn may_change(&self) -> bool {
        matches!(
            self.action,
            Some(Action::Drop { .. } | Action::Dismiss { .. } | Action::Restore { dry_run: false, .. })
        )
    }
}

/// A copy, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Listed {
    number: u64,
    /// Last version of the history that was left, and the last one that it shares with the other.
    version: u64,
    common_version: u64,
    /// Version of the history that replaced it, then.
    winner_version: u64,
    entries: u64,
    changes: u64,
    /// `open`, `resolved` or `harmless`.
    state: &'static str,
}

impl From<Conflict> for Listed {
    fn from(conflict: Conflict) -> Self {
        let Conflict { number, version, common_version, winner_version, entries, changes, .. } = conflict;
        let state = match conflict {
            Conflict { resolved: true, .. } => "resolved",
            Conflict { undone_files: 0, .. } => "harmless",
            _ => "open",
        };
        Self { number, version, common_version, winner_version, entries, changes, state }
    }
}

/// A change that was left.
#[derive(Debug, Serialize)]
struct Left {
    version: u64,
    kind: &'static str,
    path: String,
    caller: String,
}

/// The document of `pvecm cfg conflicts show -o json`.
#[derive(Debug, Default, Serialize)]
struct Shown {
    entries: Vec<Entry>,
    changes: Vec<Left>,
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    match args.action.unwrap_or(Action::List) {
        Action::List => list(client, out).await,
        Action::Show { number, path } => show(client, out, number, path).await,
        Action::Restore { number, dry_run, overwrite, partial } => {
            restore(client, out, RestoreConflictRequest { number, dry_run, overwrite, partial }).await
        }
        Action::Dismiss { number } => {
            let request = client.request(DismissConflictRequest { number });
            client.history().dismiss_conflict(request).await?;
            out.answer(&serde_json::json!({ "number": number }), || {
                format!("conflict copy {number} dismissed\n")
            })
        }
        Action::Drop { number } => {
            let request = client.request(DropConflictRequest { number });
            let answer = client.history().drop_conflict(request).await?.into_inner();
            let document = serde_json::json!({ "number": number, "entries": answer.entries });
            out.answer(&document, || {
                format!("conflict copy {number} with {} entries removed\n", answer.entries)
            })
        }
    }
}

async fn restore(
    client: &Client,
    out: &mut Output<'_>,
    request: RestoreConflictRequest,
) -> Result<(), Error> {
    let response = client.history().restore_conflict(client.slow_request(request, SNAPSHOT_TIMEOUT)).await;
    let response = response?.into_inner();
    let described =
        |change: &UndoneChange| printable(&format!("{}: {}", change.path, change.obstacle)).into_owned();
    let blocked: Vec<String> =
        response.changes.iter().filter(|change| !change.obstacle.is_empty()).map(described).collect();
    if !response.applied && !request.dry_run {
        note("--partial skips the blocked changes and restores the others");
        return Err(Error::Conflicts(blocked));
    }
    let json = |UndoneChange { path, deletion, obstacle }: &UndoneChange| serde_json::json!({ "path": path, "deletion": deletion, "obstacle": obstacle });
    let line = |change: &UndoneChange| match (change.obstacle.is_empty(), change.deletion) {
        (false, _) => format!("blocked  {}\n", described(change)),
        (true, true) => format!("delete   {}\n", printable(&change.path)),
        (true, false) => format!("write    {}\n", printable(&change.path)),
    };
    let changes: Vec<_> = response.changes.iter().map(json).collect();
    let state = if response.applied { "restored" } else { "to restore" };
    let totals = format!("{} {state}, {} blocked\n", changes.len() - blocked.len(), blocked.len());
    let document = serde_json::json!({ "applied": response.applied, "changes": changes });
    out.answer(&document, || response.changes.iter().map(line).chain([totals]).collect())?;
    if response.applied && !blocked.is_empty() {
        note("'pvecm doctor' reports the copy until you restore the rest or dismiss it");
    }
    Ok(())
}

async fn list(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.request(ListConflictsRequest {});
    let answer = client.history().list_conflicts(request).await?.into_inner();
    let listed: Vec<Listed> = answer.conflicts.into_iter().map(Listed::from).collect();
    out.answer(&listed, || table(&listed))
}

fn table(listed: &[Listed]) -> String {
    if listed.is_empty() {
        return "no conflict copies on this node\n".to_owned();
    }
    let row = |copy: &Listed| {
        let versions = format!("{} to {}", copy.common_version + 1, copy.version);
        let numbers = [copy.number.to_string(), copy.entries.to_string(), copy.changes.to_string()];
        numbers
            .into_iter()
            .chain([versions, format!("version {}", copy.winner_version), copy.state.to_owned()])
            .collect()
    };
    tabulate(&["NUMBER", "ENTRIES", "CHANGES", "VERSIONS", "REPLACED BY", "STATE"], listed.iter().map(row))
}

async fn show(client: &Client, out: &mut Output<'_>, number: u64, path: Option<String>) -> Result<(), Error> {
    let request = client.request(GetConflictRequest { number });
    let mut parts = client.history().get_conflict(request).await?.into_inner();
    let mut shown = Shown::default();
    while let Some(part) = parts.message().await? {
        match part.part {
            Some(Part::Item(item)) => {
                let entry = Entry::of(item.entry)?;
                if path.as_ref() == Some(&entry.path) {
                    return out.file(&item.content);
                }
                shown.entries.push(entry);
            }
            Some(Part::Change(change)) => {
                let kind = match change.kind() {
                    change::Kind::Deleted => "deleted",
                    change::Kind::Renamed => "renamed",
                    _ => "put",
                };
                let path = change.entry.map(|entry| entry.path).unwrap_or_default();
                shown.changes.push(Left { version: change.version, kind, path, caller: change.caller });
            }
            None => {}
        }
    }
    if let Some(path) = path {
        return Err(Error::invalid(format!("path: '{path}' is not in conflict copy {number}")));
    }
    out.answer(&shown, || shown.text())
}

impl Shown {
    fn text(&self) -> String {
        let entries = Entry::table(&self.entries);
        let changes = self.changes.iter().map(|Left { version, kind, path, caller }| {
            vec![version.to_string(), (*kind).to_owned(), printable(path).into(), printable(caller).into()]
        });
        format!("{entries}\n{}", tabulate(&["VERSION", "CHANGE", "PATH", "CALLER"], changes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_is_listed_with_the_versions_that_only_it_has() {
        let copy = Conflict {
            number: 2,
            version: 30,
            common_version: 27,
            winner_version: 41,
            entries: 4,
            changes: 3,
            id: "1f".to_owned(),
            undone_files: 1,
            resolved: false,
        };
        let text = table(&[Listed::from(copy)]);
        assert_eq!(text.lines().nth(1), Some("2       4        3        28 to 30  version 41   open"));
        assert_eq!(table(&[]), "no conflict copies on this node\n");
    }
}
