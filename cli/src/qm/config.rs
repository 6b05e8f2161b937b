//! `qm create`, `config`, `set`, `unlock`, `destroy`: configurations and disks.

use std::{collections::BTreeMap, num::NonZeroU32, time::Duration};

use quorate_daemon::client::deadline;
use quorate_formats::guest::import;
use quorate_proto::guest::v1::{self as api, GuestType};
use serde_json::json;

use super::{entries, list::GuestSummary};
use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::{Output, remark},
};

/// Time for what makes or deletes disks.
const DISKS: Duration = Duration::from_secs(60);
/// Time for copying or erasing an image of any size.
const IMPORT: Duration = Duration::from_secs(24 * 3600);
pub(super) const MACHINE: GuestType = GuestType::VirtualMachine;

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

/// Print the configuration of a VM.
#[derive(Debug, clap::Args)]
pub(crate) struct ConfigArgs {
    /// VM ID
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
    vmid: u32,
    /// Configuration options as --KEY VALUE; also --delete KEY,..., --revert KEY,... (discards pending changes), --force (with --delete, deletes the volumes), --digest SHA1 and --skiplock
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
    options: Vec<String>,
}

/// Remove the lock of a VM.
///
/// Use this for a lock left behind by an interrupted task. Make sure that no task is still using the VM.
#[derive(Debug, clap::Args)]
pub(crate) struct UnlockArgs {
    /// VM ID
    vmid: u32,
}

/// Destroy a VM and the disks that it owns.
#[derive(Debug, clap::Args)]
pub(crate) struct DestroyArgs {
    /// VM ID
    vmid: u32,
    /// Also delete disks with this ID that the configuration does not reference
    #[arg(long = "destroy-unreferenced-disks")]
    unreferenced: bool,
    /// Also remove the VM from HA and from backup jobs
    #[arg(long)]
    purge: bool,
    /// Ignore the configuration lock
    #[arg(long)]
    skiplock: bool,
}

/// Prints the warnings about ignored settings to standard error.
pub(crate) fn warn(warnings: &[String]) {
    warnings.iter().for_each(|warning| remark("warning", warning));
}

pub(super) async fn create(args: &CreateArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let mut options = args.options.clone();
    let vmid = if args.vmid.starts_with('-') {
        options.insert(0, args.vmid.clone());
        0
    } else {
        args.vmid.parse::<NonZeroU32>().map(NonZeroU32::get).map_err(|_| {
            Error::Parameters(vec![format!("invalid VM ID '{}': expected 100 to 999999999", args.vmid)])
        })?
    };
    make(MACHINE, vmid, &options, String::new(), disk_timeout(&options), client, out).await
}

/// The default deadline of a create or set with these options.
fn disk_timeout(options: &[String]) -> Duration {
    // `STORAGE:SIZE`. On LVM, a new disk is overwritten.
    let is_new = |part: &str| part.split_once(':').is_some_and(|(_, size)| size.parse::<f64>().is_ok());
    let writes_disk = |word: &String| word.contains(import::OPTION) || word.split([',', '=']).any(is_new);
    if options.iter().any(writes_disk) { IMPORT } else { DISKS }
}

/// Makes a guest of either type; a container is filled from a template.
pub(crate) async fn make(
    kind: GuestType,
    vmid: u32,
    options: &[String],
    template: String,
    patience: Duration,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let mut read = entries::read(options)?;
    if !read.delete.is_empty() || !read.revert.is_empty() || !read.digest.is_empty() {
        let problem = "--delete, --revert and --digest are valid only with `set`";
        return Err(Error::Parameters(vec![problem.to_owned()]));
    }
    if let Some(archive) = read.take("archive") {
        return super::restore::restore(vmid, &archive, read, client, out).await;
    }
    for name in ["bwlimit", "force", "storage", "unique"] {
        if read.take(name).is_some_and(|value| value != "0") {
            remark("warning", &format!("'qm create --{name}' is ignored: it applies only with --archive"));
        }
    }
    let pool = read.take("pool").unwrap_or_default();
    let entries::Entries { set: entries, start, .. } = read;
    let mut config = quorate_formats::guest::VmConfig::default();
    entries.iter().filter(|_| start).for_each(|entry| config.set(&entry.key, &entry.value));
    let patience = patience + quorate_formats::guest::start_timeout::extra(&config);
    let message = api::CreateRequest {
        vmid,
        entries,
        start,
        r#type: kind.into(),
        template,
        pool,
        ..Default::default()
    };
    let request = deadline(message, client.timeout_or(patience));
    let answer = client.guests().create(request).await.map_err(client.failure())?.into_inner();
    warn(&answer.warnings);
    let status = answer.status.ok_or(Error::Incomplete("the status request"))?;
    // Only the number, for `vmid=$(qm create ...)`.
    let assigned = if vmid == 0 { format!("{}\n", status.vmid) } else { String::new() };
    out.answer(&GuestSummary::from(status), || assigned)?;
    Ok(Exit::Success)
}

pub(super) async fn config(args: &ConfigArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    show(MACHINE, args.vmid, args.current, &args.snapshot, client, out).await
}

/// Prints the configuration of a guest.
pub(crate) async fn show(
    kind: GuestType,
    vmid: u32,
    current: bool,
    snapshot: &str,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let mut message =
        api::GetConfigRequest { vmid, current, snapshot: snapshot.to_owned(), ..Default::default() };
    message.set_type(kind);
    let answer =
        client.guests().get_config(client.request(message)).await.map_err(client.failure())?.into_inner();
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
    })?;
    Ok(Exit::Success)
}

pub(super) async fn set(args: &SetArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    change(MACHINE, args.vmid, &args.options, client, out).await
}

/// Changes the configuration of a guest.
pub(crate) async fn change(
    kind: GuestType,
    vmid: u32,
    options: &[String],
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let mut read = entries::read(options)?;
    let deletes_volumes = kind == MACHINE && read.take_flag("force")?;
    if deletes_volumes && read.delete.is_empty() {
        return Err(Error::Parameters(vec!["--force is valid only with --delete".to_owned()]));
    }
    let deletion = if deletes_volumes { api::VolumeDeletion::All } else { api::VolumeDeletion::Unspecified };
    read.delete.append(&mut read.cleared);
    if read.start {
        return Err(Error::Parameters(vec!["--start is valid only with `create`".to_owned()]));
    }
    if !read.revert.is_empty() {
        super::pending::revert(kind, vmid, &mut read, client).await?;
    } else if read.set.is_empty() && read.delete.is_empty() {
        return Err(Error::Parameters(vec![
            "no changes specified: use --KEY VALUE or --delete KEY".to_owned(),
        ]));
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
    let request =
        deadline(message, client.timeout_or(if deletes_volumes { IMPORT } else { disk_timeout(options) }));
    let answer = client.guests().set_config(request).await.map_err(client.failure())?.into_inner();
    warn(&answer.warnings);
    if deletes_volumes {
        let volumes = answer.deleted_volumes.join(", ");
        remark("note", &format!("deleted {}", if volumes.is_empty() { "no volume" } else { &volumes }));
    }
    if !answer.pending.is_empty() {
        remark(
            "note",
            &format!("pending until the next start of guest {vmid}: {}", answer.pending.join(", ")),
        );
    }
    let document = json!({ "pending": answer.pending, "digest": answer.digest, "warnings": answer.warnings });
    out.answer(&document, String::new)?;
    Ok(Exit::Success)
}

pub(super) async fn unlock(args: &UnlockArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    remove_lock(MACHINE, args.vmid, client, out).await
}

/// Removes the lock of a guest.
pub(crate) async fn remove_lock(
    kind: GuestType,
    vmid: u32,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let request = client.request(api::UnlockRequest { vmid, r#type: kind.into() });
    let lock = client.guests().unlock(request).await.map_err(client.failure())?.into_inner().lock;
    out.answer(&json!({ "lock": lock }), String::new)?;
    Ok(Exit::Success)
}

pub(super) async fn destroy(
    args: &DestroyArgs,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let message = api::DestroyRequest {
        vmid: args.vmid,
        unreferenced_disks: args.unreferenced,
        skip_lock: args.skiplock,
        purge: args.purge,
        r#type: MACHINE.into(),
        ..Default::default()
    };
    remove(message, client, out).await
}

/// Removes a guest.
pub(crate) async fn remove(
    message: api::DestroyRequest,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let request = deadline(message, client.timeout_or(DISKS));
    let freed = client.guests().destroy(request).await.map_err(client.failure())?.into_inner().freed;
    out.answer(&json!({ "freed": freed }), || {
        freed.iter().map(|volume| format!("deleted {volume}\n")).collect()
    })?;
    Ok(Exit::Success)
}
