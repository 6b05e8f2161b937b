//! Samples the node and its guests, and records the samples in the history.
//!
//! Whatever can hang (QMP, a container's file system, the history's disk) runs apart, at most once at a time. While it hangs,
//! its last value stands.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures_util::future::join_all;
use guestd_qemu::vm::Vm;
use guestd_volumes::Error;
use quorate_daemon::{clock::now, telemetry::chain};
use quorate_pki::{fingerprint::Fingerprint, identity};
use quorate_proto::usage::v1::storage_resource;
use quorate_types::Vmid;
use serde_json::Value;
use tokio::{
    sync::{broadcast::error::RecvError, oneshot},
    task::{JoinHandle, spawn_blocking},
    time::{Instant, interval, timeout},
};

use crate::{
    GuestSample, Monitor,
    configured::describe,
    counters::{self, Counters, Interfaces},
    history::{History, Subject},
    node::{self, NodeSample},
};

const INTERVAL: Duration = Duration::from_secs(10);
/// Rounds begin at multiples of this on the wall clock, as HA renewals do, so that their messages share token rotations.
const ALIGNMENT: Duration = Duration::from_secs(2);
/// Rates over a shorter time would be noise, so a younger sample is kept.
const AGE_MIN: Duration = Duration::from_secs(2);
/// How long a sample waits for a [`Probe`].
const PROBE_WAIT: Duration = Duration::from_millis(500);
/// How long a query stays queued at a hung QEMU before the next one is sent.
const QMP_TIMEOUT: Duration = Duration::from_secs(600);
/// The history of deleted guests and storages is removed at this interval.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);

/// A reading that can hang.
#[derive(Default)]
struct Probe<T> {
    pending: Option<oneshot::Receiver<Option<T>>>,
    last: T,
}

impl<T: Copy> Probe<T> {
    /// Starts a reading unless the previous one is pending, waits briefly, and returns the latest value.
    async fn read(&mut self, start: impl FnOnce(oneshot::Sender<Option<T>>)) -> T {
        let pending = self.pending.get_or_insert_with(|| {
            let (sender, receiver) = oneshot::channel();
            start(sender);
            receiver
        });
        if let Ok(result) = timeout(PROBE_WAIT, pending).await {
            self.pending = None;
            self.last = result.ok().flatten().unwrap_or(self.last);
        }
        self.last
    }
}

/// A guest that has a process.
#[derive(Default)]
struct Tracked {
    sample: GuestSample,
    /// When `sample` was taken; `None` before the first.
    sampled_at: Option<Instant>,
    /// The sample in the order of the history's fields.
    values: Vec<f64>,
    disk_io: Probe<[u64; 2]>,
    disk_used: Probe<u64>,
    /// The counters of a container's loop devices at the first sample. They include earlier users of the devices.
    loop_io_start: Option<[u64; 2]>,
}

impl Tracked {
    /// Takes a sample; `None` if the process has just exited.
    async fn update(&mut self, monitor: &Monitor, vmid: Vmid, interfaces: &Interfaces) -> Option<()> {
        let (before, at) = (self.sample.usage, Instant::now());
        let mut usage = before;
        let (counters, prefix, started) = if let Some(vm) = monitor.vms.get(vmid) {
            let counters = Counters::of_vm(vmid.get(), usage.pid)?;
            let started = vm.run_state().started;
            if vm.status() == "running" && !vm.qmp.is_held() {
                let query = |sender: oneshot::Sender<_>| {
                    tokio::spawn(async move { sender.send(block_stats(&vm).await) });
                };
                [usage.disk_read_bytes, usage.disk_written_bytes] = self.disk_io.read(query).await;
            }
            (counters, format!("tap{vmid}i"), started)
        } else {
            let init = counters::init_of(usage.pid)?;
            let counters = Counters::of_container(init)?;
            // A thread of its own, because the runtime waits for its blocking threads at exit.
            let query = |sender: oneshot::Sender<_>| {
                let used =
                    move || node::space(Path::new(&format!("/proc/{init}/root"))).map(|space| space[1]);
                drop(std::thread::Builder::new().spawn(move || sender.send(used())));
            };
            usage.disk_used_bytes = self.disk_used.read(query).await;
            [usage.disk_read_bytes, usage.disk_written_bytes] = counters.disk_io.unwrap_or_else(|| {
                let total = counters::loop_device_io(init);
                let start = *self.loop_io_start.get_or_insert(total);
                [total[0].saturating_sub(start[0]), total[1].saturating_sub(start[1])]
            });
            (counters, format!("veth{vmid}i"), monitor.containers.get(vmid)?.started())
        };
        [usage.network_in_bytes, usage.network_out_bytes] = counters::guest_traffic(interfaces, &prefix);
        let guest = &self.sample.guest;
        // The first sample has the CPU usage since the start, and no rates.
        let elapsed = self.sampled_at.replace(at).map(|before| (at - before).as_secs_f64());
        let busy = counters.cpu_seconds - self.sample.cpu_seconds;
        let available =
            elapsed.unwrap_or(now().saturating_sub(started).max(1) as f64) * f64::from(guest.cpus);
        usage.cpu = (busy / available).clamp(0.0, 1.0);
        usage.memory_used_bytes = counters.memory_bytes.min(guest.memory_bytes);
        self.values = vec![
            usage.cpu,
            guest.cpus.into(),
            usage.memory_used_bytes as f64,
            guest.memory_bytes as f64,
            usage.disk_used_bytes as f64,
            guest.disk_bytes as f64,
            rate(usage.network_in_bytes, before.network_in_bytes, elapsed),
            rate(usage.network_out_bytes, before.network_out_bytes, elapsed),
            rate(usage.disk_read_bytes, before.disk_read_bytes, elapsed),
            rate(usage.disk_written_bytes, before.disk_written_bytes, elapsed),
        ];
        self.values.extend(counters.pressure);
        (self.sample.usage, self.sample.cpu_seconds) = (usage, counters.cpu_seconds);
        Some(())
    }
}

/// The increase of a counter per second; NaN without a previous sample, and after a reset.
fn rate(counter: u64, before: u64, seconds: Option<f64>) -> f64 {
    counter.checked_sub(before).zip(seconds).map_or(f64::NAN, |(increase, seconds)| increase as f64 / seconds)
}

/// The bytes that a VM has read from and written to all its drives.
async fn block_stats(vm: &Vm) -> Option<[u64; 2]> {
    let drives = vm.qmp.execute("query-blockstats", Value::Null, false, QMP_TIMEOUT).await.ok()?;
    let drives = drives.as_array()?;
    Some(
        ["rd_bytes", "wr_bytes"]
            .map(|key| drives.iter().filter_map(|drive| drive["stats"][key].as_u64()).sum()),
    )
}

struct Sampler {
    monitor: Arc<Monitor>,
    tracked: BTreeMap<Vmid, Tracked>,
    node_sampled_at: Instant,
    pruned_at: Instant,
    /// When the directory of the gateway's certificate was modified, as of the last fingerprint.
    identity_modified: Option<SystemTime>,
    /// The last write to the history; its result is whether it failed.
    recording: Option<JoinHandle<bool>>,
}

/// Samples everything periodically, and a guest when it starts.
pub(crate) async fn run(monitor: &Arc<Monitor>) {
    let mut changes = monitor.registry.changes();
    let mut ticks = interval(INTERVAL);
    let mut sampler = Sampler {
        monitor: monitor.clone(),
        tracked: BTreeMap::new(),
        node_sampled_at: Instant::now(),
        pruned_at: Instant::now(),
        identity_modified: None,
        recording: None,
    };
    loop {
        tokio::select! {
            _ = ticks.tick() => {
                ticks.reset_after(until_next_round(SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()));
                sampler.round().await;
            }
            change = changes.recv() => match change {
                Ok(vmid) => sampler.changed(vmid).await,
                Err(RecvError::Lagged(_)) => sampler.tracked.clear(),
                Err(RecvError::Closed) => return,
            },
        }
    }
}

/// The time from a round that begins at `unix_time` to the next one; at most [`INTERVAL`].
fn until_next_round(unix_time: Duration) -> Duration {
    INTERVAL.saturating_sub(Duration::from_millis((unix_time.as_millis() % ALIGNMENT.as_millis()) as u64))
}

impl Sampler {
    async fn round(&mut self) {
        let monitor = self.monitor.clone();
        let known: BTreeSet<Vmid> = self.tracked.keys().copied().chain(monitor.running_vmids()).collect();
        for vmid in known {
            self.track(vmid, false).await;
        }
        let interfaces = counters::interfaces();
        let mut values = vec![(Subject::Node, self.sample_node(&interfaces))];
        let due = self.tracked.iter_mut();
        let due = due.filter(|(_, tracked)| tracked.sampled_at.is_none_or(|at| at.elapsed() >= AGE_MIN));
        let updates: Vec<_> =
            due.map(|(vmid, tracked)| tracked.update(&monitor, *vmid, &interfaces)).collect();
        join_all(updates).await;
        let sampled = self.tracked.iter().filter(|(_, tracked)| tracked.sampled_at.is_some());
        values.extend(sampled.clone().map(|(vmid, tracked)| (Subject::Guest(*vmid), tracked.values.clone())));
        {
            let mut samples = monitor.usage.samples.lock();
            samples.guests = sampled.map(|(vmid, tracked)| (*vmid, tracked.sample.clone())).collect();
            for storage in
                samples.storages.iter().filter(|one| one.state() == storage_resource::State::Available)
            {
                let space = vec![storage.total_bytes as f64, storage.used_bytes as f64];
                values.push((Subject::Storage(storage.name.clone()), space));
            }
        }
        self.update_fingerprint();
        monitor.usage.sampled.notify_one();
        self.record(values).await;
        if self.pruned_at.elapsed() >= PRUNE_INTERVAL {
            self.pruned_at = Instant::now();
            self.prune(None).await;
        }
    }

    /// Follows a start, a stop, a change of configuration or a deletion.
    async fn changed(&mut self, vmid: Vmid) {
        let monitor = self.monitor.clone();
        self.track(vmid, true).await;
        match self.tracked.get_mut(&vmid) {
            Some(tracked) if tracked.sampled_at.is_some() => {}
            Some(tracked) => {
                if tracked.update(&monitor, vmid, &counters::interfaces()).await.is_some() {
                    monitor.usage.samples.lock().guests.insert(vmid, tracked.sample.clone());
                    monitor.usage.sampled.notify_one();
                }
            }
            None => {
                monitor.usage.samples.lock().guests.remove(&vmid);
                // At once, because the VMID of a deleted guest is the next to be used.
                self.prune(Some(vmid)).await;
            }
        }
    }

    /// Starts or stops tracking a guest. An incoming VM is tracked once this node has its configuration.
    async fn track(&mut self, vmid: Vmid, reload: bool) {
        let monitor = &self.monitor;
        let pid = monitor.vms.get(vmid).map(|vm| vm.process.pid());
        let pid = pid.or_else(|| Some(monitor.containers.get(vmid)?.process.pid()));
        if self.tracked.get(&vmid).map(|tracked| tracked.sample.usage.pid) != pid {
            self.tracked.remove(&vmid);
        }
        let Some(pid) = pid.filter(|_| reload || !self.tracked.contains_key(&vmid)) else { return };
        let Ok((kind, config)) = monitor.registry.config(vmid).await else { return };
        let host_cpus = monitor.usage.samples.lock().node.usage.cpus;
        let sample = &mut self.tracked.entry(vmid).or_default().sample;
        sample.guest = describe(vmid.get(), kind, config.values(), host_cpus);
        sample.usage.pid = pid;
    }

    /// Samples the host, and returns the values for the history.
    fn sample_node(&mut self, interfaces: &Interfaces) -> Vec<f64> {
        let (samples, elapsed) = (&self.monitor.usage.samples, self.node_sampled_at.elapsed());
        let before = samples.lock().node.clone();
        let elapsed = (elapsed >= AGE_MIN).then_some(elapsed.as_secs_f64());
        if elapsed.is_some() {
            let sample = NodeSample::take(self.monitor.node.root.as_path(), interfaces, Some(&before));
            samples.lock().node = sample;
            self.node_sampled_at = Instant::now();
        }
        let NodeSample { usage, pressure, .. } = samples.lock().node.clone();
        let mut values = vec![
            usage.cpu,
            usage.cpus.into(),
            usage.io_wait,
            usage.load_averages.first().copied().unwrap_or(f64::NAN),
            usage.memory_bytes as f64,
            usage.memory_used_bytes as f64,
            usage.swap_bytes as f64,
            usage.swap_used_bytes as f64,
            usage.root_bytes as f64,
            usage.root_used_bytes as f64,
            rate(usage.network_in_bytes, before.usage.network_in_bytes, elapsed),
            rate(usage.network_out_bytes, before.usage.network_out_bytes, elapsed),
        ];
        values.extend(pressure);
        values
    }

    fn update_fingerprint(&mut self) {
        let directory = identity::directory(&self.monitor.node.root);
        let modified = directory.metadata().and_then(|metadata| metadata.modified()).ok();
        if modified != self.identity_modified
            && let Ok(identity) = identity::Identity::load(&directory)
            && let Some(certificate) = identity.chain.first()
        {
            self.identity_modified = modified;
            self.monitor.usage.samples.lock().fingerprint = Fingerprint::of(certificate).to_string();
        }
    }

    /// Writes samples in the background, or drops them while the previous write is blocked.
    async fn record(&mut self, values: Vec<(Subject, Vec<f64>)>) {
        let has_failed = match &mut self.recording {
            Some(recording) if !recording.is_finished() => return,
            Some(recording) => recording.await.unwrap_or(true),
            None => false,
        };
        let (history, time) = (self.monitor.usage.history.clone(), now());
        self.recording = Some(spawn_blocking(move || {
            let errors =
                values.iter().filter_map(|(subject, values)| history.record(subject, time, values).err());
            let errors: Vec<Error> = errors.collect();
            if let Some(error) = errors.first().filter(|_| !has_failed) {
                tracing::warn!(error = chain(error), "cannot record the usage history");
            }
            !errors.is_empty()
        }));
    }

    /// Removes the history of one guest, or of all guests and storages, that no longer exist.
    async fn prune(&self, only: Option<Vmid>) {
        let history = &self.monitor.usage.history;
        let mut subjects = history.subjects();
        subjects.retain(|subject| match subject {
            Subject::Guest(vmid) => !self.tracked.contains_key(vmid) && only.is_none_or(|only| only == *vmid),
            _ => only.is_none(),
        });
        // A replica that is not in sync may lack guests that exist.
        if !subjects.is_empty()
            && self.monitor.node.store.is_writable().await
            && let Err(error) = remove_orphans(&self.monitor, history, &subjects).await
        {
            tracing::debug!(error = chain(&error), "cannot prune the usage history");
        }
    }
}

async fn remove_orphans(monitor: &Monitor, history: &History, subjects: &[Subject]) -> Result<(), Error> {
    let has_guests = subjects.iter().any(|subject| matches!(subject, Subject::Guest(_)));
    let guests = if has_guests { monitor.node.store.guests().await? } else { Vec::new() };
    let vmids: BTreeSet<u32> = guests.into_iter().map(|guest| guest.vmid).collect();
    let storages = monitor.storages.storage_config().await.ok();
    let is_orphan = |subject: &&Subject| match subject {
        Subject::Node => false,
        Subject::Guest(vmid) => !vmids.contains(&vmid.get()),
        Subject::Storage(name) => storages.as_ref().is_some_and(|storages| storages.get(name).is_none()),
    };
    subjects.iter().filter(is_orphan).try_for_each(|subject| history.remove(subject))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_hung_reading_keeps_the_last_value_and_is_not_repeated() {
        let (mut probe, mut hung) = (Probe::<u64>::default(), None);
        assert_eq!(probe.read(|sender| sender.send(Some(7)).unwrap()).await, 7);
        assert_eq!(probe.read(|sender| hung = Some(sender)).await, 7);
        hung.unwrap().send(Some(8)).unwrap();
        assert_eq!(probe.read(|_| panic!("the previous reading is pending")).await, 8);
        assert_eq!(probe.read(drop).await, 8);
    }

    #[test]
    fn rounds_begin_at_even_seconds_and_are_never_late() {
        let waits = [4000, 4003, 5999].map(|time| until_next_round(Duration::from_millis(time)).as_millis());
        assert_eq!(waits, [10_000, 9997, 8001]);
    }

    #[test]
    fn a_counter_that_was_reset_has_no_rate() {
        assert_eq!(rate(300, 100, Some(10.0)), 20.0);
        assert!(rate(100, 300, Some(10.0)).is_nan() && rate(300, 0, None).is_nan());
    }
}
