//! `pvesr create-local-job`, `update`, `enable`, `disable` and `delete`.

use quorate_formats::replication::JobId;
use quorate_proto::guest::v1::{ConfigEntry, DeleteReplicationJobRequest, SetReplicationJobRequest};
use serde_json::json;

use super::service;
use crate::{
    args::BooleanArg as _,
    client::Client,
    error::Error,
    output::{Output, note, printable, warn, warn_all},
};

#[derive(Debug, clap::Args)]
struct Settings {
    /// sync: copy every write of a VM; scheduled, the default: send ZFS snapshots
    #[arg(long, value_parser = ["scheduled", "sync"])]
    mode: Option<String>,
    /// When a scheduled job runs, as a calendar event; */15 by default
    #[arg(long)]
    schedule: Option<String>,
    /// Bandwidth limit in MB/s. In a synchronous job it limits resyncs, but not the VM's writes
    #[arg(long, value_name = "MB/s")]
    rate: Option<String>,
    /// Obsolete; only a node of release 0.2.1 needs it
    #[arg(long, hide = true, boolean(), value_name = "BOOLEAN")]
    async_efi_tpm: Option<bool>,
    /// Description
    #[arg(long)]
    comment: Option<String>,
    /// Do not run the job
    #[arg(long, boolean(), value_name = "BOOLEAN")]
    disable: Option<bool>,
}

/// Create a job that replicates a guest's local disks to another node.
///
/// The target needs storages of the same names. A guest has one synchronous job, or one scheduled job for each target.
#[derive(Debug, clap::Args)]
pub(super) struct CreateArgs {
    /// Job ID: VMID-NUMBER, such as 100-0
    id: JobId,
    /// The node for the replica
    target: String,
    #[command(flatten)]
    settings: Settings,
    /// Only check whether the job could work
    #[arg(long)]
    dry_run: bool,
}

/// Change a job. '--mode sync' makes a scheduled job synchronous, and reuses its replica.
#[derive(Debug, clap::Args)]
pub(super) struct UpdateArgs {
    /// Job ID
    id: JobId,
    #[command(flatten)]
    settings: Settings,
    /// Move a synchronous job's replica to this node. The old copy is deleted once the new one is current
    #[arg(long, value_name = "NODE")]
    target: Option<String>,
    /// Settings to remove
    #[arg(long, value_name = "KEY,...", value_delimiter = ',')]
    delete: Vec<String>,
    /// Fail unless replication.cfg has this digest, as printed by 'pvesr read'
    #[arg(long, value_name = "SHA1", default_value = "", hide_default_value = true)]
    digest: String,
    /// Overwrite the former primary's copy, which a forced promotion has preserved
    #[arg(long)]
    discard_replica: bool,
}

/// Delete a job and its replica. The guest's node does that in the background.
#[derive(Debug, clap::Args)]
pub(super) struct DeleteArgs {
    /// Job ID
    id: JobId,
    /// Keep the volumes on the target
    #[arg(long)]
    keep: bool,
    /// Remove the job at once, even if its nodes are offline, and leave its volumes and snapshots
    #[arg(long)]
    force: bool,
}

fn entry(key: &str, value: impl Into<String>) -> ConfigEntry {
    ConfigEntry { key: key.to_owned(), value: value.into() }
}

fn request(id: JobId, entries: Vec<ConfigEntry>) -> SetReplicationJobRequest {
    SetReplicationJobRequest { vmid: id.vmid.get(), number: Some(id.number), entries, ..Default::default() }
}

fn flag(is_set: bool) -> String {
    if is_set { "1" } else { "" }.to_owned()
}

impl Settings {
    fn entries(self) -> impl Iterator<Item = ConfigEntry> {
        let Self { mode, schedule, rate, async_efi_tpm, comment, disable } = self;
        let all = [
            ("mode", mode),
            ("schedule", schedule),
            ("rate", rate),
            ("async-efi-tpm", async_efi_tpm.map(flag)),
            ("comment", comment),
            ("disable", disable.map(flag)),
        ];
        all.into_iter().filter_map(|(key, value)| Some(entry(key, value?)))
    }
}

impl From<CreateArgs> for SetReplicationJobRequest {
    fn from(args: CreateArgs) -> Self {
        let entries = [entry("target", args.target)].into_iter().chain(args.settings.entries()).collect();
        Self { add: true, check_only: args.dry_run, ..request(args.id, entries) }
    }
}

impl TryFrom<UpdateArgs> for SetReplicationJobRequest {
    type Error = Error;

    fn try_from(args: UpdateArgs) -> Result<Self, Error> {
        let mut entries: Vec<ConfigEntry> = args.settings.entries().collect();
        entries.extend(args.target.map(|node| entry("target", node)));
        if let Some(both) = entries.iter().find(|entry| args.delete.contains(&entry.key)) {
            let complaint =
                format!("delete: cannot set and delete '{}' at the same time", printable(&both.key));
            return Err(Error::invalid(complaint));
        }
        entries.extend(args.delete.iter().map(|key| entry(key, "")));
        Ok(Self { digest: args.digest, discard_replica: args.discard_replica, ..request(args.id, entries) })
    }
}

/// The request that enables or disables a job.
pub(super) fn switch(id: JobId, is_enabled: bool) -> SetReplicationJobRequest {
    request(id, vec![entry("disable", flag(!is_enabled))])
}

pub(super) async fn set(
    request: SetReplicationJobRequest,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let vmid = request.vmid;
    let response = service(client).set_replication_job(client.storage_request(request)).await?.into_inner();
    warn_all(&response.warnings);
    if response.restart_needed {
        warn(format!("VM {vmid} is replicated only from its next start; run 'qm reboot {vmid}'"));
    }
    let document =
        json!({"id": response.id, "warnings": response.warnings, "restart_needed": response.restart_needed});
    out.answer(&document, String::new)
}

pub(super) async fn delete(args: &DeleteArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let DeleteArgs { id, keep, force } = *args;
    let request = DeleteReplicationJobRequest { vmid: id.vmid.get(), number: id.number, keep, force };
    let pending = service(client).delete_replication_job(client.request(request)).await?.into_inner().pending;
    if pending && !out.is_json() {
        note(format!("job {id} stays listed until the guest's node has cleaned up"));
    }
    out.answer(&json!({"pending": pending}), String::new)
}
