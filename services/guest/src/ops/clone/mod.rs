//! The clone requests as a whole: the copy (`sequence.rs`), its delivery to the target node, and its setup.

mod container;
mod delivery;
mod sequence;
mod vm;

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use guestd_registry::task::ProgressSink;
use quorate_formats::guest::keys;
use quorate_proto::guest::v1::{
    CloneContainerRequest, CloneGuestRequest, CloneGuestResponse, CloneMode, CreateRequest, GuestSetup,
};
use quorate_types::{GuestKind, Vmid};

use self::sequence::clone_guest;
use crate::{checks::access::Access, error::Error, guests::Guests, ops::setup};

/// Clones a VM, and returns the last response. The others go to `send`, which must not block.
pub(crate) async fn clone(
    guests: &Arc<Guests>,
    access: Access,
    mut request: CloneGuestRequest,
    send: Arc<dyn Fn(CloneGuestResponse) + Send + Sync>,
) -> Result<CloneGuestResponse, Error> {
    let node = if request.target.is_empty() { guests.node.clone() } else { request.target.clone() };
    if let Some(steps) = &request.setup {
        check_setup(guests, access, &request, steps).await?;
    }
    let migration = match request.migrate && node != guests.node {
        true => Some(delivery::plan(guests, access, &mut request).await?),
        false => None,
    };
    let is_full = Arc::new(AtomicBool::new(false));
    let progress = ProgressSink::new({
        let (send, is_full) = (send.clone(), is_full.clone());
        move |event| {
            let mode = if is_full.load(Ordering::SeqCst) { CloneMode::Full } else { CloneMode::Linked };
            send(CloneGuestResponse { event: Some(event), mode: mode.into(), ..Default::default() });
        }
    });
    let on_full = || is_full.store(true, Ordering::SeqCst);
    let (vmid, mode) =
        Box::pin(clone_guest(guests, &progress, GuestKind::Vm, &request, access, on_full)).await?;
    let response = CloneGuestResponse { mode: mode.into(), ..Default::default() };
    if let Some(planned) = migration {
        let relay = |migration| {
            send(CloneGuestResponse { migrating_vmid: vmid.get(), migration, ..response.clone() })
        };
        relay(None);
        delivery::deliver(guests, vmid, planned, |event| relay(Some(event))).await?;
    }
    if let Some(steps) = request.setup {
        for warning in setup::run(guests, &node, GuestKind::Vm, vmid, steps).await? {
            progress.log(warning);
        }
    }
    Ok(CloneGuestResponse { vmid: vmid.get(), ..response })
}

/// Clones a container, and returns the clone's VMID, which the request must name.
pub(crate) async fn clone_container(
    guests: &Arc<Guests>,
    progress: &ProgressSink,
    request: CloneContainerRequest,
    access: Access,
) -> Result<Vmid, Error> {
    let new_vmid = Vmid::try_from(request.new_vmid)?;
    let request = CloneGuestRequest {
        vmid: request.vmid,
        new_vmid: request.new_vmid,
        name: request.hostname,
        storage: request.storage,
        snapshot: request.snapshot,
        description: request.description,
        mode: request.mode,
        pool: request.pool,
        target: request.target,
        ..Default::default()
    };
    Box::pin(clone_guest(guests, progress, GuestKind::Container, &request, access, || ())).await?;
    Ok(new_vmid)
}

/// The steps run with root's access, so this is where a session's settings are checked.
async fn check_setup(
    guests: &Guests,
    access: Access,
    request: &CloneGuestRequest,
    steps: &GuestSetup,
) -> Result<(), Error> {
    let current = guests.load_latest_vm_config(Vmid::try_from(request.vmid)?).await?.config;
    let original = current.snapshot(&request.snapshot).unwrap_or(current);
    setup::check(steps, |key| original.get(key).is_some())?;
    access.check_create(&CreateRequest {
        vmid: request.vmid,
        entries: steps.entries.clone(),
        ..Default::default()
    })?;
    Ok(steps.entries.iter().try_for_each(|entry| keys::check(&entry.key, &entry.value))?)
}
