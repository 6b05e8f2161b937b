//! `GuestSetup`: the steps that follow a creation or a clone.
//!
//! Each is a call to the guest's node, which for a clone may be another one. The gateway has authorized
//! them with the request. They are not cancellable: the guest exists, so its operation is completed.

use std::time::Duration;

use quorate_daemon::{
    client::{daemon_channel, deadline},
    status,
};
use quorate_formats::{
    guest::{VmConfig, keys::KeyError, references::is_volume_key},
    paths,
    syntax::property,
};
use quorate_proto::{
    guest::v1::{self as api, GuestSetup, guest_service_client::GuestServiceClient},
    ha::v1::{SetResourceRequest, Setting, ha_service_client::HaServiceClient},
};
use quorate_types::{GuestKind, NodeName, Reason, Vmid};
use tonic::{Code, Request, Status};

use crate::{error::Error, guests::Guests};

/// Deadline of one step. The longest is the check and growth of a container's file system.
const STEP_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Checks a setup before its guest is created. `has_key` tells whether the guest will have a key.
pub(super) fn check(setup: &GuestSetup, has_key: impl Fn(&str) -> bool) -> Result<(), Error> {
    if let Some(entry) = setup.entries.iter().find(|entry| is_volume_key(&entry.key)) {
        return Err(KeyError::new(&entry.key, "a setup cannot set a disk; add it afterwards").into());
    }
    match setup.min_disk_mib.keys().find(|key| !is_volume_key(key) || !has_key(key)) {
        Some(key) => Err(KeyError::new(key, "the new guest has no such disk to grow").into()),
        None => Ok(()),
    }
}

/// Runs the steps for a new guest on `node`, and returns their warnings.
pub(super) async fn run(
    guests: &Guests,
    node: &str,
    kind: GuestKind,
    guest: Vmid,
    setup: GuestSetup,
) -> Result<Vec<String>, Error> {
    let (vmid, GuestSetup { entries, min_disk_mib, ha, start }) = (guest.get(), setup);
    let (r#type, sid) = match kind {
        GuestKind::Vm => (api::GuestType::VirtualMachine.into(), format!("vm:{vmid}")),
        GuestKind::Container => (api::GuestType::Container.into(), format!("ct:{vmid}")),
    };
    let mut owner = GuestServiceClient::new(match node.parse::<NodeName>() {
        Ok(name) if node != guests.node => daemon_channel(&guests.root, "gatewayd").at(&name),
        _ => daemon_channel(&guests.root, "guestd"),
    });
    let mut warnings = Vec::new();
    if !entries.is_empty() {
        let set =
            owner.set_config(step(api::SetConfigRequest { vmid, entries, r#type, ..Default::default() }));
        warnings.extend(set.await.map_err(failed(vmid, "apply its settings"))?.into_inner().warnings);
    }
    let path = paths::guest_config(node, kind, guest);
    for (disk, mib) in min_disk_mib {
        let action = format!("grow {disk}");
        if disk_bytes(guests, &path, &disk).await.map_err(failed(vmid, &action))? >> 20 < mib {
            let request =
                api::ResizeDiskRequest { vmid, disk, size: format!("{mib}M"), r#type, ..Default::default() };
            owner.resize_disk(step(request)).await.map_err(failed(vmid, &action))?;
        }
    }
    if ha {
        let state =
            Setting { key: "state".to_owned(), value: if start { "started" } else { "stopped" }.to_owned() };
        let request = SetResourceRequest { sid, settings: vec![state], add: true, ..Default::default() };
        let added =
            HaServiceClient::new(daemon_channel(&guests.root, "had")).set_resource(step(request)).await;
        warnings.extend(added.map_err(failed(vmid, "add it to HA"))?.into_inner().warnings);
    } else if start {
        let started = owner.start(step(api::StartRequest { vmid, r#type, ..Default::default() })).await;
        warnings.extend(started.map_err(failed(vmid, "start it"))?.into_inner().warnings);
    }
    Ok(warnings)
}

fn step<T>(message: T) -> Request<T> {
    quorate_task::on_behalf(deadline(message, STEP_TIMEOUT))
}

/// The size of a disk in the configuration at `path`. It is 0 if unknown, which leaves the verdict to the resize.
async fn disk_bytes(guests: &Guests, path: &str, disk: &str) -> Result<u64, Status> {
    let file = guests.store.get(path).await.map_err(quorate_client::Error::into_status)?;
    let config = file.and_then(|file| VmConfig::parse(&file.content).ok()).unwrap_or_default();
    Ok(config.get(disk).and_then(|line| property::size(property::find(line, "size")?)).unwrap_or(0))
}

fn failed(vmid: u32, action: &str) -> impl FnOnce(Status) -> Status {
    move |cause| {
        let message = format!(
            "guest {vmid} was created and is stopped, but its setup could not {action}: {}",
            cause.message()
        );
        let reason = status::reason(&cause).map(|info| info.reason).unwrap_or_default();
        status::error(
            Code::Aborted,
            Reason::SetupFailed,
            message,
            [("vmid", vmid.to_string()), ("cause", reason)],
        )
    }
}
