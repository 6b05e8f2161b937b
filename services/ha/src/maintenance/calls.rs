//! Makes the mover's calls. migrationd and gatewayd forward them to the guest's node.

use std::time::Duration;

use ha_core::mover::{Action, Call};
use quorate_daemon::{
    Root,
    client::{DaemonChannel, daemon_channel, deadline},
};
use quorate_formats::{
    guest::{VmConfig, startup::Startup},
    paths::guest_config,
};
use quorate_proto::{
    guest::v1::{ShutdownRequest, StartRequest, guest_service_client::GuestServiceClient},
    migration::v1::{
        MigrateRequest, migrate_response::Event, migration_service_client::MigrationServiceClient,
    },
};
use quorate_task::{ROOT, as_user, on_behalf};
use quorate_types::GuestKind;
use tonic::{Request, Status};

use crate::store::Store;

/// A guest that has not shut down after this long is stopped, unless its `startup` option has `down`.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(180);
/// Deadline of a start, and the margin that a shutdown gets on top of the guest's timeout.
const POWER_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone)]
pub(super) struct Caller {
    store: Store,
    guests: GuestServiceClient<DaemonChannel>,
    migrations: MigrationServiceClient<DaemonChannel>,
}

impl Caller {
    pub(super) fn new(root: &Root) -> Self {
        Self {
            store: Store::new(root),
            guests: GuestServiceClient::new(daemon_channel(root, "gatewayd")),
            migrations: MigrationServiceClient::new(daemon_channel(root, "migrationd")),
        }
    }

    /// Makes a call in the name of the user who asked for it.
    pub(super) async fn call(mut self, call: Call) -> Result<(), String> {
        let Call { vmid, action, is_ha: hand_to_ha, user } = call;
        let work = async {
            match action {
                Action::Migrate(target) => return self.migrate(vmid, target, hand_to_ha).await,
                Action::Shutdown => {
                    let timeout = self.shutdown_timeout(vmid).await.unwrap_or(SHUTDOWN_TIMEOUT);
                    // 0 would select guestd's default.
                    let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX).max(1);
                    let request = ShutdownRequest {
                        vmid,
                        timeout_ms,
                        force_stop: true,
                        hand_to_ha,
                        ..Default::default()
                    };
                    let request = deadline(request, timeout.saturating_add(POWER_TIMEOUT));
                    self.guests.shutdown(on_behalf(request)).await.map(drop)
                }
                Action::Start => {
                    let request = StartRequest { vmid, hand_to_ha, ..Default::default() };
                    self.guests.start(on_behalf(deadline(request, POWER_TIMEOUT))).await.map(drop)
                }
            }
            .map_err(text)
        };
        as_user(if user.is_empty() { ROOT.to_owned() } else { user }, work).await
    }

    async fn shutdown_timeout(&self, vmid: u32) -> Option<Duration> {
        let guest = self.store.client.guests().await.ok()?.into_iter().find(|guest| guest.vmid == vmid)?;
        let kind = if guest.r#type == "lxc" { GuestKind::Container } else { GuestKind::Vm };
        let text = self.store.text(&guest_config(&guest.node, kind, vmid.try_into().ok()?)).await.ok()?;
        Startup::parse(VmConfig::parse(text.as_bytes()).ok()?.get("startup")?).ok()?.down
    }

    /// Problems after the guest has moved count as an error, so that they are reported.
    async fn migrate(&mut self, vmid: u32, target: String, hand_to_ha: bool) -> Result<(), String> {
        let request = migrate_request(vmid, target, hand_to_ha);
        let mut events =
            self.migrations.migrate(on_behalf(Request::new(request))).await.map_err(text)?.into_inner();
        while let Some(response) = events.message().await.map_err(text)? {
            match response.event {
                Some(Event::Ended(ended)) if !ended.moved => return Err(ended.message),
                Some(Event::Ended(ended)) if ended.problems.is_empty() => return Ok(()),
                Some(Event::Ended(ended)) => return Err(ended.problems.join("; ")),
                _ => {}
            }
        }
        Err("migrationd closed the stream without a result".to_owned())
    }
}

/// VMs migrate live with their local disks, and containers are restarted.
pub(super) fn migrate_request(vmid: u32, target: String, hand_to_ha: bool) -> MigrateRequest {
    let (online, with_local_disks, restart) = (true, true, true);
    MigrateRequest { vmid, target, online, with_local_disks, restart, hand_to_ha, ..Default::default() }
}

fn text(status: Status) -> String {
    status.message().to_owned()
}
