//! Findings about guests that should run and do not, stray guests, and the disk errors of running guests.

use guestd_qemu::{vm::RunState, write_back};
use quorate_daemon::findings::{Finding, error};
use quorate_formats::{
    guest::live_restore::LiveRestore,
    ha::{
        Sid,
        resources::{self, RequestedState, Resources},
    },
};
use quorate_types::{GuestKind, Reason, Vmid};

use crate::{
    error::{Error, RegistryError},
    guests::Guests,
};

/// The guests with an [outage](guestd_registry::outages). Forgets those that this node is no longer to start.
pub(super) async fn down(guests: &Guests) -> Result<Vec<Finding>, Error> {
    let mut findings = Vec::new();
    let outages = guests.outages.all();
    if outages.is_empty() {
        return Ok(findings);
    }
    let text = guests.store.get(resources::PATH).await?.map(|file| file.text()).unwrap_or_default();
    let listed = Resources::parse(&text).ok().map(|parsed| parsed.all());
    for (vmid, outage) in outages {
        let sid: Sid = vmid.into();
        let may_be_managed = listed
            .as_ref()
            .is_none_or(|all| all.get(&sid).is_some_and(|it| it.wanted != RequestedState::Ignored));
        let Some(kind) = kind_if_startable(guests, vmid, may_be_managed).await? else {
            guests.outages.end(vmid);
            continue;
        };
        let program = guestd_registry::tool(kind);
        let reason = format!("guest {vmid} is not running: {}", outage.cause);
        let remedy = format!(
            "remove the cause, then run '{program} start {vmid}' on its node; if it should stay off, run '{program} stop {vmid}'"
        );
        let finding = error(Reason::GuestDown, &guests.node, &format!("guest:{vmid}"), reason, &remedy);
        findings.push(Finding { since: Some(outage.since.into()), ..finding });
    }
    Ok(findings)
}

/// The VMs that need their backups, and that no task is copying. The worker of a running one is replaced if it has died.
pub(super) async fn half_restored(guests: &Guests) -> Result<Vec<Finding>, tonic::Status> {
    let mut findings = Vec::new();
    for vmid in guestd_backup::served::guests(guests).await? {
        // A guest of another node does not load.
        let loaded = guests.load_vm_config(vmid).await.ok().filter(|_| !guests.tasks.is_busy(vmid));
        if let Some(config) = loaded.map(|loaded| loaded.config)
            && let Some(LiveRestore { archive, disks }) = LiveRestore::of(&config)
        {
            if guests.is_running(vmid) {
                let registry = guests.registry.clone();
                // A failure shows as the VM's disk errors.
                tokio::spawn(async move { guestd_backup::served::revive(&registry, vmid).await });
            }
            let reason = format!(
                "the restore of guest {vmid} is incomplete; it still needs its backup for {}",
                Vec::from_iter(disks.into_keys()).join(", ")
            );
            let remedy = format!("run 'qmrestore {archive} {vmid} --live-restore' on its node");
            findings.push(error(
                Reason::GuestRestoring,
                &guests.node,
                &format!("guest:{vmid}"),
                reason,
                &remedy,
            ));
        }
    }
    Ok(findings)
}

/// `None` for a guest that has left this node or become a template, and for an HA guest, which had restarts or reports.
async fn kind_if_startable(
    guests: &Guests,
    vmid: Vmid,
    may_be_managed: bool,
) -> Result<Option<GuestKind>, Error> {
    if may_be_managed && guests.fencing.state_of(vmid).await?.is_managed {
        return Ok(None);
    }
    match guests.load_config(vmid).await {
        Ok(loaded) => Ok((!loaded.config.flag("template")).then_some(loaded.kind)),
        Err(RegistryError::GuestUnknown(_) | RegistryError::OnOtherNode { .. }) => Ok(None),
        Err(RegistryError::ConfigSyntax { .. }) => {
            let is_vm = guests.store.get(&guests.vm_config_path(vmid)).await?.is_some();
            Ok(Some(if is_vm { GuestKind::Vm } else { GuestKind::Container }))
        }
        Err(error) => Err(error.into()),
    }
}

/// The findings of the guests that have a process.
pub(super) fn of_processes(guests: &Guests) -> Vec<Finding> {
    let mut findings = Vec::new();
    for vmid in guests.vmids_with_process() {
        let mut add = |id, fault: &str, remedy: &str| {
            let (object, reason) = (format!("guest:{vmid}"), format!("guest {vmid} {fault}"));
            findings.push(error(id, &guests.node, &object, reason, remedy));
        };
        let restart = format!("run 'qm stop {vmid}' and 'qm start {vmid}' on its node");
        let vm = guests.vm(vmid).filter(|vm| vm.stuck_on.get().is_none());
        match vm.as_ref().map(|vm| vm.status()).as_deref() {
            _ if guests.fencing.is_suspended(vmid) => add(
                Reason::GuestSuspended,
                "is suspended by fencing, because the HA lease of its node expired",
                "restore the node's quorum, its had and the guest's storages; 'ha-manager status' there shows what it waits for",
            ),
            Some("io-error") => add(
                Reason::GuestPaused,
                "is paused after a disk I/O error",
                &format!("free space on its storage or repair that, then run 'qm resume {vmid}' on its node"),
            ),
            Some(state @ ("guest-panicked" | "internal-error" | "watchdog")) => {
                add(Reason::GuestPaused, &format!("is paused in the QEMU state '{state}'"), &restart);
            }
            None if guests.hung(vmid).is_some() => add(
                Reason::GuestPaused,
                "has a QEMU process that does not respond",
                &format!("check its storages; if they are online, {restart}"),
            ),
            _ => {}
        }
        if let Some(errors) = vm.and_then(|vm| disk_errors(&vm.run_state())) {
            let remedy = format!(
                "repair the storage, {restart}, then check its file systems; only a restart renews an NFS lock that was lost"
            );
            add(Reason::GuestIoError, &format!("has had disk I/O errors: {errors}"), &remedy);
        }
        for (key, image) in guests.containers.get(vmid).map(|it| it.damaged_volumes()).unwrap_or_default() {
            let remedy = format!(
                "repair the storage, and run 'pct stop {vmid}' on its node; once it has stopped, run 'e2fsck -fp {image:?}' and 'pct start {vmid}'"
            );
            add(
                Reason::GuestIoError,
                &format!("has file system errors on {key}, which may have become read-only"),
                &remedy,
            );
        }
        let conflict = guests.fencing.conflict(vmid);
        if !conflict.is_empty() {
            let remedy =
                "bring the guest's process, configuration and lease to one node; see docs/guide/recovery.md";
            findings.push(error(
                Reason::GuestStray,
                &guests.node,
                &format!("guest:{vmid}"),
                conflict,
                remedy,
            ));
        }
    }
    findings
}

fn disk_errors(state: &RunState) -> Option<String> {
    let lost = state.lost_writes.iter().filter(|(_, cause)| *cause != write_back::UNKNOWN);
    let errors: Vec<String> =
        state.io_errors.iter().chain(lost).map(|(disk, error)| format!("{disk}: {error}")).collect();
    (!errors.is_empty()).then(|| errors.join("; "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn only_a_guest_that_an_operator_must_start_here_is_down() {
        let configd = FakeStore::default();
        configd.put("nodes/hp1/lxc/100.conf", "memory: 16\n");
        configd.put("nodes/hp2/qemu-server/101.conf", "memory: 16\n");
        configd.put("nodes/hp1/qemu-server/102.conf", "template: 1\n");
        configd.put("nodes/hp1/qemu-server/103.conf", "memory: 16\n");
        configd.put("ha/resources.cfg", "vm: 103\n\tstate started\n");
        let (_root, guests) = guests("hp1", &configd);
        for vmid in 100..=104 {
            guests.set_failure(Vmid::try_from(vmid).unwrap(), Some("killed".to_owned()));
        }

        let found = down(&guests).await.unwrap();

        assert_eq!((found.len(), guests.outages.all().len()), (1, 1), "{found:?}");
        assert!(found[0].way_out.contains("'pct start 100'"), "{found:?}");
    }
}
