//! The commands of `pct`.

use std::time::Duration;

use quorate_daemon::client::deadline;
use quorate_proto::{
    guest::v1::{self as api, GuestType},
    migration::v1::MigrateRequest,
};
use serde_json::json;

use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    output::Output,
    qm::{config, list, migrate, power},
};

pub(super) const CONTAINER: GuestType = GuestType::Container;
/// Time for a start. After a crash, multiple mount protection delays the mount of each volume.
const START: Duration = Duration::from_secs(180);
/// Time that a container has to shut down.
const SHUTDOWN: Duration = Duration::from_secs(60);
/// More than that for the answer.
const ANSWER: Duration = Duration::from_secs(20);
/// Timeout of a stop, which may first have to find out that a storage hangs.
const STOP: Duration = Duration::from_secs(60);

/// List the containers on this node.
///
/// Use `pvecm guests` to list the guests of the whole cluster.
#[derive(Debug, clap::Args)]
pub(crate) struct ListArgs {}

/// Show the status of a container.
#[derive(Debug, clap::Args)]
pub(crate) struct StatusArgs {
    /// Container ID
    vmid: u32,
    /// Show all details
    #[arg(long)]
    verbose: bool,
}

/// Print the configuration of a container.
#[derive(Debug, clap::Args)]
pub(crate) struct ConfigArgs {
    /// Container ID
    vmid: u32,
    /// Show the active configuration, without pending changes
    #[arg(long)]
    current: bool,
    /// Show the configuration in this snapshot
    #[arg(long, value_name = "NAME", default_value = "", hide_default_value = true)]
    snapshot: String,
}

/// Show the configuration of a container with its pending changes.
#[derive(Debug, clap::Args)]
pub(crate) struct PendingArgs {
    /// Container ID
    pub(super) vmid: u32,
}

/// Update the configuration of a container.
///
/// Changes that cannot be applied to a running container stay pending until its next start.
#[derive(Debug, clap::Args)]
#[command(after_long_help = crate::key_help::CONTAINER.clone() + "
Examples:
  pct set 101 --memory 1024 --onboot 1
  pct set 101 --mp0 local:20,mp=/var/lib/data --mp1 /srv/media,mp=/media,ro=1
  pct set 101 --delete net1,startup")]
pub(crate) struct SetArgs {
    /// Container ID
    vmid: u32,
    /// Configuration options as --KEY VALUE; also --delete KEY,..., --digest SHA1 and --skiplock
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
    options: Vec<String>,
}

/// Turn a stopped container into a template, which can be cloned but not started.
#[derive(Debug, clap::Args)]
pub(crate) struct TemplateArgs {
    /// Container ID
    vmid: u32,
}

/// Remove the lock of a container.
///
/// Use this for a lock left behind by an interrupted task. Make sure that no task is still using the container.
#[derive(Debug, clap::Args)]
pub(crate) struct UnlockArgs {
    /// Container ID
    vmid: u32,
}

/// Destroy a container and its volumes.
#[derive(Debug, clap::Args)]
pub(crate) struct DestroyArgs {
    /// Container ID
    vmid: u32,
    /// Also delete volumes with this ID that the configuration does not reference
    #[arg(long = "destroy-unreferenced-disks")]
    unreferenced: bool,
    /// Also remove the container from HA and from backup jobs
    #[arg(long)]
    purge: bool,
    /// Stop the container first if it is running
    #[arg(long)]
    force: bool,
    /// Ignore the configuration lock
    #[arg(long)]
    skiplock: bool,
}

/// Start a container.
///
/// Requires quorum and the container's lease, which ensures that it runs on only one node.
#[derive(Debug, clap::Args)]
pub(crate) struct StartArgs {
    /// Container ID
    vmid: u32,
    /// Ignore the configuration lock
    #[arg(long)]
    skiplock: bool,
    /// Confirm that NODE is powered off, and recover its container on this node
    #[arg(long, value_name = "NODE", default_value = "", hide_default_value = true)]
    node_is_off: String,
}

/// Shut down a container and wait until it has stopped (--timeout, default 1m).
#[derive(Debug, clap::Args)]
pub(crate) struct ShutdownArgs {
    /// Container ID
    vmid: u32,
    /// Stop the container forcibly when the timeout expires
    #[arg(long = "forceStop", alias = "force-stop")]
    force_stop: bool,
    /// Ignore the configuration lock
    #[arg(long)]
    skiplock: bool,
}

/// Stop a container immediately by killing all its processes. Works without quorum.
#[derive(Debug, clap::Args)]
pub(crate) struct StopArgs {
    /// Container ID
    vmid: u32,
    /// Ignore the configuration lock
    #[arg(long)]
    skiplock: bool,
}

/// Shut down a container and start it again, which applies its pending changes (--timeout, default 1m).
#[derive(Debug, clap::Args)]
pub(crate) struct RebootArgs {
    /// Container ID
    vmid: u32,
}

/// Migrate a container to another node. A running container requires --restart.
///
/// Containers cannot be migrated live: the container is shut down (and killed after --timeout, default 3m), migrated and started
/// on the target. If the migration fails, it is restarted on the source. Its data is encrypted in transit. Ctrl-C cancels the
/// migration as long as the source node still owns the container. Use `qm migrations` to list migrations and `qm migrate-watch`
/// to follow one.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  pct migrate 101 hp2
  pct migrate 101 hp2 --restart --timeout 30s")]
pub(crate) struct MigrateArgs {
    /// Container ID
    vmid: u32,
    /// Target node
    target: String,
    /// Shut down a running container and restart it on the target
    #[arg(long)]
    restart: bool,
    /// Target storage for its volumes [default: the storage with the same name]
    #[arg(
        long = "target-storage",
        alias = "targetstorage",
        value_name = "STORAGE",
        default_value = "",
        hide_default_value = true
    )]
    target_storage: String,
    /// Network for migration traffic; each node must have one address in it [default: from datacenter.cfg]
    #[arg(long = "migration_network", value_name = "CIDR", default_value = "", hide_default_value = true)]
    migration_network: String,
    /// Bandwidth limit in KiB/s; 0 means unlimited [default: from datacenter.cfg and storage.cfg]
    #[arg(long, value_name = "KIB")]
    bwlimit: Option<u64>,
}

pub(super) async fn list(client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let containers = list::all(CONTAINER, client).await?;
    out.answer(&containers, || table(&containers))?;
    Ok(Exit::Success)
}

/// The columns of Proxmox VE's `pct list`.
fn table(containers: &[list::GuestSummary]) -> String {
    if containers.is_empty() {
        return String::new();
    }
    let line = |vmid: &str, status: &str, lock: &str, name: &str| {
        let line = format!("{vmid:<10} {status:<10} {lock:<12} {name}");
        format!("{}\n", line.trim_end())
    };
    let rows = containers.iter().map(|one| line(&one.vmid.to_string(), &one.status, &one.lock, &one.name));
    std::iter::once(line("VMID", "Status", "Lock", "Name")).chain(rows).collect()
}

pub(super) async fn status(args: &StatusArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    list::tell(CONTAINER, args.vmid, args.verbose, client, out).await
}

pub(super) async fn config(args: &ConfigArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    config::show(CONTAINER, args.vmid, args.current, &args.snapshot, client, out).await
}

pub(super) async fn set(args: &SetArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    config::change(CONTAINER, args.vmid, &args.options, client, out).await
}

pub(super) async fn template(
    args: &TemplateArgs,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    config::change(CONTAINER, args.vmid, &["--template=1".to_owned()], client, out).await
}

pub(super) async fn unlock(args: &UnlockArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    config::remove_lock(CONTAINER, args.vmid, client, out).await
}

pub(super) async fn destroy(
    args: &DestroyArgs,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let (vmid, unreferenced_disks, skip_lock) = (args.vmid, args.unreferenced, args.skiplock);
    let message = api::DestroyRequest {
        vmid,
        unreferenced_disks,
        skip_lock,
        r#type: CONTAINER.into(),
        purge: args.purge,
        force: args.force,
    };
    config::remove(message, client, out).await
}

pub(super) async fn start(args: StartArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let StartArgs { vmid, skiplock: skip_lock, node_is_off } = args;
    let message = api::StartRequest {
        vmid,
        skip_lock,
        node_is_off,
        r#type: CONTAINER.into(),
        ..api::StartRequest::default()
    };
    power::send_start(message, client.timeout_or(START), client, out).await
}

pub(super) async fn shutdown(
    args: &ShutdownArgs,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<Exit, Error> {
    let within = client.timeout_or(SHUTDOWN);
    let message = api::ShutdownRequest {
        vmid: args.vmid,
        timeout_ms: millis(within),
        force_stop: args.force_stop,
        skip_lock: args.skiplock,
        r#type: CONTAINER.into(),
        ..api::ShutdownRequest::default()
    };
    power::send_shutdown(message, within + ANSWER, client, out).await
}

pub(super) async fn stop(args: &StopArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let (vmid, skip_lock) = (args.vmid, args.skiplock);
    let message =
        api::StopRequest { vmid, skip_lock, for_ha: false, r#type: CONTAINER.into(), ..Default::default() };
    power::send_stop(message, client.timeout_or(STOP), client, out).await
}

pub(super) async fn reboot(args: &RebootArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let within = client.timeout_or(SHUTDOWN);
    let message =
        api::RebootRequest { vmid: args.vmid, timeout_ms: millis(within), r#type: CONTAINER.into() };
    let response = client.guests().reboot(deadline(message, within + START)).await;
    let warnings = response.map_err(client.failure())?.into_inner().warnings;
    config::warn(&warnings);
    out.answer(&json!({ "warnings": warnings }), String::new)?;
    Ok(Exit::Success)
}

pub(super) async fn migrate(args: MigrateArgs, client: &Client, out: &mut Output<'_>) -> Result<Exit, Error> {
    let request = MigrateRequest {
        vmid: args.vmid,
        target: args.target,
        restart: args.restart,
        shutdown_timeout_ms: client.timeout().map_or(0, millis),
        target_storage: args.target_storage,
        migration_network: args.migration_network,
        bytes_per_second: args.bwlimit.map(|kib| kib.saturating_mul(1024)),
        ..MigrateRequest::default()
    };
    migrate::carry_out(request, client, out).await
}

fn millis(duration: Duration) -> u64 {
    duration.as_millis().try_into().unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use quorate_proto::guest::v1::{GuestState, GuestStatus};

    use super::*;

    #[test]
    fn the_table_has_the_columns_of_the_original() {
        let status =
            GuestStatus { vmid: 101, name: "web1".into(), lock: "migrate".into(), ..Default::default() };
        let status = GuestStatus { state: GuestState::Running.into(), ..status };
        assert_eq!(
            table(&[list::GuestSummary::from(status)]),
            "VMID       Status     Lock         Name\n101        running    migrate      web1\n"
        );
        assert_eq!(table(&[]), "");
    }
}
