//! Fences the previous instance of a guest at the storage, in the start that follows a takeover.

use std::{fs, sync::Arc, time::Duration};

use quorate_daemon::telemetry::chain;
use quorate_formats::{
    guest::{VmConfig, references, runtime::RuntimeFiles, takeover},
    ha::{
        Sid,
        status::{self, AgentState, AgentStatus},
    },
};
use quorate_types::Vmid;

use super::fence::is_fenced;
use crate::{error::Error, ops::power::life_cycle::StartOptions, registry::Guests};

/// The attempts to write a mark after the start, and their interval. They outlast the storage lock of a dead node.
const MARK_ATTEMPTS: u32 = 12;
const MARK_INTERVAL: Duration = Duration::from_secs(15);

/// Call this with the guest's lease held. A failure does not prevent the start: the lease's expiry has fenced the guest already.
pub(crate) async fn fence_previous(guests: &Guests, vmid: Vmid, config: &VmConfig, options: &StartOptions) {
    let has_only_files =
        references::active(config).iter().all(|one| one.volume().is_none_or(|it| it.is_file()));
    if has_only_files {
        return;
    }
    let fenced = async {
        let fence = if options.for_ha { new_fence(guests, vmid).await? } else { None };
        if options.is_takeover || fence.is_some() {
            guests.volumes.fence_writers(vmid, config).await?;
        }
        if let Some(version) = fence {
            guests.handled_fences.lock().insert(vmid, version);
        }
        Ok::<_, Error>(())
    };
    if let Err(error) = fenced.await {
        tracing::warn!(vmid = vmid.get(), error = chain(&error), "cannot blocklist the previous Ceph client");
    }
}

/// Leaves a takeover mark for a suspended copy that can reach neither this node nor the storage now. Call this before the VM
/// runs, but after QEMU has locked its images: a start that fails must not end that copy. A failure does not prevent the start.
///
/// Block volumes need tools and a cluster lock, so a start waits for them only if an operator has declared the other nodes off.
pub(crate) async fn mark_images(guests: &Arc<Guests>, vmid: Vmid, config: &VmConfig, options: &StartOptions) {
    let marked = async {
        if options.is_takeover || (options.for_ha && last_fence(guests, vmid).await?.is_some()) {
            let (id, own) = (rand::random::<u64>(), RuntimeFiles(&guests.guest_run_dir(vmid)).own_mark());
            fs::write(&own, takeover::print(id)).map_err(Error::file(&own))?;
            let is_declared = options.is_takeover || super::local_lease(guests).overridden;
            let waits = is_declared || guests.volumes.marked_volumes(config).await?.is_empty();
            let written =
                if waits { Some(guests.volumes.mark_takeover(vmid, config, id).await) } else { None };
            if !matches!(written, Some(Ok(()))) {
                tokio::spawn(mark_later(guests.clone(), vmid, id));
            }
            written.transpose()?;
        }
        Ok::<_, Error>(())
    };
    if let Err(error) = marked.await {
        tracing::warn!(vmid = vmid.get(), error = chain(&error), "cannot write the takeover mark");
    }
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
    let own = fs::read_to_string(RuntimeFiles(&guests.guest_run_dir(vmid)).own_mark()).unwrap_or_default();
    if guests.is_running(vmid) && takeover::parse(&own) != Some(id) {
        return Ok(true);
    }
    if config.lock() == Some("migrate") || is_fenced(guests, vmid) {
        return Ok(false);
    }
    guests.volumes.mark_takeover(vmid, &config, id).await?;
    Ok(true)
}

/// Like [`last_fence`], unless an earlier start has handled that fence.
async fn new_fence(guests: &Guests, vmid: Vmid) -> Result<Option<u64>, Error> {
    let newest = last_fence(guests, vmid).await?;
    let handled = guests.handled_fences.lock().get(&vmid).copied();
    Ok(newest.filter(|version| handled != Some(*version)))
}

/// The version of the newest status of a fenced node that had this guest.
async fn last_fence(guests: &Guests, vmid: Vmid) -> Result<Option<u64>, Error> {
    let (sid, mut newest) = (Sid::from(vmid), None::<u64>);
    for node in guests.store.names("nodes").await? {
        let Some(file) = guests.store.get(&status::agent_path(&node)).await? else { continue };
        let had_it = status::parse::<AgentStatus>(&file.text()).is_some_and(|agent| {
            agent.state == AgentState::Fenced && (agent.guarded.contains(&sid) || agent.exempt.contains(&sid))
        });
        if had_it && node != guests.node {
            newest = newest.max(Some(file.version));
        }
    }
    Ok(newest)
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
        let options = StartOptions { for_ha: true, ..StartOptions::default() };
        for (text, is_takeover) in [
            (r#"{"state":"active","guarded":["vm:100"]}"#, false),
            (r#"{"state":"fenced","guarded":["vm:101"]}"#, false),
            (r#"{"state":"fenced","guarded":["vm:100"]}"#, true),
            (r#"{"state":"fenced","exempt":["vm:100"]}"#, true),
        ] {
            configd.put("nodes/hp2/lrm_status", text);
            assert_eq!(new_fence(&guests, vmid).await.unwrap().is_some(), is_takeover, "{text}");
            fence_previous(&guests, vmid, &config, &options).await;
            assert_eq!(new_fence(&guests, vmid).await.unwrap(), None, "{text}");
        }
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
        for is_takeover in [false, true] {
            let options = StartOptions { for_ha: true, is_takeover, ..StartOptions::default() };
            mark_images(&guests, vmid, &config, &options).await;
            assert_eq!(mark.exists(), is_takeover);
        }
    }
}
