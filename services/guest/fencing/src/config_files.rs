//! Reads the config files for the supervision of the guards, but only while they may call for an action.
//!
//! The cached result is used only to skip the next read. It never causes a guard to be started or ended, since the
//! watch may lag.

use std::{collections::BTreeSet, pin::pin};

use guestd_host::guard::guard_epoch;
use guestd_registry::{Error, Registry};
use quorate_client::{Changes, Event, File, Watch};
use quorate_formats::{
    ha::{Sid, disarm, resources},
    paths::STORAGE_CFG,
};
use quorate_types::Vmid;

use crate::state::{ignores_all, managed_resources};

/// The files as last read, and their watch.
pub(crate) struct ConfigFiles {
    watch: Watch<Changes>,
    is_connected: bool,
    /// The last read has succeeded, and the watch has been connected and silent since.
    is_current: bool,
    /// The resources as last parsed. Parsing thousands of them takes far longer than reading the file.
    resources: Option<File>,
    is_ignored: bool,
    managed: Option<BTreeSet<Sid>>,
}

impl ConfigFiles {
    pub(crate) fn new(registry: &Registry) -> Self {
        Self {
            watch: registry.store.watch([resources::PATH, disarm::PATH, STORAGE_CFG]),
            is_connected: false,
            is_current: false,
            resources: None,
            is_ignored: false,
            managed: Some(BTreeSet::new()),
        }
    }

    /// Follows the watch until `end` completes.
    pub(crate) async fn watch_until(&mut self, end: impl Future<Output = ()>) {
        let mut end = pin!(end);
        loop {
            tokio::select! {
                biased;
                () = &mut end => return,
                event = self.watch.next() => {
                    self.is_connected = !matches!(event, Event::Disconnected(_));
                    self.is_current = false;
                }
            }
        }
    }

    /// Whether the files are unchanged, and exactly the managed ones among these guests are guarded.
    pub(crate) fn is_settled(&self, registry: &Registry, vmids: &BTreeSet<Vmid>) -> bool {
        let is_guarded = |vmid| guard_epoch(&registry.guest_run_dir(vmid)).is_some();
        self.is_current
            && self.managed.as_ref().is_none_or(|managed| {
                vmids.iter().all(|vmid| managed.contains(&Sid::from(*vmid)) == is_guarded(*vmid))
            })
    }

    /// Reads the files, and returns the version of storage.cfg if it exists. Cancel-safe.
    pub(crate) async fn read(&mut self, registry: &Registry) -> Result<Option<u64>, Error> {
        self.is_current = false;
        let storages = registry.store.get(STORAGE_CFG).await?;
        let file = registry.store.get(resources::PATH).await?;
        let is_ignored = ignores_all(registry).await?;
        if file != self.resources || is_ignored != self.is_ignored {
            self.managed = match &file {
                Some(file) if !is_ignored => managed_resources(&file.content),
                _ => Some(BTreeSet::new()),
            };
        }
        (self.resources, self.is_ignored, self.is_current) = (file, is_ignored, self.is_connected);
        Ok(storages.map(|file| file.version))
    }

    /// The HA-managed resources as last read; `None` if their file is invalid.
    pub(crate) fn managed(&self) -> Option<&BTreeSet<Sid>> {
        self.managed.as_ref()
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, time::Duration};

    use quorate_formats::{guest::runtime::RuntimeFiles, ha::disarm::Disarm};
    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::{
        Fencing,
        testing::{FakeStore, fencing},
    };

    /// Follows the watch until the files are settled, or are not. Only the former needs reads.
    async fn wait_for(files: &mut ConfigFiles, fencing: &Fencing, is_settled: bool) {
        let deadline = Instant::now() + Duration::from_secs(30);
        while files.is_settled(&fencing.registry, &BTreeSet::new()) != is_settled {
            assert!(Instant::now() < deadline, "is_settled becomes {is_settled}");
            if is_settled {
                files.read(&fencing.registry).await.unwrap();
            }
            files.watch_until(sleep(Duration::from_millis(20))).await;
        }
    }

    #[tokio::test]
    async fn the_files_are_read_after_a_change_and_before_a_guard_starts_or_ends() {
        let configd = FakeStore::default();
        configd.put(resources::PATH, "vm: 100\n");
        let (_root, fencing) = fencing("hp1", &configd);
        let mut files = ConfigFiles::new(&fencing.registry);
        wait_for(&mut files, &fencing, true).await;

        for (vmid, is_managed) in [(100, true), (101, false)] {
            let vmid = Vmid::try_from(vmid).unwrap();
            let (directory, vmids) = (fencing.registry.guest_run_dir(vmid), BTreeSet::from([vmid]));
            assert_eq!(files.is_settled(&fencing.registry, &vmids), !is_managed);
            fs::create_dir_all(&directory).unwrap();
            fs::write(RuntimeFiles(&directory).guard_epoch(), "1").unwrap();
            assert_eq!(files.is_settled(&fencing.registry, &vmids), is_managed);
        }

        configd.put(disarm::PATH, Disarm::Ignore.print());
        wait_for(&mut files, &fencing, false).await;
        wait_for(&mut files, &fencing, true).await;
        assert_eq!(files.managed(), Some(&BTreeSet::new()));

        configd.disconnect_watchers();
        wait_for(&mut files, &fencing, false).await;
    }
}
