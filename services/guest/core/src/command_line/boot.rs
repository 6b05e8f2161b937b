//! The boot order.

use quorate_formats::{
    guest::{VmConfig, VolumeId},
    syntax::property::Properties,
};

use super::LaunchContext;

/// The keys of the devices from which the VM boots, in order.
pub(super) struct BootOrder(Vec<String>);

impl BootOrder {
    pub(super) fn of(config: &VmConfig, context: &LaunchContext) -> Self {
        let boot =
            Properties::parse(config.get("boot").unwrap_or_default(), Some("legacy")).unwrap_or_default();
        if let Some(order) = boot.get("order") {
            return Self(order.split(';').map(|key| key.trim().to_owned()).collect());
        }
        let drives = |is_cdrom: bool| {
            let loaded = context
                .disks
                .iter()
                .filter(move |disk| disk.image.is_some() && disk.drive.is_cdrom == is_cdrom)
                .filter(|disk| !disk.drive.volume().is_some_and(VolumeId::is_cloudinit));
            loaded.map(|disk| disk.drive.slot.to_string())
        };
        let is_valid =
            |letters: &&str| !letters.is_empty() && letters.chars().all(|one| "acdn".contains(one));
        let letters = boot.get("legacy").filter(is_valid).unwrap_or("cdn");
        let mut kinds = ['c', 'd', 'n'].map(|letter| (letters.find(letter), letter));
        kinds.sort_unstable();
        let mut keys = Vec::new();
        for kind in kinds {
            match kind {
                (None, _) => {}
                (_, 'c') => {
                    keys.extend(config.get("bootdisk").map(str::to_owned).or_else(|| drives(false).next()))
                }
                (_, 'd') => keys.extend(drives(true)),
                _ => keys.extend(context.nics.iter().map(|card| format!("net{}", card.number))),
            }
        }
        Self(keys)
    }

    /// The `bootindex` of a device; `None` if the VM does not boot from it.
    pub(super) fn index(&self, key: &str) -> Option<usize> {
        self.0.iter().position(|listed| listed == key).map(|position| 100 + position)
    }
}
