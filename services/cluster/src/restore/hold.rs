//! Holds back the HA resources, `onboot` flags, jobs and floating address of another cluster, which may still be running.
//!
//! The files are rewritten before they enter the store, to values that every release treats as inactive. An import is therefore
//! safe wherever it stops. A record keeps the original values until `pvecm cfg activate` writes them back. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use quorate_config_backup::{
    Entry, Node, Snapshot,
    paths::{IMPORT_HOLD, vmid},
};
use quorate_formats::{
    floating_address::PATH as ADDRESS,
    guest::VmConfig,
    ha::resources::{RequestedState, Resources},
    paths::{HA_RESOURCES, JOBS_CFG, REPLICATION_CFG},
    syntax::section,
};
use quorate_state::Format;
use quorate_types::Reason;
use serde::{Deserialize, Serialize};

use super::{content, plan::Selection};
use crate::error::{Error, Result};

/// The original values of the held settings. An empty value means that the key was absent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Hold {
    /// `state`, by VMID.
    ha: BTreeMap<u32, String>,
    /// `onboot`, by VMID.
    onboot: BTreeMap<u32, String>,
    /// `enabled`, by job ID.
    jobs: BTreeMap<String, String>,
    /// `disable`, by the ID of a replication job.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    replication: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    floating_address: Option<HeldFile>,
}

/// A file that has no inactive form, and is therefore left out of the import.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct HeldFile {
    imported: String,
    /// This cluster's text at the time of the import; empty if there was none.
    replaces: String,
}

impl Hold {
    pub(crate) fn parse(content: &[u8]) -> Result<Self> {
        Format::V1.parse(IMPORT_HOLD, content).map_err(|error| {
            let message = format!(
                "cannot read {IMPORT_HOLD}: {error}; delete it, and enable the held settings by hand"
            );
            Error::precondition(Reason::ImportHeld, message)
        })
    }

    pub(super) fn of(snapshot: &Snapshot) -> Result<Self> {
        content(snapshot, IMPORT_HOLD).map_or_else(|| Ok(Self::default()), Self::parse)
    }

    /// Whether it has the `onboot` flag of a guest.
    pub(super) fn has_onboot(&self, vmid: u32) -> bool {
        self.onboot.contains_key(&vmid)
    }

    /// One phrase per setting.
    pub(crate) fn items(&self) -> Vec<String> {
        let ha = self.ha.keys().map(|vmid| format!("HA of guest {vmid}"));
        let onboot = self.onboot.keys().map(|vmid| format!("onboot of guest {vmid}"));
        let address = self.floating_address.iter().map(|_| "floating address".to_owned());
        let jobs = self.jobs.keys().map(|id| format!("job {id}"));
        let replication = self.replication.keys().map(|id| format!("replication job {id}"));
        ha.chain(onboot).chain(jobs).chain(replication).chain(address).collect()
    }

    /// Deactivates whatever restoring `backup` would newly activate, and adds the record. Also returns warnings.
    pub(super) fn apply(
        backup: &mut Snapshot,
        current: &Snapshot,
        selection: &mut Selection,
    ) -> Result<(Self, Vec<String>)> {
        // Another cluster's migrations must be neither finished nor rolled back here.
        backup.retain(|path, _| !path.starts_with("migrations/"));
        let (mut hold, mut warnings) = (Self::of(current)?, Vec::new());
        if selection.contains(IMPORT_HOLD) {
            let inherited = Self::of(backup)?;
            hold.ha.extend(inherited.ha);
            hold.onboot.extend(inherited.onboot);
            hold.jobs.extend(inherited.jobs);
            hold.replication.extend(inherited.replication);
            hold.floating_address = inherited.floating_address.or(hold.floating_address);
        }
        let (imported, replaces) = (resulting(ADDRESS, backup, current, selection), text(current, ADDRESS));
        if imported != replaces {
            backup.remove(ADDRESS);
            hold.floating_address = Some(HeldFile { imported, replaces });
        }
        let guests = hold.hold_onboot(backup, current, selection, &mut warnings);
        hold.hold_ha(backup, current, selection, &guests, &mut warnings);
        let unchanged = BACKUP_JOBS.hold(&mut hold.jobs, backup, current, selection, &mut warnings);
        warnings.extend(unchanged.iter().filter(|_| !guests.is_empty()).map(|name| {
            format!("this cluster's job '{name}' stays enabled, and may select imported guests")
        }));
        // The other cluster may still use the volumes that a replication job would overwrite.
        REPLICATION_JOBS.hold(&mut hold.replication, backup, current, selection, &mut warnings);
        if hold != Self::default() {
            let record = serde_json::to_string(&Format::V1.marked(&hold)).expect("maps of strings serialize");
            put(backup, IMPORT_HOLD, record);
            selection.also.push(IMPORT_HOLD);
        }
        Ok((hold, warnings))
    }

    /// Returns the guests whose configs the import adds or changes.
    fn hold_onboot(
        &mut self,
        backup: &mut Snapshot,
        current: &Snapshot,
        selection: &Selection,
        warnings: &mut Vec<String>,
    ) -> BTreeSet<u32> {
        let mut guests = BTreeSet::new();
        for (path, entry) in backup.iter_mut().filter(|(path, _)| selection.contains(path)) {
            let (Some(vmid), Node::File(new)) = (vmid(path), &mut entry.node) else { continue };
            let printed = |content: &[u8]| VmConfig::parse(content).ok().map(|config| config.to_string());
            if content(current, path)
                .is_some_and(|old| old == *new || printed(old).is_some_and(|old| Some(old) == printed(new)))
            {
                continue;
            }
            guests.insert(vmid);
            match VmConfig::parse(new) {
                Ok(mut config) if config.flag("onboot") => {
                    self.onboot.insert(vmid, config.get("onboot").unwrap_or("1").to_owned());
                    config.set("onboot", "0");
                    *new = config.to_string().into();
                }
                Ok(_) => {}
                Err(error) => warnings.push(not_held(path, &error)),
            }
        }
        guests
    }

    /// This cluster's own entry for a VMID would start an imported guest too, so it is held even if its file is not imported.
    fn hold_ha(
        &mut self,
        backup: &mut Snapshot,
        current: &Snapshot,
        selection: &mut Selection,
        guests: &BTreeSet<u32>,
        warnings: &mut Vec<String>,
    ) {
        let mut resources = match Resources::parse(&resulting(HA_RESOURCES, backup, current, selection)) {
            Ok(resources) => resources,
            Err(error) => return warnings.push(not_held(HA_RESOURCES, &error)),
        };
        let active = Resources::parse(&text(current, HA_RESOURCES)).unwrap_or_default().all();
        let before = resources.clone();
        for (sid, resource) in resources.all() {
            let vmid = sid.guest().get();
            let is_known =
                !guests.contains(&vmid) && active.get(&sid).is_some_and(|own| own.wanted == resource.wanted);
            if !is_known && resource.wanted != RequestedState::Ignored {
                let section = resources.section_mut(sid);
                self.ha.insert(vmid, section.get("state").unwrap_or_default().to_owned());
                section.set("state", RequestedState::Ignored.word());
            }
        }
        if resources != before {
            put(backup, HA_RESOURCES, resources.print());
            selection.also.push(HA_RESOURCES);
        }
    }

    /// The files with their original values, and the settings that this activates. One that was changed or removed since stays so.
    pub(super) fn release(&self, current: &Snapshot) -> Result<(Vec<(String, String)>, Self)> {
        let (mut files, mut released) = (Vec::new(), Self::default());
        for path in current.keys() {
            let Some((vmid, value)) = vmid(path).and_then(|vmid| self.onboot.get_key_value(&vmid)) else {
                continue;
            };
            let config = VmConfig::parse(content(current, path).unwrap_or_default());
            let mut config = config.map_err(|error| invalid(path, &error))?;
            if config.get("onboot") == Some("0") {
                config.set("onboot", value);
                files.push((path.clone(), config.to_string()));
                released.onboot.insert(*vmid, value.clone());
            }
        }
        if !self.ha.is_empty() {
            let mut resources = Resources::parse(&text(current, HA_RESOURCES))
                .map_err(|error| invalid(HA_RESOURCES, &error))?;
            for (sid, _) in
                resources.all().into_iter().filter(|(_, one)| one.wanted == RequestedState::Ignored)
            {
                if let Some((vmid, state)) = self.ha.get_key_value(&sid.guest().get()) {
                    resources.section_mut(sid).set("state", state);
                    released.ha.insert(*vmid, state.clone());
                }
            }
            files.extend((!released.ha.is_empty()).then(|| (HA_RESOURCES.to_owned(), resources.print())));
        }
        released.jobs = BACKUP_JOBS.release(&self.jobs, current, &mut files)?;
        released.replication = REPLICATION_JOBS.release(&self.replication, current, &mut files)?;
        released.floating_address =
            self.floating_address.clone().filter(|held| held.replaces == text(current, ADDRESS));
        files
            .extend(released.floating_address.iter().map(|held| (ADDRESS.to_owned(), held.imported.clone())));
        Ok((files, released))
    }
}

/// A file of jobs, and the flag that switches one of them off.
struct Jobs {
    path: &'static str,
    key: &'static str,
    /// The flag's value in a job that runs, which is also its default.
    active: bool,
}

const BACKUP_JOBS: Jobs = Jobs { path: JOBS_CFG, key: "enabled", active: true };
const REPLICATION_JOBS: Jobs = Jobs { path: REPLICATION_CFG, key: "disable", active: false };

/// The original values of the flag, by job ID.
type Flags = BTreeMap<String, String>;

impl Jobs {
    /// Switches off the jobs that the import adds or changes, and records their flags. Returns the IDs of those that keep running.
    fn hold(
        &self,
        held: &mut Flags,
        backup: &mut Snapshot,
        current: &Snapshot,
        selection: &Selection,
        warnings: &mut Vec<String>,
    ) -> Vec<String> {
        let jobs = section::parse(&resulting(self.path, backup, current, selection));
        let Ok(mut jobs) = jobs.inspect_err(|error| warnings.push(not_held(self.path, error))) else {
            return Vec::new();
        };
        let (own, before) = (section::parse(&text(current, self.path)).unwrap_or_default(), jobs.clone());
        let mut running = Vec::new();
        for job in jobs.iter_mut().filter(|job| job.flag(self.key, self.active) == self.active) {
            if own.iter().any(|own| own.name == job.name && own.settings == job.settings) {
                running.push(job.name.clone());
            } else {
                held.insert(job.name.clone(), job.get(self.key).unwrap_or_default().to_owned());
                job.set(self.key, if self.active { "0" } else { "1" });
            }
        }
        if jobs != before {
            put(backup, self.path, jobs.to_string());
        }
        running
    }

    /// Restores the flags of the `held` jobs that are still off, adds the changed file to `files`, and returns those flags.
    fn release(&self, held: &Flags, current: &Snapshot, files: &mut Vec<(String, String)>) -> Result<Flags> {
        let mut released = Flags::new();
        if held.is_empty() {
            return Ok(released);
        }
        let mut jobs =
            section::parse(&text(current, self.path)).map_err(|error| invalid(self.path, &error))?;
        for job in jobs.iter_mut().filter(|job| job.flag(self.key, self.active) != self.active) {
            if let Some(value) = held.get(&job.name) {
                job.set(self.key, value);
                released.insert(job.name.clone(), value.clone());
            }
        }
        files.extend((!released.is_empty()).then(|| (self.path.to_owned(), jobs.to_string())));
        Ok(released)
    }
}

/// A file's text; empty if it is missing.
pub(super) fn text(snapshot: &Snapshot, path: &str) -> String {
    String::from_utf8_lossy(content(snapshot, path).unwrap_or_default()).into_owned()
}

/// A file's text after the import.
fn resulting(path: &str, backup: &Snapshot, current: &Snapshot, selection: &Selection) -> String {
    text(if selection.contains(path) && backup.contains_key(path) { backup } else { current }, path)
}

pub(super) fn put(snapshot: &mut Snapshot, path: &str, text: String) {
    snapshot.insert(path.to_owned(), Entry { node: Node::File(text.into()), version: 0, modified: 0 });
}

fn not_held(path: &str, error: &dyn std::error::Error) -> String {
    format!("'{path}' is invalid and cannot be held ({error}); it takes effect as soon as you correct it")
}

fn invalid(path: &str, error: &dyn std::error::Error) -> Error {
    let message = format!("'{path}' is invalid ({error}); correct it first; nothing was activated");
    Error::precondition(Reason::ImportHeld, message)
}

#[cfg(test)]
mod tests {
    use super::{super::plan::Plan, *};

    const GUEST: &str = "nodes/a/qemu-server/100.conf";
    const FILES: [(&str, &str); 3] = [
        (GUEST, "memory: 16\nonboot: 1\n"),
        (HA_RESOURCES, "vm: 100\n\nct: 101\n\tstate stopped\n\nvm: 102\n\tstate ignored\n"),
        (JOBS_CFG, "vzdump: on\n\tall 1\n\nvzdump: off\n\tenabled 0\n"),
    ];

    fn snapshot(files: &[(&str, &str)]) -> Snapshot {
        let mut snapshot = Snapshot::new();
        files.iter().for_each(|(path, text)| put(&mut snapshot, path, (*text).to_owned()));
        snapshot
    }

    /// Imports `FILES`, and stops after `count` files.
    fn import(store: &mut Snapshot, prefix: Option<&str>, count: usize) {
        let mut selection = Selection { prefix: prefix.map(str::to_owned), ..Selection::default() };
        let mut backup = snapshot(&FILES);
        Hold::apply(&mut backup, store, &mut selection).unwrap();
        let changes = Plan::of(&backup, store, &selection).changes.into_iter();
        for change in changes.filter(|change| !change.content.is_empty()).take(count) {
            put(store, &change.path, String::from_utf8(change.content.into()).unwrap());
        }
    }

    #[test]
    fn an_import_is_inactive_wherever_it_stops_and_activation_restores_the_files() {
        for count in 1..=4 {
            let mut store = Snapshot::new();
            import(&mut store, None, count);
            assert_eq!(
                text(&store, IMPORT_HOLD),
                include_str!("../../tests/data/import-hold-v1.json").trim()
            );
            assert!(!text(&store, GUEST).contains("onboot: 1"));
            assert!(
                section::parse(&text(&store, JOBS_CFG)).unwrap().iter().all(|job| !job.flag("enabled", true))
            );
            let resources = Resources::parse(&text(&store, HA_RESOURCES)).unwrap().all();
            assert!(resources.values().all(|resource| resource.wanted == RequestedState::Ignored));
            import(&mut store, None, 4);
            let (files, released) = Hold::of(&store).unwrap().release(&store).unwrap();
            assert_eq!(files, FILES.map(|(path, text)| (path.to_owned(), text.to_owned())));
            assert_eq!(
                released.items(),
                ["HA of guest 100", "HA of guest 101", "onboot of guest 100", "job on"]
            );
        }
    }

    #[test]
    fn settings_that_are_active_here_stay_active() {
        let mut store = snapshot(&FILES);
        import(&mut store, None, 4);
        assert_eq!(store, snapshot(&FILES));
    }

    #[test]
    fn an_existing_ha_entry_is_held_before_its_guest_is_replaced() {
        let mut store = snapshot(&[
            (HA_RESOURCES, "vm: 100\n\nvm: 200\n"),
            (GUEST, "name: longer-than-the-imported-one\n"),
        ]);
        import(&mut store, Some("nodes"), 2);
        assert_eq!(text(&store, HA_RESOURCES), "vm: 100\n\tstate ignored\n\nvm: 200\n");
        assert!(text(&store, GUEST).starts_with("name"));
    }

    #[test]
    fn activation_follows_a_moved_guest_and_keeps_later_edits() {
        let mut store = Snapshot::new();
        import(&mut store, None, 4);
        let moved = "nodes/b/qemu-server/100.conf";
        let edited = snapshot(&[(moved, "onboot: 0\n"), (HA_RESOURCES, "vm: 100\n\tstate disabled\n")]);
        let (files, _) = Hold::of(&store).unwrap().release(&edited).unwrap();
        assert_eq!(files, [(moved.to_owned(), "onboot: 1\n".to_owned())]);
    }

    #[test]
    fn an_imported_replication_job_is_disabled_until_the_activation() {
        let file = "local: 100-0\n\ttarget b\n\nlocal: 101-0\n\ttarget b\n\tdisable 1\n";
        let mut backup = snapshot(&[(REPLICATION_CFG, file)]);
        Hold::apply(&mut backup, &Snapshot::new(), &mut Selection::default()).unwrap();
        assert_eq!(text(&backup, REPLICATION_CFG).matches("\tdisable 1\n").count(), 2);
        assert!(text(&backup, IMPORT_HOLD).contains(r#""replication":{"100-0":""}"#));
        let (files, released) = Hold::of(&backup).unwrap().release(&backup).unwrap();
        assert_eq!(files, [(REPLICATION_CFG.to_owned(), file.to_owned())]);
        assert_eq!(released.items(), ["replication job 100-0"]);
    }

    #[test]
    fn another_floating_address_is_held_and_does_not_replace_a_later_one() {
        for (store, own) in [(Snapshot::new(), ""), (snapshot(&[(ADDRESS, "ours")]), "ours")] {
            let mut backup = snapshot(&[(ADDRESS, "theirs")]);
            Hold::apply(&mut backup, &store, &mut Selection::default()).unwrap();
            assert!(!backup.contains_key(ADDRESS));
            let field = format!(r#""floating_address":{{"imported":"theirs","replaces":"{own}"}}"#);
            assert!(text(&backup, IMPORT_HOLD).contains(&field));
            let hold = Hold::of(&backup).unwrap();
            let (files, released) = hold.release(&store).unwrap();
            assert_eq!(files, [(ADDRESS.to_owned(), "theirs".to_owned())]);
            assert_eq!(released.items(), ["floating address"]);
            assert!(hold.release(&snapshot(&[(ADDRESS, "later")])).unwrap().0.is_empty());
        }
    }
}
