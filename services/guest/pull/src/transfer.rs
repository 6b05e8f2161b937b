//! One pass over a guest's disks, which makes each copy equal to its original.

use std::{
    collections::BTreeMap,
    sync::{Arc, atomic::Ordering},
};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use guest_core::container::IdMap;
use guestd_backup::Throttle;
use guestd_container::stage::{self, Located, Stage};
use guestd_registry::{Registry, engine::space};
use guestd_replication::compare::{self, BLOCK, Hash, ZEROES};
use quorate_formats::guest::{
    VmConfig,
    container::{Mount, ROOTFS},
    volume::Format,
};
use quorate_types::Vmid;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::{
    Copy, Error, Result,
    host::Task,
    record::Record,
    sink::{Pass, Sink},
    source::{Disk, Files, Source},
};

/// The most disks in a last pass at once. sshd drops connections while ten others are logging in.
const PARALLEL_MAX: usize = 4;

/// The hashes of the copies that have not been written since, by their keys.
pub(crate) type Hashes = BTreeMap<String, Vec<Hash>>;

/// The copies of one guest.
pub(crate) struct Transfer<'a> {
    pub(crate) registry: &'a Registry,
    pub(crate) source: &'a Arc<dyn Source>,
    pub(crate) task: &'a Task,
    pub(crate) vmid: Vmid,
    pub(crate) record: &'a Record,
}

impl Copy {
    /// Whether the original is a directory, which is copied by files.
    fn has_files(&self) -> bool {
        self.format == Format::Subvol.name()
    }
}

/// The hashes of new volumes that are known to read as zeroes.
pub(crate) async fn hashes_of_new(registry: &Registry, record: &Record) -> Result<Hashes> {
    let mut hashes = Hashes::new();
    for (key, copy) in record.volumes.copies.iter().filter(|(_, copy)| !copy.has_files()) {
        if registry.volumes.write_target(&copy.volume()?).await?.is_zeroed {
            hashes.insert(key.clone(), vec![ZEROES; copy.volume_bytes.div_ceil(BLOCK) as usize]);
        }
    }
    Ok(hashes)
}

impl Transfer<'_> {
    /// Reads the copies whose hashes are not known.
    pub(crate) async fn hash(&self, hashes: &mut Hashes) -> Result<()> {
        for (key, copy) in self.record.volumes.copies.iter().filter(|(_, copy)| !copy.has_files()) {
            if !hashes.contains_key(key) {
                let hashed =
                    compare::hashes(self.registry, &copy.volume()?, self.task.cancelled.child_token()).await;
                hashes.insert(key.clone(), hashed.map_err(tonic::Status::from)?);
            }
        }
        Ok(())
    }

    /// Copies what differs, and returns its size in bytes. It stops before it fills a storage.
    pub(crate) async fn run(&self, hashes: &mut Hashes, is_final: bool) -> Result<u64> {
        self.hash(hashes).await?;
        let (copies, counters) = (&self.record.volumes.copies, &self.task.counters);
        counters.total.store(copies.values().map(|copy| copy.volume_bytes).sum(), Ordering::Relaxed);
        counters.set_done(0);
        let stop = self.task.cancelled.child_token();
        let _stop = stop.clone().drop_guard();
        // The bandwidth limit applies to each copy, and a guest's volumes are mounted one at a time.
        let is_parallel = is_final && !copies.values().any(Copy::has_files);
        let at_once = if is_parallel { PARALLEL_MAX } else { 1 };
        let (mut waiting, mut running, mut failure) = (copies.iter(), FuturesUnordered::new(), None);
        loop {
            while failure.is_none()
                && running.len() < at_once
                && let Some((key, copy)) = waiting.next()
            {
                running.push(self.copy_within_space(key, copy, hashes.remove(key), &stop, is_final));
            }
            // All are awaited even after a failure, because no thread may write during a later pass.
            let Some(result) = running.next().await else { break };
            if let Err(error) = result {
                stop.cancel();
                failure = failure.or(Some(error));
            }
        }
        failure.map_or_else(|| Ok(counters.data.load(Ordering::Relaxed)), Err)
    }

    async fn copy_within_space(
        &self,
        key: &str,
        copy: &Copy,
        hashes: Option<Vec<Hash>>,
        stop: &CancellationToken,
        is_final: bool,
    ) -> Result<()> {
        // A token of its own keeps the cancellation of another copy from being reported before the shortage.
        let (storages, stop) = ([copy.volume()?.storage().to_owned()], stop.child_token());
        let mut work = Box::pin(self.copy(key, copy, hashes, &stop, is_final));
        tokio::select! {
            result = &mut work => result,
            shortage = space::watch_storages(self.registry, &storages) => {
                stop.cancel();
                drop(work.await);
                Err(shortage.into())
            }
        }
    }

    async fn copy(
        &self,
        key: &str,
        copy: &Copy,
        hashes: Option<Vec<Hash>>,
        stop: &CancellationToken,
        is_final: bool,
    ) -> Result<()> {
        let (vmid, volume, source) = (self.vmid, copy.volume()?, self.source.clone());
        let format = [Format::Qcow2, Format::Subvol].into_iter().find(|format| format.name() == copy.format);
        let disk = Disk {
            key: key.to_owned(),
            location: copy.location.clone(),
            bytes: copy.bytes,
            format: format.unwrap_or(Format::Raw),
            storage: volume.storage().to_owned(),
        };
        let per_second = if is_final { 0 } else { self.record.bytes_per_second };
        let Some(hashes) = hashes else {
            // Each volume is mounted alone, with the owners that its files have on the source's disk.
            let mount = Mount::parse(ROOTFS, &copy.volume)?;
            let located = [Located { mount, path: self.registry.volumes.volume_path(&volume).await? }];
            let (ids, stop, runtime) = (IdMap::of(&VmConfig::default())?, stop.clone(), Handle::current());
            let fill = move |stage: &Stage| {
                let files =
                    Files { directory: &stage.root(), runtime: &runtime, stop: &stop, per_second, is_final };
                source.read_files(&disk, &files)?;
                Ok::<_, Error>(stage.sync()?)
            };
            stage::fill(&self.registry.storages, vmid, &located, ids, fill).await?;
            self.task.counters.add(copy.volume_bytes, 0);
            return Ok(());
        };
        let storage = self.registry.storages.storage(volume.storage()).await?;
        let target = self.registry.volumes.write_target(&volume).await?;
        if target.image.virtual_bytes != copy.volume_bytes {
            return Err(Error::blocked(format!("{volume} was resized; begin again after '--undo'")));
        }
        let throttle = Throttle::new(stop.clone(), self.task.counters.clone(), per_second);
        let pass = Pass { vmid, volume: volume.clone(), target, hashes, throttle, is_final };
        let fill = move || {
            let mut sink = Sink::open(pass)?;
            source.read(&disk, &mut sink)?;
            sink.finish(disk.bytes)
        };
        storage.io_as(fill).await?;
        Ok(self.registry.volumes.check_copy(&volume).await?)
    }
}
