//! Suspending, resuming and resetting a running VM.

use quorate_types::{GuestKind, Vmid};
use serde_json::Value;

use crate::{
    admit::{Caller, Intent, admit},
    error::Error,
    guests::Guests,
};

/// Suspends or resumes a VM.
pub(crate) async fn set_paused(
    guests: &Guests,
    vmid: Vmid,
    paused: bool,
    caller: Caller,
) -> Result<(), Error> {
    let _guest = admit(guests, (vmid, GuestKind::Vm), Intent::Control, caller).await?;
    let vm = guests.running_vm(vmid)?;
    vm.execute(if paused { "stop" } else { "cont" }, Value::Null).await?;
    vm.query_status().await.map_err(Error::qmp(vmid))?;
    guests.notify_changed(vmid);
    Ok(())
}

/// Presses the reset button.
pub(crate) async fn reset(guests: &Guests, vmid: Vmid, caller: Caller) -> Result<(), Error> {
    let _guest = admit(guests, (vmid, GuestKind::Vm), Intent::Control, caller).await?;
    guests.running_vm(vmid)?.execute("system_reset", Value::Null).await?;
    Ok(())
}
