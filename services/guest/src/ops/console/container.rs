//! Looks into a running container: commands, consoles and network interfaces.

use std::sync::Arc;

use guestd_container::{
    Container,
    attach::{Mode, Session},
};
use quorate_formats::guest::VmConfig;
use quorate_proto::guest::v1::{AttachRequest, ContainerInterface};
use quorate_types::{GuestKind, Vmid};

use super::Target;
use crate::{
    admit::{self, Caller, Intent},
    checks::access::Access,
    error::{Error, RegistryError},
    guests::Guests,
};

/// Starts the session that the first request describes.
pub(crate) async fn attach(guests: &Guests, request: &AttachRequest) -> Result<Session, Error> {
    let (container, config) = running_container(guests, Vmid::try_from(request.vmid)?).await?;
    Ok(container.attach(&config, request)?)
}

/// Looks up the console of a container.
pub(crate) async fn find_terminal(guests: &Guests, vmid: Vmid, access: Access) -> Result<Target, Error> {
    let (container, config) = running_container(guests, vmid).await?;
    if access == Access::Session {
        // The process decides: the configuration may have changed since the start.
        if !container.is_unprivileged().await?.ok_or(RegistryError::NotRunning(vmid.get()))? {
            // Also a login prompt: root may have left a shell on that terminal.
            access.require_root("console", "the container is privileged")?;
        }
    }
    let missing = |console, remedy| Err(Error::ConsoleMissing { vmid: vmid.get(), console, remedy });
    match Mode::of(&config) {
        Mode::Tty if config.number("tty", 2) == 0 => missing("terminal", "raise 'tty' or change 'cmode'"),
        Mode::Console if config.get("console").is_some() && !config.flag("console") => {
            missing("/dev/console", "enable 'console' or change 'cmode'")
        }
        mode => Ok(Target::Terminal(container, mode)),
    }
}

async fn running_container(guests: &Guests, vmid: Vmid) -> Result<(Arc<Container>, VmConfig), Error> {
    let config =
        admit::check(guests, (vmid, GuestKind::Container), Intent::Observe, Caller::USER).await?.config;
    Ok((guests.containers.get(vmid).ok_or(RegistryError::NotRunning(vmid.get()))?, config))
}

/// `ListInterfaces`.
pub(crate) async fn container_interfaces(
    guests: &Guests,
    vmid: Vmid,
) -> Result<Vec<ContainerInterface>, Error> {
    guests.load_config(vmid).await?.require(GuestKind::Container)?;
    let Some(container) = guests.containers.get(vmid) else { return Ok(Vec::new()) };
    Ok(container.interfaces().await?)
}
