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

    /// The CPUs that the other containers are bound to, once for each of them.
    pub(crate) fn taken_cpus(&self, except: Vmid) -> Vec<usize> {
        let others = self.all().into_iter().filter(|other| other.vmid != except);
        others.flat_map(|other| other.run_state.lock().cpus.clone()).collect()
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
