//! `qm disk unlink`: detaching disks, and deleting their volumes.

use std::time::Duration;

use quorate_daemon::client::deadline;
use quorate_formats::guest::{
    VmConfig,
    references::{self, Reference},
};
use quorate_proto::guest::v1 as api;
use serde_json::json;

use super::{
    config::{MACHINE, warn},
    entries::key_list,
};
use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{Output, remark},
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

pub(super) async fn unlink(args: UnlinkArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let (vmid, keys): (u32, Vec<String>) = (args.vmid, key_list(&args.idlist).collect());
    let (config, digest) = read(client, vmid).await?;
    if keys.is_empty() {
        return Err(Error::Parameters(vec!["--idlist: expected a disk, such as scsi1".to_owned()]));
    }
    if let Some(key) = keys.iter().find(|key| !references::is_volume_key(key) || config.get(key).is_none()) {
        return Err(Error::Parameters(vec![format!(
            "--idlist: VM {vmid} has no disk '{}'",
            key.escape_debug()
        )]));
    }
    let mut doomed = references::active(&config);
    doomed.retain(|one| keys.contains(&one.key) && (args.force || one.is_unused()));
    let attached: Vec<String> = keys.into_iter().filter(|key| !key.starts_with("unused")).collect();
    let (mut pending, mut deleted) = (Vec::new(), Vec::new());
    if !attached.is_empty() {
        let response = remove(client, vmid, attached.clone(), digest, false).await?;
        warn(&response.warnings);
        pending = attached.into_iter().filter(|key| response.pending.contains(key)).collect();
    }
    if !pending.is_empty() {
        let keys = pending.join(", ");
        remark(
            "warning",
            &format!("pending until the next start of VM {vmid}, and then kept as unused: {keys}"),
        );
    }
    let (config, digest) = read(client, vmid).await?;
    let unused = unused_keys(&config, &doomed);
    if !unused.is_empty() {
        deleted = remove(client, vmid, unused, digest, true).await?.deleted_volumes;
        if deleted.is_empty() {
            remark(
                "warning",
                "the VM's node runs release 0.1.0, which has removed the keys but kept the volumes",
            );
        }
    }
    out.answer(&json!({ "pending": pending, "deleted_volumes": deleted }), || {
        deleted.iter().map(|volume| format!("Removed volume '{volume}'\n")).collect::<Vec<_>>().concat()
    })?;
    Ok(Exit::Success)
}

/// The `unusedN` keys that have one of these volumes now.
fn unused_keys(config: &VmConfig, volumes: &[Reference]) -> Vec<String> {
    let is_wanted = |one: &Reference| {
        let identity = one.identity();
        identity.is_some() && volumes.iter().any(|wanted| wanted.identity() == identity)
    };
    references::active(config)
        .into_iter()
        .filter(|one| one.is_unused() && is_wanted(one))
        .map(|one| one.key)
        .collect()
}

/// A VM's configuration, and its digest.
async fn read(client: &Client, vmid: u32) -> Result<(VmConfig, String), Error> {
    let query = api::GetConfigRequest { vmid, current: true, r#type: MACHINE.into(), ..Default::default() };
    let client = client.with_new_deadline();
    let response =
        client.guests().get_config(client.request(query)).await.map_err(client.failure())?.into_inner();
    let mut config = VmConfig::default();
    for entry in response.entries.iter().filter(|entry| references::is_volume_key(&entry.key)) {
        config.set(&entry.key, &entry.value);
    }
    Ok((config, response.digest))
}

async fn remove(
    client: &Client,
    vmid: u32,
    delete: Vec<String>,
    digest: String,
    delete_volumes: bool,
) -> Result<api::SetConfigResponse, Error> {
    let r#type = MACHINE.into();
    let message =
        api::SetConfigRequest { vmid, delete, digest, r#type, delete_volumes, ..Default::default() };
    let request = deadline(message, client.timeout_or(DELETE));
    Ok(client.guests().set_config(request).await.map_err(client.failure())?.into_inner())
}
