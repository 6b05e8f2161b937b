//! Makes the mover's calls. migrationd and gatewayd forward them to the guest's node.

use std::time::Duration;

use futures_util::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use ha_core::mover::{Action, Call};
use quorate_daemon::{
    Root,
    client::{DaemonChannel, daemon_channel, deadline},
};
use quorate_formats::{
    guest::{VmConfig, start_timeout, startup::Startup},
    paths::guest_config,
};
use quorate_proto::{
    guest::v1::{ShutdownRequest, StartRequest, guest_service_client::GuestServiceClient},
    migration::v1::{
        Ended, MigrateRequest, MigrateResponse, Progress, WatchRequest, migrate_response::Event,
        migration_service_client::MigrationServiceClient,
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

/// The events of one migration.
pub(crate) type Events = BoxStream<'static, Result<MigrateResponse, Status>>;

#[derive(Clone)]
pub(super) struct Caller {
    store: Store,
    guests: GuestServiceClient<DaemonChannel>,
    pub(super) migrations: MigrationServiceClient<DaemonChannel>,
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
                    let extra =
                        self.config(vmid).await.as_ref().map(start_timeout::extra).unwrap_or_default();
                    self.guests.start(on_behalf(deadline(request, POWER_TIMEOUT + extra))).await.map(drop)
                }
            }
            .map_err(text)
        };
        as_user(if user.is_empty() { ROOT.to_owned() } else { user }, work).await
    }

    async fn shutdown_timeout(&self, vmid: u32) -> Option<Duration> {
        Startup::parse(self.config(vmid).await?.get("startup")?).ok()?.down
    }

    async fn config(&self, vmid: u32) -> Option<VmConfig> {
        let guest = self.store.client.guest(vmid).await.ok()??;
        let kind = if guest.r#type == "lxc" { GuestKind::Container } else { GuestKind::Vm };
        let text = self.store.text(&guest_config(&guest.node, kind, vmid.try_into().ok()?)).await.ok()?;
        VmConfig::parse(text.as_bytes()).ok()
    }

    /// Problems after the guest has moved count as an error, so that they are reported.
    async fn migrate(&self, vmid: u32, target: String, hand_to_ha: bool) -> Result<(), String> {
        let events = self.start(migrate_request(vmid, target, hand_to_ha)).await.map_err(text)?;
        match follow(events, drop).await.map_err(text)? {
            ended if !ended.moved => Err(ended.message),
            ended if ended.problems.is_empty() => Ok(()),
            ended => Err(ended.problems.join("; ")),
        }
    }

    /// Starts a migration.
    pub(super) async fn start(&self, request: MigrateRequest) -> Result<Events, Status> {
        Ok(self.migrations.clone().migrate(on_behalf(Request::new(request))).await?.into_inner().boxed())
    }

    /// Attaches to a guest's running migration.
    pub(super) async fn watch(&self, vmid: u32) -> Result<Events, Status> {
        let responses = self.migrations.clone().watch(WatchRequest { vmid, ..Default::default() }).await?;
        Ok(responses.into_inner().map_ok(|response| response.told.unwrap_or_default()).boxed())
    }
}

/// Reports the progress of a migration until it ends.
pub(crate) async fn follow(mut events: Events, mut report: impl FnMut(Progress)) -> Result<Ended, Status> {
    while let Some(response) = events.try_next().await? {
        match response.event {
            Some(Event::Progress(progress)) => report(progress),
            Some(Event::Ended(ended)) => return Ok(ended),
            Some(Event::Message(_)) | None => {}
        }
    }
    Err(Status::unavailable("migrationd closed the stream without a result"))
}

/// VMs migrate live with their local disks, and containers are restarted.
pub(crate) fn migrate_request(vmid: u32, target: String, hand_to_ha: bool) -> MigrateRequest {
    let (online, with_local_disks, restart) = (true, true, true);
    MigrateRequest { vmid, target, online, with_local_disks, restart, hand_to_ha, ..Default::default() }
}

fn text(status: Status) -> String {
    status.message().to_owned()
}
