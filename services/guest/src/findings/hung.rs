//! Findings about QEMU processes whose main loop does not respond.

use std::{collections::BTreeMap, time::Duration};

use guestd_qemu::qmp::Qmp;
use parking_lot::Mutex;
use quorate_daemon::findings::{Finding, error, warning};
use quorate_types::{Reason, Vmid};
use serde_json::Value;
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep_until},
};

use super::{PING_DELAY, SILENCE_MAX};
use crate::guests::Guests;

/// From this silence on, a VM is an error. One with a task only becomes a warning, since saving a snapshot blocks QEMU.
const HUNG: Duration = Duration::from_secs(60);

/// The last ping of each VM.
#[derive(Default)]
pub(super) struct HangCheck(Mutex<BTreeMap<Vmid, Ping>>);

struct Ping {
    sent: Instant,
    /// Ends with the response, or with QEMU.
    task: JoinHandle<()>,
}

impl HangCheck {
    pub(super) fn run(&self, guests: &Guests) -> Vec<Finding> {
        let (mut pings, mut findings) = (self.0.lock(), Vec::new());
        pings.retain(|_, ping| !ping.task.is_finished());
        for vm in guests.vmids_with_process().into_iter().filter_map(|vmid| guests.vm(vmid)) {
            let vmid = vm.vmid;
            if vm.stuck_on.get().is_some() || vm.qmp.is_held() || guests.fencing.is_suspended(vmid) {
                continue;
            }
            let silence = pings.entry(vmid).or_insert_with(|| Ping::schedule(vm.qmp.clone())).sent.elapsed();
            let is_busy = guests.tasks.is_busy(vmid);
            if silence < if is_busy { HUNG } else { SILENCE_MAX } {
                continue;
            }
            let reason =
                format!("guest {vmid} has a QEMU process that has not responded for {} s", silence.as_secs());
            let remedy = format!(
                "check its storages, and wait for a running snapshot; otherwise run 'qm stop {vmid}' and 'qm start {vmid}' on its node"
            );
            let graded = if is_busy || silence < HUNG { warning } else { error };
            findings.push(graded(
                Reason::GuestPaused,
                &guests.node,
                &format!("guest:{vmid}"),
                reason,
                &remedy,
            ));
        }
        findings
    }
}

impl Ping {
    fn schedule(qmp: Qmp) -> Self {
        let sent = Instant::now() + PING_DELAY;
        let task = tokio::spawn(async move {
            sleep_until(sent).await;
            let _ = qmp.execute("query-status", Value::Null, false, Duration::MAX).await;
        });
        Self { sent, task }
    }
}
