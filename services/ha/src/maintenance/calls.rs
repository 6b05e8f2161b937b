//! Makes the mover's calls. migrationd and gatewayd forward them to the guest's node.

use std::time::Duration;

use ha_core::mover::{Action, Call};
use quorate_daemon::{
    Root,
    client::{DaemonChannel, daemon_channel, deadline},
};
use quorate_proto::{
    guest::v1::{ShutdownRequest, StartRequest, guest_service_client::GuestServiceClient},
    migration::v1::{
        MigrateRequest, migrate_response::Event, migration_service_client::MigrationServiceClient,
    },
};
use quorate_task::{ROOT, as_user, on_behalf};
use tonic::{Request, Status};

/// A guest that has not shut down after this long is stopped.
const SHUTDOWN_TIMEOUT_MS: u64 = 180_000;
/// Deadline of a shutdown or start.
const POWER_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Clone)]
pub(super) struct Caller {
    guests: GuestServiceClient<DaemonChannel>,
    migrations: MigrationServiceClient<DaemonChannel>,
}

impl Caller {
    pub(super) fn new(root: &Root) -> Self {
        Self {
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
                    let (timeout_ms, force_stop) = (SHUTDOWN_TIMEOUT_MS, true);
                    let request =
                        ShutdownRequest { vmid, timeout_ms, force_stop, hand_to_ha, ..Default::default() };
                    self.guests.shutdown(on_behalf(deadline(request, POWER_TIMEOUT))).await.map(drop)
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

    /// Problems after the guest has moved count as an error, so that they are reported.
    async fn migrate(&mut self, vmid: u32, target: String, hand_to_ha: bool) -> Result<(), String> {
        let (online, with_local_disks, restart) = (true, true, true);
        let request = MigrateRequest {
            vmid,
            target,
            online,
            with_local_disks,
            restart,
            hand_to_ha,
            ..Default::default()
        };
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

fn text(status: Status) -> String {
    status.message().to_owned()
}
