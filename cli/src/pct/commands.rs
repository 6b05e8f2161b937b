//! `pct list`, `set` and `migrate`.

use quorate_proto::migration::v1::MigrateRequest;

use crate::{
    client::Client,
    error::Error,
    output::Output,
    qm::{list, migrate, shared::CONTAINER},
    time::millis,
};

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
    pub(super) vmid: u32,
    /// Configuration options as --KEY VALUE; also --delete KEY,..., --digest SHA1 and --skiplock
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
    pub(super) options: Vec<String>,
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

pub(super) async fn list(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let containers = list::all(CONTAINER, client).await?;
    out.answer(&containers, || table(&containers))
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
    crate::output::header(line("VMID", "Status", "Lock", "Name")).into_iter().chain(rows).collect()
}

pub(super) async fn migrate(args: MigrateArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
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
