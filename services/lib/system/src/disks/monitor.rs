//! Findings about the disks. They are scanned once per hour, when one appears or disappears, and whenever a client lists them.
//! In between, their SMART status is polled.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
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

use super::{
    inventory::{self, Known},
    polls::Polls,
    smart,
};
use crate::{Error, Result};

const INTERVAL: Duration = Duration::from_secs(3600);
/// The interval after lsblk has failed, or a disk's health has become unknown.
const RETRY_INTERVAL: Duration = Duration::from_secs(60);
const WRITE_WAIT: Duration = Duration::from_secs(5);
/// A poll without a response for this long is a warning.
const SILENCE_MAX: Duration = Duration::from_secs(5);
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
    polls: Polls,
    /// The [`devices`] at the start of the last periodic scan.
    devices: BTreeSet<PathBuf>,
    /// The missing disks, or why the inventory is unusable.
    missing: Option<std::result::Result<Vec<Known>, String>>,
}

impl Monitor {
    /// Lists the disks, and remembers their health.
    pub(crate) async fn scan(&self, root: &Root, request: ListDisksRequest) -> Result<Vec<HostDisk>> {
        let result = super::list(root, request).await;
        if !request.skip_smart {
            if let Ok(disks) = &result {
                self.update_inventory(inventory::path(root), disks.clone()).await;
            }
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

    async fn update_inventory(&self, file: PathBuf, disks: Vec<HostDisk>) {
        static WRITER: Mutex<()> = Mutex::new(());
        let state = self.0.clone();
        let update = move || {
            let _writer = WRITER.lock();
            let missing = inventory::update(&file, &disks);
            state.lock().missing = Some(missing.map_err(|error| format!("{}: {error}", file.display())));
        };
        // The file may be on the disk that fails.
        let _ = tokio::time::timeout(WRITE_WAIT, tokio::task::spawn_blocking(update)).await;
    }

    /// Starts the scan and the polls that are due.
    pub(crate) fn poll(&self, root: &Root, node: &str) {
        if smart::program(root).is_none() {
            return;
        }
        drop(self.findings(root, node));
        let state = &mut *self.0.lock();
        let disks = state.disks.as_deref().unwrap_or_default();
        for disk in state.polls.start(disks, |disk| sectors(root, disk), Instant::now()) {
            tokio::spawn(self.clone().poll_disk(root.clone(), disk));
        }
    }

    /// A full query confirms each change.
    async fn poll_disk(self, root: Root, before: HostDisk) {
        let mut after = before.clone();
        if !is(&before, smart::poll(&root, &before.path).await) {
            after.smart = Some(smart::query(&root, &before.path).await);
        }
        let mut state = self.0.lock();
        state.polls.finish(&before.path);
        // A scan may have a newer result.
        if let Some(disk) = state.disks.iter_mut().flatten().find(|disk| **disk == before) {
            disk.clone_from(last_known(&after, std::slice::from_ref(&before)));
        }
    }

    /// Returns at once, and starts a scan if one is due.
    pub(crate) fn findings(&self, root: &Root, node: &str) -> Vec<Finding> {
        if smart::program(root).is_none() {
            return Vec::new();
        }
        let (devices, file) = (devices(root), inventory::path(root));
        let mut state = self.0.lock();
        let missing = state.missing.clone().unwrap_or(Ok(Vec::new()));
        let is_reset = missing.as_ref().is_ok_and(|disks| !disks.is_empty()) && !file.exists();
        if is_reset {
            state.missing = None;
        }
        let interval = if state.failure.is_some() || missing.is_err() || state.has_new_unknown {
            RETRY_INTERVAL
        } else {
            INTERVAL
        };
        if is_reset
            || state.devices != devices
            || state.started.is_none_or(|started| started.elapsed() >= interval)
        {
            (state.started, state.devices) = (Some(Instant::now()), devices);
            let (monitor, root) = (self.clone(), root.clone());
            tokio::spawn(async move { monitor.scan(&root, ListDisksRequest::default()).await });
        }
        let result = match (&state.failure, &state.disks) {
            (Some(failure), _) => Err(failure),
            (None, Some(disks)) => {
                let missing = missing.map(|all| {
                    all.iter().filter(|_| !is_reset).map(|disk| of_missing(node, disk, &file)).collect()
                });
                let missing = findings::checked(node, "inventory", missing);
                let silence = |disk: &HostDisk| state.polls.silence(&disk.path, Instant::now());
                Ok(disks
                    .iter()
                    .filter_map(|disk| finding(node, disk, silence(disk)))
                    .chain(missing)
                    .collect())
            }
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

/// The block devices with hardware behind them. Loop devices and volumes have no `device`.
fn devices(root: &Root) -> BTreeSet<PathBuf> {
    let all = fs::read_dir(root.as_path().join("sys/block")).into_iter().flatten().flatten();
    let disks = all.filter(|entry| !super::is_named(&entry.file_name().to_string_lossy(), &super::NOT_DISKS));
    disks.map(|entry| entry.path().join("device")).filter(|device| device.exists()).collect()
}

/// The sectors read and written. Source: Linux, Documentation/block/stat.rst.
fn sectors(root: &Root, disk: &HostDisk) -> Option<u64> {
    let name = Path::new(&disk.path).file_name()?;
    let text = fs::read_to_string(root.as_path().join("sys/block").join(name).join("stat")).ok()?;
    [2, 6].into_iter().map(|index| text.split_whitespace().nth(index)?.parse::<u64>().ok()).sum()
}

fn of_missing(node: &str, Known { path, model, serial }: &Known, file: &Path) -> Finding {
    let reason = format!("disk {path} (model '{model}', serial number '{serial}') has disappeared");
    let remedy = format!(
        "reconnect or replace it; once no missing disk is expected back, run 'rm {}' on its node",
        file.display()
    );
    let name = if serial.is_empty() { path } else { serial };
    findings::error(Reason::DiskMissing, node, &format!("disk:{name}"), reason, &remedy)
}

pub(super) fn is(disk: &HostDisk, health: SmartHealth) -> bool {
    disk.smart.as_ref().is_some_and(|smart| smart.health() == health)
}

/// A failing disk stays so until it passes or is replaced, even if it sleeps or stops responding.
fn last_known<'a>(disk: &'a HostDisk, before: &'a [HostDisk]) -> &'a HostDisk {
    let failed = before
        .iter()
        .find(|old| old.path == disk.path && old.serial == disk.serial && is(old, SmartHealth::Failed));
    failed.filter(|_| !is(disk, SmartHealth::Passed) && !is(disk, SmartHealth::Failed)).unwrap_or(disk)
}

fn finding(node: &str, disk: &HostDisk, silence: Duration) -> Option<Finding> {
    let (HostDisk { path, model, serial, .. }, smart) = (disk, disk.smart.as_ref()?);
    let (object, name) =
        (format!("disk:{path}"), format!("disk {path} (model '{model}', serial number '{serial}')"));
    let remedy = |step: &str| format!("{step}, then run 'pvesh get /nodes/{node}/disks/list'");
    let unknown = |cause: &str| {
        let reason = format!("the health of {name} is unknown: {cause}");
        Some(findings::warning(Reason::SmartUnknown, node, &object, reason, &remedy("remove the cause")))
    };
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
        SmartHealth::Unspecified => unknown(&smart.detail),
        _ if silence >= SILENCE_MAX => unknown(&format!("it has not responded for {} s", silence.as_secs())),
        SmartHealth::Passed | SmartHealth::Standby | SmartHealth::Unsupported => None,
    }
}
