//! `ha-manager migrate`, `relocate`, `crm-command`; and what `qm` does with a guest under high availability: it changes what is wanted.

use clap::Subcommand;
use quorate_proto::ha::v1::{
    CommandRequest, EnableMaintenanceRequest, SetResourceRequest, Setting,
    command_request::{Command, Maintenance, Move},
    maintenance_service_client::MaintenanceServiceClient,
};
use quorate_types::Reason;
use tonic::Status;

use crate::{client::Client, error::Error, exit::Exit, output};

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
#[derive(Debug, clap::Args)]
pub(crate) struct CrmArgs {
    #[command(subcommand)]
    command: Crm,
}

#[derive(Debug, Subcommand)]
enum Crm {
    Migrate(MoveArgs),
    Relocate(MoveArgs),
    NodeMaintenance(MaintenanceArgs),
}

/// Enable or disable maintenance mode, which moves the guests off a node and brings them back afterwards.
#[derive(Debug, clap::Args)]
struct MaintenanceArgs {
    /// Whether to enable or disable maintenance mode
    #[arg(value_parser = ["enable", "disable"])]
    what: String,
    /// Node name
    node: String,
    /// With 'enable', change nothing if a running guest fits on no other node
    #[arg(long)]
    strict: bool,
}

async fn ask(command: Command, client: &Client) -> Result<Exit, Error> {
    let request = client.request(CommandRequest { command: Some(command) });
    let response = client.ha().command(request).await.map_err(client.failure())?.into_inner();
    if !response.comigrated.is_empty() {
        let along = response.comigrated.join(", ");
        output::remark("note", &format!("a positive affinity rule also moves {along}"));
    }
    for unplaced in response.unplaced {
        let (vmid, reason) = (unplaced.guest.unwrap_or_default().vmid, unplaced.reason);
        output::remark("warning", &format!("guest {vmid} stays, because it fits on no other node: {reason}"));
    }
    Ok(Exit::Success)
}

pub(super) async fn migrate(args: MoveArgs, client: &Client) -> Result<Exit, Error> {
    ask(Command::Migrate(Move { sid: args.sid, node: args.node }), client).await
}

pub(super) async fn relocate(args: MoveArgs, client: &Client) -> Result<Exit, Error> {
    ask(Command::Relocate(Move { sid: args.sid, node: args.node }), client).await
}

pub(super) async fn crm(args: CrmArgs, client: &Client) -> Result<Exit, Error> {
    match args.command {
        Crm::Migrate(args) => migrate(args, client).await,
        Crm::Relocate(args) => relocate(args, client).await,
        Crm::NodeMaintenance(MaintenanceArgs { what, node, strict: true }) => {
            if what != "enable" {
                return Err(Error::Parameters(vec!["strict: it applies only to 'enable'".to_owned()]));
            }
            let request = client.storage_request(EnableMaintenanceRequest { node, ..Default::default() });
            let response = MaintenanceServiceClient::new(client.channel()).enable_maintenance(request).await;
            warn_of_unchecked(response.map_err(client.failure())?.into_inner().unchecked);
            Ok(Exit::Success)
        }
        Crm::NodeMaintenance(MaintenanceArgs { what, node, .. }) => {
            ask(Command::Maintenance(Maintenance { node, enable: what == "enable" }), client).await
        }
    }
}

/// Warns if a drain was accepted although some of its migrations were not checked.
pub(crate) fn warn_of_unchecked(count: u32) {
    if count > 0 {
        output::remark(
            "warning",
            &format!("the migrations of {count} guest(s) could not be checked, and may fail"),
        );
    }
}

/// Whether a call was refused since high availability decides about the guest.
pub(crate) fn is_managed(status: &Status) -> bool {
    quorate_daemon::status::has_reason(status, Reason::HaManaged)
}

/// `qm start`, `shutdown` and `stop` of such a guest: changes what is wanted, and says so.
pub(crate) async fn want_for_qm(vmid: u32, state: &str, client: &Client) -> Result<Exit, Error> {
    let settings = vec![Setting { key: "state".to_owned(), value: state.to_owned() }];
    let request = SetResourceRequest { sid: vmid.to_string(), settings, add: false, ..Default::default() };
    client.ha().set_resource(client.request(request)).await.map_err(client.failure())?;
    let text = format!(
        "guest {vmid} is managed by HA; requested state '{state}', see 'ha-manager status' for progress"
    );
    output::remark("note", &text);
    Ok(Exit::Success)
}

/// `qm migrate` of such a guest: asks for the move, and says so.
pub(crate) async fn migrate_for_qm(vmid: u32, target: &str, client: &Client) -> Result<Exit, Error> {
    let exit = migrate(MoveArgs { sid: vmid.to_string(), node: target.to_owned() }, client).await?;
    let text = format!(
        "guest {vmid} is managed by HA; requested migration to '{target}', see 'ha-manager status' for progress"
    );
    output::remark("note", &text);
    Ok(exit)
}
