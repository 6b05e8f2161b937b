//! The table of running containers.

use std::{collections::BTreeMap, sync::Arc};

use guest_core::container::setup::{self, RootFs};
use guestd_volumes::{Storages, Volumes};
use parking_lot::Mutex;
use quorate_types::Vmid;

use crate::{Container, mknod};

/// The containers that run on this node.
pub struct Containers {
    /// The containers that have systemd.
    pub init_systems: InitSystems,
    /// Serves `features: mknod=1`.
    pub mknod: mknod::Server,
    pub(crate) storages: Arc<Storages>,
    pub(crate) volumes: Arc<Volumes>,
    running: Mutex<BTreeMap<Vmid, Arc<Container>>>,
    /// The CPUs of the containers that are being started.
    starting: Mutex<BTreeMap<Vmid, Vec<usize>>>,
}

/// The CPUs of a container that is being started. Other starts count them as taken until this is dropped.
pub(crate) struct ReservedCpus<'a> {
    containers: &'a Containers,
    vmid: Vmid,
    pub(crate) cpus: Vec<usize>,
}

impl Drop for ReservedCpus<'_> {
    fn drop(&mut self) {
        self.containers.starting.lock().remove(&self.vmid);
    }
}

impl Containers {
    /// Creates an empty table; reattaching fills it.
    pub fn new(volumes: Arc<Volumes>) -> Self {
        let storages = volumes.storages.clone();
        Self {
            init_systems: InitSystems::default(),
            mknod: mknod::Server::default(),
            storages,
            volumes,
            running: Mutex::default(),
            starting: Mutex::default(),
        }
    }

    /// The container, if it is running.
    pub fn get(&self, vmid: Vmid) -> Option<Arc<Container>> {
        self.running.lock().get(&vmid).cloned()
    }

    /// All running containers.
    pub fn all(&self) -> Vec<Arc<Container>> {
        self.running.lock().values().cloned().collect()
    }

    /// Reserves the CPUs that `choose` selects. It gets those of the other containers, once for each of them.
    pub(crate) fn reserve_cpus(
        &self,
        vmid: Vmid,
        choose: impl FnOnce(&[usize]) -> Vec<usize>,
    ) -> ReservedCpus<'_> {
        let mut starting = self.starting.lock();
        let others = self.all().into_iter().filter(|other| other.vmid != vmid);
        let mut taken: Vec<usize> = others.flat_map(|other| other.run_state.lock().cpus.clone()).collect();
        taken.extend(starting.values().flatten());
        let cpus = choose(&taken);
        starting.insert(vmid, cpus.clone());
        ReservedCpus { containers: self, vmid, cpus }
    }

    /// Adds a container to the running ones.
    pub fn register(&self, container: Arc<Container>) {
        self.running.lock().insert(container.vmid, container);
    }

    /// Removes a container that has [ended](Container::ended).
    pub fn unregister(&self, vmid: Vmid) {
        self.running.lock().remove(&vmid);
    }
}

/// Whether each container had systemd at its creation or last start. Its files are not mounted afterwards.
#[derive(Debug, Clone, Default)]
pub struct InitSystems(Arc<Mutex<BTreeMap<Vmid, bool>>>);

impl InitSystems {
    /// Examines a container's root file system.
    pub fn detect(&self, vmid: Vmid, root: &dyn RootFs) {
        let has_systemd = setup::has_systemd(root);
        self.0.lock().insert(vmid, has_systemd);
    }

    /// Whether the container had systemd when it was last examined.
    pub fn is_systemd(&self, vmid: Vmid) -> bool {
        self.0.lock().get(&vmid) == Some(&true)
    }
}
