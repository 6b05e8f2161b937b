//! The section `[special:cloudinit]`: for each key that has changed since the drive was generated, its value then. The keys that
//! did not exist then are listed in `added`.

use std::collections::{BTreeMap, BTreeSet};

use super::{MASK, PASSWORD, is_key};
use crate::{
    guest::{
        VmConfig,
        network::{self, Nic},
    },
    syntax::text,
};

const SECTION: &str = "special:cloudinit";
const ADDED: &str = "added";

/// A key that goes into the cloud-init data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// The key.
    pub key: String,
    /// Its value on the drive; `None` if it was added since.
    pub current: Option<String>,
    /// Its value in the configuration; `None` if it was deleted.
    pub next: Option<String>,
    /// The two differ. A password is masked, so its values do not show that.
    pub is_changed: bool,
}

/// The part of a value that goes into the data; `None` for the other keys.
fn relevant(key: &str, value: &str) -> Option<String> {
    match network::number_of(key) {
        Some(number) => Nic::parse(number, value).ok()?.mac,
        None => (is_key(key) || key == "name").then(|| value.to_owned()),
    }
}

fn values(config: &VmConfig) -> BTreeMap<String, String> {
    let values = config.values().filter(|(key, value)| relevant(key, value).is_some());
    values.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// The keys of two states, each with whether it differs between them.
fn compare(then: &BTreeMap<String, String>, now: &BTreeMap<String, String>) -> Vec<Entry> {
    let keys: BTreeSet<&String> = then.keys().chain(now.keys()).collect();
    let entry = |key: &String| {
        let (current, next) = (then.get(key).cloned(), now.get(key).cloned());
        let [old, new] =
            [&current, &next].map(|value| value.as_deref().and_then(|value| relevant(key, value)));
        Entry { key: key.clone(), current, next, is_changed: old != new }
    };
    keys.into_iter().map(entry).collect()
}

/// The values from which the drive was generated.
fn generated(config: &VmConfig) -> BTreeMap<String, String> {
    let (mut then, section) = (values(config), config.snapshot(SECTION).unwrap_or_default());
    then.extend(values(&section));
    for key in text::list(section.get(ADDED).unwrap_or_default()) {
        then.remove(key);
    }
    then
}

/// Updates the section of `after`, which is `before` with changes. A VM without a cloud-init drive has no section.
pub fn record(before: &VmConfig, after: &mut VmConfig) {
    let (mut section, mut added) = (VmConfig::default(), Vec::new());
    for entry in compare(&generated(before), &values(after)).into_iter().filter(|entry| entry.is_changed) {
        match entry.current {
            Some(value) => section.set(&entry.key, &value),
            None => added.push(entry.key),
        }
    }
    if !added.is_empty() {
        section.set(ADDED, &added.join(","));
    }
    if section.values().next().is_some() && super::lines(after).next().is_some() {
        after.set_snapshot(SECTION, &section);
    } else {
        clear(after);
    }
}

/// Whether the drive lacks a change.
#[must_use]
pub fn any(config: &VmConfig) -> bool {
    config.section_names().any(|name| name == SECTION)
}

/// Marks the drive as up to date. Returns whether that changed the configuration.
pub fn clear(config: &mut VmConfig) -> bool {
    let had_section = any(config);
    config.remove_snapshot(SECTION);
    had_section
}

/// The keys of the data, sorted, with the password masked. A NIC is listed only if its MAC address has changed.
#[must_use]
pub fn entries(config: &VmConfig) -> Vec<Entry> {
    let mut entries = compare(&generated(config), &values(config));
    entries.retain(|entry| entry.is_changed || network::number_of(&entry.key).is_none());
    for entry in entries.iter_mut().filter(|entry| entry.key == PASSWORD) {
        for value in [&mut entry.current, &mut entry.next].into_iter().flatten() {
            MASK.clone_into(value);
        }
    }
    entries
}
