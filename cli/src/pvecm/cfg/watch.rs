//! `pvecm cfg watch`: every change as it happens.

use quorate_client::Event;
use quorate_proto::config::v1::{Change, change::Kind};
use serde::Serialize;
use tonic::{Code, Status};

use super::entry::Entry;
use crate::{
    client::Client,
    error::Error,
    output::{Output, printable},
};

/// Print every change below a path, one per line, until interrupted.
///
/// Each line has the store version after the change, the kind of change and the path; JSON output has one document per
/// line. The watch resumes automatically after a daemon restart. To continue an earlier watch without gaps, pass the last
/// version that it printed to --after. A 'reloaded' line means that the store's content was replaced: read the files that
/// you need again. With --timeout, the command exits successfully after that time.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm cfg watch
  pvecm cfg watch nodes/hp1 -o json
  pvecm cfg watch --after 17
  pvecm cfg watch --timeout 10s           watch for ten seconds")]
pub(crate) struct Args {
    /// Watch only this path and its descendants [default: all paths]
    #[arg(value_name = "PREFIX", default_value = "", hide_default_value = true)]
    prefix: String,
    /// Start with the changes after this version [default: from now on]
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = crate::number::version)]
    after: Option<u64>,
}

/// A change, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Changed {
    /// Version of the tree after it.
    version: u64,
    /// `put`, `deleted`, `renamed` or `reloaded`.
    kind: &'static str,
    /// The entry after the change (deleted: before it); absent for `reloaded`.
    entry: Option<Entry>,
    /// The path before a rename.
    #[serde(skip_serializing_if = "String::is_empty")]
    old_path: String,
    /// Who asked for it, if that is known.
    #[serde(skip_serializing_if = "String::is_empty")]
    caller: String,
}

impl From<Change> for Changed {
    fn from(change: Change) -> Self {
        let kind = match change.kind() {
            Kind::Put => "put",
            Kind::Deleted => "deleted",
            Kind::Renamed => "renamed",
            Kind::Reloaded => "reloaded",
            Kind::Unspecified => "unknown",
        };
        let entry = change.entry.map(Entry::from);
        Self { version: change.version, kind, entry, old_path: change.old_path, caller: change.caller }
    }
}

impl Changed {
    fn text(&self) -> String {
        let name = self.entry.as_ref().map(Entry::name).unwrap_or_default();
        let old = printable(&self.old_path);
        let from = if old.is_empty() { String::new() } else { format!(" (was {old})") };
        format!("{} {} {name}{from}", self.version, self.kind).trim_end().to_owned()
    }
}

pub(super) async fn run(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let watch = watch(args, client, out);
    match client.timeout() {
        // Told from outside: a stream's own deadline covers only its beginning.
        Some(limit) => tokio::time::timeout(limit, watch).await.unwrap_or(Ok(())),
        None => watch.await,
    }
}

async fn watch(args: Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let mut watch = match args.after {
        Some(version) => client.store().watch_after([args.prefix], version),
        None => client.store().watch([args.prefix]),
    };
    let mut last_version = None;
    loop {
        match watch.next().await {
            Event::Connected => {}
            Event::Message(batch) => {
                for change in batch.changes {
                    let change = Changed::from(change);
                    out.line(&change, || change.text())?;
                }
                last_version = Some(batch.version);
            }
            // A watch that has started is retried without a time limit; one that never started fails.
            Event::Disconnected(error) if last_version.is_some() && is_transient(error.status()) => {
                tracing::warn!(reason = error.message(), after = last_version, "watch interrupted, resuming");
            }
            Event::Disconnected(error) => return Err(error.into()),
        }
    }
}

/// Whether a stream may have broken because a daemon restarted.
fn is_transient(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unavailable | Code::Unknown | Code::Internal | Code::Cancelled | Code::DeadlineExceeded
    )
}

#[cfg(test)]
mod tests {
    use quorate_proto::config::v1::{self as proto, EntryKind};

    use super::*;

    fn change(kind: Kind, path: &str, old_path: &str) -> Changed {
        let entry =
            proto::Entry { path: path.into(), kind: EntryKind::File.into(), ..proto::Entry::default() };
        Change {
            kind: kind.into(),
            version: 7,
            entry: Some(entry),
            old_path: old_path.into(),
            ..Change::default()
        }
        .into()
    }

    #[test]
    fn a_change_is_one_line_with_version_kind_and_path() {
        assert_eq!(change(Kind::Put, "datacenter.cfg", "").text(), "7 put datacenter.cfg");
        assert_eq!(change(Kind::Renamed, "b", "a").text(), "7 renamed b (was a)");
        let reloaded = Changed::from(Change { kind: Kind::Reloaded.into(), version: 9, ..Change::default() });
        assert_eq!(reloaded.text(), "9 reloaded");
    }
}
