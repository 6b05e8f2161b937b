//! Creating and destroying a guest.

pub(crate) mod container;
pub(crate) mod destroy;
mod mounts;
pub(crate) mod vm;

use std::sync::Arc;

use quorate_proto::guest::v1 as api;
use quorate_types::{GuestKind, Vmid};
use tokio_util::sync::CancellationToken;

use self::{container::create_container, destroy::stop_for_destroy};
use crate::{
    checks::{access::Access, settings},
    error::Error,
    ops::{
        power::life_cycle::{self, StartOptions},
        setup,
    },
    registry::{
        Guests,
        vmid::{self, with_vmid},
    },
};

/// Creates a guest, and then starts it or runs its setup.
pub(crate) async fn create(
    guests: &Arc<Guests>,
    access: Access,
    mut request: api::CreateRequest,
) -> Result<api::CreateResponse, Error> {
    let kind =
        if request.r#type() == api::GuestType::Container { GuestKind::Container } else { GuestKind::Vm };
    let steps = take_setup(&mut request, kind)?;
    let abandoned = quorate_task::cancellation();
    let with = |vmid: Vmid| api::CreateRequest { vmid: vmid.get(), ..request.clone() };
    let (vmid, ()) =
        with_vmid(guests, request.vmid, |vmid| create_as(guests, access, with(vmid), &abandoned)).await?;
    // Before the start, whose failure keeps the guest.
    let inherited = vmid::inherited(guests, vmid).await;
    if request.start {
        life_cycle::start(guests, vmid, StartOptions::default()).await?;
    }
    let mut warnings = settings::warnings(guests, vmid).await?;
    warnings.extend(inherited);
    let mut status = guests.status(vmid).await?;
    if let Some(steps) = steps {
        let mut more = setup::run(guests, &guests.node, kind, vmid, steps).await?;
        more.retain(|warning| !warnings.contains(warning));
        warnings.extend(more);
        // HA may have chosen another node.
        status = guests.status(vmid).await.unwrap_or(status);
    }
    Ok(api::CreateResponse { status: Some(status), warnings })
}

/// Checks the setup of a request and takes it out. Its settings stay, as part of the initial configuration.
fn take_setup(request: &mut api::CreateRequest, kind: GuestKind) -> Result<Option<api::GuestSetup>, Error> {
    let Some(mut steps) = request.setup.take() else { return Ok(None) };
    if request.start {
        return Err(Error::InvalidField {
            field: "start",
            reason: "with a setup, use setup.start".to_owned(),
        });
    }
    let has = |entries: &[api::ConfigEntry], key: &str| entries.iter().any(|entry| entry.key == key);
    setup::check(&steps, |key| {
        has(&request.entries, key) || (kind, key) == (GuestKind::Container, "rootfs")
    })?;
    request.entries.retain(|entry| !has(&steps.entries, &entry.key));
    request.entries.append(&mut steps.entries);
    Ok(Some(steps))
}

/// Creates a guest with the request's VMID, which is not 0.
async fn create_as(
    guests: &Arc<Guests>,
    access: Access,
    request: api::CreateRequest,
    abandoned: &CancellationToken,
) -> Result<(), Error> {
    access.check_create(&request)?;
    let vmid = Vmid::try_from(request.vmid)?;
    access.check_vmid(guests, vmid).await?;
    access.check_volumes(guests, &request.entries).await?;
    if request.r#type() == api::GuestType::Container {
        create_container(guests, vmid, &request, abandoned).await
    } else {
        vm::create(guests, vmid, &request.entries, &request.pool, abandoned).await
    }
}

/// Destroys a guest, with `force` after stopping it.
pub(crate) async fn destroy(
    guests: &Arc<Guests>,
    vmid: Vmid,
    request: api::DestroyRequest,
) -> Result<api::DestroyResponse, Error> {
    if request.force && guests.is_running(vmid) {
        stop_for_destroy(guests, vmid, request.skip_lock, request.purge).await?;
    }
    let freed =
        destroy::destroy(guests, vmid, request.unreferenced_disks, request.skip_lock, request.purge).await?;
    Ok(api::DestroyResponse { freed })
}
