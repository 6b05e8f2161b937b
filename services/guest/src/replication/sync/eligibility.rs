//! Finds the disks to replicate, or names everything that prevents it.

use std::{collections::BTreeMap, sync::Arc};

use quorate_formats::{
    guest::{
        VmConfig, drive,
        state_disk::{EFI, TPM},
        volume::Format,
    },
    replication::promotion::{Cluster, QuorumRule},
};
use quorate_types::{GuestKind, Reason, Vmid};
use replication_core::eligibility::{Storage, replicated_disks};

use super::upkeep::{self, Found};
use crate::{
    error::Error,
    ops::configure::change::apply_supported_pending,
    registry::{Guests, LoadedConfig},
    replication::{rejected, store},
};

/// The types of storage whose volumes have an identity.
const TYPES: [&str; 4] = ["dir", "lvm", "lvmthin", "zfspool"];

/// The ID of each replicated disk's volume, by its key. An obstacle in the cluster or on the replica's node does not keep the VM
/// from starting: it only leaves the replica stale.
pub(super) async fn disks(
    guests: &Guests,
    vmid: Vmid,
    config: &VmConfig,
) -> Result<BTreeMap<String, String>, Error> {
    let cluster = Cluster { rule: QuorumRule::Majority, is_overridden: false };
    let allows_async_state = allows_async_state(guests, vmid).await?;
    let found = select(guests, (vmid, GuestKind::Vm, config), cluster, None, allows_async_state).await?;
    found.map_err(|reasons| {
        let cause = format!("{reasons}; or disable its replication job");
        rejected(vmid, Reason::ReplicationUnsupported, cause)
    })
}

/// The job's `async-efi-tpm`. An invalid job cannot withdraw it.
pub(super) async fn allows_async_state(guests: &Guests, vmid: Vmid) -> Result<bool, Error> {
    Ok(match upkeep::job(guests, vmid).await? {
        Found::Valid(job) => job.allows_async_state,
        Found::Invalid | Found::Absent => true,
    })
}

/// Fails if a replicated VM could not start with this configuration, before it is shut down for that.
pub(crate) async fn check_start(guests: &Guests, vmid: Vmid, config: &VmConfig) -> Result<(), Error> {
    let has_record = store::sync_record(guests, vmid, store::Read::Local).await?.is_some();
    if has_record && !upkeep::is_inactive(guests, vmid).await? {
        disks(guests, vmid, config).await?;
    }
    Ok(())
}

/// Why an edit by hand would keep the VM from starting after a failover. Other findings cover an unreadable configuration.
pub(crate) async fn start_obstacle(guests: &Guests, vmid: Vmid) -> Option<String> {
    let config = guests.load_vm_config(vmid).await.ok()?.config;
    match check_start(guests, vmid, &config).await {
        Err(Error::Replication { reason: Reason::ReplicationUnsupported, message, .. }) => Some(message),
        _ => None,
    }
}

/// Why a VM with copies on these nodes would not outlive the failure of one: continuing on the other copy takes a commit.
pub(crate) async fn vote_obstacle(guests: &Guests, nodes: [&str; 2]) -> Option<String> {
    let conf = quorate_pki::nodes::cluster_conf(&guests.store, &guests.root).await?;
    // `two_node` is an obstacle of its own.
    if conf.quorum.two_node {
        return None;
    }
    let votes = conf.nodes.iter().map(|node| (node.name.as_str(), node.votes));
    let node = indispensable(votes, conf.expected_votes(), nodes)?;
    Some(format!(
        "the cluster has no quorum without node '{node}', so the VM would halt when that node fails; add a node or a QDevice"
    ))
}

/// The one of `nodes` without whose votes no majority of the `expected` ones remains.
fn indispensable<'a>(
    votes: impl IntoIterator<Item = (&'a str, u32)>,
    expected: u32,
    nodes: [&str; 2],
) -> Option<&'a str> {
    let is_needed =
        |(name, own): &(&str, u32)| nodes.contains(name) && expected.saturating_sub(*own) <= expected / 2;
    votes.into_iter().find(is_needed).map(|(name, _)| name)
}

/// Checks a job, from the config store alone. Returns what it does not protect.
pub(crate) async fn check(
    guests: &Arc<Guests>,
    vmid: Vmid,
    loaded: &LoadedConfig,
    target: &str,
    allows_async_state: bool,
) -> Result<Vec<String>, Error> {
    let mut config = loaded.config.clone();
    if loaded.kind == GuestKind::Vm {
        apply_supported_pending(&mut config);
    }
    let cluster = store::cluster(guests).await?;
    let found =
        select(guests, (vmid, loaded.kind, &config), cluster, Some(target), allows_async_state).await?;
    let disks = found.map_err(|reasons| rejected(vmid, Reason::ReplicationUnsupported, reasons))?;
    let selection = store::selection(guests, vmid, &config).await?;
    let excluded = selection.excluded.iter().map(|reference| {
        format!("{reference} has replicate=0, so the VM cannot be recovered on node '{target}'")
    });
    let states = selection.volumes.iter().filter(|it| it.is_required && !disks.contains_key(&it.key));
    let states = states.map(|it| {
        format!("{} is copied up to a second after each change, which a failover in that time loses", it.key)
    });
    Ok(excluded.chain(states).collect())
}

async fn select(
    guests: &Guests,
    (vmid, kind, config): (Vmid, GuestKind, &VmConfig),
    cluster: Cluster,
    target: Option<&str>,
    allows_async_state: bool,
) -> Result<Result<BTreeMap<String, String>, String>, Error> {
    let (storages, selection) =
        (guests.storages.storage_config().await?, store::selection(guests, vmid, config).await?);
    let drives = if kind == GuestKind::Vm { drive::drives(config)? } else { Vec::new() };
    let class = |name: &str| {
        let is_there = |target| {
            storages.get(name).is_some_and(|it| it.is_for(target) && it.flag("disable", false) == Ok(false))
        };
        if target.is_none_or(is_there) { Storage::LocalOnBoth } else { Storage::PrimaryOnly }
    };
    let mut reasons: Vec<String> = match replicated_disks(cluster, kind, &drives, &selection, class) {
        Ok(_) => Vec::new(),
        Err(reasons) => reasons.iter().map(ToString::to_string).collect(),
    };
    let mut disks = BTreeMap::new();
    for selected in selection.volumes.iter().filter(|it| it.is_required && kind == GuestKind::Vm) {
        let (key, name) = (&selected.key, selected.volume.storage());
        if let Some(entry) = storages.get(name).filter(|entry| !TYPES.contains(&entry.kind.as_str())) {
            reasons.push(format!(
                "{key}: a storage of type {} cannot hold a replica; move the disk",
                entry.kind
            ));
        }
        let obstacle = match drives.iter().find(|drive| drive.slot.to_string() == *key) {
            Some(drive) if drive.is_read_only => "a read-only disk cannot be replicated; remove ro=1",
            Some(_) => {
                disks.insert(key.clone(), selected.id());
                continue;
            }
            None if key != EFI && key != TPM => {
                "only attached disks can be replicated; start the VM to apply it"
            }
            None if selected.volume.format() != Format::Raw => {
                "qcow2 images cannot be replicated; move the disk with --format raw"
            }
            None if class(name) == Storage::PrimaryOnly => {
                "its storage is not available on the replica's node; enable it there, or move the disk"
            }
            None if !allows_async_state => {
                "it can only be copied after each change, so a failover can lose the latest one; accept that with the \
                 job's option --async-efi-tpm, or move it to a shared storage"
            }
            None => continue,
        };
        reasons.push(format!("{key}: {obstacle}"));
    }
    Ok(if reasons.is_empty() { Ok(disks) } else { Err(reasons.join("; ")) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_must_remain_without_either_node_of_a_job() {
        for (votes, device, expected) in [
            (&[1, 1][..], 0, Some("hp1")),
            (&[1, 1], 1, None),
            (&[1, 1, 1], 0, None),
            (&[1, 1, 0], 0, Some("hp1")),
            (&[1, 2], 0, Some("hp2")),
            (&[1, 2, 1], 0, Some("hp2")),
            (&[1, 1, 2], 0, None),
        ] {
            let total = votes.iter().sum::<u32>() + device;
            let nodes = ["hp1", "hp2", "hp3"].into_iter().zip(votes.iter().copied());
            assert_eq!(indispensable(nodes, total, ["hp1", "hp2"]), expected, "{votes:?} and {device}");
        }
    }
}
