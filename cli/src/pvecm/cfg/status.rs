//! `pvecm cfg status`: this node's replica of the shared tree.

use std::fmt::Write as _;

use quorate_proto::config::v1::{GetStatusRequest, GetStatusResponse, get_status_response::State};
use serde::Serialize;

use crate::{client::Client, error::Error, output::Output};

/// Show the version, checksum and state of this node's replica of the config store.
///
/// Replicas with the same version have the same checksum.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pvecm cfg status
  pvecm cfg status -o json")]
pub(crate) struct Args {}

/// The document of `pvecm cfg status -o json`.
#[derive(Debug, Serialize)]
struct Replica {
    /// standalone, read_only, synchronising, synchronised or failed.
    state: &'static str,
    writable: bool,
    /// Why it is not writable; empty if it is.
    reason: String,
    version: u64,
    checksum: String,
    /// Sequence of the last quorate ring in which this replica was in sync.
    epoch: u64,
    /// Highest version that this replica has applied and knows to be committed.
    durable_version: u64,
    entries: u64,
    content_bytes: u64,
    /// Whether the store has reached a limit of `limits.cfg`.
    full: bool,
    /// The usage and the limits if the store is full or nearly full; otherwise empty.
    capacity_note: String,
    /// Oldest version from which a watch may go on.
    oldest_version: u64,
    /// Node ids that take part in replication.
    members: Vec<u32>,
    /// Copies of files that lost a conflict and nobody has looked at yet.
    conflict_copies: u64,
    /// Highest protocol level that this node supports.
    local_level: u32,
    /// Protocol level that all nodes support.
    cluster_level: u32,
    /// Names the nodes that hold the cluster level back; empty if none.
    level_note: String,
    /// Progress while this replica is a learner; otherwise null.
    catch_up: Option<CatchUp>,
}

/// Progress of a learner.
#[derive(Debug, Serialize)]
struct CatchUp {
    /// Node id of the replica that serves the snapshot.
    source: u32,
    /// Point to point; otherwise through the ring.
    direct: bool,
    entries: u64,
    /// 0 while the replicas are being compared.
    entries_total: u64,
    bytes: u64,
}

impl CatchUp {
    fn text(&self) -> String {
        let Self { source, entries, entries_total, .. } = self;
        let route = if self.direct { "" } else { ", through the ring" };
        if *entries_total == 0 {
            return format!("comparing with node {source}{route}");
        }
        format!("{entries} of {entries_total} entries ({} MiB) from node {source}{route}", self.bytes >> 20)
    }
}

impl From<GetStatusResponse> for Replica {
    fn from(status: GetStatusResponse) -> Self {
        let state = status.state();
        Self {
            state: match state {
                State::Standalone => "standalone",
                State::ReadOnly | State::Unspecified => "read_only",
                State::Synchronising => "synchronising",
                State::Synchronised => "synchronised",
                State::Failed => "failed",
            },
            writable: matches!(state, State::Standalone | State::Synchronised),
            reason: status.reason,
            version: status.version,
            checksum: status.checksum,
            epoch: status.epoch,
            durable_version: status.durable_version,
            entries: status.entries,
            content_bytes: status.content_bytes,
            full: status.full,
            capacity_note: status.capacity_note,
            oldest_version: status.oldest_version,
            members: status.members,
            conflict_copies: status.conflict_copies,
            local_level: status.local_level,
            cluster_level: status.cluster_level,
            level_note: status.level_note,
            catch_up: status.catch_up.map(|progress| CatchUp {
                source: progress.source,
                direct: progress.direct,
                entries: progress.entries,
                entries_total: progress.entries_total,
                bytes: progress.bytes,
            }),
        }
    }
}

impl Replica {
    fn text(&self) -> String {
        let members: Vec<String> = self.members.iter().map(u32::to_string).collect();
        let mut text = String::new();
        let mut field = |label: &str, value: &str| {
            let _ = writeln!(text, "{:<18}{value}", format!("{label}:"));
        };
        field("State", self.state);
        if !self.reason.is_empty() {
            field("Reason", &self.reason);
        }
        if let Some(catch_up) = &self.catch_up {
            field("Catching up", &catch_up.text());
        }
        field("Version", &self.version.to_string());
        field("Checksum", &self.checksum);
        field("Epoch", &self.epoch.to_string());
        field("On disk", &self.durable_version.to_string());
        field("Entries", &self.entries.to_string());
        field("Content bytes", &self.content_bytes.to_string());
        if !self.capacity_note.is_empty() {
            field("Capacity", &self.capacity_note);
        }
        field("Oldest version", &self.oldest_version.to_string());
        field("Members", &members.join(" "));
        field("Conflict copies", &self.conflict_copies.to_string());
        field("Local level", &self.local_level.to_string());
        field("Cluster level", &self.cluster_level.to_string());
        if !self.level_note.is_empty() {
            field("Level note", &self.level_note);
        }
        text
    }
}

pub(super) async fn run(_args: &Args, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.request(GetStatusRequest {});
    let answer = client.config().get_status(request).await?;
    let replica = Replica::from(answer.into_inner());
    out.answer(&replica, || replica.text())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replica_says_whether_it_is_writable_and_why_not() {
        let read_only = GetStatusResponse {
            state: State::ReadOnly.into(),
            reason: "no quorum".into(),
            members: vec![1, 3],
            ..GetStatusResponse::default()
        };
        let replica = Replica::from(read_only);
        assert!(!replica.writable);
        let text = replica.text();
        assert!(text.starts_with("State:            read_only\nReason:           no quorum\nVersion:"));
        assert!(text.contains("\nMembers:          1 3\n"));
    }

    #[test]
    fn a_learner_shows_its_progress() {
        use quorate_proto::config::v1::CatchUp;
        let text = |catch_up| Replica::from(GetStatusResponse { catch_up, ..Default::default() }).text();
        let progress = CatchUp { source: 2, direct: true, entries: 40, entries_total: 100, bytes: 40 << 20 };
        assert!(
            text(Some(progress)).contains("\nCatching up:      40 of 100 entries (40 MiB) from node 2\n")
        );
        let comparing = CatchUp { source: 1, ..CatchUp::default() };
        assert!(
            text(Some(comparing)).contains("\nCatching up:      comparing with node 1, through the ring\n")
        );
        assert!(!text(None).contains("Catching up"));
    }

    #[test]
    fn levels_are_shown() {
        let level_note = "n3: offline".to_owned();
        let mixed = GetStatusResponse { local_level: 4, cluster_level: 3, level_note, ..Default::default() };
        let text = Replica::from(mixed).text();
        assert!(text.ends_with("Local level:      4\nCluster level:    3\nLevel note:       n3: offline\n"));
    }
}
