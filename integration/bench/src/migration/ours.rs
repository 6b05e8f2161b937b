//! The same guest under guestd and migrationd, through the same calls as `qm`.

use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use playground::Node;
use quorate_proto::{
    guest::v1::{StartRequest, StopRequest, guest_service_client::GuestServiceClient},
    migration::v1::{
        MigrateRequest, MigrationType, migrate_response::Event,
        migration_service_client::MigrationServiceClient,
    },
};
use tokio::process::Command;

use super::{Measure, VMID};

/// Makes the guest on a node; `disk` lies on a storage that all nodes see.
pub(super) async fn create(node: &Node, memory: u64) -> anyhow::Result<()> {
    let vmid = VMID.to_string();
    let disk = format!("shared:{vmid}/vm-{vmid}-disk-0.raw");
    let mut command = Command::from(node.command("qm"));
    command.args(["create", &vmid, "--memory", &memory.to_string(), "--vga", "none", "--kvm", "0"]);
    command.args(["--virtio0", &disk, "--args", "-chardev file,id=t,path=serial.log -serial chardev:t"]);
    let said = command.output().await.context("cannot run qm")?;
    ensure!(said.status.success(), "qm create: {}", String::from_utf8_lossy(&said.stderr));
    Ok(())
}

/// Starts the guest; how long the call took.
pub(super) async fn start(node: &Node) -> anyhow::Result<Duration> {
    let mut guests = GuestServiceClient::new(node.gateway());
    let begun = Instant::now();
    guests.start(StartRequest { vmid: VMID, ..StartRequest::default() }).await?;
    Ok(begun.elapsed())
}

/// Ends the guest.
pub(super) async fn stop(node: &Node) -> anyhow::Result<()> {
    GuestServiceClient::new(node.gateway())
        .stop(StopRequest { vmid: VMID, ..StopRequest::default() })
        .await?;
    Ok(())
}

/// Moves the guest while it runs.
pub(super) async fn migrate(
    from: &Node,
    to: &Node,
    kind: MigrationType,
    limit: Option<u64>,
) -> anyhow::Result<Measure> {
    let carrier = from.pid("migrationd").context("there is no migrationd")?;
    let before = crate::idle::usage(carrier)?.cpu;
    let request = MigrateRequest {
        vmid: VMID,
        target: to.name().to_owned(),
        online: true,
        migration_type: kind.into(),
        bytes_per_second: limit,
        ..MigrateRequest::default()
    };
    let begun = Instant::now();
    let mut told = MigrationServiceClient::new(from.gateway()).migrate(request).await?.into_inner();
    let (mut copying, mut committed, mut steady) = (None, 0, 0);
    while let Some(answer) = told.message().await? {
        match answer.event {
            Some(Event::Progress(progress)) if progress.state == "precopy" => {
                copying.get_or_insert(progress.elapsed_ms);
                steady = progress.bytes_per_second;
            }
            Some(Event::Progress(progress)) if progress.state == "committed" => {
                committed = progress.elapsed_ms
            }
            Some(Event::Ended(ended)) => {
                ensure!(ended.moved, "{}: {}", ended.reason, ended.message);
                return Ok(Measure {
                    total: begun.elapsed(),
                    copying: Duration::from_millis(committed.saturating_sub(copying.unwrap_or_default())),
                    stopped: Duration::from_millis(ended.downtime_ms),
                    bytes: ended.memory_transferred,
                    told: steady,
                    carrier: crate::idle::usage(carrier)?.cpu.saturating_sub(before),
                });
            }
            _ => {}
        }
    }
    bail!("the stream of the migration ended early")
}
