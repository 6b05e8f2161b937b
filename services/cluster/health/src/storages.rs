//! The storages that this node should be able to use, but cannot, and the volumes that are missing or that no configuration names.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use clusterd_base::{
    NodeAccess,
    error::{Error, Result},
};
use quorate_daemon::{
    client::deadline,
    findings::{error, warning},
};
use quorate_formats::{
    paths,
    storage::{Storage, StorageConfig},
};
use quorate_proto::{
    gateway::v1::{Finding, OfflineStorage},
    guest::v1::{
        AttachedVolume, ListStoragesRequest, RescanVolumesRequest, RescanVolumesResponse,
        guest_service_client::GuestServiceClient, storage_service_client::StorageServiceClient,
    },
};
use quorate_types::Reason;
use tonic::Code;

use super::{
    check::digest_of,
    evaluate::{NodeReport, from_check},
    facts::VOLUMES,
};

/// The limit of a call to guestd, which responds within half a second, even with a hung storage.
const TIMEOUT: Duration = Duration::from_secs(3);
const TOO_SLOW: &str = "the scan took more than";

/// Probes all storages. Unsupported types have findings of their own.
pub(super) async fn offline(node: &NodeAccess) -> Result<Vec<OfflineStorage>> {
    let config = match node.store.get(paths::STORAGE_CFG).await? {
        Some(file) => StorageConfig::parse(&file.content)
            .map_err(|error| Error::internal(format!("{}: {error}", paths::STORAGE_CFG)))?,
        None => StorageConfig::default(),
    };
    let mut guestd = StorageServiceClient::new(node.daemons.channel("guestd"));
    let listed = guestd.list_storages(deadline(ListStoragesRequest::default(), TIMEOUT)).await?;
    let is_expected = |entry: &Storage| entry.is_for(node.name.as_str()) && entry.kind().is_supported();
    let storages = listed.into_inner().storages.into_iter();
    let offline = storages.filter(|one| !one.active && config.get(&one.name).is_some_and(is_expected));
    Ok(offline.map(|one| OfflineStorage { name: one.name, problem: one.problem }).collect())
}

/// A digest of the events that can leave or remove an unreferenced volume: a change of the storages, their
/// volumes or this node's guests, and the end of a task.
pub(super) async fn scan_inputs(node: &NodeAccess) -> Result<u64> {
    let mut guestd = GuestServiceClient::new(node.daemons.channel("guestd"));
    let request = RescanVolumesRequest { dry_run: true, fingerprint_only: true, ..Default::default() };
    let fingerprint = guestd.rescan_volumes(deadline(request, TIMEOUT)).await?.into_inner().fingerprint;
    let tasks = quorate_task::Store::new(&node.root).finished_modified();
    Ok(digest_of((fingerprint, tasks)))
}

/// A dry run of a rescan.
pub(super) async fn volumes(node: &NodeAccess) -> Result<RescanVolumesResponse> {
    let mut guestd = GuestServiceClient::new(node.daemons.channel("guestd"));
    let request = RescanVolumesRequest { dry_run: true, ..Default::default() };
    match guestd.rescan_volumes(deadline(request, TIMEOUT)).await {
        Ok(response) => Ok(response.into_inner()),
        Err(status) if matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled) => {
            let problem = format!("{TOO_SLOW} {} s", TIMEOUT.as_secs());
            Ok(RescanVolumesResponse { problems: vec![problem], ..Default::default() })
        }
        Err(status) => Err(status.into()),
    }
}

/// Whether to repeat a scan early. One that timed out is expensive, and may still be running.
pub(super) fn needs_recheck(scan: &RescanVolumesResponse) -> bool {
    !scan.strays.is_empty()
        || !scan.missing.is_empty()
        || !scan.unarchived.is_empty()
        || scan.problems.iter().any(|problem| !problem.starts_with(TOO_SLOW))
}

/// At most one warning of each kind per node. A volume on a shared storage is named once.
pub(super) fn warnings(reports: &[NodeReport]) -> Vec<Finding> {
    let nodes = reports.iter().filter_map(NodeReport::facts);
    let scans: Vec<_> = nodes.filter_map(|node| Some((node, node.volumes.as_ref()?))).collect();
    // A node that destroys a guest deletes the volumes last, which the others cannot know.
    let busy: BTreeSet<u32> = scans.iter().flat_map(|(_, scan)| scan.busy_vmids.iter().copied()).collect();
    let (mut named, mut warnings) = (BTreeSet::new(), Vec::new());
    let mut warn = |id, node: &str, object: &str, fault: String, remedy: &str| {
        warnings.push(from_check(
            VOLUMES,
            warning(id, node, object, format!("node {node}: {fault}; {remedy}"), remedy),
        ));
    };
    for (is_pending, id, fault, remedy) in [
        (true, Reason::DeletionPending, "it has yet to delete", "it retries until the storage allows that"),
        (
            false,
            Reason::VolumeUnreferenced,
            "no configuration names",
            "add them to their guests with 'qm rescan' or 'pct rescan', which only list a volume that may be an earlier guest's, or delete unneeded ones with 'pvesm free'",
        ),
    ] {
        let mut by_node: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (node, stray) in
            scans.iter().flat_map(|(node, scan)| scan.strays.iter().map(move |one| (node, one)))
        {
            if stray.deletion_pending == is_pending
                && (is_pending || !busy.contains(&stray.vmid))
                && named.insert(((!stray.shared).then_some(&node.name), &stray.volume_id))
            {
                by_node.entry(&node.name).or_default().push(&stray.volume_id);
            }
        }
        for (node, volumes) in by_node {
            warn(id, node, "", format!("{fault} {}", volumes.join(", ")), remedy);
        }
    }
    // Offline storages and a lack of quorum have findings of their own.
    for (node, scan) in scans.iter().filter(|(node, _)| node.quorate && node.offline_storages.is_empty()) {
        let is_offline = node.findings.iter().any(|found| Reason::StorageOffline.is(&found.id));
        if let Some(problem) = scan.problems.first().filter(|_| !is_offline) {
            let fault = format!("not all volumes were checked: {problem}");
            warn(
                Reason::VolumeUnreferenced,
                &node.name,
                "check:volumes",
                fault,
                "run 'qm rescan --dryrun' there",
            );
        }
    }
    for (node, scan) in scans {
        warnings.extend(of_guests(&node.name, scan).into_iter().map(|found| from_check(VOLUMES, found)));
    }
    warnings
}

/// One finding for each guest with missing volumes, and one for each container whose newest backup lacks volumes.
fn of_guests(node: &str, scan: &RescanVolumesResponse) -> Vec<Finding> {
    let by_guest = |volumes: &[AttachedVolume]| -> Vec<(u32, String)> {
        let describe = |one: &AttachedVolume| format!("{} ({})", one.key, one.volume_id);
        let groups = volumes.chunk_by(|a, b| a.vmid == b.vmid);
        groups.map(|group| (group[0].vmid, Vec::from_iter(group.iter().map(describe)).join(", "))).collect()
    };
    let missing = by_guest(&scan.missing).into_iter().map(|(vmid, volumes)| {
        let reason = format!("guest {vmid} has volumes that do not exist on node {node}: {volumes}");
        let remedy = "bring the volumes back, restore the guest from a backup, or remove their lines from its configuration";
        error(Reason::VolumeMissing, node, &format!("guest:{vmid}"), reason, remedy)
    });
    let unarchived = by_guest(&scan.unarchived).into_iter().map(|(vmid, volumes)| {
        let reason = format!("the newest backup of container {vmid} lacks {volumes}");
        let remedy = format!("back it up again with 'vzdump {vmid}', or exclude the volumes with backup=0");
        warning(Reason::VolumeNotArchived, node, &format!("guest:{vmid}"), reason, &remedy)
    });
    missing.chain(unarchived).collect()
}
