//! Without a boot order, a VM boots from its first disk. This keeps an added disk from taking that place unnoticed.

use quorate_formats::{
    guest::{Drive, VmConfig, VolumeId, drive},
    syntax::property,
};

const CHANGED: &str = "the VM now boots from";
const UNCHANGED: &str = "the VM still boots from";

/// Whether a warning is one of [`preserve`].
pub(crate) fn is_advice(warning: &str) -> bool {
    warning.starts_with(CHANGED) || warning.starts_with(UNCHANGED)
}

/// The disks of the next start, if the first of them is the boot disk by default; otherwise none.
fn unordered_disks(config: &VmConfig) -> Vec<Drive> {
    let mut next = config.clone();
    next.apply_pending();
    let is_ordered = next.get("boot").is_some_and(|boot| property::find(boot, "order").is_some());
    if is_ordered || next.get("bootdisk").is_some_and(|key| next.get(key).is_some()) {
        return Vec::new();
    }
    // The start reports invalid lines.
    drive::drives(&next).unwrap_or_default().into_iter().filter(|drive| !drive.is_cdrom).collect()
}

/// Records the former boot disk if one of the `empty` volumes would displace it. Returns a warning if any disk would.
pub(crate) fn preserve(before: &VmConfig, config: &mut VmConfig, empty: &[VolumeId]) -> Option<String> {
    let (old, disks) = (unordered_disks(before).first()?.slot, unordered_disks(config));
    let (first, others) = disks.split_first()?;
    others.iter().find(|drive| drive.slot == old)?;
    let new = first.slot;
    if !first.volume().is_some_and(|volume| empty.contains(volume)) {
        return Some(format!("{CHANGED} {new} instead of {old}; to undo that, set '--boot order={old}'"));
    }
    config.set("bootdisk", &old.to_string());
    Some(format!("{UNCHANGED} {old}; to boot from the new disk, set '--boot order={new}'"))
}
