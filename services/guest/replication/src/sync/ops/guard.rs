//! The guard through which every operation changes a replicated guest.
//!
//! The registry calls [`admit`] for each configuration that it writes, so no operation can add, remove or replace a disk without
//! the record. The other functions reject an operation before it has done any work.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::BoxFuture;
use guest_core::live;
use guestd_qemu::replication::check_policy;
use guestd_registry::{CREATE_LOCK, Error as GuestError, LoadedConfig, Permit, Registry, WriteGuard};
use quorate_client::Transaction;
use quorate_daemon::clock::now;
use quorate_formats::{
    guest::{
        VmConfig, VolumeId,
        drive::Slot,
        references::{self, Section},
    },
    migration,
    replication::sync::Record,
};
use quorate_proto::guest::v1::monitor_request::Command;
use quorate_types::{GuestKind, Reason, Vmid};
use serde_json::Value;

use super::{check_primary, is_replicated, own_record};
use crate::{
    Error, Replication, Result,
    error::rejected,
    scheduled,
    store::{self, Read},
    sync::{
        self,
        control::{self, WritePermit},
        driver::Driver,
        eligibility, has_qemu,
    },
};

/// The prefixes of the monitor's commands that change the block graph, with `-` for `_`.
const GRAPH_COMMANDS: [&str; 15] = [
    "block-commit",
    "block-dirty-bitmap",
    "block-export",
    "block-resize",
    "block-stream",
    "blockdev-",
    "commit",
    "drive-",
    "loadvm",
    "nbd-server",
    "qom-set",
    "snapshot-blkdev",
    "snapshot-load",
    "transaction",
    "x-blockdev-",
];

fn unsupported(vmid: Vmid, what: &str, remedy: &str) -> Error {
    let cause = format!("{what} while it is replicated synchronously; {remedy}");
    rejected(vmid, Reason::ReplicationUnsupported, cause)
}

/// Rejects an operation that no replicated VM supports. `what` completes "guest 100: ... while it is replicated".
pub async fn reject(registry: &Registry, vmid: Vmid, what: &str) -> Result<()> {
    match store::sync_record(registry, vmid, Read::Local).await? {
        Some(_) => Err(unsupported(vmid, what, "delete the job with 'pvesr delete' first")),
        None => Ok(()),
    }
}

/// Checks the move of a disk, which turns the configuration `old` into one like `new`, and interrupts the replication of a running
/// VM for it. The caller holds the guest lock, and locks the configuration before it releases that.
pub async fn before_move(
    replication: &Replication,
    vmid: Vmid,
    old: &VmConfig,
    new: &VmConfig,
) -> Result<()> {
    let registry = &replication.registry;
    let Some(stored) = own_record(registry, vmid).await? else { return Ok(()) };
    check_replicable(registry, vmid, &stored.value, old, new).await?;
    let changed = changed_disks(registry, vmid, old, new).await?;
    if !changed.is_empty() && has_qemu(registry, vmid) {
        interrupt(replication, vmid, &changed, (old, new)).await?;
    }
    Ok(())
}

/// Interrupts the replication of a running VM whose replicated disks change, unless it could not begin again without a reboot.
async fn interrupt(
    replication: &Replication,
    vmid: Vmid,
    changed: &BTreeSet<String>,
    (old, new): (&VmConfig, &VmConfig),
) -> Result<()> {
    let registry = &replication.registry;
    let (pending, vm) = (pending_disks(registry, vmid, new).await?, registry.vm(vmid));
    for key in changed {
        let is_live =
            Slot::of(key).is_some() && (!pending.contains(key) || live::change_of(new, key).is_some());
        // A disk that stays in the VM keeps the policy for errors with which it was attached.
        let stays = [old, &applied(new)].iter().all(|config| config.get(key).is_some());
        let is_possible = match &vm {
            Some(vm) if is_live && stays => check_policy(vm, key).await.is_ok(),
            vm => vm.is_some() && is_live,
        };
        if !is_possible {
            let what =
                format!("disk {key} of the running VM cannot be added, removed or replaced in this way");
            return Err(unsupported(vmid, &what, "stop the VM first, or delete the job with 'pvesr delete'"));
        }
    }
    sync::live::interrupt(&Driver::of(replication, vmid)).await
}

/// Rejects a write to either copy of a replicated volume by anything but its VM.
pub async fn check_overwrite(registry: &Registry, volume: &VolumeId) -> Result<()> {
    let Some(owner) = volume.owner() else { return Ok(()) };
    let stored = store::sync_record(registry, owner, Read::Local).await?;
    let Some(record) = stored.map(|stored| stored.value).filter(|record| is_replicated(record, volume))
    else {
        return Ok(());
    };
    // Before the first resync, a migration to the replica's node can allocate the same name.
    let is_migrating = registry.store.get(&migration::Record::path(owner.get())).await?.is_some();
    if record.primary == registry.node || record.replica == registry.node && !is_migrating {
        let what = format!("only this VM may write to {volume}");
        return Err(unsupported(
            owner,
            &what,
            "use a copy of the volume, or delete the job with 'pvesr delete'",
        ));
    }
    Ok(())
}

/// Rejects the start of a VM that would write to another VM's replicated volume.
pub async fn check_borrowed(registry: &Registry, vmid: Vmid, config: &VmConfig) -> Result<()> {
    for volume in &borrowed(vmid, config) {
        check_overwrite(registry, volume).await?;
    }
    Ok(())
}

/// The volumes of other guests that a guest can write to.
fn borrowed(vmid: Vmid, config: &VmConfig) -> BTreeSet<VolumeId> {
    let all = references::active(config);
    let writable =
        all.iter().filter(|one| !one.is_read_only && !one.is_unused() && one.owner() != Some(vmid));
    writable.filter_map(|one| one.volume().cloned()).collect()
}

/// Rejects a command of the monitor that could change one copy alone.
pub async fn check_monitor(registry: &Registry, vmid: Vmid, command: &Command) -> Result<()> {
    match command_name(command).filter(|name| changes_graph(name)) {
        Some(name) => reject(registry, vmid, &format!("the monitor's command '{name}' cannot be used")).await,
        None => Ok(()),
    }
}

/// Whether a command of the monitor can change the block graph, or revert a disk.
pub fn is_graph_command(command: &Command) -> bool {
    command_name(command).is_some_and(|name| changes_graph(&name))
}

/// `None` for a command that the monitor rejects as invalid.
fn command_name(command: &Command) -> Option<String> {
    let first_word = |line: &str| line.split_whitespace().next().map(str::to_owned);
    match command {
        Command::Human(line) => first_word(line),
        Command::Qmp(text) => {
            let command: Value = serde_json::from_str(text).ok()?;
            first_word(command["arguments"]["command-line"].as_str().or(command["execute"].as_str())?)
        }
    }
}

/// Rejects a rollback that the replica rules out. [`before_write`] and [`admit`] would do so only after the VM is stopped.
pub async fn check_rollback(registry: &Registry, vmid: Vmid, now: &VmConfig, next: &VmConfig) -> Result<()> {
    let Some(stored) = own_record(registry, vmid).await? else { return Ok(()) };
    sync::check_no_override(registry, vmid, &stored.value).await?;
    check_replicable(registry, vmid, &stored.value, now, next).await
}

/// Whether a synchronous job copies this volume of the guest.
pub async fn is_copied(registry: &Registry, vmid: Vmid, volume: &VolumeId) -> Result<bool> {
    Ok(own_record(registry, vmid).await?.is_some_and(|stored| is_replicated(&stored.value, volume)))
}

/// Rejects a change after which the VM could not be replicated. If it already cannot be, the change passes, so that the VM can be
/// repaired in several steps.
async fn check_replicable(
    registry: &Registry,
    vmid: Vmid,
    record: &Record,
    old: &VmConfig,
    new: &VmConfig,
) -> Result<()> {
    let (old, new) = (applied(old), applied(new));
    eligibility::check_new_sata(registry, vmid, &old, &new).await?;
    let check = |config| eligibility::check(registry, (vmid, GuestKind::Vm, config), &record.replica);
    let Err(error) = check(&new).await else { return Ok(()) };
    if error.is_retryable() || check(&old).await.is_ok() {
        return Err(error);
    }
    Ok(())
}

/// Whether a command of the monitor changes the block graph. Two are exempt, because a migration's rollback uses them and neither
/// can change a block node that is in use.
fn changes_graph(name: &str) -> bool {
    let name = name.replace('_', "-");
    !matches!(name.as_str(), "blockdev-del" | "blockdev-set-active")
        && GRAPH_COMMANDS.iter().any(|prefix| name.starts_with(prefix))
}

/// Withdraws the replicas of both modes before `volumes` of a stopped guest are overwritten. The caller holds the guest lock,
/// and the permit until it has written.
pub async fn before_write(
    replication: &Replication,
    vmid: Vmid,
    volumes: &[VolumeId],
) -> Result<Option<WritePermit>> {
    scheduled::owner::before_write(replication, vmid, volumes).await?;
    match own_record(&replication.registry, vmid).await? {
        Some(_) => Ok(Some(control::allow_write(replication, vmid).await?)),
        None => Ok(None),
    }
}

impl WriteGuard for Replication {
    fn admit<'a>(
        &'a self,
        change: (&'a LoadedConfig, &'a VmConfig),
        transaction: &'a mut Transaction,
    ) -> BoxFuture<'a, Result<Permit, GuestError>> {
        Box::pin(async move {
            match admit(self, change, transaction).await {
                Ok(permit) => Ok(permit.map(|permit| Box::new(permit) as _)),
                Err(Error::Registry(error)) => Err(error),
                Err(error) => {
                    let (code, reason, _) = error.classify();
                    Err(GuestError::Vetoed { code, reason, message: error.to_string() })
                }
            }
        })
    }
}

/// Checks the replacement of `loaded` by `config`. If the replicated volumes change, the replica becomes stale, and
/// `transaction` gets the record with the new ones. The caller holds the guest lock, and the permit until it has committed.
async fn admit(
    replication: &Replication,
    (loaded, config): (&LoadedConfig, &VmConfig),
    transaction: &mut Transaction,
) -> Result<Option<WritePermit>> {
    let (registry, vmid) = (&replication.registry, loaded.vmid);
    let old = VmConfig::parse(&loaded.text).map_err(GuestError::syntax(vmid))?;
    for volume in &(&borrowed(vmid, config) - &borrowed(vmid, &old)) {
        check_overwrite(registry, volume).await?;
    }
    // The records under a new guest's VMID are leftovers, which its commit removes.
    if loaded.version == 0 || old.lock() == Some(CREATE_LOCK) && references::all(&old).is_empty() {
        return Ok(None);
    }
    let is_locking = config.lock().is_some() && config.lock() != old.lock();
    let becomes_template = config.flag("template") && !old.flag("template");
    // A damaged record does not block a change that leaves the disks alone.
    if loaded.kind == GuestKind::Vm
        && (is_locking || becomes_template || disk_lines(&old) != disk_lines(config))
        && let Some(stored) = store::sync_record(registry, vmid, Read::Local).await?
    {
        check_primary(registry, vmid, &stored.value)?;
        if is_locking {
            sync::catch_up::interrupt(&Driver::of(replication, vmid)).await?;
        }
        if becomes_template {
            reject(registry, vmid, "it cannot become a template").await?;
        }
        return admit_disks(replication, vmid, (&old, config), &stored.value, transaction).await;
    }
    let gone = Vec::from_iter(&own_volumes(vmid, &old) - &own_volumes(vmid, config));
    if !gone.is_empty() {
        scheduled::owner::before_write(replication, vmid, &gone).await?;
    }
    Ok(None)
}

async fn admit_disks(
    replication: &Replication,
    vmid: Vmid,
    (old, new): (&VmConfig, &VmConfig),
    record: &Record,
    transaction: &mut Transaction,
) -> Result<Option<WritePermit>> {
    let registry = &replication.registry;
    if disk_lines(old) == disk_lines(new) {
        return Ok(None);
    }
    check_replicable(registry, vmid, record, old, new).await?;
    let changed = changed_disks(registry, vmid, old, new).await?;
    if changed.is_empty() {
        return Ok(None);
    }
    let permit = if has_qemu(registry, vmid) {
        interrupt(replication, vmid, &changed, (old, new)).await?;
        None
    } else {
        // This verifies the local copy first: the replica must not be given up for volumes that were replaced.
        Some(control::allow_write(replication, vmid).await?)
    };
    if let Some(stored) = store::sync_record(registry, vmid, Read::Latest).await? {
        let required = store::selection(registry, vmid, new).await?.required();
        store::put_sync(transaction, vmid, &stored.value.with_volumes(required, now()), stored.version);
    }
    Ok(permit)
}

/// The configuration of the next start.
pub(crate) fn applied(config: &VmConfig) -> VmConfig {
    let mut next = config.clone();
    next.apply_pending();
    next.remove("lock");
    next
}

/// The key and the ID of each replicated volume, now and from the next start on.
async fn replicated(
    registry: &Registry,
    vmid: Vmid,
    config: &VmConfig,
) -> Result<[BTreeSet<(String, String)>; 2]> {
    let select = async |config: VmConfig| {
        let volumes = store::selection(registry, vmid, &config).await?.volumes;
        let required = volumes.into_iter().filter(|selected| selected.is_required);
        Ok::<_, Error>(required.map(|selected| (selected.key.clone(), selected.id())).collect())
    };
    Ok([select(config.without_sections()).await?, select(applied(config)).await?])
}

/// The keys whose replicated volume differs between two configurations, now or from the next start on.
async fn changed_disks(
    registry: &Registry,
    vmid: Vmid,
    old: &VmConfig,
    new: &VmConfig,
) -> Result<BTreeSet<String>> {
    let (old, new) = (replicated(registry, vmid, old).await?, replicated(registry, vmid, new).await?);
    Ok(old.iter().zip(&new).flat_map(|(old, new)| old ^ new).map(|(key, _)| key).collect())
}

/// The keys whose replicated volume a pending change adds, removes or replaces.
pub(in crate::sync) async fn pending_disks(
    registry: &Registry,
    vmid: Vmid,
    config: &VmConfig,
) -> Result<BTreeSet<String>> {
    let [now, next] = replicated(registry, vmid, config).await?;
    Ok((&now ^ &next).into_iter().map(|(key, _)| key).collect())
}

/// The lines of all attached disks, now and from the next start on.
fn disk_lines(config: &VmConfig) -> [BTreeMap<String, String>; 2] {
    [config.without_sections(), applied(config)].map(|config| {
        let disks = references::active(&config).into_iter();
        let disks = disks.filter(|one| one.section == Section::Current && one.is_attached() && !one.is_cdrom);
        disks.filter_map(|one| Some((one.key.clone(), config.get(&one.key)?.to_owned()))).collect()
    })
}

fn own_volumes(vmid: Vmid, config: &VmConfig) -> BTreeSet<VolumeId> {
    let all = references::all(config);
    let own = all.iter().filter(|one| one.owner() == Some(vmid) && !one.is_cloudinit());
    own.filter_map(|one| one.volume().map(VolumeId::without_base)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pending_removal_changes_the_disks_and_a_cd_does_not() {
        let lines = |more: &str| {
            let text = format!("scsi0: local:100/vm-100-disk-0.raw\n{more}");
            disk_lines(&VmConfig::parse(text.as_bytes()).unwrap())
        };
        assert_eq!(lines("ide2: local:iso/a.iso,media=cdrom\nunused0: local:100/b.raw\n"), lines(""));
        assert_ne!(lines("[PENDING]\ndelete: scsi0\n"), lines(""));
        assert_ne!(lines("[PENDING]\nscsi0: local:100/vm-100-disk-0.raw,cache=unsafe\n"), lines(""));
    }

    #[test]
    fn the_monitor_keeps_its_queries_and_the_commands_of_a_rollback() {
        for name in ["drive_del", "blockdev-mirror", "block_resize", "x-blockdev-change"] {
            assert!(changes_graph(name), "{name}");
        }
        for name in
            ["info", "qemu-io", "query-block", "cont", "blockdev-del", "blockdev-set-active", "job-cancel"]
        {
            assert!(!changes_graph(name), "{name}");
        }
    }
}
