//! This node: its directories, the guest index as its replica has it, and the cluster log.

use std::path::PathBuf;

use quorate_client::{ConfigStore, Priority};
use quorate_daemon::{Daemon, Root};
use quorate_formats::paths;
use quorate_types::{GuestKind, Vmid};
use sha1::{Digest as _, Sha1};

use crate::Error;

/// A guest's entry in the index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Placement {
    /// The node that owns it.
    pub node: String,
    /// `qemu` or `lxc`.
    pub kind: String,
}

impl Placement {
    /// The config store path of the guest's configuration.
    pub fn config_path(&self, vmid: Vmid) -> String {
        paths::guest_config(&self.node, GuestKind::of_index(&self.kind), vmid)
    }
}

/// The node that guestd runs on.
#[derive(Clone)]
pub struct Node {
    /// The root of its files.
    pub root: Root,
    /// Its name.
    pub name: String,
    /// Its replica of the config store.
    pub store: ConfigStore,
}

impl Node {
    /// The node of a daemon.
    pub fn new(daemon: &Daemon) -> Self {
        Self {
            root: daemon.root.clone(),
            name: daemon.node.name.to_string(),
            store: ConfigStore::local(&daemon.root),
        }
    }

    /// The parent of all guests' run directories.
    pub fn run_dir(&self) -> PathBuf {
        self.root.run_dir().join("guests")
    }

    /// The run directory of one guest.
    pub fn guest_run_dir(&self, vmid: Vmid) -> PathBuf {
        self.run_dir().join(vmid.to_string())
    }

    /// The config store path of a local guest's configuration.
    pub fn config_path(&self, kind: GuestKind, vmid: Vmid) -> String {
        paths::guest_config(&self.name, kind, vmid)
    }

    /// Appends to the current task's log and, in the name of the current user, to the cluster log. Best effort.
    pub async fn cluster_log(&self, priority: Priority, message: String) {
        match priority {
            Priority::Error | Priority::Warning => quorate_task::warn(&message),
            Priority::Notice | Priority::Info => quorate_task::log(&message),
        }
        quorate_task::cluster_log(&self.store, "guestd", priority, message).await;
    }

    /// The placement of one guest; `None` if it does not exist.
    pub async fn placement(&self, vmid: Vmid) -> Result<Option<Placement>, Error> {
        Ok(self
            .store
            .guest(vmid.get())
            .await?
            .map(|guest| Placement { node: guest.node, kind: guest.r#type }))
    }

    /// The placement of every guest in the cluster.
    pub async fn placements(&self) -> Result<Vec<(Vmid, Placement)>, Error> {
        let placements = self.store.guests().await?.into_iter().filter_map(|guest| {
            Some((Vmid::try_from(guest.vmid).ok()?, Placement { node: guest.node, kind: guest.r#type }))
        });
        Ok(placements.collect())
    }
}

/// SHA-1 of a file of the config store, in hex: what callers compare.
pub fn digest(text: &[u8]) -> String {
    data_encoding::HEXLOWER.encode(&Sha1::digest(text))
}
