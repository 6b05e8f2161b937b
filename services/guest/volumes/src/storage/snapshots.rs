//! The snapshots of single volumes, and their names.

use quorate_formats::guest::VolumeId;
use quorate_storage::SnapshotAction;

use super::has_native_snapshots;
use crate::{Error, Storages};

/// The longest name of a snapshot. Source: qm.conf.
const NAME_MAX: usize = 40;

/// Rejects a name that a snapshot cannot have.
pub fn check_snapshot_name(name: &str) -> Result<(), Error> {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let fits = name.len() <= NAME_MAX
        && name.starts_with(|c: char| c.is_ascii_alphabetic())
        && name.bytes().all(plain);
    if fits && !matches!(name.to_ascii_lowercase().as_str(), "pending" | "current") {
        return Ok(());
    }
    let reason = format!(
        "invalid snapshot name '{name}': expected a letter, then letters, digits, '-' and '_', at most {NAME_MAX} characters"
    );
    Err(Error::InvalidField { field: "name", reason })
}

impl Storages {
    /// Creates, applies or deletes a snapshot of a volume. A qcow2 file must not be open in QEMU.
    pub async fn snapshot_volume(
        &self,
        volume: &VolumeId,
        action: SnapshotAction,
        name: &str,
    ) -> Result<(), Error> {
        let name = name.to_owned();
        self.with_plugin(volume, move |plugin, volume| plugin.snapshot(volume, action, &name)).await
    }

    /// The names of a volume's snapshots on its storage; none if that has no native ones.
    pub async fn native_snapshots(&self, volume: &VolumeId) -> Result<Vec<String>, Error> {
        if !has_native_snapshots(&self.storage_config().await?, volume) {
            return Ok(Vec::new());
        }
        self.with_plugin(volume, |plugin, volume| plugin.snapshots(volume)).await
    }

    /// Whether a volume has this native snapshot.
    pub async fn has_native_snapshot(&self, volume: &VolumeId, name: &str) -> Result<bool, Error> {
        Ok(self.native_snapshots(volume).await?.iter().any(|one| one == name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_short_and_plain() {
        for bad in ["", "1a", "a b", "current", "PENDING", "a]", &"a".repeat(41)] {
            assert!(check_snapshot_name(bad).is_err(), "{bad}");
        }
        assert!(check_snapshot_name("before-upgrade_2").is_ok());
    }
}
