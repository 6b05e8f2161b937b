//! `qm migrate`, `qm migrations`, `qm migrate-watch`, `qm migrate-cancel`.

use quorate_proto::{
    ha::v1::{
        ExplainGuestRequest, explain_guest_request::Scenario,
        placement_service_client::PlacementServiceClient,
    },
    migration::v1::{self as api, CancelRequest, ListRequest, MigrateRequest, MigrationType},
};
use serde::Serialize;
use tokio_stream::StreamExt as _;
use tonic::{Request, Status};

use super::follow::{Events, follow};
use crate::{
    client::Client,
    error::Error,
    exit::Exit,
    ha,
    output::{Output, note, tabulate},
    protection::{After, await_replicas},
};

/// Migrate a VM to another node. A running VM requires --online.
///
/// All failed preconditions are reported together, before anything is changed. Ctrl-C cancels the migration as long as the source
/// node still owns the VM. A lost connection does not cancel it: use `qm migrate-watch` on any node to follow it.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  qm migrate 100 hp2 --online
  qm migrate 100 hp2 --online --migration_network 10.1.2.0/24
  qm migrate 100 hp2 --online --with-local-disks --targetstorage fast")]
pub(crate) struct MigrateArgs {
    /// VM ID
    vmid: u32,
    /// Target node
    target: String,
    /// Live-migrate a running VM
    #[arg(long)]
    online: bool,
    /// Copy local disks during a live migration
    #[arg(long)]
    with_local_disks: bool,
    /// Target storage for copied disks [default: the storage with the same name]
    #[arg(long, value_name = "STORAGE", default_value = "", hide_default_value = true)]
    targetstorage: String,
    /// Network for migration traffic; each node must have one address in it [default: from datacenter.cfg]
    #[arg(long = "migration_network", value_name = "CIDR", default_value = "", hide_default_value = true)]
    migration_network: String,
    /// Whether the memory transfer is encrypted [default: from datacenter.cfg, or secure]
    #[arg(long = "migration_type", value_name = "TYPE", value_parser = ["secure", "insecure"])]
    migration_type: Option<String>,
    /// Bandwidth limit in KiB/s for memory and disks combined; 0 means unlimited [default: from datacenter.cfg and storage.cfg]
    #[arg(long, value_name = "KIB")]
    bwlimit: Option<u64>,
}

/// Has a guest moved, and follows that to its end.
pub(crate) async fn carry_out(
    request: MigrateRequest,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let (vmid, target, is_online) = (request.vmid, request.target.clone(), request.online);
    let has_storage = !request.target_storage.is_empty();
    let has_options = !request.migration_network.is_empty()
        || request.migration_type() != MigrationType::Unspecified
        || request.bytes_per_second.is_some();
    match client.migrations().migrate(Request::new(MigrateRequest { queue_for_ha: true, ..request })).await {
        Ok(responses) => {
            let mut queued = None;
            let mut events = responses
                .into_inner()
                .map(|response| response.inspect(|it| queued.clone_from(&it.queued_for_ha)));
            follow_own(vmid, &mut events, client, out).await?;
            let Some(queued) = queued else {
                return if is_online { await_replicas(After::Migration(vmid), client).await } else { Ok(()) };
            };
            ha::note_comigrated(&queued.comigrated);
        }
        // The had of the guest's node is down.
        Err(status) if ha::is_managed(&status) => {
            if has_storage && has_local_disks(vmid, client).await? {
                let why = format!(
                    "guest {vmid} is managed by HA, which copies its disks to the storages of the same name; omit the target storage, or first run 'ha-manager set {vmid} --state ignored'"
                );
                return Err(Error::from(Status::invalid_argument(why)));
            }
            ha::migrate_for_qm(vmid, &target, client).await?;
        }
        Err(status) => return Err(status.into()),
    }
    if has_options {
        note(
            "HA migrates this guest with the network, type and bandwidth limit from datacenter.cfg; those options are ignored",
        );
    }
    ha::note_request(vmid, &format!("migration to '{target}'"));
    Ok(())
}

/// Follows a migration that this command has started. Ctrl-C cancels it.
pub(super) async fn follow_own(
    vmid: u32,
    events: Events<'_>,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let followed = follow(client, vmid, Some(events), out);
    tokio::pin!(followed);
    tokio::select! {
        ended = &mut followed => return ended,
        _ = tokio::signal::ctrl_c() => {}
    }
    // What has been sent is taken back, and how that ends is waited for.
    let taken_back = async {
        let client = client.with_new_deadline();
        let cancel = client.request(CancelRequest { vmid });
        if let Err(status) = client.migrations().cancel(cancel).await {
            note(format!("cannot cancel the migration: {}", status.message()));
        }
        followed.await
    };
    // Once it was listened for, the signal no longer ends the process by itself.
    tokio::select! {
        ended = taken_back => return ended,
        _ = tokio::signal::ctrl_c() => {}
    }
    let left = format!(
        "the migration may still be running: see 'qm migrate-watch {vmid}' and 'qm migrate-cancel {vmid}'"
    );
    note(&left);
    Err(Error::Reported(Exit::Failed))
}

/// Whether local disks keep a guest from being recovered. Unlike guestd, had knows that on every node.
async fn has_local_disks(vmid: u32, client: &Client) -> Result<bool, Error> {
    let request = ExplainGuestRequest { vmid, scenario: Scenario::Failure.into(), as_it_is: true };
    let response =
        PlacementServiceClient::new(client.channel()).explain_guest(client.request(request)).await?;
    let mut objections = response.get_ref().nodes.iter().flat_map(|node| &node.objections);
    Ok(objections.any(|objection| objection.code == "local-disk"))
}

/// A migration, as `-o json` prints it.
#[derive(Debug, Serialize)]
struct Migration {
    migration_id: String,
    vmid: u32,
    source: String,
    target: String,
    state: String,
    online: bool,
    started: u64,
}

pub(crate) async fn migrations(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let request = client.request(ListRequest {});
    let answer = client.migrations().list(request).await?.into_inner();
    let all: Vec<Migration> = answer.migrations.into_iter().map(Migration::from).collect();
    out.answer(&all, || {
        let rows = all.iter().map(|migration| {
            let online = if migration.online { "yes" } else { "no" };
            let Migration { vmid, source, target, state, .. } = migration;
            vec![vmid.to_string(), source.clone(), target.clone(), state.clone(), online.to_owned()]
        });
        if all.is_empty() {
            String::new()
        } else {
            tabulate(&["VMID", "SOURCE", "TARGET", "STATE", "ONLINE"], rows)
        }
    })
}

impl From<api::Migration> for Migration {
    fn from(migration: api::Migration) -> Self {
        let api::Migration { migration_id, vmid, source, target, state, online, started } = migration;
        Self { migration_id, vmid, source, target, state, online, started }
    }
}

pub(crate) async fn cancel(
    args: &super::shared::Guest,
    client: &Client,
    out: &mut Output<'_>,
) -> Result<(), Error> {
    let request = client.request(CancelRequest { vmid: args.vmid });
    let answer = client.migrations().cancel(request).await?.into_inner();
    let id = answer.migration_id;
    out.line(&serde_json::json!({ "migration_id": id }), || format!("cancelling migration {id}"))
}

impl From<MigrateArgs> for MigrateRequest {
    fn from(args: MigrateArgs) -> Self {
        let kind = match args.migration_type.as_deref() {
            Some("secure") => MigrationType::Secure,
            Some("insecure") => MigrationType::Insecure,
            _ => MigrationType::Unspecified,
        };
        MigrateRequest {
            vmid: args.vmid,
            target: args.target,
            online: args.online,
            with_local_disks: args.with_local_disks,
            target_storage: args.targetstorage,
            migration_network: args.migration_network,
            migration_type: kind.into(),
            bytes_per_second: args.bwlimit.map(|kib| kib.saturating_mul(1024)),
            ..MigrateRequest::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::qm::{Cli, Command};

    #[test]
    fn the_line_of_the_handbook_is_understood() {
        let line = "qm migrate 106 tre --online --migration_network 10.1.2.0/24";
        let cli = Cli::try_parse_from(line.split(' ')).expect("it is a command");
        let Command::Migrate(args) = cli.command else { panic!("another command") };
        let wanted = MigrateRequest::from(args);
        let expected = MigrateRequest {
            vmid: 106,
            target: "tre".into(),
            online: true,
            migration_network: "10.1.2.0/24".into(),
            ..MigrateRequest::default()
        };
        assert_eq!(wanted, expected);
    }
}
