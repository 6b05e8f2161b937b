//! Stops a bulk writer before it fills a storage, which would pause the VMs there and fail the writes of containers.

use std::{
    future::pending,
    io::{self, Write as _},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use procfs_core::{FromRead as _, Meminfo};
use quorate_formats::{
    guest::VolumeId,
    storage::{Storage as Entry, StorageKind},
};
use quorate_storage::Space;
use tokio::time::sleep;

use crate::{Error, OnlineStorage, Volumes};

/// Without `min-free`, the bytes that a slow writer of unknown size must leave.
const DEFAULT_FLOOR_BYTES: u64 = 32 << 20;
/// The same for the fastest writer.
const DEFAULT_MAX_BYTES: u64 = 1 << 30;
const ALLOWANCE_MAX_BYTES: u64 = 16 << 20;
/// How far a writer's progress can be ahead of its writes: the buffers of qemu-img.
const AHEAD_MAX_BYTES: u64 = 16 << 20;
/// How much a writer can write unnoticed, on a loaded host that reads its reports or measures late.
const BEHIND_MAX_BYTES: u64 = 64 << 20;

/// How closely a storage can be followed.
#[derive(Debug, Clone, Copy)]
pub struct Timing {
    /// The interval between measurements. It is a fifth of that near the limit.
    interval: Duration,
    /// The time in which a writer's data is accounted for, and the writer is stopped.
    reaction: Duration,
}

impl Timing {
    /// A local file system.
    pub const LOCAL: Self =
        Self { interval: Duration::from_millis(100), reaction: Duration::from_millis(300) };
    /// A server accounts for writes late.
    const SHARE: Self = Self { reaction: Duration::from_secs(2), ..Self::LOCAL };
    /// Each query of a pool runs a program.
    const POOL: Self = Self { interval: Duration::from_secs(1), reaction: Duration::from_secs(3) };
}

/// The bytes that a writer has to process, and has processed. It writes no more than that. A `total` of 0 is unknown.
#[derive(Debug, Clone, Copy, Default)]
pub struct Progress {
    /// All bytes.
    pub total: u64,
    /// The processed bytes.
    pub done: u64,
}

/// Counts the creations of volumes. One can take its whole size at once, which says nothing about the speed of a writer.
#[derive(Debug, Default)]
pub(super) struct Creations {
    begun: AtomicU64,
    ended: AtomicU64,
}

impl Creations {
    /// Counts a creation, which ends when the result is dropped.
    pub(super) fn begin(&self) -> Creation<'_> {
        self.begun.fetch_add(1, Ordering::SeqCst);
        Creation(self)
    }
}

pub(super) struct Creation<'a>(&'a Creations);

impl Drop for Creation<'_> {
    fn drop(&mut self) {
        self.0.ended.fetch_add(1, Ordering::SeqCst);
    }
}

/// The storage's `min-free`, in bytes. An invalid value, which `pvecm doctor` reports, counts as none.
pub fn configured(entry: &Entry) -> Option<u64> {
    entry.settings.get("min-free")?.parse::<u32>().ok().map(|mib| u64::from(mib) << 20)
}

/// The end of an error message, which names the override.
pub fn override_hint(storage: &str) -> String {
    format!("change the reserve with 'pvesm set {storage} --min-free MIB' (0 turns it off)")
}

/// Fails if `bytes` do not fit, or would break into `min-free`. `subject` names the data in the error.
pub async fn check(volumes: &Volumes, name: &str, subject: &str, bytes: u64) -> Result<(), Error> {
    let storage = volumes.storages.storage(name).await?;
    if !applies(volumes, &storage.entry) {
        return Ok(());
    }
    let space = measure(&storage).await?;
    let limit = Limit::new(configured(&storage.entry), space, Timing::LOCAL);
    if bytes.saturating_add(limit.configured.map_or(0, |_| limit.floor())) <= space.free_bytes {
        return Ok(());
    }
    Err(limit.error(volumes, name, &format!("{subject} ({} MiB)", bytes.div_ceil(1 << 20))))
}

/// Whether an image file cannot grow by 1 MiB. The free space does not show that, since root may have a reserve.
pub async fn is_full(volumes: &Volumes, image: &VolumeId) -> Result<bool, Error> {
    let storage = volumes.storages.storage(image.storage()).await?;
    if measure(&storage).await?.free_bytes >= DEFAULT_FLOOR_BYTES {
        return Ok(false);
    }
    let directory = volumes.volume_path(image).await?.with_file_name("");
    let write = move || {
        let mut file = tempfile::tempfile_in(directory)?;
        // The file system may compress.
        let mut data = vec![0_u8; 1 << 20];
        rand::fill(&mut data[..]);
        file.write_all(&data).and_then(|()| file.sync_data())
    };
    let error = storage.io(move || Ok(write().err().map(|error| error.kind()))).await?;
    Ok(matches!(error, Some(io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)))
}

/// Returns once a writer has to stop. The writer itself reports a storage that fails or hangs. `progress` is called after
/// each measurement, and as often while none is needed.
pub async fn watch(volumes: &Volumes, name: &str, progress: impl Fn() -> Progress) -> Error {
    let Ok(storage) = volumes.storages.storage(name).await else { return pending().await };
    let entry = &storage.entry;
    let is_mounted_share = matches!(entry.kind(), StorageKind::Nfs | StorageKind::Cifs | StorageKind::CephFs);
    let timing = match entry.capabilities().has_files {
        true if entry.is_shared() => Timing::SHARE,
        true => Timing::LOCAL,
        false => Timing::POOL,
    };
    // Elsewhere, data that is written may still count as free.
    let accounts_at_once = entry.kind() == StorageKind::Directory && !entry.is_shared();
    let (mut limit, mut last, watches) = (None, (Instant::now(), 0), volumes.space_watches.clone());
    loop {
        let ended = volumes.creations.ended.load(Ordering::SeqCst);
        // A guest may start at any time.
        let space = if applies(volumes, entry) { measure(&storage).await.ok() } else { None };
        let progress = progress();
        if let Some(space) = space {
            let before = if accounts_at_once { progress } else { Progress::default() };
            let limit =
                limit.get_or_insert_with(|| Limit::new(configured(entry), space, timing).after(before));
            // `volumes` and this watch hold two references.
            limit.has_rivals = Arc::strong_count(&watches) > 2;
            let (then, ended_then) = std::mem::replace(&mut last, (Instant::now(), ended));
            if volumes.creations.begun.load(Ordering::SeqCst) == ended_then {
                limit.observe(space.free_bytes, then.elapsed());
            } else {
                limit.skip_to(space.free_bytes);
            }
            if limit.is_reached(progress, if is_mounted_share { dirty_bytes() } else { 0 }) {
                return limit.error(volumes, name, "the copy");
            }
        }
        sleep(limit.as_ref().map_or(timing.interval, Limit::interval)).await;
    }
}

/// The bytes in this host's page cache that are not written yet. A server does not know of them.
fn dirty_bytes() -> u64 {
    Meminfo::from_file("/proc/meminfo").map_or(0, |memory| memory.dirty + memory.writeback)
}

async fn measure(storage: &OnlineStorage) -> Result<Space, Error> {
    storage.call(|plugin| plugin.status()).await
}

/// Without `min-free`, whether a running guest may need the space. Neither its volumes nor the storage's content decide that:
/// several storages can be on one file system or pool, and the datasets of a pool do not even share a device number.
fn applies(volumes: &Volumes, entry: &Entry) -> bool {
    if !entry.kind().fails_writes_when_full() {
        return false;
    }
    if let Some(bytes) = configured(entry) {
        return bytes > 0;
    }
    let runs_guests = || {
        let owners = volumes.owners();
        owners.is_ok_and(|owners| owners.running_vmids().into_iter().any(|vmid| !owners.is_incoming(vmid)))
    };
    entry.is_shared() || runs_guests()
}

/// The limit of one writer.
pub struct Limit {
    configured: Option<u64>,
    /// The most that the default keeps free.
    default_max: u64,
    timing: Timing,
    /// The free bytes at the first measurement.
    start: u64,
    /// The bytes that the writer had certainly processed by then.
    written_before: u64,
    /// Other bulk writers run on this node, so space that the progress does not explain may be theirs.
    has_rivals: bool,
    free: u64,
    /// The decline of `free` in about the last [`Timing::reaction`], as an exponentially decaying sum.
    recent: u64,
}

impl Limit {
    /// A limit for a writer that starts now.
    pub fn new(configured: Option<u64>, space: Space, timing: Timing) -> Self {
        let (default_max, free) = ((space.total_bytes / 10).min(DEFAULT_MAX_BYTES), space.free_bytes);
        Self {
            configured,
            default_max,
            timing,
            start: free,
            written_before: 0,
            has_rivals: false,
            free,
            recent: 0,
        }
    }

    /// The same limit for a writer that has made this progress already.
    fn after(self, progress: Progress) -> Self {
        Self { written_before: progress.done.saturating_sub(AHEAD_MAX_BYTES).min(BEHIND_MAX_BYTES), ..self }
    }

    /// Takes a measurement, `elapsed` after the previous one.
    pub fn observe(&mut self, free: u64, elapsed: Duration) {
        let decay = (-elapsed.div_duration_f64(self.timing.reaction)).exp();
        self.recent = ((self.recent as f64 * decay) as u64 + self.free).saturating_sub(free);
        self.free = free;
    }

    /// Takes a measurement that includes the creation of a volume.
    fn skip_to(&mut self, free: u64) {
        // A large step is a preallocation, which fitted. Small ones may be the writer's own.
        if self.configured.is_none() && self.free.saturating_sub(free) > self.recent + ALLOWANCE_MAX_BYTES {
            self.start = free;
        }
        self.free = free;
    }

    /// The free bytes below which even a slow writer is stopped.
    pub fn floor(&self) -> u64 {
        self.floor_with(0)
    }

    /// The floor, raised by the bytes that a writer takes until it has stopped.
    fn floor_with(&self, overshoot: u64) -> u64 {
        // A writer always gets a small allowance, so that empty disks and linked clones can be created within the reserve.
        let (reserve, allowance) = match self.configured {
            Some(bytes) => (bytes, bytes / 16),
            None => (DEFAULT_FLOOR_BYTES.saturating_add(overshoot).min(self.default_max), self.start / 2),
        };
        // At least 1 with a reserve, so that a writer which takes the last byte is stopped.
        self.start.saturating_sub(allowance.min(ALLOWANCE_MAX_BYTES)).max(1).min(reserve)
    }

    /// Whether the writer has to stop. `unaccounted` bytes are written, but still count as free.
    pub fn is_reached(&self, Progress { total, done }: Progress, unaccounted: u64) -> bool {
        if total == 0 || self.configured.is_some() {
            return self.free < self.floor_with(self.recent + unaccounted);
        }
        // qemu-img reports its progress in steps of 1%.
        let used = self.start.saturating_sub(self.free) + self.written_before;
        let unreported = total / 64 + if self.has_rivals { 0 } else { self.recent.min(BEHIND_MAX_BYTES) };
        let remaining = total.saturating_sub(used.clamp(done, done.saturating_add(unreported)));
        // Progress also runs ahead of the writes, so all that was left at the first measurement must have fitted, with its metadata.
        let left = total.saturating_sub(self.written_before);
        let fits = left.saturating_add(total / 1024 + (1 << 20)) <= self.start && remaining <= self.free;
        // A sparse disk or a compressed archive takes only a part of what is processed.
        let expected = (remaining as f64 * (used as f64 / done.max(1) as f64).min(1.0)) as u64;
        !fits && self.free < self.floor_with(self.recent.min(expected) + unaccounted)
    }

    /// The time until the next measurement.
    pub fn interval(&self) -> Duration {
        let is_near = self.free < self.floor().saturating_add(DEFAULT_MAX_BYTES);
        self.timing.interval / if is_near { 5 } else { 1 }
    }

    fn error(&self, volumes: &Volumes, name: &str, subject: &str) -> Error {
        let node = &volumes.node.name;
        let guests = match self.configured {
            Some(bytes) => format!(", for which node '{node}' reserves {} MiB", bytes >> 20),
            None => format!(" ({} MiB are left on node '{node}')", self.free >> 20),
        };
        let reason = format!(
            "{subject} would leave no space for the running guests{guests}; free space, use another storage, or {}",
            override_hint(name)
        );
        Error::StorageFull { name: name.to_owned(), reason }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(configured: Option<u64>, free: u64) -> Limit {
        let space = Space::new(1 << 40, free << 20);
        Limit::new(configured.map(|mib| mib << 20), space, Timing::LOCAL)
    }

    /// The free MiB at which a writer of `size` MiB is stopped. It announces `total`, and writes `step` MiB in 20 ms.
    fn stopped_at(mut limit: Limit, size: u64, total: u64, step: u64) -> Option<u64> {
        (1..=size / step).find_map(|count| {
            limit.observe(limit.free.saturating_sub(step << 20), Duration::from_millis(20));
            // As with qemu-img, in whole percent.
            let done = (total << 20) / 100 * (count * step * 100 / size);
            limit.is_reached(Progress { total: total << 20, done }, 0).then_some(limit.free >> 20)
        })
    }

    #[test]
    fn a_writer_that_fits_completes() {
        assert_eq!(stopped_at(limit(None, 100_000), 99_900, 99_900, 20), None);
        assert_eq!(stopped_at(limit(None, 1002), 1000, 1000, 20), None);
        assert_eq!(stopped_at(limit(None, 1000), 950, 0, 1), None);
        // A sparse disk.
        assert_eq!(stopped_at(limit(None, 1000), 940, 2000, 10), None);
    }

    #[test]
    fn a_faster_writer_is_stopped_earlier() {
        for total in [0, 10_000] {
            let left = [1, 20, 200].map(|step| stopped_at(limit(None, 5000), 10_000, total, step));
            assert_eq!(left, [Some(47), Some(340), Some(1000)]);
        }
    }

    #[test]
    fn a_writer_that_fitted_is_stopped_if_others_take_its_space() {
        let (mut limit, progress) = (limit(None, 1000), Progress { total: 900 << 20, done: 500 << 20 });
        limit.observe(10 << 20, Duration::from_secs(60));
        assert!(limit.is_reached(progress, 0));
    }

    #[test]
    fn a_writer_that_fits_completes_although_its_progress_is_read_late() {
        let mut limit = limit(None, 136);
        for written in (8..=128).step_by(8) {
            limit.observe((136 - written) << 20, Duration::from_millis(60));
            let progress = Progress { total: 128 << 20, done: written.saturating_sub(24) << 20 };
            assert!(!limit.is_reached(progress, 0), "after {written} MiB");
        }
    }

    #[test]
    fn two_fast_writers_that_fit_only_alone_are_stopped() {
        let mut limit = Limit { has_rivals: true, ..limit(None, 150) };
        let is_stopped = |written: u64| {
            limit.observe((150 - 2 * written) << 20, Duration::from_millis(20));
            limit.is_reached(Progress { total: 100 << 20, done: written << 20 }, 0)
        };
        assert!((4..=60).step_by(4).any(is_stopped));
    }

    #[test]
    fn a_late_first_measurement_judges_the_rest_of_a_copy() {
        let is_stopped = |free_before: u64| {
            let progress = |done: u64| Progress { total: 128 << 20, done: done << 20 };
            let mut limit = limit(None, free_before - 40).after(progress(40));
            (48..=120).step_by(8).any(|written| {
                limit.observe((free_before - written) << 20, Duration::from_millis(60));
                limit.is_reached(progress(written), 0)
            })
        };
        assert_eq!([150, 127].map(is_stopped), [false, true]);
    }

    #[test]
    fn a_preallocation_is_not_a_fast_writer() {
        let mut limit = limit(None, 5000);
        limit.skip_to(20 << 20);
        limit.observe(19 << 20, Duration::from_millis(20));
        assert!(!limit.is_reached(Progress::default(), 0));
    }

    #[test]
    fn the_page_cache_counts_against_a_share() {
        let mut limit = limit(None, 5000);
        for free in (500..5000).rev() {
            limit.observe(free << 20, Duration::from_secs(1));
        }
        assert_eq!([400, 480].map(|mib| limit.is_reached(Progress::default(), mib << 20)), [false, true]);
    }

    #[test]
    fn a_configured_reserve_holds_against_a_writer_that_fits() {
        assert_eq!(stopped_at(limit(Some(500), 1000), 600, 600, 1), Some(499));
        assert_eq!([0, 7, 4000].map(|mib| limit(Some(mib), 5000).floor() >> 20), [0, 7, 4000]);
    }

    #[test]
    fn a_writer_within_the_reserve_gets_only_the_allowance() {
        assert_eq!([100, 40, 10].map(|free| limit(None, free).floor() >> 20), [32, 24, 5]);
        assert_eq!(limit(Some(1 << 30), 5000).floor() >> 20, 4984);
    }
}
