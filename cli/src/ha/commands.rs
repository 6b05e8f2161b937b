//! `ha-manager migrate`, `relocate`, `crm-command`; and the outcome of `queue_for_ha` in `qm` and `pct`.

use clap::Subcommand;
use quorate_proto::ha::v1::{
    CommandRequest, EnableMaintenanceRequest, SetResourceRequest, Setting,
    command_request::{Command, Maintenance, Move},
    maintenance_service_client::MaintenanceServiceClient,
};
use quorate_types::Reason;
use tonic::{Response, Status};

use super::arming;
use crate::{
    client::Client,
    error::Error,
    output::{note, warn},
};

/// Request moving an HA guest to a node: `migrate` moves a VM live; `relocate`, and any move of a container, restarts it.
/// Local disks are copied.
#[derive(Debug, clap::Args)]
pub(crate) struct MoveArgs {
    /// Resource ID, such as vm:100, ct:101 or 100
    sid: String,
    /// Target node
    node: String,
}

/// Send a command to the HA manager.
#[derive(Debug, Subcommand)]
pub(crate) enum Crm {
    Migrate(MoveArgs),
    Relocate(MoveArgs),
    NodeMaintenance(MaintenanceArgs),
    DisarmHa(arming::DisarmArgs),
    /// Resume fencing and recovery after `disarm-ha`.
    ArmHa,
}

/// Enable or disable maintenance mode, which moves the guests off a node and brings them back afterwards.
#[derive(Debug, clap::Args)]
pub(crate) struct MaintenanceArgs {
    /// Whether to enable or disable maintenance mode
    #[arg(value_parser = ["enable", "disable"])]
    what: String,
    /// Node name
    node: String,
    /// With 'enable', change nothing if a running guest fits on no other node
    #[arg(long)]
    strict: bool,
}

async fn ask(command: Command, client: &Client) -> Result<(), Error> {
    let request = client.request(CommandRequest { command: Some(command) });
    let response = client.ha().command(request).await?.into_inner();
    note_comigrated(&response.comigrated);
    for unplaced in response.unplaced {
        let (vmid, reason) = (unplaced.guest.unwrap_or_default().vmid, unplaced.reason);
        warn(format!("guest {vmid} stays, because it fits on no other node: {reason}"));
    }
    Ok(())
}

pub(super) async fn migrate(args: MoveArgs, client: &Client) -> Result<(), Error> {
    ask(Command::Migrate(Move { sid: args.sid, node: args.node }), client).await
}

pub(super) async fn relocate(args: MoveArgs, client: &Client) -> Result<(), Error> {
    ask(Command::Relocate(Move { sid: args.sid, node: args.node }), client).await
}

pub(super) async fn crm(command: Crm, client: &Client) -> Result<(), Error> {
    match command {
        Crm::DisarmHa(args) => arming::disarm(args, client).await,
        Crm::ArmHa => arming::arm(client).await,
        Crm::Migrate(args) => migrate(args, client).await,
        Crm::Relocate(args) => relocate(args, client).await,
        Crm::NodeMaintenance(MaintenanceArgs { what, node, strict: true }) => {
            if what != "enable" {
                return Err(Error::invalid("strict: it applies only to 'enable'"));
            }
            let request = client.storage_request(EnableMaintenanceRequest { node, ..Default::default() });
            let response = MaintenanceServiceClient::new(client.channel()).enable_maintenance(request).await;
            warn_of_unchecked(response?.into_inner().unchecked);
            Ok(())
        }
        Crm::NodeMaintenance(MaintenanceArgs { what, node, .. }) => {
            ask(Command::Maintenance(Maintenance { node, enable: what == "enable" }), client).await
        }
    }
}

/// Warns if a drain was accepted although some of its migrations were not checked.
pub(crate) fn warn_of_unchecked(count: u32) {
    if count > 0 {
        warn(format!("the migrations of {count} guest(s) could not be checked, and may fail"));
    }
}

/// Whether a call was refused since high availability decides about the guest.
pub(crate) fn is_managed(status: &Status) -> bool {
    quorate_daemon::status::has_reason(status, Reason::HaManaged)
}

/// The response to a start, shutdown or stop with `queue_for_ha`; `None` if it has become a request for the HA state `state`.
pub(crate) async fn unless_queued<T>(
    response: Result<Response<T>, Status>,
    is_queued: fn(&T) -> bool,
    vmid: u32,
    state: &str,
    client: &Client,
) -> Result<Option<T>, Error> {
    match response.map(Response::into_inner) {
        Ok(response) if is_queued(&response) => {}
        // The had of the guest's node is down.
        Err(status) if is_managed(&status) => {
            let settings = vec![Setting { key: "state".to_owned(), value: state.to_owned() }];
            let request = SetResourceRequest { sid: vmid.to_string(), settings, ..Default::default() };
            client.ha().set_resource(client.with_new_deadline().request(request)).await?;
        }
        response => return Ok(Some(response?)),
    }
    note_request(vmid, &format!("state '{state}'"));
    Ok(None)
}

/// Requests a migration that the guest's node has not queued.
pub(crate) async fn migrate_for_qm(vmid: u32, target: &str, client: &Client) -> Result<(), Error> {
    migrate(MoveArgs { sid: vmid.to_string(), node: target.to_owned() }, client).await
}

/// Reports that a command has become a request to HA.
pub(crate) fn note_request(vmid: u32, what: &str) {
    let text =
        format!("guest {vmid} is managed by HA; requested {what}, see 'ha-manager status' for progress");
    note(&text);
}

/// Reports the resources that move with a guest.
pub(crate) fn note_comigrated(resources: &[String]) {
    if !resources.is_empty() {
        note(format!("a positive affinity rule also moves {}", resources.join(", ")));
    }
}
