//! A container's part of a [start](super::start): the changes to its configuration, and the launch of LXC.

use std::sync::Arc;

use guestd_container::launch;
use guestd_fencing::RiskReport;
use guestd_host::guard::check_lease;
use quorate_client::Priority;
use quorate_formats::guest::VmConfig;
use quorate_types::{GuestKind, Vmid};

use super::start::StartOptions;
use crate::{
    checks::firewall,
    error::Error,
    guests::Guests,
    ops::{
        configure::change::apply_supported_pending, create::container::node_defaults, migrate,
        supervisor::container::supervise,
    },
};

/// Turns a configuration into that of the next start.
pub(super) fn update_config(config: &mut VmConfig, options: &StartOptions) -> Result<(), Error> {
    if options.paused {
        return Err(Error::invalid("paused", "a container cannot be started paused"));
    }
    apply_supported_pending(GuestKind::Container, config);
    config.remove(migrate::container::RESTART);
    Ok(())
}

/// Starts LXC, under a guard if the container has the epoch of an HA lease, and returns the PID of its monitor. On failure,
/// nothing is left of the container. `late_writer` is a fenced node that relies on its image locks.
pub(super) async fn launch(
    guests: &Arc<Guests>,
    vmid: Vmid,
    config: &VmConfig,
    guard_epoch: Option<u64>,
    late_writer: Option<&str>,
) -> Result<u32, Error> {
    guard_epoch.map_or(Ok(()), |epoch| check_lease(&guests.root, vmid, epoch))?;
    guestd_replication::guard::check_borrowed(guests, vmid, config).await?;
    let plan = launch::plan(&guests.containers, vmid, config).await?;
    firewall::check(guests, GuestKind::Container, vmid, config).await?;
    let (report, defaults) = (RiskReport::new(&guests.fencing, vmid), node_defaults(guests));
    let admit = |risk| report.wait(risk);
    let (container, problems) =
        launch::launch(&guests.containers, vmid, config, plan, defaults, (guard_epoch, late_writer), admit)
            .await?;
    let container = supervise(guests, container);
    drop(report);
    if !problems.is_empty() {
        let message = format!("guest {vmid} was not set up completely: {}", problems.join("; "));
        tracing::warn!(vmid = vmid.get(), "{message}");
        guests.cluster_log(Priority::Warning, message).await;
    }
    Ok(container.process.pid())
}

/// Turns changes of a running container's DNS settings into pending ones: its files are written when it starts.
pub(crate) fn defer_dns_changes(before: &VmConfig, config: &mut VmConfig) {
    for key in ["nameserver", "searchdomain"] {
        if config.get(key) == before.get(key) {
            continue;
        }
        let new = config.remove(key);
        before.get(key).into_iter().for_each(|old| config.set(key, old));
        match new {
            Some(new) => config.set_pending(key, &new),
            None => config.remove_pending(key),
        }
    }
}
