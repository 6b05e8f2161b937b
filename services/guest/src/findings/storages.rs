//! Findings about storages that are offline or nearly full, from the latest probe of each.

use std::collections::BTreeMap;

use futures_util::future::try_join_all;
use guestd_volumes::reserve;
use parking_lot::Mutex;
use quorate_daemon::findings::{Finding, Severity, error, warning};
use quorate_formats::storage::{Storage, StorageKind};
use quorate_storage::Space;
use quorate_types::Reason;

use super::{PING_DELAY, SILENCE_MAX};
use crate::{error::Error, guests::Guests};

/// A directory shares its disk with other data, which is often well filled. This much suffices there, or 1% if that is more.
const DIRECTORY_FREE_BYTES: u64 = 5 << 30;
/// With less than this, and less than 1%, a storage counts as full.
const FULL_BYTES: u64 = 256 << 20;
/// A thin pool that runs out of metadata may need a repair, so this is reported early.
const METADATA_WARNING_PERCENT: u8 = 80;
const METADATA_ERROR_PERCENT: u8 = 95;

/// Has the previous findings about the space of each storage. They stand while it is offline.
#[derive(Default)]
pub(super) struct StorageCheck(Mutex<BTreeMap<String, Vec<Finding>>>);

impl StorageCheck {
    pub(super) async fn run(&self, guests: &Guests) -> Result<Vec<Finding>, Error> {
        let config = guests.storages.storage_config().await?;
        // An unsupported type is reported as a rejected setting.
        let own: Vec<&Storage> = config
            .all()
            .iter()
            .filter(|entry| entry.is_for(&guests.node) && entry.kind().is_supported())
            .collect();
        let probes: Vec<_> = own.iter().map(|entry| guests.storages.last_space(entry)).collect();
        let spaces = try_join_all(probes).await?;
        let pings: Vec<_> = own.iter().map(|entry| guests.storages.ping(entry, PING_DELAY)).collect();
        let silences = try_join_all(pings).await?;
        let mut reported = self.0.lock();
        let mut previous = std::mem::take(&mut *reported);
        let mut findings = Vec::new();
        for ((entry, space), silence) in own.into_iter().zip(spaces).zip(silences) {
            let mut low = previous.remove(&entry.name).unwrap_or_default();
            match space {
                Ok(_) if silence >= SILENCE_MAX => {
                    let problem = format!("it has not responded for {} s", silence.as_secs());
                    let severity = Severity::Warning.into();
                    findings.push(Finding { severity, ..offline(&guests.node, &entry.name, &problem) });
                }
                Ok(space) => {
                    let node = if entry.is_shared() { "" } else { guests.node.as_str() };
                    let was_low = low.iter().any(|finding| Reason::StorageNearlyFull.is(&finding.id));
                    low = Vec::from_iter(of_data(node, entry, space, was_low));
                    low.extend(of_metadata(node, entry, space));
                }
                Err(problem) => findings.push(offline(&guests.node, &entry.name, &problem)),
            }
            findings.extend_from_slice(&low);
            reported.insert(entry.name.clone(), low);
        }
        Ok(findings)
    }
}

fn offline(node: &str, name: &str, problem: &str) -> Finding {
    let remedy = "bring it back; if this node does not need it, set 'nodes' or 'disable' with 'pvesm set'";
    error(
        Reason::StorageOffline,
        node,
        &format!("storage:{name}"),
        format!("storage '{name}': {problem}"),
        remedy,
    )
}

fn of_data(node: &str, entry: &Storage, space: Space, was_low: bool) -> Option<Finding> {
    let (name, total, free) = (&entry.name, space.total_bytes, space.free_bytes);
    let default = match entry.kind() {
        // Its volumes have all their space, so a full storage fails no write.
        kind if kind.is_thick() => 0,
        StorageKind::Directory => (total / 10).min(DIRECTORY_FREE_BYTES).max(total / 100),
        _ => total / 10,
    };
    let reserve = reserve::configured(entry).filter(|reserve| *reserve > default);
    let limit = reserve.unwrap_or(default);
    // The margin keeps a storage near the limit from sending one notification after another.
    let margin = if was_low { limit / 10 } else { 0 };
    if total == 0 || free >= limit + margin {
        return None;
    }
    let reason = format!("storage '{name}' has {} MiB free of {} MiB", free >> 20, total >> 20);
    let alternative = match (reserve, thin_pool(entry)) {
        (Some(bytes), _) => {
            format!("lower its reserve of {} MiB with 'pvesm set {name} --min-free MIB'", bytes >> 20)
        }
        (None, Some(pool)) => format!("run 'lvextend --extents +25%LV {pool}' on its node"),
        (None, None) => "enlarge it".to_owned(),
    };
    let remedy = format!("delete volumes, snapshots or backups (see 'pvesm list {name}'), or {alternative}");
    let finding = if free < FULL_BYTES.min(total / 100).min(default) { error } else { warning };
    Some(finding(Reason::StorageNearlyFull, node, &format!("storage:{name}"), reason, &remedy))
}

fn of_metadata(node: &str, entry: &Storage, space: Space) -> Option<Finding> {
    let (name, percent) = (&entry.name, space.metadata_percent);
    let pool = thin_pool(entry).filter(|_| percent >= METADATA_WARNING_PERCENT)?;
    let reason = format!("storage '{name}': the thin pool '{pool}' has used {percent}% of its metadata");
    let remedy = format!(
        "delete snapshots, or run 'lvextend --poolmetadatasize +256M {pool}' on its node; a pool at 100% may need a repair, see lvmthin(7)"
    );
    let finding = if percent >= METADATA_ERROR_PERCENT { error } else { warning };
    Some(finding(Reason::ThinMetadataNearlyFull, node, &format!("storage:{name}"), reason, &remedy))
}

/// `VG/POOL` of an `lvmthin` storage.
fn thin_pool(entry: &Storage) -> Option<String> {
    let pool = entry.settings.get("thinpool").filter(|_| entry.kind() == StorageKind::LvmThin)?;
    Some(format!("{}/{pool}", entry.settings.get("vgname")?))
}

#[cfg(test)]
mod tests {
    use quorate_daemon::findings::Severity::Warning;
    use quorate_formats::storage::StorageConfig;

    use super::*;

    fn storage(kind: &str) -> Storage {
        let text = format!("{kind}: s\n\tpath /s\n\tvgname pve\n\tthinpool data\n");
        StorageConfig::parse(text.as_bytes()).unwrap().get("s").unwrap().clone()
    }

    #[test]
    fn the_limit_depends_on_the_type_and_has_a_margin() {
        for (kind, total_gib, free_gib, was_low, expected) in [
            ("dir", 256, 6, false, None),
            ("dir", 256, 4, false, Some(Warning)),
            ("dir", 8, 1, false, None),
            ("dir", 8000, 70, false, Some(Warning)),
            ("dir", 256, 0, false, Some(Severity::Error)),
            ("nfs", 0, 0, false, None),
            ("lvm", 1000, 0, false, None),
            ("lvmthin", 1000, 99, false, Some(Warning)),
            ("lvmthin", 1000, 105, false, None),
            ("lvmthin", 1000, 105, true, Some(Warning)),
            ("lvmthin", 1000, 110, true, None),
        ] {
            let found = of_data("hp1", &storage(kind), Space::new(total_gib << 30, free_gib << 30), was_low);
            assert_eq!(found.map(|found| found.severity()), expected, "{kind}: {free_gib} of {total_gib}");
        }
    }

    #[test]
    fn metadata_is_reported_while_the_data_has_space() {
        let found = [79, 80, 95].map(|metadata_percent| {
            let space = Space { metadata_percent, ..Space::new(100, 100) };
            of_metadata("hp1", &storage("lvmthin"), space).map(|found| found.severity())
        });
        assert_eq!(found, [None, Some(Warning), Some(Severity::Error)]);
    }
}
