//! The requirements of calls that put a VM under HA, which creates a replication job for its local disks.

use quorate_client::ConfigStore;
use quorate_formats::{
    access::Privilege::{SysConsole, VmReplicate},
    guest::{VmConfig, references, volume},
    ha::Sid,
    paths::{REPLICATION_CFG, STORAGE_CFG},
    replication,
    storage::StorageConfig,
    syntax::property,
};
use quorate_proto::ha::v1::SetResourceRequest;
use quorate_types::GuestKind;

use super::{
    keys::Subject,
    requirements::{Condition, Requirements},
};
use crate::error::Error;

/// A replica that HA creates or moves if one of the VM's storages is local.
pub(super) struct Replica {
    storages: Vec<String>,
    /// HA changes nothing if this guest already has a job.
    unless_job_of: Option<u32>,
    condition: Condition,
}

impl Replica {
    fn new(guest: Subject<'_>, storages: Vec<String>, cause: &str) -> Self {
        let condition = Condition::Explained(Box::new(guest.condition(&[VmReplicate])), cause.to_owned());
        Self { storages, unless_job_of: None, condition }
    }

    /// The condition, unless the files show that no job would change.
    pub(super) async fn condition(self, store: &ConfigStore) -> Result<Option<Condition>, Error> {
        let read =
            async |path| Ok::<_, Error>(store.get(path).await?.map(|file| file.content).unwrap_or_default());
        let storages = StorageConfig::parse(&read(STORAGE_CFG).await?).ok();
        let is_shared =
            |name: &String| storages.as_ref().and_then(|all| all.get(name)).is_some_and(|it| it.is_shared());
        if self.storages.iter().all(is_shared) {
            return Ok(None);
        }
        let jobs = replication::Config::parse(&read(REPLICATION_CFG).await?).unwrap_or_default().jobs();
        let has_job = jobs.iter().any(|job| Some(job.id.vmid.get()) == self.unless_job_of);
        Ok((!has_job).then_some(self.condition))
    }
}

/// The storages of the disks that a job would copy. A disk may still have the form `STORAGE:SIZE`.
fn storages(config: &VmConfig) -> Vec<String> {
    let disks = references::active(config).into_iter().filter(|disk| {
        let is_generated = disk.is_cdrom || disk.text.ends_with(":cloudinit");
        !disk.is_unused() && disk.is_replicated && !disk.is_shared && !is_generated
    });
    let existing = disks.filter_map(|disk| volume::storage_of(&disk.text).map(str::to_owned));
    let lines = config.values().filter(|(key, _)| references::is_volume_key(key));
    existing.chain(lines.filter_map(|(_, line)| new_disk_storage(line))).collect()
}

/// The storage of a line that requests a new disk, which a job would copy.
fn new_disk_storage(line: &str) -> Option<String> {
    let volume = property::parts(line).find(|part| matches!(part.key, None | Some("file" | "volume")))?;
    let (storage, size) = volume.value.split_once(':')?;
    let is_replicated = property::find(line, "replicate").and_then(property::boolean) != Some(false);
    (size.parse::<f64>().is_ok() && is_replicated).then(|| storage.to_owned())
}

pub(super) fn set_resource(request: SetResourceRequest, required: &mut Requirements) {
    required.on("/", &[SysConsole]);
    // had rejects an invalid ID.
    let Ok(sid) = request.sid.parse::<Sid>() else { return };
    let (vmid, is_auto) = match (request.replica.as_str(), request.add) {
        ("none", _) | ("", false) => return,
        (node, _) => (sid.vmid(), matches!(node, "" | "auto")),
    };
    let cause = match request.add {
        true => "HA would replicate the VM's local disks, unless you add it with '--replica none'",
        false => "the option 'replica' changes the VM's replication",
    };
    required.by_config(vmid, move |kind, config, required| {
        if kind == GuestKind::Vm {
            let replica = Replica::new(Subject { vmid, kind, pool: "" }, storages(config), cause);
            required.replica(Replica { unless_job_of: is_auto.then_some(vmid), ..replica });
        }
    });
}

/// Requires the privilege for a new VM that its setup adds to HA. `storage`, unless empty, gets all disks of `config`.
pub(super) fn new_vm(guest: Subject<'_>, config: &VmConfig, storage: &str, required: &mut Requirements) {
    let cause = "HA would replicate the VM's local disks, unless you add it afterwards with '--replica none'";
    let mut storages = storages(config);
    if !storage.is_empty() {
        storages.fill(storage.to_owned());
    }
    required.replica(Replica::new(guest, storages, cause));
}
