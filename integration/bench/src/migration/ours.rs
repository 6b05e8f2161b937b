//! The same guest under guestd and migrationd, through the same calls as `qm`.

use std::{
    path::Path,
    time::{Instant, UNIX_EPOCH},
};

use anyhow::{Context as _, bail, ensure};
use playground::Node;
use quorate_proto::{
    guest::v1::{StopRequest, guest_service_client::GuestServiceClient},
    migration::v1::{
        MigrateRequest, MigrationType, migrate_response::Event,
        migration_service_client::MigrationServiceClient,
    },
};
use tokio::process::Command;

use super::{Measure, VMID, witness::Witness};

/// Makes the guest on a node; its disk lies on a storage that all nodes see.
pub(super) async fn create(
    node: &Node,
    vmid: u32,
    memory: u64,
    witness: Option<&Path>,
) -> anyhow::Result<()> {
    let vmid = vmid.to_string();
    let disk = format!("shared:{vmid}/vm-{vmid}-disk-0.raw");
    let mut command = Command::from(node.command("qm"));
    command.args(["create", &vmid, "--memory", &memory.to_string(), "--vga", "none", "--kvm", "0"]);
    let witness = witness.map(|socket| format!(" -qmp unix:{}", socket.display())).unwrap_or_default();
    let args = format!("-chardev file,id=t,path=serial.log -serial chardev:t{witness}");
    command.args(["--virtio0", &disk, "--args", &args]);
    let said = command.output().await.context("cannot run qm")?;
    ensure!(said.status.success(), "qm create: {}", String::from_utf8_lossy(&said.stderr));
    Ok(())
}

/// Starts the guest.
pub(super) async fn start(node: &Node, vmid: u32) -> anyhow::Result<()> {
    let said = playground::shell::run_program(node, "qm", &["start", &vmid.to_string()], "").await;
    ensure!(said.code == Some(0), "qm start: {}", said.err);
    Ok(())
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
    witness: &Witness,
    from: &Node,
    to: &Node,
    kind: MigrationType,
    limit: Option<u64>,
) -> anyhow::Result<Measure> {
    super::warm_memory(to).await?;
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
    let (begun, asked) = (Instant::now(), UNIX_EPOCH.elapsed()?);
    let mut told = MigrationServiceClient::new(from.gateway()).migrate(request).await?.into_inner();
    while let Some(answer) = told.message().await? {
        let Some(Event::Ended(ended)) = answer.event else { continue };
        ensure!(ended.moved, "{}: {}", ended.reason, ended.message);
        let (total, times) = (begun.elapsed(), witness.migration(asked).await?);
        return Ok(Measure {
            total,
            copying: times.arrived - times.begun,
            stopped: times.resumed - times.stopped,
            bytes: ended.memory_transferred,
            carrier: crate::idle::usage(carrier)?.cpu.saturating_sub(before),
        });
    }
    bail!("the stream of the migration ended early")
}
