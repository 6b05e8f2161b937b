//! Lookups in the config store's guest index, as this node's replica has it.

use quorate_formats::paths;
use quorate_types::{GuestKind, Vmid};

use crate::{error::Error, guests::Guests};

/// A guest's entry in the index.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Placement {
    /// The node that owns it.
    pub(crate) node: String,
    /// `qemu` or `lxc`.
    pub(crate) kind: String,
}

impl Placement {
    /// The config store path of the guest's configuration.
    pub(crate) fn config_path(&self, vmid: Vmid) -> String {
        paths::guest_config(&self.node, GuestKind::of_index(&self.kind), vmid)
    }
}

impl Guests {
    /// The placement of one guest; `None` if it does not exist.
    pub(crate) async fn placement(&self, vmid: Vmid) -> Result<Option<Placement>, Error> {
        Ok(self.placements().await?.into_iter().find(|(id, _)| *id == vmid).map(|(_, placement)| placement))
    }

    /// The placement of every guest in the cluster.
    pub(crate) async fn placements(&self) -> Result<Vec<(Vmid, Placement)>, Error> {
        let placements = self.store.guests().await?.into_iter().filter_map(|guest| {
            Some((Vmid::try_from(guest.vmid).ok()?, Placement { node: guest.node, kind: guest.r#type }))
        });
        Ok(placements.collect())
    }
}
