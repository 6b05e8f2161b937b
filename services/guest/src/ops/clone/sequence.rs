//! The steps of every clone: lock the source, reserve the VMID, copy or link, commit, and hand the clone to its node.

use std::sync::Arc;

use guest_core::container::copy::portable;
use guestd_registry::task::ProgressSink;
use quorate_client::Priority;
use quorate_formats::guest::{VmConfig, container::keys as container_keys, keys, text_limits};
use quorate_proto::guest::v1::{CloneGuestRequest, CloneMode};
use quorate_types::{GuestKind, Vmid};
use tokio::sync::OwnedMutexGuard;

use super::{container, vm};
use crate::{
    admit::{Reservation, lock_to_read},
    checks::{access::Access, firewall},
    error::{Error, RegistryError},
    guests::{Guests, Task},
    ops::{
        create::{
            check_not_busy, check_vmid_free,
            vmid::{self, with_vmid},
        },
        disk::copy::requested_format,
        migrate::mobility,
        snapshot::{native::check_complete, sections::find_snapshot},
    },
};

/// The config lock of the source.
const LOCK: &str = "clone";

/// A clone whose source cannot change.
pub(super) struct Cloner<'a> {
    pub(super) guests: &'a Arc<Guests>,
    pub(super) kind: GuestKind,
    pub(super) request: &'a CloneGuestRequest,
    pub(super) progress: &'a ProgressSink,
    /// The source's task; `None` for a linked clone of a VM.
    pub(super) task: Option<&'a Task>,
    pub(super) is_linked: bool,
    /// The configuration that is cloned.
    pub(super) original: &'a VmConfig,
    pub(super) access: Access,
}

/// Clones a guest, and returns the clone's VMID and whether it is full or linked. Calls `on_full` before a full clone's first event.
pub(super) async fn clone_guest(
    guests: &Arc<Guests>,
    progress: &ProgressSink,
    kind: GuestKind,
    request: &CloneGuestRequest,
    access: Access,
    on_full: impl FnOnce(),
) -> Result<(Vmid, CloneMode), Error> {
    let vmid = Vmid::try_from(request.vmid)?;
    requested_format(&request.format)?;
    for (key, value) in requested_settings(kind, request) {
        match kind {
            GuestKind::Vm => keys::check(key, value)?,
            GuestKind::Container => container_keys::check(key, value)?,
        }
        text_limits::check(key, value, None)?;
    }
    let tries_link = matches!(request.mode(), CloneMode::Linked | CloneMode::Auto);
    let linked = match kind {
        GuestKind::Vm if tries_link => vm::clone_linked(guests, progress, vmid, request, access).await?,
        _ => None,
    };
    let (new_vmid, is_linked) = match linked {
        Some(new_vmid) => (new_vmid, true),
        None => {
            let _turn = wait_for_turn(guests, vmid, request.new_vmid).await?;
            if let Ok(new_vmid) = Vmid::try_from(request.new_vmid) {
                check_not_busy(guests, kind, new_vmid)?;
            }
            let task = Task::begin(guests, vmid, progress.clone())?;
            let is_linked = kind == GuestKind::Container
                && tries_link
                && container::link::prepare_linked_clone(guests, request, access).await?;
            if !is_linked {
                on_full();
            }
            let cloned = async {
                let current = lock_to_read(guests, &task.operation, kind, LOCK, None).await?;
                if let Some(section) = current.snapshot(&request.snapshot) {
                    guestd_replication::snapshot::check_usable(guests, vmid, &request.snapshot, &section)
                        .await?;
                }
                let state = state_to_clone(kind, vmid, current, &request.snapshot)?;
                access.check_clone(kind, vmid, &state)?;
                let (task, original) = (Some(&task), &state);
                Cloner { guests, kind, request, progress, task, is_linked, original, access }.run().await
            };
            let new_vmid = task.run(cloned).await?;
            (new_vmid, is_linked)
        }
    };
    guests.cluster_log(Priority::Info, format!("guest {new_vmid} was cloned from guest {vmid}")).await;
    mobility::hand_over_clone(guests, new_vmid, &request.target).await?;
    Ok((new_vmid, if is_linked { CloneMode::Linked } else { CloneMode::Full }))
}

/// The settings that a request gives the clone.
fn requested_settings(kind: GuestKind, request: &CloneGuestRequest) -> Vec<(&'static str, &str)> {
    let name_key = if kind == GuestKind::Vm { "name" } else { "hostname" };
    let settings = [(name_key, request.name.as_str()), ("description", request.description.as_str())];
    settings.into_iter().filter(|(_, value)| !value.is_empty()).collect()
}

/// Whether a clone that may be linked is. An `obstacle` fails a request that insists on it.
pub(super) fn may_link(request: &CloneGuestRequest, obstacle: Option<String>) -> Result<bool, Error> {
    match obstacle {
        Some(reason) if request.mode() == CloneMode::Linked => {
            let reason = format!("cannot create a linked clone: {reason}, or create a full clone");
            Err(Error::invalid("mode", reason))
        }
        obstacle => Ok(obstacle.is_none()),
    }
}

/// Checks the requested VMID before a template's volumes become base images. That is irreversible, so a clone that would be
/// rejected must not cause it.
pub(super) async fn check_before_conversion(
    guests: &Guests,
    request: &CloneGuestRequest,
    access: Access,
) -> Result<(), Error> {
    if request.new_vmid != 0 {
        let new_vmid = Vmid::try_from(request.new_vmid)?;
        check_vmid_free(guests, new_vmid).await?;
        access.check_vmid(guests, new_vmid).await?;
    }
    Ok(())
}

/// Queues a clone that locks its source behind the others of the same template. `None` for any other source, whose second
/// clone fails at once. Hold the result until the source's task has ended.
async fn wait_for_turn(
    guests: &Guests,
    vmid: Vmid,
    new_vmid: u32,
) -> Result<Option<OwnedMutexGuard<()>>, Error> {
    if !guests.load_config(vmid).await?.config.flag("template") {
        return Ok(None);
    }
    let queue = guests.clone_queue(vmid);
    if let Ok(turn) = queue.clone().try_lock_owned() {
        return Ok(Some(turn));
    }
    if let Ok(new_vmid) = Vmid::try_from(new_vmid) {
        check_vmid_free(guests, new_vmid).await?;
    }
    quorate_task::accept();
    let turn = quorate_task::cancellation().run_until_cancelled(queue.lock_owned()).await;
    turn.map(Some).ok_or(RegistryError::Cancelled(vmid.get()).into())
}

/// The current configuration, or that of a snapshot.
fn state_to_clone(kind: GuestKind, vmid: Vmid, current: VmConfig, name: &str) -> Result<VmConfig, Error> {
    if name.is_empty() {
        return Ok(if kind == GuestKind::Vm { current } else { portable(&current) });
    }
    let snapshot = find_snapshot(vmid, &current, name)?;
    check_complete(name, &snapshot)?;
    Ok(if kind == GuestKind::Vm { vm::state_of_snapshot(&current, snapshot) } else { portable(&snapshot) })
}

impl Cloner<'_> {
    /// Creates the clone on this node, and returns its VMID.
    pub(super) async fn run(&self) -> Result<Vmid, Error> {
        mobility::check_clone_target(self.guests, self.original, &self.request.storage, &self.request.target)
            .await?;
        let (vmid, ()) =
            with_vmid(self.guests, self.request.new_vmid, |new_vmid| self.create(new_vmid)).await?;
        Ok(vmid)
    }

    async fn create(&self, new_vmid: Vmid) -> Result<(), Error> {
        let Self { guests, kind, request, .. } = *self;
        // Before the reservation takes that guest's lock, which this or another linked clone may hold.
        check_vmid_free(guests, new_vmid).await?;
        self.access.check_vmid(guests, new_vmid).await?;
        let clone_task = Task::begin(guests, new_vmid, ProgressSink::new(|_| ()))?;
        let committed = async {
            let reservation =
                Reservation::new(guests, &clone_task.operation, kind, false, &request.pool).await?;
            let mut config = match kind {
                GuestKind::Vm => Box::pin(self.copy_vm(&clone_task, new_vmid)).await?,
                GuestKind::Container => Box::pin(container::copy(self, &clone_task, &reservation)).await?,
            };
            config.remove("template");
            for (key, value) in requested_settings(kind, request) {
                config.set(key, value);
            }
            let rules = firewall::rules(guests, Vmid::try_from(request.vmid)?).await?;
            reservation.with_rules(rules).commit(&config, &[]).await
        };
        clone_task.run_for(self.task.unwrap_or(&clone_task), committed).await?;
        // While the task still keeps backups of the clone from starting.
        for warning in vmid::inherited(guests, new_vmid).await {
            self.progress.log(warning);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, guests};

    #[test]
    fn a_special_section_is_not_cloned_as_a_snapshot() {
        let config = VmConfig::parse(b"memory: 16\n\n[special:cloudinit]\nname: a\n").unwrap();
        for kind in GuestKind::ALL {
            let state =
                state_to_clone(kind, Vmid::try_from(100).unwrap(), config.clone(), "special:cloudinit");
            assert!(matches!(state, Err(Error::SnapshotUnknown { vmid: 100, .. })));
        }
    }

    #[tokio::test]
    async fn a_clone_to_a_taken_vmid_does_not_convert_the_template() {
        let (configd, path) = (FakeStore::default(), "nodes/hp1/qemu-server/100.conf");
        let template = "scsi0: local:100/vm-100-disk-0.raw\ntemplate: 1\n";
        configd.put(path, template);
        configd.put("nodes/hp2/qemu-server/101.conf", "memory: 16\n");
        let (root, guests) = guests("hp1", &configd);
        let images = root.path().join("var/lib/vz/images/100");
        std::fs::create_dir_all(&images).unwrap();
        std::fs::write(images.join("vm-100-disk-0.raw"), [0; 512]).unwrap();
        let request = CloneGuestRequest {
            vmid: 100,
            new_vmid: 101,
            mode: CloneMode::Linked.into(),
            ..Default::default()
        };
        let progress = ProgressSink::new(|_| ());
        let cloned = clone_guest(&guests, &progress, GuestKind::Vm, &request, Access::Full, || ()).await;
        assert!(matches!(cloned, Err(Error::GuestExists { vmid: 101, .. })), "{cloned:?}");
        assert_eq!(configd.text(path).unwrap(), template);
        assert!(images.join("vm-100-disk-0.raw").exists());
    }
}
