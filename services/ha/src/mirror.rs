//! A mirror of the files that HA and the placement engine read, fed by a watch on the config store.
//!
//! Only the files that a change names are fetched. The store is listed at the start, after a gap in the watch, and when the
//! set of resources may have changed. All nodes renew their leases at the same time, so routine renewals are fetched together.

mod renewals;

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use futures_util::{FutureExt as _, StreamExt as _, stream};
use ha_core::{
    File, Files, Sid,
    files::{agent_of, config_of, lease_of},
    model::{Inventory, MIGRATIONS},
};
use quorate_client::{Changes, Event, Watch};
use quorate_daemon::clock::since_boot;
use quorate_formats::{
    paths::{DATACENTER_CFG, HA_RESOURCES, HA_RULES, LEASES, REPLICATION, REPLICATION_CFG, STORAGE_CFG},
    replication,
};
use quorate_proto::config::v1::change::Kind;
use tokio::{
    sync::watch,
    time::{Instant, timeout, timeout_at},
};
use tokio_util::sync::CancellationToken;

use self::renewals::Renewals;
use crate::{
    error::Result,
    store::{READS_MAX, Store},
    unsupported,
    validation::{self, ConfigErrors},
};

/// The paths that the mirror watches.
pub(crate) const PREFIXES: [&str; 8] =
    ["ha", "nodes", LEASES, MIGRATIONS, REPLICATION, STORAGE_CFG, DATACENTER_CFG, REPLICATION_CFG];

/// A mirror that needs longer than this to catch up is not current.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);
/// How long a snapshot that has only a part of some transaction is held back.
const PARTIAL_WAIT: Duration = Duration::from_millis(250);
/// How long routine renewals are delayed, to batch them with those of other nodes.
const RENEWALS_WAIT: Duration = Duration::from_millis(50);
/// Delay after a failed read.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Events of the watch that one catch-up covers.
const EVENTS_MAX: usize = 1024;

/// The mirrored files.
#[derive(Debug, Clone, Default)]
pub(crate) struct Snapshot {
    /// The files have been read. The configs of guests may still be missing, unless the snapshot is current.
    pub(crate) is_loaded: bool,
    /// False after an error, while the watch is disconnected, and during a long catch-up. Renewals of other nodes may then be
    /// missing.
    pub(crate) is_current: bool,
    pub(crate) files: Files,
    /// All guests, HA-managed or not.
    pub(crate) inventory: Inventory,
    pub(crate) config_errors: ConfigErrors,
}

/// The mirror's output channels.
pub(crate) struct Outputs {
    pub(crate) snapshots: watch::Sender<Arc<Snapshot>>,
    /// The store version up to which the published snapshot has all changes.
    pub(crate) mirrored: watch::Sender<u64>,
    /// Signals a published snapshot that differs from the previous one by more than heartbeats, or whose replicas may change an
    /// exemption.
    pub(crate) agent_changes: watch::Sender<()>,
}

struct Mirror {
    store: Store,
    outputs: Outputs,
    files: Files,
    inventory: Inventory,
    /// The versions of the inventory's files, by path.
    inventoried: BTreeMap<String, u64>,
    config_errors: ConfigErrors,
    is_connected: bool,
    needs_listing: bool,
    /// The files to fetch, each with whether it should exist.
    changed: BTreeMap<String, bool>,
    /// One of these changes is not a routine renewal.
    is_urgent: bool,
    renewals: Renewals,
    /// The store version up to which the watch has reported all changes.
    watched: u64,
    /// The watch must reach this version before the files are known to be consistent: a read may return a later state than
    /// the change that caused it.
    consistent_at: u64,
}

/// Publishes a snapshot after each change, until shutdown.
pub(crate) async fn run(node: String, store: Store, outputs: Outputs, shutdown: CancellationToken) {
    let mirror = Mirror::new(node, store, outputs);
    shutdown.run_until_cancelled(mirror.run()).await;
}

impl Mirror {
    fn new(node: String, store: Store, outputs: Outputs) -> Self {
        Self {
            store,
            outputs,
            files: Files::default(),
            inventory: Inventory::default(),
            inventoried: BTreeMap::new(),
            config_errors: ConfigErrors::new(),
            is_connected: false,
            needs_listing: false,
            changed: BTreeMap::new(),
            is_urgent: false,
            renewals: Renewals::new(node),
            watched: 0,
            consistent_at: 0,
        }
    }

    async fn run(mut self) {
        let mut changes = self.store.client.watch(PREFIXES);
        // When the files are published even if they are partial, or a failed read is retried.
        let mut deadline: Option<Instant> = None;
        loop {
            let mut event = match deadline {
                Some(deadline) => timeout_at(deadline, changes.next()).await.ok(),
                None => Some(changes.next().await),
            };
            for count in 1.. {
                let Some(next) = event else { break };
                self.handle_event(next);
                event = if count < EVENTS_MAX { changes.next().now_or_never() } else { None };
            }
            if deadline.is_none() {
                self.gather_renewals(&mut changes).await;
            }
            if !self.is_connected {
                deadline = None;
                mark_stale(&self.outputs.snapshots);
                continue;
            }
            let is_idle = self.changed.is_empty() && !self.needs_listing && deadline.is_none();
            if is_idle && (self.outputs.snapshots.borrow().is_current || self.watched == 0) {
                self.outputs.mirrored.send_replace(self.watched);
                continue;
            }
            if let Err(error) = self.catch_up().await {
                tracing::debug!(reason = %error, "cannot read the config store");
                mark_stale(&self.outputs.snapshots);
                self.needs_listing = true;
                deadline = Some(Instant::now() + RETRY_DELAY);
            } else if self.watched < self.consistent_at
                && deadline.is_none_or(|deadline| Instant::now() < deadline)
            {
                deadline.get_or_insert(Instant::now() + PARTIAL_WAIT);
            } else {
                (deadline, self.consistent_at) = (None, 0);
                self.publish(true);
                self.outputs.mirrored.send_replace(self.watched);
            }
        }
    }

    /// Handles further events for at most [`RENEWALS_WAIT`], as long as only routine renewals are to be fetched.
    async fn gather_renewals(&mut self, changes: &mut Watch<Changes>) {
        let end = Instant::now() + RENEWALS_WAIT;
        while self.has_only_renewals() && Instant::now() < end {
            let Ok(event) = timeout_at(end, changes.next()).await else { return };
            self.handle_event(event);
        }
    }

    fn has_only_renewals(&self) -> bool {
        self.is_connected
            && !(self.changed.is_empty() || self.is_urgent || self.needs_listing)
            && self.outputs.snapshots.borrow().is_current
    }

    fn handle_event(&mut self, event: Event<Changes>) {
        match event {
            // The watch resumes where it ended, and sends no message if nothing has changed since.
            Event::Connected => self.is_connected = true,
            Event::Disconnected(error) => {
                tracing::debug!(reason = error.message(), "cannot watch the config store");
                self.is_connected = false;
            }
            Event::Message(batch) => {
                self.watched = batch.version;
                if batch.resync {
                    self.invalidate();
                }
                for change in batch.changes {
                    let exists = change.kind() != Kind::Deleted;
                    let is_routine = self.renewals.is_routine(since_boot(), &change, &self.files);
                    self.note_change(change.old_path, false, false);
                    match change.entry {
                        Some(entry) => self.note_change(entry.path, exists, is_routine),
                        None => self.needs_listing = true,
                    }
                }
            }
        }
    }

    /// Schedules a listing, and a read of all guest leases: after a merge, one may name another node at the same version.
    fn invalidate(&mut self) {
        self.needs_listing = true;
        for (_, version) in self.inventoried.iter_mut().filter(|(path, _)| lease_of(path).is_some()) {
            *version = 0;
        }
    }

    fn note_change(&mut self, path: String, exists: bool, is_routine: bool) {
        // A wiped store may have been listed since the watch's last event.
        self.needs_listing |= path == HA_RESOURCES || (self.files.is_empty() && self.is_needed(&path));
        if self.is_needed(&path) || Inventory::wants(&path) {
            self.changed.insert(path, exists);
            self.is_urgent |= !is_routine;
        }
    }

    /// Whether a file belongs in [`Files`].
    fn is_needed(&self, path: &str) -> bool {
        match guest_of(path) {
            Some(sid) => self.files.resources().contains_key(&sid),
            None => path.starts_with("ha/") || agent_of(path).is_some(),
        }
    }

    /// Fetches what has changed. The published snapshot stays current unless that takes too long.
    async fn catch_up(&mut self) -> Result<()> {
        let snapshots = self.outputs.snapshots.clone();
        let mut reading = pin!(self.read_changes());
        if let Ok(result) = timeout(CATCH_UP_MAX, &mut reading).await {
            return result;
        }
        mark_stale(&snapshots);
        reading.await
    }

    async fn read_changes(&mut self) -> Result<()> {
        let changed = std::mem::take(&mut self.changed);
        self.is_urgent = false;
        if std::mem::take(&mut self.needs_listing) {
            self.read_all().await
        } else {
            self.fetch(changed).await
        }
    }

    /// Compares the mirror with a listing of the store.
    async fn read_all(&mut self) -> Result<()> {
        self.fetch(BTreeMap::from([(HA_RESOURCES.to_owned(), false)])).await?;
        let mut listed =
            BTreeMap::from([STORAGE_CFG, DATACENTER_CFG, REPLICATION_CFG].map(|path| (path.to_owned(), 0)));
        for directory in ["ha", "nodes", LEASES, MIGRATIONS, REPLICATION] {
            listed.extend(self.store.versions(directory).await?);
        }
        listed.retain(|path, _| self.is_needed(path) || Inventory::wants(path));
        let gone: Vec<String> =
            self.inventoried.keys().filter(|path| !listed.contains_key(*path)).cloned().collect();
        for path in gone {
            self.take_stock(&path, None);
        }
        let is_gone = |path: &&str| !listed.contains_key(*path) || !self.is_needed(path);
        let gone: BTreeSet<String> = self.files.paths().filter(is_gone).map(str::to_owned).collect();
        for path in gone {
            self.update(&path, None).await?;
        }
        // The few other files are always read: a store that was replaced may have other content at the same version.
        listed.retain(|path, version| {
            guest_of(path).is_none()
                || self.inventoried.get(path) != Some(&*version)
                || (self.is_needed(path) && self.files.version(path) != *version)
        });
        listed.remove(HA_RESOURCES);
        let can_wait = |path: &str| {
            config_of(path).is_some()
                || replication::parse_path(path).is_some()
                || (lease_of(path).is_some() && !self.is_needed(path))
        };
        let (configs, others) = listed
            .into_iter()
            .map(|(path, version)| (path, version > 0))
            .partition(|(path, _)| can_wait(path));
        self.fetch(others).await?;
        // After a crash, or once a wiped store has caught up, the lease must not wait for thousands of configs.
        let published = self.outputs.snapshots.borrow().clone();
        let is_in_use = !self.files.resources().is_empty() && self.files.agents().next().is_some();
        if !published.is_loaded || (published.files.is_empty() && is_in_use) {
            self.publish(false);
        }
        self.fetch(configs).await
    }

    async fn fetch(&mut self, paths: BTreeMap<String, bool>) -> Result<()> {
        let store = self.store.clone();
        let read = move |(path, exists): (String, bool)| {
            let store = store.clone();
            async move { store.read(&path).await.map(|file| (path, exists, file)) }
        };
        let mut reads = stream::iter(paths).map(read).buffer_unordered(READS_MAX);
        while let Some(read) = reads.next().await {
            let (path, exists, file) = read?;
            let deleted_at = if exists { self.watched + 1 } else { 0 };
            self.consistent_at =
                self.consistent_at.max(file.as_ref().map_or(deleted_at, |file| file.version));
            self.take_stock(&path, file.as_ref());
            if self.is_needed(&path) {
                self.update(&path, file).await?;
            }
        }
        Ok(())
    }

    /// Passes a file to the inventory, if it belongs there.
    fn take_stock(&mut self, path: &str, file: Option<&File>) {
        if Inventory::wants(path) {
            self.inventory.set(path, file);
            match file {
                Some(file) => self.inventoried.insert(path.to_owned(), file.version),
                None => self.inventoried.remove(path),
            };
        }
    }

    /// Validates a file and stores it.
    async fn update(&mut self, path: &str, mut file: Option<File>) -> Result<()> {
        if self.files.get(path) == file.as_ref() {
            return Ok(());
        }
        if let Some(path) = validation::USER_EDITED.into_iter().find(|edited| *edited == path) {
            file =
                validation::effective(&self.store.client, path, file, &self.files, &mut self.config_errors)
                    .await?;
        }
        let was_newer = self.files.is_newer(path);
        let previous = self.files.version(path);
        self.files.set(path, file);
        self.renewals.record(since_boot(), path, self.files.version(path) > previous);
        if let Some(newer) = self.files.newer().find(|newer| !was_newer && newer.file == path) {
            tracing::error!("{newer}");
        }
        if path == HA_RESOURCES || path == HA_RULES {
            unsupported::report(&self.files, &mut self.config_errors);
        }
        Ok(())
    }

    fn publish(&self, is_current: bool) {
        let (files, config_errors) = (self.files.clone(), self.config_errors.clone());
        let inventory = self.inventory.clone();
        let previous = self.outputs.snapshots.send_replace(Arc::new(Snapshot {
            is_loaded: true,
            is_current,
            files,
            inventory,
            config_errors,
        }));
        // Compared here, so that heartbeats do not wake the agent's thread.
        if !self.files.is_unchanged_since(&previous.files)
            || !self.inventory.has_same_replication(&previous.inventory)
        {
            self.outputs.agent_changes.send_replace(());
        }
    }
}

fn mark_stale(snapshots: &watch::Sender<Arc<Snapshot>>) {
    snapshots.send_if_modified(|snapshot| std::mem::take(&mut Arc::make_mut(snapshot).is_current));
}

/// The guest whose config or lease is at this path.
fn guest_of(path: &str) -> Option<Sid> {
    config_of(path).map(|(sid, _)| sid).or_else(|| lease_of(path))
}

#[cfg(test)]
mod tests;
