//! `qm snapshot`, `listsnapshot`, `delsnapshot`, `rollback`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use jiff::Timestamp;
use quorate_proto::guest::v1::{self as api, GuestType};
use serde::Serialize;

use super::list::GuestSummary;
use crate::{client::Client, error::Error, output::Output, time::local};

/// Time for a snapshot: with the memory all of it is written.
const SNAPSHOT: Duration = Duration::from_secs(3600);

/// Create a snapshot of a VM. Its disks must be qcow2 images, or on LVM-thin, ZFS or RBD.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  qm snapshot 100 before-upgrade --description 'fresh install'
  qm snapshot 100 running --vmstate")]
pub(crate) struct SnapshotArgs {
    /// VM ID
    vmid: u32,
    /// Snapshot name: a letter followed by letters, digits, '-' and '_'
    name: String,
    /// Description of the snapshot
    #[arg(long, default_value = "", hide_default_value = true)]
    description: String,
    /// Include the VM's memory; the VM is paused while it is saved
    #[arg(long, num_args = 0..=1, default_missing_value = "1", value_parser = ["0", "1"])]
    vmstate: Option<String>,
}

/// Delete a snapshot.
#[derive(Debug, clap::Args)]
pub(crate) struct DeleteArgs {
    /// Guest ID
    vmid: u32,
    /// Snapshot name
    name: String,
    /// Delete the snapshot even if it is missing from a disk or, as root, from the configuration
    #[arg(long)]
    force: bool,
}

/// Roll back a guest to a snapshot, discarding all later changes.
#[derive(Debug, clap::Args)]
pub(crate) struct RollbackArgs {
    /// Guest ID
    vmid: u32,
    /// Snapshot name
    name: String,
    /// Start the guest afterwards; a snapshot that includes memory always resumes it
    #[arg(long)]
    start: bool,
}

/// A snapshot, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Snapshot {
    name: String,
    parent: String,
    snaptime: u64,
    description: String,
    vmstate: bool,
}

pub(super) async fn create(args: SnapshotArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let SnapshotArgs { vmid, name, description, vmstate } = args;
    let with_memory = vmstate.as_deref() == Some("1");
    let message = api::CreateSnapshotRequest { vmid, name, description, with_memory, ..Default::default() };
    take(message, client, out).await
}

/// Takes a snapshot of a guest of either type.
pub(crate) async fn take(
    message: api::CreateSnapshotRequest,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let request = client.slow_request(message, SNAPSHOT);
    client.guests().create_snapshot(request).await?;
    out.done()
}

pub(crate) async fn list(
    kind: GuestType,
    vmid: u32,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let request = client.request(api::ListSnapshotsRequest { vmid, r#type: kind.into() });
    let answer = client.guests().list_snapshots(request).await?.into_inner();
    let snapshots: Vec<Snapshot> = answer.snapshots.into_iter().map(Snapshot::from).collect();
    out.answer(&snapshots, || tree(&snapshots, &answer.current_parent))
}

pub(crate) async fn delete(
    kind: GuestType,
    args: DeleteArgs,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let DeleteArgs { vmid, name, force } = args;
    let request =
        client.slow_request(api::DeleteSnapshotRequest { vmid, name, force, r#type: kind.into() }, SNAPSHOT);
    client.guests().delete_snapshot(request).await?;
    out.done()
}

pub(crate) async fn rollback(
    kind: GuestType,
    args: RollbackArgs,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let RollbackArgs { vmid, name, start } = args;
    let request = client
        .slow_request(api::RollbackSnapshotRequest { vmid, name, start, r#type: kind.into() }, SNAPSHOT);
    let answer = client.guests().rollback_snapshot(request).await?.into_inner();
    let guest = GuestSummary::required(answer.status)?;
    out.answer(&guest, String::new)
}

impl From<api::Snapshot> for Snapshot {
    fn from(snapshot: api::Snapshot) -> Self {
        let api::Snapshot { name, parent, time, description, with_memory } = snapshot;
        Self { name, parent, snaptime: time, description, vmstate: with_memory }
    }
}

/// The deepest indentation; it keeps the output linear in the number of snapshots.
const INDENT_MAX: usize = 100;

/// Each below the one that it comes from; `current` is the machine as it is.
fn tree(snapshots: &[Snapshot], current: &str) -> String {
    let known: BTreeSet<&str> = snapshots.iter().map(|snapshot| snapshot.name.as_str()).collect();
    // The children of each snapshot, where `None` is the machine itself. Those of one that is gone are roots.
    let mut children: BTreeMap<&str, Vec<Option<&Snapshot>>> = BTreeMap::new();
    let entries = snapshots.iter().map(|snapshot| (snapshot.parent.as_str(), Some(snapshot)));
    for (parent, entry) in entries.chain([(current, None)]) {
        children.entry(known.get(parent).copied().unwrap_or_default()).or_default().push(entry);
    }
    let mut text = String::new();
    // The roots sort first. What is left after them has parents that form a cycle.
    while let Some((_, roots)) = children.pop_first() {
        let mut stack: Vec<_> = roots.into_iter().rev().map(|entry| (entry, 0)).collect();
        while let Some((entry, depth)) = stack.pop() {
            let Some(snapshot) = entry else {
                text.push_str(&line(depth, "current", "You are here!"));
                continue;
            };
            let time =
                i64::try_from(snapshot.snaptime).ok().and_then(|time| Timestamp::from_second(time).ok());
            let description = snapshot.description.replace('\n', " ");
            let rest = format!("{} {description}", time.map(local).unwrap_or_default());
            text.push_str(&line(depth, &snapshot.name, &rest));
            let below = children.remove(snapshot.name.as_str()).unwrap_or_default();
            stack.extend(below.into_iter().rev().map(|entry| (entry, INDENT_MAX.min(depth + 1))));
        }
    }
    text
}

fn line(depth: usize, name: &str, rest: &str) -> String {
    let line = format!("{:depth$}`-> {name:<20} {rest}", "");
    format!("{}\n", line.trim_end())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_stand_below_those_that_they_come_from() {
        let snapshot = |name: &str, parent: &str| Snapshot {
            name: name.into(),
            parent: parent.into(),
            snaptime: u64::MAX,
            description: String::new(),
            vmstate: false,
        };
        let text = tree(&[snapshot("a", "gone"), snapshot("b", "a"), snapshot("c", "a")], "b");
        let names: Vec<&str> =
            text.lines().map(|line| line.trim_end_matches(" You are here!").trim_end()).collect();
        assert_eq!(names, ["`-> a", " `-> b", "  `-> current", " `-> c"]);
        assert_eq!(tree(&[], ""), "`-> current              You are here!\n");
    }

    #[test]
    fn a_long_chain_is_listed_whole_in_linear_space_even_if_it_is_a_cycle() {
        const COUNT: usize = 40_000;
        let snapshot = |number: usize| Snapshot {
            name: format!("s{number}"),
            parent: format!("s{}", (number + 1) % COUNT),
            snaptime: u64::MAX,
            description: String::new(),
            vmstate: false,
        };
        let text = tree(&(0..COUNT).map(snapshot).collect::<Vec<_>>(), "s0");
        assert_eq!(text.lines().count(), COUNT + 1);
        assert!(text.lines().all(|line| line.len() < INDENT_MAX + 50));
    }
}
