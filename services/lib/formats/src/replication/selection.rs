//! The volumes that replication copies, for VMs and containers and for both modes.

use std::collections::BTreeSet;

use quorate_types::Vmid;

use super::promotion::Rejection;
use crate::guest::{
    VmConfig, VolumeId,
    references::{self, Reference, Section, Target},
};

/// A volume to replicate. It has the same ID on every node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Selected {
    /// The [label](Reference::label) of its line, such as `scsi0`, `efidisk0` or `rootfs`.
    pub key: String,
    /// The volume.
    pub volume: VolumeId,
    /// The guest's next start needs it, unlike a volume that is unused or only in a snapshot.
    pub is_required: bool,
}

/// A guest's local volumes. CDs, cloud-init drives, which a start generates, and shared volumes are in none of the lists.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Selection {
    /// Those to replicate, each once. A scheduled job copies all, a synchronous one the required ones.
    pub volumes: Vec<Selected>,
    /// Required ones with `replicate=0`.
    pub excluded: Vec<Reference>,
    /// Required ones that no job can copy: a path of the host, another guest's volume, or an unsupported format.
    pub unsupported: Vec<Reference>,
}

impl Selected {
    /// The volume as records list it.
    #[must_use]
    pub fn id(&self) -> String {
        self.volume.without_base().to_string()
    }
}

impl Selection {
    /// Selects from a guest's config. `is_shared` tells whether all nodes see a storage's content.
    #[must_use]
    pub fn of(vmid: Vmid, config: &VmConfig, is_shared: impl Fn(&str) -> bool) -> Self {
        let mut all = references::all(config);
        all.retain(|it| !it.is_cdrom && it.target != Target::Iso && it.key != "fleecing-images");
        // The first line of a volume decides, so a snapshot cannot override `replicate=0`.
        all.sort_by_key(|reference| !is_required(reference));
        let (mut selection, mut seen) = (Self::default(), BTreeSet::new());
        for reference in all {
            let is_first = seen.insert(reference.identity().unwrap_or_else(|| reference.text.clone()));
            if !is_first || reference.is_shared || reference.storage().is_some_and(&is_shared) {
                continue;
            }
            let is_required = is_required(&reference);
            match reference.volume().filter(|volume| volume.owner() == Some(vmid)).cloned() {
                Some(volume) if reference.is_replicated => {
                    selection.volumes.push(Selected { key: reference.label(), volume, is_required });
                }
                _ if !is_required => {}
                _ if reference.is_replicated => selection.unsupported.push(reference),
                _ => selection.excluded.push(reference),
            }
        }
        selection
    }

    /// The [IDs](Selected::id) of the required volumes.
    #[must_use]
    pub fn required(&self) -> BTreeSet<String> {
        self.volumes.iter().filter(|selected| selected.is_required).map(Selected::id).collect()
    }

    /// Checks that the guest could start on a node whose only local volumes are `present`.
    ///
    /// # Errors
    /// The first volume that it would lack.
    pub fn check_within(&self, present: &BTreeSet<String>) -> Result<(), Rejection> {
        if let Some(reference) = self.excluded.iter().chain(&self.unsupported).next() {
            return Err(Rejection::NotReplicated(reference.to_string()));
        }
        let missing = self.required().into_iter().find(|id| !present.contains(id));
        missing.map_or(Ok(()), |id| Err(Rejection::VolumeMissing(id)))
    }
}

/// A start applies pending changes, and loads the memory of a hibernated VM.
fn is_required(reference: &Reference) -> bool {
    match reference.section {
        Section::Current => reference.is_attached() || reference.key == "vmstate",
        Section::Pending => !reference.is_unused(),
        Section::Named(_) => false,
    }
}
