//! Detects a stalled replica, and yanks its connections.
//!
//! QMP does not show pending requests. A disk that completes writes is not stalled; otherwise the probe drains the disks, which
//! returns at once if they are idle. It thus tests the guest's own requests, on its own connections. A local disk that stalls
//! looks the same, and costs a short resync once it responds again.

use std::{
    io,
    net::{IpAddr, Shutdown, SocketAddr, TcpStream},
    path::Path,
    sync::atomic::Ordering,
    time::Duration,
};

use quorate_formats::guest::runtime::RuntimeFiles;
use replication_core::{Watchdog, replica::ExportId};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, timeout};

use super::{State, copy, device, graph};
use crate::{descriptors, error::Error, qmp::QmpError, vm::Vm};

/// The pause between two probes.
const INTERVAL: Duration = Duration::from_millis(400);
/// Interval between the checks of a probe that has not returned.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Watches the VM until QEMU exits. It does nothing while no replica is attached.
pub async fn run(vm: &Vm) {
    let watch = async {
        let mut is_connected = vm.replication.is_connected.subscribe();
        loop {
            // After one request has failed, QEMU waits for the others, which may hang.
            if vm.replication.state().export.is_some() && !*is_connected.borrow() {
                disconnect(vm).await;
            }
            if is_connected.wait_for(|is_connected| *is_connected).await.is_err() {
                return;
            }
            let stall = async {
                let mut counters = Vec::new();
                while !is_stalled(vm, &mut counters).await {
                    sleep(INTERVAL).await;
                }
            };
            let is_stalled = tokio::select! {
                () = stall => true,
                _ = is_connected.wait_for(|is_connected| !is_connected) => false,
            };
            if is_stalled {
                tracing::warn!(vmid = vm.vmid.get(), "a disk has stalled; disconnecting the replica");
                vm.replication.update(|state| state.is_broken = state.export.is_some());
            }
        }
    };
    tokio::select! {
        () = watch => {}
        () = vm.qmp.closed() => {}
    }
}

async fn disconnect(vm: &Vm) {
    // It fails if a detach deletes the connections meanwhile, and a detach repeats it.
    if let Err(error) = graph::yank(vm).await {
        let error = quorate_daemon::telemetry::chain(&error);
        tracing::debug!(vmid = vm.vmid.get(), error, "cannot disconnect the replica");
    }
    vm.replication.changed.notify_one();
}

/// Disconnects the replica of a QEMU that does not accept a QMP session, and returns whether it was connected.
///
/// A probe of an earlier guestd blocks the main loop while the replica stalls, and a new session cannot enable `yank` without
/// that loop.
pub async fn disconnect_hung(directory: &Path, pid: u32) -> Result<bool, Error> {
    let Some(state) = State::load(directory).await else { return Ok(false) };
    let Some(export) = state.export.clone() else { return Ok(false) };
    let host = quorate_daemon::scoped::ip_of(&export.host).map(|ip| IpAddr::to_canonical(&ip));
    let is_export = |peer: SocketAddr| peer.port() == export.port && Some(peer.ip().to_canonical()) == host;
    let is_socket = |_: &Path, target: &Path| Ok(target.to_string_lossy().starts_with("socket:"));
    let failed = |error: io::Error| Error::file(format!("/proc/{pid}/fd"))(error);
    let sockets = descriptors::duplicate(pid, is_socket).map_err(failed)?.into_iter().map(TcpStream::from);
    let connections: Vec<TcpStream> = sockets.filter(|it| it.peer_addr().is_ok_and(is_export)).collect();
    if connections.is_empty() {
        return Ok(false);
    }
    // As in `yank`, a full `/run` must not keep the VM blocked.
    let saved = State { is_broken: true, ..state }.save(directory);
    connections.iter().try_for_each(|it| it.shutdown(Shutdown::Both)).map_err(failed)?;
    saved.map(|()| true)
}

/// Runs one probe.
async fn is_stalled(vm: &Vm, counters: &mut Vec<u64>) -> bool {
    let Some(export) = vm.replication.state().export else { return false };
    let (began, mut watchdog, mut frozen_polls) = (Instant::now(), Watchdog::default(), 0);
    let mut probe = std::pin::pin!(probe(vm, counters));
    loop {
        // The time for which fencing has frozen QEMU does not count.
        if watchdog.poll(began.elapsed(), ExportId(export.id), &[frozen_polls]) {
            return true;
        }
        match timeout(POLL_INTERVAL, &mut probe).await {
            Ok(Ok(())) => return false,
            Ok(Err(error)) => {
                tracing::debug!(vmid = vm.vmid.get(), %error, "cannot probe the replicated disks");
                return false;
            }
            Err(_) if vm.replication.is_parked.load(Ordering::Relaxed) => frozen_polls += 1,
            Err(_) => frozen_polls += u64::from(RuntimeFiles(&vm.directory).frozen().exists()),
        }
    }
}

/// Also runs while fencing holds other commands back, because its own `stop` may be what has stalled.
async fn probe(vm: &Vm, counters: &mut Vec<u64>) -> Result<(), QmpError> {
    let statistics = vm.qmp.execute_while_held("query-blockstats", Value::Null).await?;
    let jobs = vm.qmp.execute_while_held("query-jobs", Value::Null).await?;
    let job = jobs.as_array().into_iter().flatten().find(|job| job["id"] == copy::JOB);
    let copied = job.and_then(|job| job["current-progress"].as_u64()).unwrap_or(0);
    let completed = |key: &String| {
        let count = |name: &str| device(&statistics, key).and_then(|device| device["stats"][name].as_u64());
        count("wr_operations").unwrap_or(0) + count("flush_operations").unwrap_or(0) + copied
    };
    let before = std::mem::replace(counters, vm.replication.keys().iter().map(completed).collect());
    if before.iter().zip(counters.iter()).any(|(before, now)| before == now) {
        vm.qmp.execute_while_held("transaction", json!({ "actions": [] })).await?;
    }
    Ok(())
}
