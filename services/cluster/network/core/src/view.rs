//! The list of interfaces, and the diff. Neither shows the values of commands and keys.

use std::{collections::BTreeMap, fmt::Write as _};

use similar::TextDiff;

use crate::{
    config::{Config, PATH, PENDING_PATH},
    definition::{Definition, Kind, split_vlan, started},
    edit::is_ethtool,
    host::Host,
    settings::{self, SETTINGS},
    syntax::{Entry, Line},
};

/// An interface, as the API lists it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Interface {
    /// Its name.
    pub name: String,
    /// Its type.
    pub kind: Kind,
    /// Its settings, always with `autostart` and `method`.
    pub settings: BTreeMap<String, String>,
    /// The options that the settings do not cover.
    pub other_options: Vec<String>,
    /// Whether one of those is a command, such as `post-up`, that may change a link or a route.
    pub has_hooks: bool,
    /// The file of its first stanza; empty for an unconfigured NIC.
    pub file: String,
    /// The line of that stanza.
    pub line: u32,
    /// Why it cannot be edited.
    pub read_only_reason: Option<String>,
    /// Its pending change.
    pub pending: Option<Change>,
}

/// A pending change of an interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    /// Only the pending configuration defines it.
    Added,
    /// Its definitions differ.
    Changed,
    /// Only the active configuration defines it.
    Removed,
}

impl Change {
    /// Its name in the API.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Added => "added",
            Self::Changed => "changed",
            Self::Removed => "removed",
        }
    }
}

impl Interface {
    fn nic(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            kind: Kind::Eth,
            settings: [("autostart", "0"), ("method", "manual")]
                .map(|(key, value)| (key.into(), value.into()))
                .into(),
            other_options: Vec::new(),
            has_hooks: false,
            file: String::new(),
            line: 0,
            read_only_reason: None,
            pending: None,
        }
    }

    fn of(definition: &Definition<'_>, pending: Option<Change>) -> Self {
        let covered: Vec<_> = SETTINGS.iter().flat_map(|setting| setting.entries(definition)).collect();
        let is_other = |entry: &Entry<'_>| {
            entry.line.key != "netmask" && !covered.iter().any(|it| std::ptr::eq(it.line, entry.line))
        };
        let text = |entry: Entry<'_>| match (entry.line.key == "address").then(|| entry.address()).flatten() {
            Some(address) => format!("address {address}"),
            None => entry.line.masked().unwrap_or_else(|| format!("{} {}", entry.line.key, entry.line.value)),
        };
        let mut interface = Self {
            kind: definition.kind(),
            other_options: definition.options().filter(is_other).map(text).collect(),
            has_hooks: definition.options().any(|entry| entry.line.is_hook() && !sets_offloads(entry.line)),
            file: definition.header().stanza.file.path.clone(),
            line: definition.header().line.number,
            read_only_reason: definition.read_only_reason(),
            pending,
            ..Self::nic(definition.name)
        };
        let values = settings::read(definition).into_iter().filter(|(_, value)| !value.is_empty());
        interface.settings.extend(values.map(|(key, value)| (key.to_owned(), value)));
        interface
    }
}

/// Whether a hook only sets a NIC's offloads, which has no effect when it is repeated.
fn sets_offloads(hook: &Line) -> bool {
    is_ethtool(hook) && hook.words().nth(1).is_some_and(|it| ["-K", "--offload", "--features"].contains(&it))
}

impl Config {
    /// The interfaces that the files define, sorted by name.
    #[must_use]
    pub fn interfaces(&self) -> Vec<Interface> {
        self.definitions().values().map(|it| Interface::of(it, None)).collect()
    }

    /// The NICs that are needed at boot, sorted by name. Each has the first interface that is built on it, or `None` if it has
    /// addresses itself.
    #[must_use]
    pub fn needed_nics(&self) -> Vec<(&str, Option<&str>)> {
        let all = self.definitions();
        let started = started(&all);
        let is_nic = |name: &&str| {
            all.get(name).map_or_else(|| split_vlan(name).is_none(), |it| it.kind() == Kind::Eth)
        };
        let need = |name| {
            let carries =
                |lower: &&str| *lower == name || split_vlan(lower).is_some_and(|(parent, _)| parent == name);
            let upper = all.values().find(|it| started.contains(it.name) && it.lower().iter().any(carries));
            // Cloud images list spare NICs with `allow-hotplug` and DHCP.
            let has_address = all
                .get(name)
                .is_some_and(|it| it.value("address").is_some() || (it.is_auto && it.uses_dhcp()));
            (upper.is_some() || has_address).then_some((name, upper.map(|it| it.name)))
        };
        started.iter().copied().filter(is_nic).filter_map(need).collect()
    }
}

/// The interfaces of both configurations and the host's other NICs, sorted by name.
#[must_use]
pub fn list(active: &Config, pending: &Config, host: &Host) -> Vec<Interface> {
    let (before, after) = (active.definitions(), pending.definitions());
    let nics = host.links.keys().filter(|name| host.has_nic(name));
    let mut all: BTreeMap<&str, Interface> = nics.map(|name| (&**name, Interface::nic(name))).collect();
    for old in before.values().filter(|old| !after.contains_key(old.name)) {
        all.insert(old.name, Interface::of(old, Some(Change::Removed)));
    }
    for new in after.values() {
        let change = before
            .get(new.name)
            .map_or(Some(Change::Added), |old| (content(old) != content(new)).then_some(Change::Changed));
        all.insert(new.name, Interface::of(new, change));
    }
    all.into_values().collect()
}

/// Like [`list`], but only the interfaces that differ in more than their comments.
#[must_use]
pub fn changes(active: &Config, pending: &Config) -> Vec<Interface> {
    let (before, after) = (active.definitions(), pending.definitions());
    let effect = |it: &Definition<'_>| {
        let (options, mut values) = content(it);
        values.remove("comments");
        (options, values)
    };
    let mut all = list(active, pending, &Host::default());
    all.retain(|it| before.get(&*it.name).map(effect) != after.get(&*it.name).map(effect));
    all
}

fn content(it: &Definition<'_>) -> (Vec<(String, String)>, settings::Values) {
    let options = it.options().map(|entry| (entry.line.key.clone(), entry.line.value.clone()));
    (options.collect(), settings::read(it))
}

/// The unified diff of the main files; empty if they are equal.
#[must_use]
pub fn diff(active: &Config, pending: &Config) -> String {
    let configs = [active, pending];
    let [old, new] = configs.map(|config| config.text().split_inclusive('\n').collect::<Vec<_>>());
    let [old_shown, new_shown] =
        configs.map(|config| config.main.lines.iter().flat_map(shown).collect::<Vec<_>>());
    let mut text = String::new();
    let changes = TextDiff::from_slices(&old, &new);
    for hunk in changes.unified_diff().iter_hunks() {
        let _ = writeln!(text, "{}", hunk.header());
        for change in hunk.iter_changes() {
            let line = change.old_index().map(|index| &old_shown[index]);
            let line = line.unwrap_or_else(|| &new_shown[change.new_index().unwrap_or_default()]);
            let _ = writeln!(text, "{}{line}", change.tag());
        }
    }
    if text.is_empty() { text } else { format!("--- {PATH}\n+++ {PENDING_PATH}\n{text}") }
}

/// One text for each physical line.
fn shown(line: &Line) -> Vec<String> {
    let masked = line.masked().map(|text| format!("{}{text}", line.indent()));
    line.raw.lines().map(|text| masked.as_deref().unwrap_or(text).to_owned()).collect()
}
