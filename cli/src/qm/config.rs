//! `qm create`, `config`, `set`, `unlock`, `destroy`: configurations and disks.

use std::{collections::BTreeMap, num::NonZeroU32, time::Duration};

use quorate_formats::guest::import;
use quorate_proto::guest::v1::{self as api, GuestType};
use serde_json::json;

use super::{entries, list::GuestSummary, shared::MACHINE};
use crate::{
    client::Client,
    error::Error,
    output::{Output, note, warn, warn_all},
};

/// Time for what makes or deletes disks.
const DISKS: Duration = Duration::from_secs(60);
/// Time for copying or erasing an image of any size.
pub(super) const IMPORT: Duration = Duration::from_secs(24 * 3600);

/// Create a VM and its disks.
///
/// A disk specified as STORAGE:SIZE (in GiB) is allocated; append format=qcow2 to select that format.
/// STORAGE:0,import-from=IMAGE creates the disk from an image file or a volume.
#[derive(Debug, clap::Args)]
#[command(after_long_help = crate::key_help::VM.clone() + "
With --archive ARCHIVE, the VM is restored from a backup; --storage, --unique, --force and --bwlimit are then those of qmrestore.

Examples:
  qm create 100 --name web1 --memory 2048 --scsi0 local:32,format=qcow2
  qm create 101 --memory 512 --virtio0 local:0.25 --net0 virtio,bridge=vmbr0 --onboot 1 --start
  qm create --name debian --scsi0 local:0,import-from=debian-13-genericcloud-amd64.qcow2")]
pub(crate) struct CreateArgs {
    /// VM ID: 100 to 999999999, unique in the cluster. If it is omitted, the VM gets the next free one
    #[arg(allow_hyphen_values = true)]
    vmid: String,
    /// Configuration options as --KEY VALUE; --start starts the guest after creating it, --pool POOL adds it to a pool
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
    options: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ConfigArgs {
    /// Guest ID
    vmid: u32,
    /// Show the active configuration, without pending changes
    #[arg(long)]
    current: bool,
    /// Show the configuration in this snapshot
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    snapshot: String,
}

/// Update the configuration of a VM.
///
/// Changes that cannot be applied to a running VM stay pending until its next start.
#[derive(Debug, clap::Args)]
#[command(after_long_help = crate::key_help::VM.clone() + "
Examples:
  qm set 100 --memory 4096 --onboot 1
  qm set 100 --delete net1,startup
  qm set 100 --virtio1 local:8")]
pub(crate) struct SetArgs {
    /// VM ID
    pub(super) vmid: u32,
    /// Configuration options as --KEY VALUE; also --delete KEY,..., --revert KEY,... (discards pending changes), --force (with --delete, deletes the volumes), --digest SHA1 and --skiplock
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
    pub(super) options: Vec<String>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct DestroyArgs {
    /// Guest ID
    vmid: u32,
    /// Also delete disks with this ID that the configuration does not reference
    #[arg(long = "destroy-unreferenced-disks")]
    unreferenced: bool,
    /// Also remove the guest from HA and from backup jobs
    #[arg(long)]
    purge: bool,
    /// Ignore the configuration lock
    #[arg(long)]
    skiplock: bool,
}

pub(super) async fn create(args: &CreateArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let mut options = args.options.clone();
    let vmid = if args.vmid.starts_with('-') {
        options.insert(0, args.vmid.clone());
        0
    } else {
        args.vmid.parse::<NonZeroU32>().map(NonZeroU32::get).map_err(|_| {
            Error::invalid(format!("invalid VM ID '{}': expected 100 to 999999999", args.vmid))
        })?
    };
    let mut read = entries::read(&options)?.for_new_guest()?;
    if let Some(archive) = read.take("archive") {
        if vmid == 0 || archive == "-" {
            return Err(Error::invalid(
                "--archive needs a VM ID and a file; 'qmrestore - ID' reads standard input",
            ));
        }
        let kib = read.take("bwlimit").map_or(Ok(0), |limit| limit.parse::<u64>());
        let kib = kib.map_err(|_| Error::invalid("--bwlimit: expected a number of KiB/s"))?;
        let request = api::RestoreRequest {
            bytes_per_second: kib.saturating_mul(1024),
            live: read.take_flag("live-restore")?,
            ..read.into_restore(vmid, archive)?
        };
        return crate::archive::restore(MACHINE, request, client, out).await;
    }
    for name in ["bwlimit", "force", "live-restore", "storage", "unique"] {
        if read.take(name).is_some_and(|value| value != "0") {
            warn(format!("'qm create --{name}' is ignored: it applies only with --archive"));
        }
    }
    let mut config = quorate_formats::guest::VmConfig::default();
    read.set.iter().filter(|_| read.start).for_each(|entry| config.set(&entry.key, &entry.value));
    let patience = disk_timeout(&options) + quorate_formats::guest::start_timeout::extra(&config);
    send_create(read.into_create(MACHINE, vmid), patience, client, out).await
}

/// The default deadline of a create or set with these options.
fn disk_timeout(options: &[String]) -> Duration {
    // `STORAGE:SIZE`. On LVM, a new disk is overwritten.
    let is_new = |part: &str| part.split_once(':').is_some_and(|(_, size)| size.parse::<f64>().is_ok());
    let writes_disk = |word: &String| word.contains(import::OPTION) || word.split([',', '=']).any(is_new);
    if options.iter().any(writes_disk) { IMPORT } else { DISKS }
}

/// Creates a guest of either type.
pub(crate) async fn send_create(
    message: api::CreateRequest,
    patience: Duration,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let has_vmid = message.vmid != 0;
    let answer = client.guests().create(client.slow_request(message, patience)).await?.into_inner();
    warn_all(&answer.warnings);
    let guest = GuestSummary::required(answer.status)?;
    // Only the number, for `vmid=$(qm create ...)`.
    out.answer(&guest, || if has_vmid { String::new() } else { format!("{}\n", guest.vmid) })
}

/// Prints the configuration of a guest.
pub(crate) async fn show(
    kind: GuestType,
    args: ConfigArgs,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let ConfigArgs { vmid, current, snapshot } = args;
    let message = api::GetConfigRequest { vmid, current, snapshot, r#type: kind.into() };
    let answer = client.guests().get_config(client.request(message)).await?.into_inner();
    let pair = |entry: api::ConfigEntry| (entry.key, entry.value);
    let entries: BTreeMap<String, String> = answer.entries.into_iter().map(pair).collect();
    let lxc: Vec<(String, String)> = answer.lxc.into_iter().map(pair).collect();
    let mut document: BTreeMap<&str, _> =
        entries.iter().map(|(key, value)| (key.as_str(), json!(value))).collect();
    document.insert("digest", json!(answer.digest));
    document.extend((!lxc.is_empty()).then(|| ("lxc", json!(lxc))));
    let lines = entries.clone().into_iter().chain(lxc);
    out.answer(&document, || {
        lines.map(|(key, value)| format!("{key}: {}\n", value.replace('\n', "\\n"))).collect()
    })
}

/// Changes the configuration of a guest.
pub(crate) async fn change(
    kind: GuestType,
    vmid: u32,
    options: &[String],
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let mut read = entries::read(options)?;
    let deletes_volumes = kind == MACHINE && read.take_flag("force")?;
    if deletes_volumes && read.delete.is_empty() {
        return Err(Error::invalid("--force is valid only with --delete"));
    }
    let deletion = if deletes_volumes { api::VolumeDeletion::All } else { api::VolumeDeletion::Unspecified };
    read.delete.append(&mut read.cleared);
    if read.start {
        return Err(Error::invalid("--start is valid only with `create`"));
    }
    if !read.revert.is_empty() {
        super::pending::revert(kind, vmid, &mut read, client).await?;
    } else if read.set.is_empty() && read.delete.is_empty() {
        return Err(Error::invalid("no changes specified: use --KEY VALUE or --delete KEY"));
    }
    let entries::Entries { set, delete, digest, skip_lock, .. } = read;
    let message = api::SetConfigRequest {
        vmid,
        entries: set,
        delete,
        digest,
        skip_lock,
        r#type: kind.into(),
        volume_deletion: deletion.into(),
        ..Default::default()
    };
    let request = client.slow_request(message, if deletes_volumes { IMPORT } else { disk_timeout(options) });
    let answer = client.guests().set_config(request).await?.into_inner();
    warn_all(&answer.warnings);
    if deletes_volumes {
        let volumes = answer.deleted_volumes.join(", ");
        note(format!("deleted {}", if volumes.is_empty() { "no volume" } else { &volumes }));
    }
    if !answer.pending.is_empty() {
        note(format!("pending until the next start of guest {vmid}: {}", answer.pending.join(", ")));
    }
    let document = json!({ "pending": answer.pending, "digest": answer.digest, "warnings": answer.warnings });
    out.answer(&document, String::new)
}

/// Removes the lock of a guest.
pub(crate) async fn unlock(
    kind: GuestType,
    vmid: u32,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let request = client.request(api::UnlockRequest { vmid, r#type: kind.into() });
    let lock = client.guests().unlock(request).await?.into_inner().lock;
    out.answer(&json!({ "lock": lock }), String::new)
}

/// Destroys a guest. With `force`, a running container is stopped first.
pub(crate) async fn destroy(
    kind: GuestType,
    args: &DestroyArgs,
    force: bool,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let DestroyArgs { vmid, unreferenced: unreferenced_disks, purge, skiplock: skip_lock } = *args;
    let message =
        api::DestroyRequest { vmid, unreferenced_disks, skip_lock, r#type: kind.into(), purge, force };
    let request = client.slow_request(message, DISKS);
    let freed = client.guests().destroy(request).await?.into_inner().freed;
    out.answer(&json!({ "freed": freed }), || {
        freed.iter().map(|volume| format!("deleted {volume}\n")).collect()
    })
}
