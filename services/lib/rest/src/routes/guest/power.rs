//! Starting and stopping guests. An HA-managed guest is handed to HA, and the task ends when HA has acted.

use quorate_proto::guest::v1::{
    RebootRequest, ResetRequest, ResumeGuestRequest, ShutdownRequest, StartAllRequest, StartRequest,
    StopAllRequest, StopRequest, SuspendGuestRequest,
};
use serde_json::Value;

use super::{Kind, VM, skiplock, task, timeout, timeout_ms, vmids};
use crate::{Context, Param, Result, Route};

pub(super) fn routes(kind: Kind) -> Vec<Route> {
    let path = |action: &str| kind.path(&format!("/status/{action}"));
    let no_timeout = || timeout().describe("Accepted for compatibility; the node applies its own limit.");
    let start_timeout = match kind == VM {
        true => timeout().describe("Seconds that QEMU may take to start, if more than the node's own limit."),
        false => no_timeout(),
    };
    let mut routes = vec![
        Route::post(path("start"), "Start the guest.", move |c| start(c, kind))
            .params([skiplock(), start_timeout]),
        Route::post(path("stop"), "Stop the guest immediately.", move |c| stop(c, kind))
            .params([skiplock(), no_timeout()]),
        Route::post(path("shutdown"), "Shut the guest down.", move |c| shutdown(c, kind)).params([
            skiplock(),
            timeout(),
            Param::boolean("forceStop").describe("Stop the guest when the timeout expires."),
        ]),
        Route::post(path("reboot"), "Shut the guest down and start it with its pending changes.", move |c| {
            reboot(c, kind)
        })
        .params([timeout()]),
    ];
    if kind == VM {
        routes.extend([
            Route::post(path("reset"), "Reset the VM.", reset).params([skiplock()]),
            Route::post(path("suspend"), "Pause the VM.", suspend).params([skiplock(), no_timeout()]),
            Route::post(path("resume"), "Resume the paused VM.", resume).params([skiplock()]),
        ]);
    }
    routes
}

pub(super) fn node_routes() -> Vec<Route> {
    let vms = || Param::list("vms").describe("Consider only these guests.");
    vec![
        Route::post("/nodes/{node}/startall", "Start the node's guests that have 'onboot'.", start_all)
            .params([
                vms(),
                Param::boolean("force").describe("Also start those without 'onboot'."),
                Param::string("max-workers")
                    .describe("Concurrent starts. Default: max_workers of datacenter.cfg, or 16."),
            ]),
        Route::post("/nodes/{node}/stopall", "Shut the node's guests down.", stop_all).params([
            vms(),
            timeout(),
            Param::boolean("force-stop").describe("Stop a guest when the timeout expires; on by default."),
        ]),
    ]
}

async fn start(c: Context, kind: Kind) -> Result<Value> {
    let (vmid, skip_lock, r#type, timeout_ms) = (c.vmid(), c.flag("skiplock"), kind.proto(), timeout_ms(&c));
    let request =
        StartRequest { vmid, skip_lock, r#type, hand_to_ha: true, timeout_ms, ..Default::default() };
    task(&c, "GuestService/Start", request).await
}

async fn stop(c: Context, kind: Kind) -> Result<Value> {
    let (vmid, skip_lock, r#type) = (c.vmid(), c.flag("skiplock"), kind.proto());
    let request = StopRequest { vmid, skip_lock, r#type, hand_to_ha: true, ..Default::default() };
    task(&c, "GuestService/Stop", request).await
}

async fn shutdown(c: Context, kind: Kind) -> Result<Value> {
    let request = ShutdownRequest {
        vmid: c.vmid(),
        timeout_ms: timeout_ms(&c),
        force_stop: c.flag("forceStop"),
        skip_lock: c.flag("skiplock"),
        r#type: kind.proto(),
        hand_to_ha: true,
        ..Default::default()
    };
    task(&c, "GuestService/Shutdown", request).await
}

async fn reboot(c: Context, kind: Kind) -> Result<Value> {
    let request = RebootRequest { vmid: c.vmid(), timeout_ms: timeout_ms(&c), r#type: kind.proto() };
    task(&c, "GuestService/Reboot", request).await
}

async fn reset(c: Context) -> Result<Value> {
    task(&c, "GuestService/Reset", ResetRequest { vmid: c.vmid(), skip_lock: c.flag("skiplock") }).await
}

async fn suspend(c: Context) -> Result<Value> {
    let request = SuspendGuestRequest { vmid: c.vmid(), skip_lock: c.flag("skiplock") };
    task(&c, "GuestService/SuspendGuest", request).await
}

async fn resume(c: Context) -> Result<Value> {
    task(&c, "GuestService/ResumeGuest", ResumeGuestRequest { vmid: c.vmid(), skip_lock: c.flag("skiplock") })
        .await
}

async fn start_all(c: Context) -> Result<Value> {
    let max_workers = c.str("max-workers").map_or(Some(0), quorate_formats::datacenter::parse_max_workers);
    let max_workers =
        max_workers.ok_or_else(|| crate::Error::param("max-workers", "expected a number above 0"))?;
    let request = StartAllRequest { vmids: vmids(&c)?, force: c.flag("force"), max_workers };
    task(&c, "GuestService/StartAll", request).await
}

async fn stop_all(c: Context) -> Result<Value> {
    let force_stop = c.bool("force-stop").unwrap_or(true);
    let request = StopAllRequest { vmids: vmids(&c)?, timeout_ms: timeout_ms(&c), force_stop };
    task(&c, "GuestService/StopAll", request).await
}
