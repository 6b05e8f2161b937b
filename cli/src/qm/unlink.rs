//! `qm disk unlink`: detaching disks, and deleting their volumes.

use std::time::Duration;

use quorate_formats::guest::{VmConfig, references};
use quorate_proto::guest::v1 as api;
use serde_json::json;

use super::{entries::key_list, shared::MACHINE};
use crate::{
    client::Client,
    error::Error,
    output::{Output, warn, warn_all},
};

/// The default deadline. With `saferemove`, a deletion overwrites the whole volume.
const DELETE: Duration = Duration::from_secs(24 * 3600);

/// Detach disks from a VM, or delete them.
///
/// A detached disk becomes an unused one. Unlinking an unused disk deletes its volume.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  qm disk unlink 100 --idlist scsi1
  qm disk unlink 100 --idlist scsi2,unused0 --force")]
pub(crate) struct UnlinkArgs {
    /// VM ID
    vmid: u32,
    /// The disks, separated by commas
    #[arg(long, value_name = "DISKS")]
    idlist: String,
    /// Delete the volumes of attached disks, too
    #[arg(long)]
    force: bool,
}

pub(super) async fn unlink(args: UnlinkArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let (vmid, mut keys): (u32, Vec<String>) = (args.vmid, key_list(&args.idlist).collect());
    let (config, digest) = read(client, vmid).await?;
    if keys.is_empty() {
        return Err(Error::invalid("--idlist: expected a disk, such as scsi1"));
    }
    if let Some(key) = keys.iter().find(|key| !references::is_volume_key(key) || config.get(key).is_none()) {
        return Err(Error::invalid(format!("--idlist: VM {vmid} has no disk '{}'", key.escape_debug())));
    }
    let mut doomed = references::active(&config);
    doomed.retain(|one| keys.contains(&one.key) && (args.force || one.is_unused()));
    let (own, foreign): (Vec<_>, Vec<_>) = doomed
        .iter()
        .partition(|one| one.volume().is_some() && one.owner().is_some_and(|owner| owner.get() == vmid));
    let deletion = match (own.is_empty(), args.force) {
        (true, _) => api::VolumeDeletion::Unspecified,
        (false, false) => api::VolumeDeletion::Unused,
        (false, true) => api::VolumeDeletion::All,
    };
    let mut request = api::SetConfigRequest {
        vmid,
        delete: keys.clone(),
        digest,
        r#type: MACHINE.into(),
        volume_deletion: deletion.into(),
        ..Default::default()
    };
    // `volume_deletion` would remove only the key of another guest's volume; `delete_volumes` rejects it.
    if let Some(disk) = foreign.iter().find(|one| one.is_unused()) {
        (request.delete, request.delete_volumes) = (vec![disk.key.clone()], true);
    }
    let response = client.guests().set_config(client.slow_request(request, DELETE)).await?.into_inner();
    warn_all(&response.warnings);
    keys.retain(|key| response.pending.contains(key));
    let (pending, deleted) = (keys, response.deleted_volumes);
    if !pending.is_empty() {
        let keys = pending.join(", ");
        warn(format!("pending until the next start of VM {vmid}, and then kept as unused: {keys}"));
    }
    out.answer(&json!({ "pending": pending, "deleted_volumes": deleted }), || {
        deleted.iter().map(|volume| format!("Removed volume '{volume}'\n")).collect::<Vec<_>>().concat()
    })
}

/// A VM's configuration, and its digest.
async fn read(client: &Client, vmid: u32) -> Result<(VmConfig, String), Error> {
    let query = api::GetConfigRequest { vmid, current: true, r#type: MACHINE.into(), ..Default::default() };
    let response = client.guests().get_config(client.request(query)).await?.into_inner();
    let mut config = VmConfig::default();
    for entry in response.entries.iter().filter(|entry| references::is_volume_key(&entry.key)) {
        config.set(&entry.key, &entry.value);
    }
    Ok((config, response.digest))
}
