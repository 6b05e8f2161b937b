//! `snapshots.json`: this node's [`Ledger`]. Both roles keep the file, since they swap.

use guestd_registry::Registry;
use quorate_types::Vmid;
use replication_core::{
    VolumeIdentity,
    snapshots::{Ledger, Part},
};
use tokio::sync::Mutex;

use crate::{Result, sync::local};

const FILE: &str = "snapshots.json";
/// Held while the file of any guest is read and replaced.
static UPDATE: Mutex<()> = Mutex::const_new(());

async fn stored(registry: &Registry, vmid: Vmid) -> Result<Ledger> {
    Ok(local::read(registry, vmid, FILE).await?.unwrap_or_default())
}

async fn volumes(registry: &Registry, parts: &[Part]) -> Result<VolumeIdentity> {
    local::identity(registry, &parts.iter().map(|part| part.volume.clone()).collect()).await
}

async fn update(registry: &Registry, vmid: Vmid, change: impl FnOnce(&mut Ledger)) -> Result<Ledger> {
    let _update = UPDATE.lock().await;
    let before = stored(registry, vmid).await?;
    let mut ledger = before.clone();
    change(&mut ledger);
    if ledger != before {
        local::write(registry, vmid, FILE, &ledger).await?;
    }
    Ok(ledger)
}

/// The entries about the volumes that this node has now.
pub(in crate::sync) async fn read(registry: &Registry, vmid: Vmid) -> Result<Ledger> {
    let ledger = stored(registry, vmid).await?;
    let ids = ledger.entries.iter().map(|entry| entry.part.volume.clone()).collect();
    Ok(ledger.about(&local::identity(registry, &ids).await?))
}

pub(super) async fn exists(registry: &Registry, vmid: Vmid) -> Result<bool> {
    Ok(local::read::<Ledger>(registry, vmid, FILE).await?.is_some())
}

/// Whether this part is listed, even if its volume is only reserved, or has been replaced since, as by a late mount.
pub(super) async fn names(registry: &Registry, vmid: Vmid, part: &Part) -> Result<bool> {
    Ok(stored(registry, vmid).await?.entries.iter().any(|entry| entry.part == *part))
}

/// Lists these parts, in place of any others.
pub(in crate::sync) async fn note(
    registry: &Registry,
    vmid: Vmid,
    parts: &[Part],
    is_complete: bool,
) -> Result<()> {
    let found = volumes(registry, parts).await?;
    update(registry, vmid, |ledger| ledger.note(parts, &found, is_complete)).await.map(drop)
}

/// Claims the name of a volume that is about to be allocated for this part.
pub(super) async fn reserve(registry: &Registry, vmid: Vmid, part: &Part) -> Result<()> {
    update(registry, vmid, |ledger| ledger.reserve(part)).await.map(drop)
}

/// Notes that the other node has these parts too.
pub(in crate::sync) async fn share(registry: &Registry, vmid: Vmid, parts: &[Part]) -> Result<()> {
    update(registry, vmid, |ledger| ledger.share(parts)).await.map(drop)
}

/// Lists parts that the replica has completed for its primary.
pub(super) async fn note_received(registry: &Registry, vmid: Vmid, parts: &[Part]) -> Result<()> {
    note(registry, vmid, parts, true).await?;
    share(registry, vmid, parts).await
}

/// Lists those of these existing parts whose place has no entry. Returns the parts that are not contradicted.
pub(super) async fn adopt(registry: &Registry, vmid: Vmid, parts: &[Part]) -> Result<Vec<Part>> {
    let found = volumes(registry, parts).await?;
    let ledger = update(registry, vmid, |ledger| ledger.adopt(parts, &found)).await?.about(&found);
    Ok(parts.iter().filter(|part| !ledger.contradicts(part)).cloned().collect())
}

/// Removes the entry in the place of this part.
pub(super) async fn forget(registry: &Registry, vmid: Vmid, part: &Part) -> Result<()> {
    let found = volumes(registry, std::slice::from_ref(part)).await?;
    update(registry, vmid, |ledger| ledger.forget(part, &found)).await.map(drop)
}

#[cfg(test)]
mod tests {
    use quorate_state::Format;

    use super::*;

    #[test]
    fn the_file_is_read_and_written_in_format_1_and_tells_snapshots_of_one_name_apart() {
        let text = concat!(
            r#"{"format_version":1,"entries":[{"part":{"volume":"zfs:vm-100-disk-0","name":"a","time":7,"is_whole":false},"#,
            r#""identity":"guid","is_complete":true,"is_shared":false}]}"#
        );
        let ledger: Ledger = Format::V1.parse(FILE, text.as_bytes()).unwrap();
        assert_eq!(serde_json::to_string(&Format::V1.marked(&ledger)).unwrap(), text);
        let part = ledger.entries[0].part.clone();
        assert!(
            !ledger.contradicts(&part) && !ledger.contradicts(&Part { name: "b".into(), ..part.clone() })
        );
        assert!(ledger.contradicts(&Part { time: 8, ..part }));
    }
}
