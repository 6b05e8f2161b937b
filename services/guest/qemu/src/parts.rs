//! Adds objects to a running QEMU, and removes them.
//!
//! Objects are added through the human monitor, which takes the syntax of the command line. QMP would need each option's type.

use std::time::Duration;

use guest_core::command_line::parts::{Kind, Part};
use guestd_host::guard::require_volume_check;
use quorate_daemon::telemetry::chain;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use crate::vm::Vm;

/// How long a guest is given to release a PCI device, and QEMU to free what that device used.
pub(crate) const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The monitor truncates a longer argument.
const OPTIONS_MAX: usize = 1023;

/// Executes a QMP command; the error is QEMU's message.
pub(crate) async fn execute(vm: &Vm, command: &str, arguments: Value) -> Result<Value, String> {
    vm.execute(command, arguments).await.map_err(|error| chain(&error))
}

/// Adds parts in their order. After a failure, those that were added are removed.
pub(crate) async fn add(vm: &Vm, parts: &[Part]) -> Result<(), String> {
    if parts.iter().any(opens_block_volume) {
        require_volume_check(&vm.directory).map_err(|error| chain(&error))?;
    }
    for (index, part) in parts.iter().enumerate() {
        if let Err(reason) = add_one(vm, part).await {
            if let Err(reason) = remove(vm, &parts[..index]).await {
                tracing::warn!(vmid = vm.vmid.get(), reason, "cannot undo a partial hot plug");
            }
            return Err(reason);
        }
    }
    Ok(())
}

fn opens_block_volume(part: &Part) -> bool {
    part.options.split(',').any(|option| matches!(option, "driver=host_device" | "driver=rbd"))
}

async fn add_one(vm: &Vm, part: &Part) -> Result<(), String> {
    let command = match part.kind {
        Kind::Thread => {
            return execute(vm, "object-add", json!({ "qom-type": "iothread", "id": part.id }))
                .await
                .map(drop);
        }
        Kind::Node => "drive_add -n 0",
        Kind::Netdev => "netdev_add",
        Kind::Device => "device_add",
    };
    if part.options.len() > OPTIONS_MAX {
        return Err(format!("the options of {} are longer than {OPTIONS_MAX} bytes", part.id));
    }
    let line = format!("{command} \"{}\"", part.options.replace('\\', r"\\").replace('"', "\\\""));
    let output = execute(vm, "human-monitor-command", json!({ "command-line": line })).await?;
    // The monitor reports a failure only as text.
    if exists(vm, part).await? && !is_failure(output.as_str().unwrap_or_default()) {
        return Ok(());
    }
    Err(format!("QEMU rejected {}: {}", part.id, output.as_str().unwrap_or_default().trim()))
}

fn is_failure(output: &str) -> bool {
    output.lines().any(|line| !line.trim().is_empty() && !line.contains("warning:"))
}

/// Removes those of the parts that exist.
pub(crate) async fn remove(vm: &Vm, parts: &[Part]) -> Result<(), String> {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    let (devices, backends): (Vec<&Part>, Vec<&Part>) =
        parts.iter().partition(|part| part.kind == Kind::Device);
    // A controller goes first and takes its disk along, so a guest that does not release it keeps both.
    for part in devices.into_iter().chain(backends.into_iter().rev()) {
        let (command, name) = match part.kind {
            Kind::Thread => ("object-del", "id"),
            Kind::Node => ("blockdev-del", "node-name"),
            Kind::Netdev => ("netdev_del", "id"),
            Kind::Device => ("device_del", "id"),
        };
        let mut refusal = None;
        let mut is_requested = false;
        while exists(vm, part).await? {
            if is_requested && Instant::now() > deadline {
                return Err(refusal.unwrap_or_else(|| {
                    format!("the guest has not released {} within {} s", part.id, RELEASE_TIMEOUT.as_secs())
                }));
            }
            if is_requested {
                sleep(POLL_INTERVAL).await;
            }
            // A back end stays in use until QEMU has freed its device. A second request may cancel the removal of a device.
            if !is_requested || part.kind != Kind::Device {
                refusal = execute(vm, command, json!({ name: part.id })).await.err();
            }
            is_requested = true;
        }
    }
    Ok(())
}

/// Whether QEMU has a part.
pub(crate) async fn exists(vm: &Vm, part: &Part) -> Result<bool, String> {
    let (command, arguments, name) = match part.kind {
        Kind::Thread => ("qom-list", json!({ "path": "/objects" }), "name"),
        Kind::Device => ("qom-list", json!({ "path": "/machine/peripheral" }), "name"),
        Kind::Node => ("query-named-block-nodes", json!({ "flat": true }), "node-name"),
        // QMP has no list of them.
        Kind::Netdev => {
            let list =
                execute(vm, "human-monitor-command", json!({ "command-line": "info network" })).await?;
            let is_it = |line: &str| {
                let rest = line.trim_start_matches([' ', '\\']).strip_prefix(&format!("{}: ", part.id));
                rest.is_some_and(|rest| !rest.contains("type=nic"))
            };
            return Ok(list.as_str().unwrap_or_default().lines().any(is_it));
        }
    };
    let list = execute(vm, command, arguments).await?;
    Ok(list.as_array().into_iter().flatten().any(|one| one[name] == part.id.as_str()))
}
