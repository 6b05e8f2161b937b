//! Fences the previous instance of a guest at the storage, in the start that follows a takeover.

use std::fs;

use quorate_daemon::telemetry::chain;
use quorate_formats::{
    guest::{VmConfig, references, runtime::RuntimeFiles, takeover},
    ha::{
        Sid,
        status::{self, AgentState, AgentStatus},
    },
};
use quorate_types::Vmid;

use crate::{error::Error, ops::power::life_cycle::StartOptions, registry::Guests};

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
pub(crate) async fn mark_images(guests: &Guests, vmid: Vmid, config: &VmConfig, options: &StartOptions) {
    let marked = async {
        if options.is_takeover || (options.for_ha && last_fence(guests, vmid).await?.is_some()) {
            let (id, own) = (rand::random::<u64>(), RuntimeFiles(&guests.guest_run_dir(vmid)).own_mark());
            fs::write(&own, takeover::print(id)).map_err(Error::file(&own))?;
            guests.volumes.mark_takeover(vmid, config, id).await?;
        }
        Ok::<_, Error>(())
    };
    if let Err(error) = marked.await {
        tracing::warn!(vmid = vmid.get(), error = chain(&error), "cannot write the takeover mark");
    }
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
}
