//! The keys that a web session may change in each file. Old and new content are read with the parser of the file's consumer, and
//! everything that is not on an allow-list must be what root wrote.

use std::collections::{BTreeMap, BTreeSet};

use config_store_core::ConfigPath;
use corosync_conf::{ConfErrors, Entry, Section};
use quorate_formats::{
    guest::session,
    storage::{SESSION_KEYS as STORAGE_KEYS, Storage, StorageConfig},
    syntax::{key_value::Line, section, text},
};
use quorate_types::GuestKind;

use super::{denied, paths::Writable};
use crate::{conf_guard::ConfRejection, error::Error};

/// Not among them: `fencing`, `http_proxy`, `u2f`, `webauthn`.
#[rustfmt::skip]
const DATACENTER_KEYS: &[&str] = &[
    "bwlimit", "consent-text", "console", "crs", "description", "email_from", "ha", "keyboard", "language", "location",
    "mac_prefix", "max_workers", "migration", "migration_unsecure", "next-id", "notify", "placement", "registered-tags",
    "replication", "tag-style", "user-tag-access",
];
/// Timers, link preferences and voting options, by section. Not among them: keys, ciphers, transport, members, addresses, log files,
/// expected votes and the quorum device.
#[rustfmt::skip]
const COROSYNC_KEYS: &[(&str, &[&str])] = &[
    ("totem", &[
        "config_version", "consensus", "downcheck", "fail_recv_const", "hold", "join", "knet_mtu", "knet_pmtud_interval",
        "link_mode", "max_messages", "max_network_delay", "merge", "miss_count_const", "quorate_fast_detection", "send_join",
        "seqno_unchanged_const", "token", "token_coefficient", "token_retransmit", "token_retransmits_before_loss_const",
        "token_warning", "window_size",
    ]),
    ("totem.interface", &[
        "linknumber", "knet_link_priority", "knet_ping_interval", "knet_ping_precision", "knet_ping_timeout", "knet_pong_count",
    ]),
    ("nodelist.node", &["quorum_votes"]),
    ("quorum", &[
        "auto_tie_breaker", "auto_tie_breaker_node", "last_man_standing", "last_man_standing_window", "two_node", "wait_for_all",
    ]),
    ("logging", &["debug", "timestamp"]),
];

/// Checks that a session may replace `before` (`None`: no file) with `after`.
pub(super) fn check(
    file: Writable,
    path: &ConfigPath,
    before: Option<&[u8]>,
    after: &[u8],
) -> Result<(), Error> {
    let old = before.unwrap_or_default();
    let checked = match file {
        Writable::Plain | Writable::Note => Ok(()),
        Writable::Guest(GuestKind::Container, _) if before.is_none() => {
            Err("a container is created from a template, not by writing its file".to_owned())
        }
        Writable::Guest(kind, vmid) => {
            session::check_file(kind, vmid, old, after).map_err(|denied| denied.to_string())
        }
        Writable::Storage => storage(old, after),
        Writable::Datacenter => datacenter(old, after),
        Writable::Corosync => {
            let text = std::str::from_utf8(after).map_err(|_| Error::ConfRejected(ConfRejection::NotText))?;
            let syntax = |error| Error::ConfRejected(ConfRejection::Invalid(ConfErrors(vec![error])));
            corosync(old, &corosync_conf::Tree::parse(text).map_err(syntax)?)
        }
    };
    checked.map_err(|reason| denied(path, reason))
}

fn not_listed(what: &str) -> String {
    format!("'{}' is not on the allow-list for web logins", what.chars().take(64).collect::<String>())
}

/// Checks that each new line is blank, a comment, or has a listed key. This holds whichever of two repeated keys a reader takes.
fn added_lines(before: &[u8], after: &[u8], keys: &[&str], key_of: fn(&str) -> &str) -> Result<(), String> {
    // Nodes of the first release would read other settings than those that are checked here.
    if text::has_cr_line_ends(after) {
        return Err(text::CR_LINE_ENDS.to_owned());
    }
    let after = std::str::from_utf8(after).map_err(|_| "it is not UTF-8".to_owned())?;
    let before = String::from_utf8_lossy(before);
    let known: BTreeSet<&str> = text::lines(&before).map(str::trim).collect();
    for (index, line) in text::lines(after).map(str::trim).enumerate() {
        if line.is_empty() || known.contains(line) {
            continue;
        }
        if line.contains(|letter: char| letter.is_control() && letter != '\t') {
            return Err(format!("line {} contains a control character", index + 1));
        }
        let key = key_of(line);
        if !line.starts_with('#') && !keys.contains(&key) {
            return Err(format!("line {}: {}", index + 1, not_listed(key)));
        }
    }
    Ok(())
}

/// Its readers each look for one line, `key: value`.
fn datacenter(before: &[u8], after: &[u8]) -> Result<(), String> {
    added_lines(before, after, DATACENTER_KEYS, |line| Line::parse(line).entry().map_or(line, |(key, _)| key))
}

fn storage(before: &[u8], after: &[u8]) -> Result<(), String> {
    let new = StorageConfig::parse(after).map_err(|why| why.to_string())?;
    let old = StorageConfig::parse(before).map_err(|why| format!("the current file is invalid ({why})"))?;
    let old: BTreeMap<&str, &Storage> = old.all().iter().map(|storage| (&*storage.name, storage)).collect();
    for storage in new.all() {
        let name = &storage.name;
        let Some(old) = old.get(name.as_str()).filter(|old| old.kind == storage.kind) else {
            return Err(format!(
                "storage '{name}' is new or changes its type, and only root may choose host paths"
            ));
        };
        let (new, old) = (reserved_settings(storage), reserved_settings(old));
        if let Some(key) = new.keys().chain(old.keys()).find(|key| new.get(*key) != old.get(*key)) {
            return Err(format!("storage '{name}': {}", not_listed(key)));
        }
    }
    // The built-in `local` exists without being written, and may be spelled out.
    let before = String::from_utf8_lossy(before);
    let mut known: Vec<u8> = text::lines(&before).flat_map(|line| line.bytes().chain(*b"\n")).collect();
    if let Some(local) = old.get("local") {
        known.extend(format!("\n{}: local\npath {}\n", local.kind, local.path().unwrap_or_default()).bytes());
    }
    added_lines(&known, after, STORAGE_KEYS, |line| section::setting(line).0)
}

/// Every value of each key that is not on the allow-list, in file order. Of a repeated key this release takes the first line and
/// the first release the last, so all lines must stay as root wrote them.
fn reserved_settings(storage: &Storage) -> BTreeMap<&str, Vec<&str>> {
    let mut settings: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (key, value) in storage.entries().filter(|(key, _)| !STORAGE_KEYS.contains(key)) {
        settings.entry(key).or_default().push(value);
    }
    settings
}

fn corosync(before: &[u8], new: &corosync_conf::Tree) -> Result<(), String> {
    let old = std::str::from_utf8(before).ok().and_then(|text| corosync_conf::Tree::parse(text).ok());
    let (old, new) = (reserved(&old.unwrap_or_default().root, ""), reserved(&new.root, ""));
    if old.is_empty() {
        return Err("a cluster can only be created on a node".to_owned());
    }
    let first_difference = (0..old.len().max(new.len())).find(|at| old.get(*at) != new.get(*at));
    let Some(at) = first_difference else { return Ok(()) };
    let longer = if new.len() >= old.len() { &new } else { &old };
    Err(not_listed(&longer[at].0))
}

/// The keys of a section that are not on the allow-list, with full path and value. Sorted by name; entries of the same name keep
/// their order, and a marker separates sections.
fn reserved(section: &Section, path: &str) -> Vec<(String, Option<String>)> {
    let allowed = COROSYNC_KEYS.iter().find(|(name, _)| *name == path).map_or(&[][..], |(_, keys)| keys);
    let below = |name: &str| if path.is_empty() { name.to_owned() } else { format!("{path}.{name}") };
    let mut entries: Vec<&Entry> = section.entries.iter().collect();
    entries.sort_by_key(|&entry| match entry {
        Entry::Key(key) => &key.key,
        Entry::Section(section) => &section.name,
    });
    let mut found = Vec::new();
    for entry in entries {
        match entry {
            Entry::Key(key) if allowed.contains(&key.key.as_str()) => {}
            Entry::Key(key) => found.push((below(&key.key), Some(key.value.clone()))),
            Entry::Section(section) => {
                let path = below(&section.name);
                let inner = reserved(section, &path);
                if !inner.is_empty() || !COROSYNC_KEYS.iter().any(|(name, _)| *name == path) {
                    found.extend(inner);
                    found.push((path, None));
                }
            }
        }
    }
    found
}
