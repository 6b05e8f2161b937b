//! Suspending, resuming and resetting a running VM.

use quorate_types::Vmid;
use serde_json::Value;

use crate::{
    error::Error,
    ha::fence,
    registry::{Guests, config::check_lock},
};

/// Suspends or resumes a VM.
pub(crate) async fn set_paused(
    guests: &Guests,
    vmid: Vmid,
    paused: bool,
    skip_lock: bool,
) -> Result<(), Error> {
    fence::check_not_suspended(guests, vmid)?;
    let _guest_lock = guests.lock_guest(vmid).await;
    check_lock(vmid, &guests.load_vm_config(vmid).await?.config, skip_lock)?;
    let vm = guests.running_vm(vmid)?;
    vm.execute(if paused { "stop" } else { "cont" }, Value::Null).await?;
    vm.query_status().await.map_err(Error::qmp(vmid))?;
    guests.notify_changed(vmid);
    Ok(())
}

/// Presses the reset button.
pub(crate) async fn reset(guests: &Guests, vmid: Vmid, skip_lock: bool) -> Result<(), Error> {
    fence::check_not_suspended(guests, vmid)?;
    let _guest_lock = guests.lock_guest(vmid).await;
    check_lock(vmid, &guests.load_vm_config(vmid).await?.config, skip_lock)?;
    guests.running_vm(vmid)?.execute("system_reset", Value::Null).await?;
    Ok(())
}
