//! `qm rescan`, `qm disk rescan` and `pct rescan`.

use std::time::Duration;

use quorate_formats::syntax::property::print_size;
use quorate_proto::guest::v1 as api;
use serde_json::{Value, json};

use crate::{
    client::Client,
    error::Error,
    output::{Output, printable},
};

/// The default deadline.
const RESCAN: Duration = Duration::from_secs(300);

/// Add volumes that no configuration names to their guests as unused disks, and correct disk sizes.
///
/// Nothing is deleted. Guests with a running operation are skipped.
#[derive(Debug, clap::Args)]
pub(crate) struct RescanArgs {
    /// Only this guest [default: all guests of this node]
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..))]
    vmid: Option<u32>,
    /// Show the changes without making them
    #[arg(long)]
    dryrun: bool,
}

pub(crate) async fn rescan(
    kind: api::GuestType,
    args: &RescanArgs,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let message = api::RescanVolumesRequest {
        vmid: args.vmid.unwrap_or(0),
        r#type: kind.into(),
        dry_run: args.dryrun,
        fingerprint_only: false,
    };
    let request = client.slow_request(message, RESCAN);
    let found = client.guests().rescan_volumes(request).await?.into_inner();
    out.answer(&document(&found), || text(&found, args.dryrun))
}

fn document(found: &api::RescanVolumesResponse) -> Value {
    let changes = found.changes.iter().map(|one| {
        json!({ "vmid": one.vmid, "key": one.key, "volume_id": one.volume_id, "virtual_bytes": one.virtual_bytes })
    });
    let strays = found.strays.iter().map(|one| {
        json!({ "vmid": one.vmid, "volume_id": one.volume_id, "deletion_pending": one.deletion_pending })
    });
    let (changes, strays): (Vec<Value>, Vec<Value>) = (changes.collect(), strays.collect());
    json!({ "changes": changes, "strays": strays, "busy_vmids": found.busy_vmids, "problems": found.problems })
}

fn text(found: &api::RescanVolumesResponse, is_dry_run: bool) -> String {
    let (add, set) = if is_dry_run { ("would add", "would set") } else { ("added", "set") };
    let mut lines = Vec::new();
    for api::RescanChange { vmid, key, volume_id, virtual_bytes } in &found.changes {
        lines.push(match key.starts_with("unused") {
            true => format!("guest {vmid}: {add} {volume_id} as {key}"),
            false => format!("guest {vmid}: {set} the size of {key} to {}", print_size(*virtual_bytes)),
        });
    }
    for api::StrayVolume { volume_id, vmid, deletion_pending, .. } in &found.strays {
        if *deletion_pending {
            lines.push(format!("{volume_id}: its deletion is pending"));
        } else if found.changes.iter().all(|change| change.volume_id != *volume_id) {
            lines.push(format!(
                "{volume_id}: no configuration names it; if it belongs to the present guest {vmid}, root can attach it \
                 with 'qm set {vmid} --unusedN {volume_id}' ('pct set' for a container)"
            ));
        }
    }
    lines.extend(
        found.busy_vmids.iter().map(|vmid| format!("guest {vmid}: skipped, because it is locked or busy")),
    );
    lines.extend(found.problems.iter().map(|problem| format!("not scanned: {problem}")));
    lines.iter().map(|line| format!("{}\n", printable(line))).collect()
}
