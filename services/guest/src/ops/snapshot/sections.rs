//! Snapshots in a configuration: each is a section with the settings that were in effect.

use guest_core::{archive::config::renew_generation, cloud_init::pinned_dns, command_line::Running};
use guestd_registry::LoadedConfig;
use quorate_formats::guest::{VmConfig, cloud_init, references, state_disk::TPM_COPY};
use quorate_proto::guest::v1::Snapshot;
use quorate_types::Vmid;

use crate::{error::Error, guests::Guests};

/// Keys that a snapshot has beside those of its guest.
const SNAPSHOT_KEYS: [&str; 4] = ["snaptime", "vmstate", "snapstate", TPM_COPY];

pub(crate) fn find_snapshot(vmid: Vmid, config: &VmConfig, name: &str) -> Result<VmConfig, Error> {
    // Sections such as `special:cloudinit` are not snapshots.
    config
        .snapshot(name)
        .filter(|_| !name.contains(':'))
        .ok_or_else(|| Error::SnapshotUnknown { vmid: vmid.get(), name: name.to_owned() })
}

/// The snapshots of a guest from the oldest to the newest, and the one from which its present state comes.
pub(crate) async fn snapshots(guests: &Guests, vmid: Vmid) -> Result<(Vec<Snapshot>, String), Error> {
    let config = guests.load_config(vmid).await?.config;
    let mut found: Vec<Snapshot> = config
        .snapshots()
        .map(|(name, snapshot)| Snapshot {
            name: name.to_owned(),
            parent: snapshot.get("parent").unwrap_or_default().to_owned(),
            time: snapshot.number("snaptime", 0),
            description: snapshot.get("description").unwrap_or_default().to_owned(),
            with_memory: snapshot.get("vmstate").is_some(),
        })
        .collect();
    found.sort_by_key(|snapshot| snapshot.time);
    Ok((found, config.get("parent").unwrap_or_default().to_owned()))
}

/// The configuration that a rollback leads to. Volumes that the snapshot does not use stay, as `unusedN`.
pub(crate) fn rolled_back(now: &VmConfig, name: &str, snapshot: &VmConfig) -> VmConfig {
    let mut config = now.back_to(snapshot);
    SNAPSHOT_KEYS.iter().chain(&Running::KEYS).for_each(|key| drop(config.remove(key)));
    renew_generation(&mut config, rand::random());
    if let Some(dns) = pinned_dns::read(now) {
        pinned_dns::record(&mut config, &dns);
    }
    cloud_init::pending::record(now, &mut config);
    // The description of a snapshot is not that of its guest.
    config.set("description", now.get("description").unwrap_or_default());
    config.set("parent", name);
    config.remove("lock");
    // What was unused then may have been deleted since.
    for reference in references::active(snapshot).iter().filter(|one| one.is_unused()) {
        config.remove(&reference.key);
    }
    let former = references::active(now);
    former.iter().filter(|one| one.is_unused()).for_each(|one| config.set(&one.key, &one.unused_line()));
    references::drop_stale_unused(&mut config);
    references::keep_as_unused(&mut config, &former);
    config
}

/// Removes the section; what came after it has its parent then.
pub(super) fn remove_section(loaded: &mut LoadedConfig, name: &str, snapshot: &VmConfig) {
    let parent = snapshot.get("parent").map(str::to_owned);
    let reparent = |config: &mut VmConfig| match &parent {
        _ if config.get("parent") != Some(name) => false,
        Some(parent) => {
            config.set("parent", parent);
            true
        }
        None => config.remove("parent").is_some(),
    };
    loaded.config.remove_snapshot(name);
    reparent(&mut loaded.config);
    let children: Vec<(String, VmConfig)> =
        loaded.config.snapshots().map(|(name, config)| (name.to_owned(), config)).collect();
    for (child, mut config) in children {
        if reparent(&mut config) {
            loaded.config.set_snapshot(&child, &config);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshots_children_get_its_parent_when_it_goes() {
        let text = "memory: 16\nparent: c\n\n[a]\nsnaptime: 1\n\n[b]\nparent: a\nsnaptime: 2\n\n[c]\nparent: b\nsnaptime: 3\n";
        let mut loaded = LoadedConfig::vacant("100".parse().unwrap(), "hp1", quorate_types::GuestKind::Vm);
        loaded.config = VmConfig::parse(text.as_bytes()).unwrap();
        let parents = |loaded: &LoadedConfig| -> Vec<String> {
            let of = |config: &VmConfig| config.get("parent").unwrap_or("-").to_owned();
            std::iter::once(of(&loaded.config))
                .chain(loaded.config.snapshots().map(|(_, snapshot)| of(&snapshot)))
                .collect()
        };
        let snapshot = loaded.config.snapshot("b").unwrap();
        remove_section(&mut loaded, "b", &snapshot);
        assert_eq!(parents(&loaded), ["c", "-", "a"]);
        let snapshot = loaded.config.snapshot("c").unwrap();
        remove_section(&mut loaded, "c", &snapshot);
        assert_eq!(parents(&loaded), ["a", "-"]);
    }
}
