//! Findings about the disks. They are scanned once per hour, and whenever a client lists them.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use quorate_daemon::{
    Root,
    findings::{self, Finding, Severity},
};
use quorate_proto::system::v1::{HostDisk, ListDisksRequest, SmartHealth};
use quorate_types::Reason;

use super::smart;
use crate::{Error, Result};

const INTERVAL: Duration = Duration::from_secs(3600);
/// The interval after lsblk has failed, or a disk's health has become unknown.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
const CHECK: &str = "disks";

/// The result of the last scan.
#[derive(Clone, Default)]
pub(crate) struct Monitor(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    started: Option<Instant>,
    disks: Option<Vec<HostDisk>>,
    failure: Option<Error>,
    has_new_unknown: bool,
}

impl Monitor {
    /// Lists the disks, and remembers their health.
    pub(crate) async fn scan(&self, root: &Root, request: ListDisksRequest) -> Result<Vec<HostDisk>> {
        let result = super::list(root, request).await;
        if !request.skip_smart {
            let mut state = self.0.lock();
            state.failure = result.as_ref().err().cloned();
            if let Ok(disks) = &result {
                let before = state.disks.take().unwrap_or_default();
                let after: Vec<_> = disks.iter().map(|disk| last_known(disk, &before).clone()).collect();
                let unknown = |disks: &[HostDisk]| {
                    disks.iter().filter(|disk| is(disk, SmartHealth::Unspecified)).count()
                };
                state.has_new_unknown = unknown(&after) > unknown(&before);
                state.disks = Some(after);
            }
        }
        result
    }

    /// Returns at once, and starts a scan if one is due.
    pub(crate) fn findings(&self, root: &Root, node: &str) -> Vec<Finding> {
        if smart::program(root).is_none() {
            return Vec::new();
        }
        let mut state = self.0.lock();
        let interval =
            if state.failure.is_some() || state.has_new_unknown { RETRY_INTERVAL } else { INTERVAL };
        if state.started.is_none_or(|started| started.elapsed() >= interval) {
            state.started = Some(Instant::now());
            let (monitor, root) = (self.clone(), root.clone());
            tokio::spawn(async move { monitor.scan(&root, ListDisksRequest::default()).await });
        }
        let result = match (&state.failure, &state.disks) {
            (Some(failure), _) => Err(failure),
            (None, Some(disks)) => Ok(disks.iter().filter_map(|disk| finding(node, disk)).collect()),
            (None, None) => {
                // No fault, but a failure from before guestd's restart must not count as cleared.
                let mut pending = findings::checked(node, CHECK, Err("the first scan has not finished"));
                pending.iter_mut().for_each(|finding| finding.set_severity(Severity::Info));
                return pending;
            }
        };
        findings::checked(node, CHECK, result)
    }
}

fn is(disk: &HostDisk, health: SmartHealth) -> bool {
    disk.smart.as_ref().is_some_and(|smart| smart.health() == health)
}

/// A failing disk stays so until it passes or is replaced, even if it sleeps or stops responding.
fn last_known<'a>(disk: &'a HostDisk, before: &'a [HostDisk]) -> &'a HostDisk {
    let failed = before
        .iter()
        .find(|old| old.path == disk.path && old.serial == disk.serial && is(old, SmartHealth::Failed));
    failed.filter(|_| !is(disk, SmartHealth::Passed) && !is(disk, SmartHealth::Failed)).unwrap_or(disk)
}

fn finding(node: &str, disk: &HostDisk) -> Option<Finding> {
    let (HostDisk { path, model, serial, .. }, smart) = (disk, disk.smart.as_ref()?);
    let (object, name) =
        (format!("disk:{path}"), format!("disk {path} (model '{model}', serial number '{serial}')"));
    let remedy = |step: &str| format!("{step}, then run 'pvesh get /nodes/{node}/disks/list'");
    match smart.health() {
        SmartHealth::Failed => {
            let reason = format!("{name} is failing: {}", smart.detail);
            Some(findings::error(
                Reason::SmartFailed,
                node,
                &object,
                reason,
                &remedy("back up its data and replace the disk"),
            ))
        }
        SmartHealth::Unspecified => {
            let reason = format!("the health of {name} is unknown: {}", smart.detail);
            Some(findings::warning(Reason::SmartUnknown, node, &object, reason, &remedy("remove the cause")))
        }
        SmartHealth::Passed | SmartHealth::Standby | SmartHealth::Unsupported => None,
    }
}
