//! The needs of operations on guests that depend on more than the VMID.

use quorate_formats::{
    access::Privilege::{
        self, DatastoreAllocate, PoolAllocate, SysConsole, VmAllocate, VmAudit, VmBackup, VmClone,
        VmConfigDisk, VmGuestAgentAudit, VmGuestAgentFileRead, VmGuestAgentFileSystemMgmt,
        VmGuestAgentFileWrite, VmGuestAgentUnrestricted, VmMigrate, VmPowerMgmt,
    },
    guest::{VmConfig, container::ROOTFS, network, references, volume},
    syntax::property,
};
use quorate_proto::{cluster::v1::EvacuationOptions, guest::v1 as api, migration::v1::MigrateRequest};
use quorate_types::GuestKind;

use super::{
    keys::{self, CONFIGURE, Subject},
    needs::{Needs, pool_path, storage_path},
    tags, volumes,
};

/// The storage that guestd uses for a backup or a container's root file system if the request names none.
const DEFAULT_STORAGE: &str = "local";

/// Starting, stopping and the like. `is_overriding`: the request ignores a lock, or claims to come from HA.
pub(super) fn power(vmid: u32, is_overriding: bool, needs: &mut Needs) {
    needs.guest(vmid, &[VmPowerMgmt]);
    needs.if_overriding(is_overriding);
}

/// Requires what `HaService` does, if the request stands for a call of it.
pub(super) fn if_changing_ha(changes_ha: bool, needs: &mut Needs) {
    if changes_ha {
        needs.on("/", &[SysConsole]);
    }
}

/// Starting or stopping the listed guests, or all of the node.
pub(super) fn power_all(vmids: &[u32], needs: &mut Needs) {
    if vmids.is_empty() {
        needs.guests_of(needs.node.clone(), &[], &[VmPowerMgmt]);
    }
    vmids.iter().for_each(|vmid| needs.guest(*vmid, &[VmPowerMgmt]));
}

pub(super) fn features(request: api::GetFeaturesRequest, needs: &mut Needs) {
    if request.vmid != 0 {
        needs.guest(request.vmid, &[VmAudit, VmClone]);
    }
}

/// Taking a free VMID. guestd rejects one that is in use, so a pool's privileges never reach an existing guest this way.
fn allocate(guest: Subject<'_>, needs: &mut Needs) {
    if !guest.pool.is_empty() {
        needs.on(pool_path(guest.pool), &[VmAllocate, PoolAllocate]);
    }
    guest.require(&[VmAllocate], needs);
    needs.room();
}

pub(super) fn create(request: api::CreateRequest, needs: &mut Needs) {
    let is_container = request.r#type() == api::GuestType::Container;
    let kind = if is_container { GuestKind::Container } else { GuestKind::Vm };
    let guest = Subject { vmid: request.vmid, kind, pool: &request.pool };
    allocate(guest, needs);
    request.entries.iter().for_each(|entry| guest.set(&entry.key, &entry.value, needs));
    if is_container && !request.entries.iter().any(|entry| entry.key == ROOTFS) {
        needs.space(DEFAULT_STORAGE);
    }
    if !request.template.is_empty() {
        volumes::read(&request.template, needs);
    }
    if request.start {
        guest.require(&[VmPowerMgmt], needs);
    }
    let Some(steps) = &request.setup else { return };
    setup(guest, steps, needs);
    // An existing volume can be attached without the right to space, but not grown.
    for entry in request.entries.iter().filter(|entry| steps.min_disk_mib.contains_key(&entry.key)) {
        let files =
            property::parts(&entry.value).filter(|part| matches!(part.key, None | Some("file" | "volume")));
        files.filter_map(|part| volume::storage_of(part.value)).for_each(|storage| needs.space(storage));
    }
}

/// The steps of a setup, except for the space on the storages of the disks that it grows.
fn setup(guest: Subject<'_>, steps: &api::GuestSetup, needs: &mut Needs) {
    steps.entries.iter().for_each(|entry| guest.set(&entry.key, &entry.value, needs));
    if !steps.min_disk_mib.is_empty() {
        guest.require(&[VmConfigDisk], needs);
    }
    if_changing_ha(steps.ha, needs);
    if steps.start {
        guest.require(&[VmPowerMgmt], needs);
    }
}

pub(super) fn set_config(request: api::SetConfigRequest, needs: &mut Needs) {
    needs.guest(request.vmid, CONFIGURE);
    needs.if_overriding(request.skip_lock);
    needs.by_config(request.vmid, move |kind, config, needs| {
        let (guest, pending) = (Subject { vmid: request.vmid, kind, pool: "" }, config.pending());
        let old_values = |key: &str| [config.get(key), pending.get(key)].map(|old| old.map(str::to_owned));
        if request.delete.iter().any(|key| key == tags::KEY) {
            needs.tags(Some(request.vmid), "");
        }
        for entry in &request.entries {
            if entry.value.len() > config.get(&entry.key).map_or(0, str::len) {
                needs.room();
            }
            // Clients repeat the snippets that a clone got from its template.
            if entry.key != keys::CICUSTOM || config.get(&entry.key) != Some(entry.value.trim()) {
                guest.set(&entry.key, &entry.value, needs);
            }
            // A CD must not replace a disk without the privilege for disks.
            old_values(&entry.key).iter().flatten().for_each(|old| guest.change(&entry.key, old, needs));
        }
        for key in request.delete.iter().chain(&request.revert) {
            match old_values(key) {
                [None, None] => guest.change(key, "", needs),
                old => old.iter().flatten().for_each(|old| guest.change(key, old, needs)),
            }
        }
    });
}

/// Requires space on the storages of a guest's disks, or of the one under `key`.
fn space_of_disks(config: &VmConfig, key: Option<&str>, needs: &mut Needs) {
    for disk in references::active(config) {
        let is_meant = key.map_or(!disk.is_unused(), |key| disk.key == key);
        if let Some(storage) = disk.storage().filter(|_| is_meant && disk.owner().is_some()) {
            needs.space(storage);
        }
    }
}

pub(super) fn resize(request: api::ResizeDiskRequest, needs: &mut Needs) {
    needs.guest(request.vmid, &[VmConfigDisk]);
    needs.if_overriding(request.skip_lock);
    needs.by_config(request.vmid, move |_, config, needs| space_of_disks(config, Some(&request.disk), needs));
}

pub(super) fn move_disk(request: api::MoveDiskRequest, needs: &mut Needs) {
    needs.guest(request.vmid, &[VmConfigDisk]);
    needs.space(&request.storage);
}

fn clone(source: u32, new: Subject<'_>, storage: &str, snapshot: String, needs: &mut Needs) {
    needs.guest(source, &[VmClone]);
    allocate(new, needs);
    let keeps_storages = storage.is_empty();
    if !keeps_storages {
        needs.space(storage);
    }
    needs.by_config(source, move |_, config, needs| {
        let snapshot = config.snapshot(&snapshot);
        let copied = snapshot.as_ref().unwrap_or(config);
        if keeps_storages {
            space_of_disks(copied, None, needs);
        }
        let nics = copied.values().filter(|(key, _)| network::number_of(key).is_some());
        nics.for_each(|(_, value)| keys::nic(value, needs));
    });
}

pub(super) fn clone_vm(request: api::CloneGuestRequest, needs: &mut Needs) {
    let new = Subject { vmid: request.new_vmid, kind: GuestKind::Vm, pool: &request.pool };
    clone(request.vmid, new, &request.storage, request.snapshot, needs);
    if request.migrate {
        new.require(&[VmMigrate], needs);
    }
    if let Some(steps) = &request.setup {
        setup(new, steps, needs);
    }
}

pub(super) fn clone_container(request: api::CloneContainerRequest, needs: &mut Needs) {
    let new = Subject { vmid: request.new_vmid, kind: GuestKind::Container, pool: &request.pool };
    clone(request.vmid, new, &request.storage, request.snapshot, needs);
}

/// Returns the guest whose settings and state the request may also change. `force` may replace a guest, so the privileges of the
/// requested pool do not count for it.
fn restore<'a>(
    mut new: Subject<'a>,
    archive: &str,
    storage: &str,
    force: bool,
    needs: &mut Needs,
) -> Subject<'a> {
    if force {
        let is_own_archive = volumes::archive_owner(archive) == Some(new.vmid);
        needs.guest(new.vmid, if is_own_archive { &[VmBackup, VmAllocate] } else { &[VmAllocate] });
        let pool = std::mem::take(&mut new.pool);
        // This moves an existing guest, out of whichever pool has it.
        if !pool.is_empty() && !needs.is_member(new.vmid, pool) {
            needs.guest(new.vmid, &[VmAllocate]);
            needs.on(pool_path(pool), &[PoolAllocate]);
            needs.on(pool_path("*"), &[PoolAllocate]);
        }
    } else {
        allocate(new, needs);
    }
    volumes::archive(archive, needs);
    // Otherwise guestd checks the original storages, as only it reads the archive.
    if !storage.is_empty() {
        needs.space(storage);
    }
    needs.room();
    new
}

pub(super) fn restore_vm(request: api::RestoreRequest, needs: &mut Needs) {
    let new = Subject { vmid: request.vmid, kind: GuestKind::Vm, pool: &request.pool };
    let new = restore(new, &request.archive, &request.storage, request.force, needs);
    request.entries.iter().for_each(|entry| new.set(&entry.key, &entry.value, needs));
    if request.start {
        new.require(&[VmPowerMgmt], needs);
    }
}

pub(super) fn restore_container(request: api::RestoreContainerRequest, needs: &mut Needs) {
    let new = Subject { vmid: request.vmid, kind: GuestKind::Container, pool: &request.pool };
    let new = restore(new, &request.archive, &request.storage, request.force, needs);
    request.entries.iter().for_each(|entry| new.set(&entry.key, &entry.value, needs));
    if request.start {
        new.require(&[VmPowerMgmt], needs);
    }
}

pub(super) fn snapshot(request: api::CreateSnapshotRequest, needs: &mut Needs) {
    needs.guest(request.vmid, &[Privilege::VmSnapshot]);
    needs.room();
}

/// guestd looks for unreferenced disks only on the storages that the caller may allocate on.
pub(super) fn destroy(request: api::DestroyRequest, needs: &mut Needs) {
    needs.guest(request.vmid, &[VmAllocate]);
    needs.if_overriding(request.skip_lock);
}

fn backup_target(options: &api::BackupRequest, needs: &mut Needs) {
    let storage = if options.storage.is_empty() { DEFAULT_STORAGE } else { options.storage.as_str() };
    needs.space(storage);
    if !matches!(options.prune_backups.as_str(), "" | "keep-all=1") {
        needs.on(storage_path(storage), &[DatastoreAllocate]);
    }
}

pub(super) fn backup(request: api::BackupRequest, needs: &mut Needs) {
    needs.guest(request.vmid, &[VmBackup]);
    backup_target(&request, needs);
}

pub(super) fn run_backup_job(request: api::RunBackupJobRequest, needs: &mut Needs) {
    request.vmids.iter().for_each(|vmid| needs.guest(*vmid, &[VmBackup]));
    if !request.pool.is_empty() {
        needs.members(&request.pool, &[VmBackup]);
    }
    if request.all || (request.vmids.is_empty() && request.pool.is_empty()) {
        needs.guests_of(needs.node.clone(), &request.exclude, &[VmBackup]);
    }
    backup_target(&request.options.unwrap_or_default(), needs);
}

/// A job writes to its storage and prunes it without a further check.
pub(super) fn set_backup_job(request: api::SetBackupJobRequest, needs: &mut Needs) {
    needs.on("/", &[Privilege::SysModify]);
    let named = request.entries.iter().filter(|entry| entry.key == "storage").map(|entry| entry.value.trim());
    let mut storages: Vec<&str> =
        named.map(|name| if name.is_empty() { DEFAULT_STORAGE } else { name }).collect();
    if storages.is_empty() {
        // An existing job may write to any storage.
        storages.push(if request.add { DEFAULT_STORAGE } else { "*" });
    }
    storages.into_iter().for_each(|storage| needs.on(storage_path(storage), &[DatastoreAllocate]));
}

pub(super) fn migrate(request: MigrateRequest, needs: &mut Needs) {
    needs.guest(request.vmid, &[VmMigrate]);
    if_changing_ha(request.queue_for_ha, needs);
    if !request.target_storage.is_empty() {
        needs.space(&request.target_storage);
    }
    needs.if_overriding(
        request.for_ha || request.migration_type != 0 || !request.migration_network.is_empty(),
    );
}

pub(super) fn evacuate(options: Option<EvacuationOptions>, needs: &mut Needs) {
    let options = options.unwrap_or_default();
    needs.on("/", &[SysConsole]);
    needs.if_overriding(!options.migration_network.is_empty());
    let node = if options.node.is_empty() { needs.node.clone() } else { options.node };
    if options.vmids.is_empty() {
        needs.guests_of(node, &[], &[VmMigrate]);
    }
    options.vmids.iter().for_each(|vmid| needs.guest(*vmid, &[VmMigrate]));
}

pub(super) fn call_agent(request: api::CallAgentRequest, needs: &mut Needs) {
    const READ: &[Privilege] = &[VmGuestAgentFileRead, VmGuestAgentUnrestricted];
    let opens_for_reading = || {
        let arguments = serde_json::from_str::<serde_json::Value>(&request.arguments);
        arguments.is_ok_and(|arguments| arguments.get("mode").is_none_or(|mode| mode == "r" || mode == "rb"))
    };
    let command = request.command.strip_prefix("guest-").unwrap_or(&request.command);
    let privileges: &'static [Privilege] = match command {
        _ if command.starts_with("get-") => &[VmGuestAgentAudit, VmGuestAgentUnrestricted],
        "ping" | "info" | "network-get-interfaces" | "fsfreeze-status" => {
            &[VmGuestAgentAudit, VmGuestAgentUnrestricted]
        }
        "file-read" => READ,
        "file-open" if opens_for_reading() => READ,
        "file-open" | "file-write" | "file-flush" => &[VmGuestAgentFileWrite, VmGuestAgentUnrestricted],
        "file-close" | "file-seek" => {
            &[VmGuestAgentFileRead, VmGuestAgentFileWrite, VmGuestAgentUnrestricted]
        }
        "fsfreeze-freeze" | "fsfreeze-thaw" | "fstrim" => {
            &[VmGuestAgentFileSystemMgmt, VmGuestAgentUnrestricted]
        }
        "shutdown" | "suspend-disk" | "suspend-ram" | "suspend-hybrid" => {
            &[VmPowerMgmt, VmGuestAgentUnrestricted]
        }
        _ => &[VmGuestAgentUnrestricted],
    };
    needs.guest(request.vmid, privileges);
}
