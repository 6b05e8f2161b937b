//! Fences the previous instance of a guest at the storage, in the start that follows a takeover.

use std::{collections::BTreeMap, fs, sync::Arc, time::Duration};

use futures_util::future::try_join_all;
use quorate_client::Transaction;
use quorate_daemon::telemetry::chain;
use quorate_formats::{
    guest::{VmConfig, VolumeId, references, runtime::RuntimeFiles, takeover},
    ha::{
        Sid,
        status::{self, AgentState, AgentStatus, Fence, ManagerStatus},
    },
};
use quorate_types::{GuestKind, Reason, Vmid};
use tonic::Code;

use super::{blocklist, fence::is_fenced, volume_marks};
use crate::{
    error::{Error, VolumeError},
    registry::Guests,
};

/// The attempts to write a mark after the start, and their interval. They outlast the storage lock of a dead node.
const MARK_ATTEMPTS: u32 = 12;
const MARK_INTERVAL: Duration = Duration::from_secs(15);

/// Has an empty file for each guest that `--node-is-off` has taken over, until a start has fenced its previous instance. That
/// start may be a later one, or HA's on another node. Like the state of jobs, it is no user's change and in no config backup.
fn declarations() -> String {
    format!("{}/takeover", quorate_formats::jobs::record::DIRECTORY)
}

fn declaration(vmid: Vmid) -> String {
    format!("{}/{vmid}", declarations())
}

/// Adds the operator's declaration to the transaction that takes the guest over.
pub(crate) async fn declare(guests: &Guests, vmid: Vmid, transaction: &mut Transaction) -> Result<(), Error> {
    guests.store.ensure_dir(&declarations()).await?;
    transaction.put(declaration(vmid), "", None);
    Ok(())
}

async fn is_declared(guests: &Guests, vmid: Vmid) -> Result<bool, Error> {
    Ok(guests.store.get(&declaration(vmid)).await?.is_some())
}

/// Removes the declaration. One that remains only makes the next start fence again.
pub(crate) async fn complete(guests: &Guests, vmid: Vmid) {
    if is_declared(guests, vmid).await.unwrap_or(false)
        && let Err(error) = guests.store.delete(&declaration(vmid), None).await
    {
        tracing::warn!(vmid = vmid.get(), %error, "cannot record that the takeover is complete");
    }
}

/// An error that HA retries without counting a failed start.
fn blocked(action: &str, error: VolumeError) -> Error {
    let message =
        format!("cannot {action}: {}; repair the storage, and start the guest again", chain(&error));
    let storage = match error {
        VolumeError::StorageUnusable { name, .. } | VolumeError::StorageHung { name, .. } => {
            Some(("storage", name))
        }
        _ => None,
    };
    quorate_daemon::status::error(Code::FailedPrecondition, Reason::StorageUnusable, message, storage).into()
}

/// Why a start follows an instance on another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Takeover {
    /// HA has fenced that node.
    Failover,
    /// An operator has declared it off.
    Declared,
}

/// Returns whether a start is a takeover, and blocklists the previous Ceph clients, whose late writes would damage the disks.
/// Call this with the guest's lease held.
pub(crate) async fn fence_previous(
    guests: &Guests,
    vmid: Vmid,
    config: &VmConfig,
    for_ha: bool,
    has_late_writer: bool,
) -> Result<Option<Takeover>, Error> {
    let fence =
        if for_ha { last_fence(guests, vmid).await? } else { last_recorded_fence(guests, vmid).await? };
    let is_declared = is_declared(guests, vmid).await?;
    let has_only_files =
        references::active(config).iter().all(|one| one.volume().is_none_or(|it| it.is_file()));
    if !has_only_files && (is_declared || has_late_writer || is_new(guests, vmid, fence)) {
        let mut fenced = Vec::new();
        let result = guests.volumes.fence_writers(vmid, config, has_late_writer, &mut fenced).await;
        blocklist::record(guests, vmid, fenced).await;
        result.map_err(|error| match error {
            VolumeError::ImageLocked { .. } => error.into(),
            _ => blocked(
                "blocklist the previous Ceph client, which needs the capability mon 'profile rbd'",
                error,
            ),
        })?;
    }
    guests.handled_fences.lock().extend(fence.map(|version| (vmid, version)));
    Ok(if is_declared { Some(Takeover::Declared) } else { fence.map(|_| Takeover::Failover) })
}

/// Leaves a takeover mark for a suspended copy that can reach neither this node nor the storage now. Call this after the guest
/// has locked its images, because a start that fails must not end that copy. A VM must not run before this has succeeded.
///
/// It never fails for a container, whose suspended copy cannot resume once it has lost its lock.
pub(crate) async fn mark(
    guests: &Arc<Guests>,
    vmid: Vmid,
    kind: GuestKind,
    config: &VmConfig,
    for_ha: bool,
    cause: Takeover,
) -> Result<(), Error> {
    if kind == GuestKind::Vm {
        return mark_images(guests, vmid, config, for_ha, cause).await;
    }
    // Only a container on image files can have a suspended copy, which reads the marks.
    let has_only_files = references::active(config)
        .iter()
        .all(|one| !one.is_attached() || one.is_read_only || one.volume().is_some_and(VolumeId::is_file));
    if !has_only_files {
        complete(guests, vmid).await;
    } else if let Err(error) = mark_images(guests, vmid, config, false, cause).await {
        tracing::warn!(vmid = vmid.get(), %error, "cannot write the takeover mark");
    }
    Ok(())
}

/// Writes the marks now or in the background.
///
/// If an operator has declared the other nodes off, they may never see this config store, so HA's start fails without any mark.
/// An ordinary failover does not wait for the tools and the cluster lock of block volumes.
async fn mark_images(
    guests: &Arc<Guests>,
    vmid: Vmid,
    config: &VmConfig,
    for_ha: bool,
    cause: Takeover,
) -> Result<(), Error> {
    let (id, own) = (rand::random::<u64>(), RuntimeFiles(&guests.guest_run_dir(vmid)).own_mark());
    fs::write(&own, takeover::print(id)).map_err(Error::file(&own))?;
    let is_urgent = cause == Takeover::Declared || super::local_lease(guests).overridden;
    if is_urgent || guests.volumes.marked_volumes(config).await.is_ok_and(|volumes| volumes.is_empty()) {
        let (is_visible, Err(error)) = guests.volumes.mark_takeover(vmid, config, id).await else {
            complete(guests, vmid).await;
            return Ok(());
        };
        tracing::warn!(vmid = vmid.get(), error = chain(&error), "cannot write the takeover mark");
        if is_urgent && for_ha && !is_visible {
            return Err(blocked("write the takeover mark", error));
        }
    }
    tokio::spawn(mark_later(guests.clone(), vmid, id));
    Ok(())
}

/// Writes the marks once the start has released the guest lock.
async fn mark_later(guests: Arc<Guests>, vmid: Vmid, id: u64) {
    for _ in 0..MARK_ATTEMPTS {
        match try_mark(&guests, vmid, id).await {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => {
                tracing::warn!(vmid = vmid.get(), error = chain(&error), "cannot write the takeover mark");
            }
        }
        tokio::time::sleep(MARK_INTERVAL).await;
    }
    tracing::warn!(vmid = vmid.get(), "the takeover has left no mark");
}

/// Returns whether no further attempt is needed. A later instance of the VM would take the mark for a takeover from itself.
async fn try_mark(guests: &Guests, vmid: Vmid, id: u64) -> Result<bool, Error> {
    let _guest_lock = guests.lock_guest(vmid).await;
    let config = match guests.load_latest_config(vmid).await {
        Err(Error::OnOtherNode { .. } | Error::GuestUnknown(_)) => return Ok(true),
        loaded => loaded?.config,
    };
    let own = volume_marks::read(&RuntimeFiles(&guests.guest_run_dir(vmid)).own_mark())?.unwrap_or_default();
    if guests.is_running(vmid) && takeover::parse(&own) != Some(id) {
        return Ok(true);
    }
    if config.lock() == Some("migrate") || is_fenced(guests, vmid) {
        return Ok(false);
    }
    guests.volumes.mark_takeover(vmid, &config, id).await.1?;
    complete(guests, vmid).await;
    Ok(true)
}

/// Whether there is a fence that no earlier start has handled.
fn is_new(guests: &Guests, vmid: Vmid, fence: Option<u64>) -> bool {
    fence.is_some() && fence != guests.handled_fences.lock().get(&vmid).copied()
}

/// The version of the newest status of a node that was fenced with this guest.
async fn last_fence(guests: &Guests, vmid: Vmid) -> Result<Option<u64>, Error> {
    let sid = Sid::from(vmid);
    let mut newest = last_recorded_fence(guests, vmid).await?;
    // A manager of release 0.2.0 records none.
    let others = guests.store.names("nodes").await?.into_iter().filter(|node| *node != guests.node);
    let paths: Vec<String> = others.map(|node| status::agent_path(&node)).collect();
    for file in try_join_all(paths.iter().map(|path| guests.store.get(path))).await?.into_iter().flatten() {
        if let Some(agent) = status::parse::<AgentStatus>(&file.text())
            && agent.state == AgentState::Fenced
            && (agent.guarded.contains(&sid) || agent.exempt.contains(&sid))
        {
            newest = newest.max(Some(file.version));
        }
    }
    Ok(newest)
}

/// The manager's status and its version, if it has a record of fences.
async fn status_with_fences(guests: &Guests) -> Result<Option<(ManagerStatus, u64)>, Error> {
    let Some(file) = guests.store.get(status::MANAGER).await? else { return Ok(None) };
    // It has an entry for each HA guest, so an ordinary start does not parse it.
    let text = Some(file.text()).filter(|text| text.contains("\"fenced\""));
    Ok(text.and_then(|text| status::parse(&text)).map(|manager| (manager, file.version)))
}

/// Removes a guest's record of fences after its deletion or a start outside HA. One that remains only makes the next start fence again.
pub(crate) async fn forget_fences(guests: &Guests, vmid: Vmid) {
    let forget = async {
        if let Some((mut manager, version)) = status_with_fences(guests).await?
            && manager.fenced.remove(&vmid.get()).is_some()
        {
            guests.store.put(status::MANAGER, status::print(&manager), Some(version)).await?;
        }
        Ok::<_, Error>(())
    };
    if let Err(error) = forget.await {
        tracing::warn!(vmid = vmid.get(), %error, "cannot record that the takeover is complete");
    }
}

async fn last_recorded_fence(guests: &Guests, vmid: Vmid) -> Result<Option<u64>, Error> {
    Ok(recorded_fences(guests, vmid).await?.values().map(|fence| fence.version).max())
}

/// The other nodes that were fenced with this guest since its last start.
async fn recorded_fences(guests: &Guests, vmid: Vmid) -> Result<BTreeMap<String, Fence>, Error> {
    let manager = status_with_fences(guests).await?;
    let mut fences = manager.and_then(|(mut it, _)| it.fenced.remove(&vmid.get())).unwrap_or_default();
    fences.remove(&guests.node);
    Ok(fences)
}

/// A fenced node whose kernel may still write a container's cache back, and which relies on the takeover to wait for its image
/// locks or to blocklist it. Call this with the guest's lease held.
pub(crate) async fn late_writer(guests: &Guests, vmid: Vmid) -> Result<Option<String>, Error> {
    let writer = recorded_fences(guests, vmid).await?.into_iter().find(|(_, fence)| fence.may_write);
    let Some((node, _)) = writer else { return Ok(None) };
    Ok((!is_declared(guests, vmid).await?).then_some(node))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn only_the_first_start_after_the_fence_of_its_node_is_a_takeover() {
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let config = VmConfig::parse(b"scsi0: pool:vm-100-disk-0\n").unwrap();
        for (text, is_takeover) in [
            (r#"{"state":"active","guarded":["vm:100"]}"#, false),
            (r#"{"state":"fenced","guarded":["vm:101"]}"#, false),
            (r#"{"state":"fenced","guarded":["vm:100"]}"#, true),
            (r#"{"state":"fenced","exempt":["vm:100"]}"#, true),
        ] {
            configd.put("nodes/hp2/lrm_status", text);
            let fence = last_fence(&guests, vmid).await.unwrap();
            assert_eq!(is_new(&guests, vmid, fence), is_takeover, "{text}");
            fence_previous(&guests, vmid, &config, true, false).await.unwrap();
            assert!(!is_new(&guests, vmid, fence), "{text}");
        }
    }

    #[tokio::test]
    async fn a_node_that_has_rejoined_is_still_fenced_at_the_storage() {
        let configd = FakeStore::default();
        configd.put("nodes/hp2/lrm_status", r#"{"state":"active"}"#);
        configd.put(status::MANAGER, include_str!("../../tests/data/manager-status-fenced.json"));
        let (_root, guests) = guests("hp1", &configd);
        let [container, vm, returned] = [100, 101, 102].map(|vmid| Vmid::try_from(vmid).unwrap());
        for (vmid, fence, writer) in
            [(container, Some(9), Some("hp3")), (vm, Some(9), None), (returned, None, None)]
        {
            assert_eq!(last_fence(&guests, vmid).await.unwrap(), fence, "{vmid}");
            assert_eq!(late_writer(&guests, vmid).await.unwrap().as_deref(), writer, "{vmid}");
        }
        configd.put("priv/quorate/jobs/takeover/100", "");
        assert_eq!(late_writer(&guests, container).await.unwrap(), None, "it is declared off");

        let config = VmConfig::default();
        for expected in [Some(Takeover::Failover), None] {
            assert_eq!(fence_previous(&guests, vm, &config, false, false).await.unwrap(), expected);
            forget_fences(&guests, vm).await;
        }
        assert_eq!(last_fence(&guests, container).await.unwrap(), Some(9));
    }

    #[tokio::test]
    async fn the_takeover_of_a_container_spares_no_ceph_client_for_another_guests_reference() {
        let configd = FakeStore::default();
        configd.put("storage.cfg", "rbd: ceph\n\tpool rbd\n");
        configd.put(
            "nodes/hp2/lrm_status",
            r#"{"state":"fenced","guarded":["ct:100"],"protection":{"enabled":[100]}}"#,
        );
        configd.put("nodes/hp3/qemu-server/101.conf", "scsi0: ceph:vm-100-disk-0\n");
        let (_root, guests) = guests("hp1", &configd);
        let guest = Vmid::try_from(100).unwrap();
        let config = VmConfig::parse(b"rootfs: ceph:vm-100-disk-0\n").unwrap();

        // The storage is unusable, so the attempt to blocklist shows as its error.
        for has_late_writer in [true, false] {
            let error = fence_previous(&guests, guest, &config, true, has_late_writer).await.unwrap_err();
            assert!(quorate_daemon::status::has_reason(&error.into(), Reason::StorageUnusable));
        }

        configd.put("priv/lease/101", "node: hp3\nsince: 1\n");
        let status: tonic::Status =
            fence_previous(&guests, guest, &config, true, true).await.unwrap_err().into();
        assert!(quorate_daemon::status::has_reason(&status, Reason::ImageLocked), "{status}");
        assert!(status.message().contains("stop guest 101"), "{status}");

        configd.put("priv/quorate/jobs/takeover/100", "");
        assert_eq!(
            fence_previous(&guests, guest, &config, true, false).await.unwrap(),
            Some(Takeover::Declared)
        );
    }

    #[tokio::test]
    async fn only_a_declared_takeover_waits_for_the_marks_of_a_vm_with_block_volumes() {
        const DISK: &str = "scsi0: nas:100/vm-100-disk-0.raw\n";
        let configd = FakeStore::default();
        configd.put("storage.cfg", "dir: nas\n\tpath /nas\n\tcontent images\n\nrbd: ceph\n\tpool rbd\n");
        configd.put("nodes/hp2/lrm_status", r#"{"state":"fenced","guarded":["vm:100"]}"#);
        let (root, guests) = guests("hp1", &configd);
        let (vmid, folder) = (Vmid::try_from(100).unwrap(), root.path().join("nas/images/100"));
        fs::create_dir_all(guests.guest_run_dir(vmid)).unwrap();
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("vm-100-disk-0.raw"), [0; 512]).unwrap();
        let mark = takeover::path(&folder, 100);

        for (lock, is_written) in [("lock: migrate\n", false), ("", true)] {
            configd.put("nodes/hp1/qemu-server/100.conf", format!("{lock}{DISK}"));
            assert_eq!(try_mark(&guests, vmid, 1).await.unwrap(), is_written, "{lock}");
            assert_eq!(mark.exists(), is_written, "{lock}");
        }
        fs::remove_file(&mark).unwrap();

        let _guest_lock = guests.lock_guest(vmid).await;
        let config = VmConfig::parse(format!("{DISK}scsi1: ceph:vm-100-disk-0\n").as_bytes()).unwrap();
        mark_images(&guests, vmid, &config, true, Takeover::Failover).await.unwrap();
        assert!(!mark.exists());

        // The Ceph storage is unusable. One mark permits the start, and the declaration stays until all are written.
        configd.put("priv/quorate/jobs/takeover/100", "");
        let error = fence_previous(&guests, vmid, &config, true, false).await.unwrap_err();
        assert!(quorate_daemon::status::has_reason(&error.into(), Reason::StorageUnusable));
        let parse = |text: &str| VmConfig::parse(text.as_bytes()).unwrap();
        for (config, starts, stays) in [
            (parse("scsi0: ceph:vm-100-disk-0\n"), false, true),
            (config, true, true),
            (parse(DISK), true, false),
        ] {
            let marked = mark_images(&guests, vmid, &config, true, Takeover::Declared).await;
            assert_eq!((marked.is_ok(), mark.exists()), (starts, starts), "{config}");
            assert_eq!(is_declared(&guests, vmid).await.unwrap(), stays, "{config}");
        }
    }
}
