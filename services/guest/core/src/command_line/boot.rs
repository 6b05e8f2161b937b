//! The boot order.

use quorate_formats::guest::{VmConfig, VolumeId};

use super::{LaunchContext, options_of};

/// The keys of the devices from which the VM boots, in order.
#[derive(Default)]
pub(super) struct BootOrder(Vec<String>);

impl BootOrder {
    /// The order of `boot: order=`, the only one in which a new device does not shift the others.
    pub(super) fn listed(config: &VmConfig) -> Option<Self> {
        let order = options_of(config, "boot", "legacy").take("order")?;
        Some(Self(order.split(';').map(|key| key.trim().to_owned()).collect()))
    }

    pub(super) fn of(config: &VmConfig, context: &LaunchContext) -> Self {
        if let Some(listed) = Self::listed(config) {
            return listed;
        }
        let boot = options_of(config, "boot", "legacy");
        // An empty CD drive counts, since it may be loaded while the VM runs.
        let drives = |is_cdrom: bool| {
            let loaded = context
                .disks
                .iter()
                .filter(move |disk| (is_cdrom || disk.image.is_some()) && disk.drive.is_cdrom == is_cdrom)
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
                    let chosen = config.get("bootdisk").filter(|key| config.get(key).is_some());
                    keys.extend(chosen.map(str::to_owned).or_else(|| drives(false).next()))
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
