//! Fences the previous instance of a guest at the storage, in the start that follows a takeover.

use std::{collections::BTreeMap, fs, sync::Arc, time::Duration};

use futures_util::future::try_join_all;
use guestd_registry::{Error, Registry, error::VolumeError};
use quorate_client::Transaction;
use quorate_daemon::telemetry::chain;
use quorate_formats::{
    guest::{VmConfig, VolumeId, references, runtime::RuntimeFiles, takeover},
    ha::{
        Sid,
        status::{self, AgentState, AgentStatus, Fence, ManagerStatus},
    },
};
use quorate_types::{GuestKind, Vmid};

use crate::{Error::Blocked, Fencing, blocklist, volume_marks};

/// The attempts to write a mark after the start, and their interval. They outlast the storage lock of a dead node.
const MARK_ATTEMPTS: u32 = 12;
const MARK_INTERVAL: Duration = Duration::from_secs(15);

/// The directory with an empty file for each guest that `--node-is-off` has taken over, until a start has fenced its previous instance. That
/// start may be a later one, or HA's on another node. It is below the state of the jobs, so that a change
/// is not attributed to a user and no config backup contains it.
fn declarations() -> String {
    format!("{}/takeover", quorate_formats::jobs::record::DIRECTORY)
}

fn declaration(vmid: Vmid) -> String {
    format!("{}/{vmid}", declarations())
}

impl Fencing {
    /// Adds the operator's declaration to the transaction that takes the guest over.
    pub async fn declare_takeover(&self, vmid: Vmid, transaction: &mut Transaction) -> Result<(), Error> {
        self.registry.store.ensure_dir(&declarations()).await?;
        transaction.put(declaration(vmid), "", None);
        Ok(())
    }

    /// Removes the declaration. A failure is only logged, because the next start then merely fences again.
    pub async fn complete_takeover(&self, vmid: Vmid) {
        if is_declared(&self.registry, vmid).await.unwrap_or(false)
            && let Err(error) = self.registry.store.delete(&declaration(vmid), None).await
        {
            tracing::warn!(vmid = vmid.get(), %error, "cannot record that the takeover is complete");
        }
    }

    /// Returns whether a start is a takeover, and blocklists the previous Ceph clients, whose late writes would damage the disks.
    /// Call this with the guest's lease held.
    pub async fn fence_previous(
        &self,
        vmid: Vmid,
        config: &VmConfig,
        for_ha: bool,
        has_late_writer: bool,
    ) -> Result<Option<Takeover>, crate::Error> {
        let registry = &self.registry;
        let fence = if for_ha {
            last_fence(registry, vmid).await?
        } else {
            last_recorded_fence(registry, vmid).await?
        };
        let is_declared = is_declared(registry, vmid).await?;
        let has_only_files =
            references::active(config).iter().all(|one| one.volume().is_none_or(|it| it.is_file()));
        if !has_only_files && (is_declared || has_late_writer || is_new(self, vmid, fence)) {
            let mut fenced = Vec::new();
            let result = registry.volumes.fence_writers(vmid, config, has_late_writer, &mut fenced).await;
            blocklist::record(registry, vmid, fenced).await;
            result.map_err(|error| match error {
                VolumeError::ImageLocked { .. } => error.into(),
                _ => Blocked {
                    step: "blocklist the previous Ceph client, which needs the capability mon 'profile rbd'",
                    cause: error.into(),
                },
            })?;
        }
        self.handled_fences.lock().extend(fence.map(|version| (vmid, version)));
        Ok(if is_declared { Some(Takeover::Declared) } else { fence.map(|_| Takeover::Failover) })
    }

    /// Leaves a takeover mark for a suspended copy that can reach neither this node nor the storage now. Call this after the guest
    /// has locked its images, because a start that fails must not end that copy. A VM must not run before this has succeeded.
    ///
    /// It never fails for a container, whose suspended copy cannot resume once it has lost its lock.
    pub async fn mark_takeover(
        self: &Arc<Self>,
        vmid: Vmid,
        kind: GuestKind,
        config: &VmConfig,
        for_ha: bool,
        cause: Takeover,
    ) -> Result<(), crate::Error> {
        if kind == GuestKind::Vm {
            return mark_images(self, vmid, config, for_ha, cause).await;
        }
        // Only a container on image files can have a suspended copy, which reads the marks.
        let has_only_files = references::active(config)
            .iter()
            .all(|one| !one.is_attached() || one.is_read_only || one.volume().is_some_and(VolumeId::is_file));
        if !has_only_files {
            self.complete_takeover(vmid).await;
        } else if let Err(error) = mark_images(self, vmid, config, false, cause).await {
            tracing::warn!(vmid = vmid.get(), %error, "cannot write the takeover mark");
        }
        Ok(())
    }

    /// Removes a guest's record of fences after its deletion or a start outside HA.
    /// A failure is only logged, because the next start then merely fences again.
    pub async fn forget_fences(&self, vmid: Vmid) {
        let forget = async {
            if let Some((mut manager, version)) = status_with_fences(&self.registry).await?
                && manager.fenced.remove(&vmid.get()).is_some()
            {
                self.registry.store.put(status::MANAGER, status::print(&manager), Some(version)).await?;
            }
            Ok::<_, Error>(())
        };
        if let Err(error) = forget.await {
            tracing::warn!(vmid = vmid.get(), %error, "cannot record that the takeover is complete");
        }
    }

    /// A fenced node whose kernel may still write a container's cache back, and which relies on the takeover to wait for its image
    /// locks or to blocklist it. Call this with the guest's lease held.
    pub async fn late_writer(&self, vmid: Vmid) -> Result<Option<String>, Error> {
        let writer =
            recorded_fences(&self.registry, vmid).await?.into_iter().find(|(_, fence)| fence.may_write);
        let Some((node, _)) = writer else { return Ok(None) };
        Ok((!is_declared(&self.registry, vmid).await?).then_some(node))
    }
}

async fn is_declared(registry: &Registry, vmid: Vmid) -> Result<bool, Error> {
    Ok(registry.store.get(&declaration(vmid)).await?.is_some())
}

/// Why a start follows an instance on another node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Takeover {
    /// HA has fenced that node.
    Failover,
    /// An operator has declared it off.
    Declared,
}

/// Writes the marks now or in the background.
///
/// If an operator has declared the other nodes off, they may never see this config store, so HA's start fails without any mark.
/// An ordinary failover does not wait for the tools and the cluster lock of block volumes.
async fn mark_images(
    fencing: &Arc<Fencing>,
    vmid: Vmid,
    config: &VmConfig,
    for_ha: bool,
    cause: Takeover,
) -> Result<(), crate::Error> {
    let registry = &fencing.registry;
    let (id, own) = (rand::random::<u64>(), RuntimeFiles(&registry.guest_run_dir(vmid)).own_mark());
    fs::write(&own, takeover::print(id)).map_err(Error::file(&own))?;
    let is_urgent = cause == Takeover::Declared || fencing.local_lease().overridden;
    if is_urgent || registry.volumes.marked_volumes(config).await.is_ok_and(|volumes| volumes.is_empty()) {
        let (is_visible, Err(error)) = registry.volumes.mark_takeover(vmid, config, id).await else {
            fencing.complete_takeover(vmid).await;
            return Ok(());
        };
        tracing::warn!(vmid = vmid.get(), error = chain(&error), "cannot write the takeover mark");
        if is_urgent && for_ha && !is_visible {
            return Err(Blocked { step: "write the takeover mark", cause: error.into() });
        }
    }
    tokio::spawn(mark_later(fencing.clone(), vmid, id));
    Ok(())
}

/// Writes the marks once the start has released the guest lock.
async fn mark_later(fencing: Arc<Fencing>, vmid: Vmid, id: u64) {
    for _ in 0..MARK_ATTEMPTS {
        match try_mark(&fencing, vmid, id).await {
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
async fn try_mark(fencing: &Fencing, vmid: Vmid, id: u64) -> Result<bool, Error> {
    let registry = &fencing.registry;
    let _guest_lock = registry.lock_guest(vmid).await;
    let config = match registry.load_latest_config(vmid).await {
        Err(Error::OnOtherNode { .. } | Error::GuestUnknown(_)) => return Ok(true),
        loaded => loaded?.config,
    };
    let own =
        volume_marks::read(&RuntimeFiles(&registry.guest_run_dir(vmid)).own_mark())?.unwrap_or_default();
    if registry.is_running(vmid) && takeover::parse(&own) != Some(id) {
        return Ok(true);
    }
    if config.lock() == Some("migrate") || fencing.is_fenced(vmid) {
        return Ok(false);
    }
    registry.volumes.mark_takeover(vmid, &config, id).await.1?;
    fencing.complete_takeover(vmid).await;
    Ok(true)
}

/// Whether there is a fence that no earlier start has handled.
fn is_new(fencing: &Fencing, vmid: Vmid, fence: Option<u64>) -> bool {
    fence.is_some() && fence != fencing.handled_fences.lock().get(&vmid).copied()
}

/// The version of the newest status of a node that was fenced with this guest.
async fn last_fence(registry: &Registry, vmid: Vmid) -> Result<Option<u64>, Error> {
    let sid = Sid::from(vmid);
    let mut newest = last_recorded_fence(registry, vmid).await?;
    // The manager may not have recorded the fence, so the status of each other node counts too.
    let others = registry.store.names("nodes").await?.into_iter().filter(|node| *node != registry.node);
    let paths: Vec<String> = others.map(|node| status::agent_path(&node)).collect();
    for file in try_join_all(paths.iter().map(|path| registry.store.get(path))).await?.into_iter().flatten() {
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
async fn status_with_fences(registry: &Registry) -> Result<Option<(ManagerStatus, u64)>, Error> {
    let Some(file) = registry.store.get(status::MANAGER).await? else { return Ok(None) };
    // The status has an entry for each HA guest and can be large, so an ordinary start does not parse it.
    let text = Some(file.text()).filter(|text| text.contains("\"fenced\""));
    Ok(text.and_then(|text| status::parse(&text)).map(|manager| (manager, file.version)))
}

async fn last_recorded_fence(registry: &Registry, vmid: Vmid) -> Result<Option<u64>, Error> {
    Ok(recorded_fences(registry, vmid).await?.values().map(|fence| fence.version).max())
}

/// The other nodes that were fenced with this guest since its last start.
async fn recorded_fences(registry: &Registry, vmid: Vmid) -> Result<BTreeMap<String, Fence>, Error> {
    let manager = status_with_fences(registry).await?;
    let mut fences = manager.and_then(|(mut it, _)| it.fenced.remove(&vmid.get())).unwrap_or_default();
    fences.remove(&registry.node);
    Ok(fences)
}

#[cfg(test)]
mod tests {
    use quorate_types::Reason;

    use super::*;
    use crate::testing::{FakeStore, fencing};

    #[tokio::test]
    async fn only_the_first_start_after_the_fence_of_its_node_is_a_takeover() {
        let configd = FakeStore::default();
        let (_root, fencing) = fencing("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let config = VmConfig::parse(b"scsi0: pool:vm-100-disk-0\n").unwrap();
        for (text, is_takeover) in [
            (r#"{"state":"active","guarded":["vm:100"]}"#, false),
            (r#"{"state":"fenced","guarded":["vm:101"]}"#, false),
            (r#"{"state":"fenced","guarded":["vm:100"]}"#, true),
            (r#"{"state":"fenced","exempt":["vm:100"]}"#, true),
        ] {
            configd.put("nodes/hp2/lrm_status", text);
            let fence = last_fence(&fencing.registry, vmid).await.unwrap();
            assert_eq!(is_new(&fencing, vmid, fence), is_takeover, "{text}");
            fencing.fence_previous(vmid, &config, true, false).await.unwrap();
            assert!(!is_new(&fencing, vmid, fence), "{text}");
        }
    }

    #[tokio::test]
    async fn a_node_that_has_rejoined_is_still_fenced_at_the_storage() {
        let configd = FakeStore::default();
        configd.put("nodes/hp2/lrm_status", r#"{"state":"active"}"#);
        configd.put(status::MANAGER, include_str!("../tests/data/manager-status-fenced.json"));
        let (_root, fencing) = fencing("hp1", &configd);
        let [container, vm, returned] = [100, 101, 102].map(|vmid| Vmid::try_from(vmid).unwrap());
        for (vmid, fence, writer) in
            [(container, Some(9), Some("hp3")), (vm, Some(9), None), (returned, None, None)]
        {
            assert_eq!(last_fence(&fencing.registry, vmid).await.unwrap(), fence, "{vmid}");
            assert_eq!(fencing.late_writer(vmid).await.unwrap().as_deref(), writer, "{vmid}");
        }
        configd.put("priv/quorate/jobs/takeover/100", "");
        assert_eq!(fencing.late_writer(container).await.unwrap(), None, "it is declared off");

        let config = VmConfig::default();
        for expected in [Some(Takeover::Failover), None] {
            assert_eq!(fencing.fence_previous(vm, &config, false, false).await.unwrap(), expected);
            fencing.forget_fences(vm).await;
        }
        assert_eq!(last_fence(&fencing.registry, container).await.unwrap(), Some(9));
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
        let (_root, fencing) = fencing("hp1", &configd);
        let guest = Vmid::try_from(100).unwrap();
        let config = VmConfig::parse(b"rootfs: ceph:vm-100-disk-0\n").unwrap();

        // The storage is unusable, so the attempt to blocklist shows as its error.
        for has_late_writer in [true, false] {
            let error = fencing.fence_previous(guest, &config, true, has_late_writer).await.unwrap_err();
            assert!(quorate_daemon::status::has_reason(&error.into(), Reason::StorageUnusable));
        }

        configd.put("priv/lease/101", "node: hp3\nsince: 1\n");
        let status: tonic::Status =
            fencing.fence_previous(guest, &config, true, true).await.unwrap_err().into();
        assert!(quorate_daemon::status::has_reason(&status, Reason::ImageLocked), "{status}");
        assert!(status.message().contains("stop guest 101"), "{status}");

        configd.put("priv/quorate/jobs/takeover/100", "");
        assert_eq!(
            fencing.fence_previous(guest, &config, true, false).await.unwrap(),
            Some(Takeover::Declared)
        );
    }

    #[tokio::test]
    async fn only_a_declared_takeover_waits_for_the_marks_of_a_vm_with_block_volumes() {
        const DISK: &str = "scsi0: nas:100/vm-100-disk-0.raw\n";
        let configd = FakeStore::default();
        configd.put("storage.cfg", "dir: nas\n\tpath /nas\n\tcontent images\n\nrbd: ceph\n\tpool rbd\n");
        configd.put("nodes/hp2/lrm_status", r#"{"state":"fenced","guarded":["vm:100"]}"#);
        let (root, fencing) = fencing("hp1", &configd);
        let (vmid, folder) = (Vmid::try_from(100).unwrap(), root.path().join("nas/images/100"));
        fs::create_dir_all(fencing.registry.guest_run_dir(vmid)).unwrap();
        fs::create_dir_all(&folder).unwrap();
        fs::write(folder.join("vm-100-disk-0.raw"), [0; 512]).unwrap();
        let mark = takeover::path(&folder, 100);

        for (lock, is_written) in [("lock: migrate\n", false), ("", true)] {
            configd.put("nodes/hp1/qemu-server/100.conf", format!("{lock}{DISK}"));
            assert_eq!(try_mark(&fencing, vmid, 1).await.unwrap(), is_written, "{lock}");
            assert_eq!(mark.exists(), is_written, "{lock}");
        }
        fs::remove_file(&mark).unwrap();

        let _guest_lock = fencing.registry.lock_guest(vmid).await;
        let config = VmConfig::parse(format!("{DISK}scsi1: ceph:vm-100-disk-0\n").as_bytes()).unwrap();
        mark_images(&fencing, vmid, &config, true, Takeover::Failover).await.unwrap();
        assert!(!mark.exists());

        // The Ceph storage is unusable. One mark permits the start, and the declaration stays until all are written.
        configd.put("priv/quorate/jobs/takeover/100", "");
        let error = fencing.fence_previous(vmid, &config, true, false).await.unwrap_err();
        assert!(quorate_daemon::status::has_reason(&error.into(), Reason::StorageUnusable));
        let parse = |text: &str| VmConfig::parse(text.as_bytes()).unwrap();
        for (config, starts, stays) in [
            (parse("scsi0: ceph:vm-100-disk-0\n"), false, true),
            (config, true, true),
            (parse(DISK), true, false),
        ] {
            let marked = mark_images(&fencing, vmid, &config, true, Takeover::Declared).await;
            assert_eq!((marked.is_ok(), mark.exists()), (starts, starts), "{config}");
            assert_eq!(is_declared(&fencing.registry, vmid).await.unwrap(), stays, "{config}");
        }
    }
}
