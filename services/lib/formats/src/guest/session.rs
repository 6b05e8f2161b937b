//! What a web session may write into a guest's configuration: the keys and options that the [table](crate::settings) opens to users.
//!
//! QEMU and LXC run as root, so everything else is reserved for root: `args`, `hookscript`, `lxc.*`, host
//! devices and paths, other guests' volumes, and every key that a later version adds. A session may keep or remove what root
//! wrote, except a container's `lxc.*` lines, which may confine it. It may not add or change any of it.
//!
//! A VM can write anything to its disks, and the host kernel mounts a container's volumes. Therefore a session attaches only
//! volumes that the VM owns, and for a container only those that its configuration has already, which root alone can add.

use std::collections::{BTreeMap, BTreeSet};

use quorate_types::{GuestKind, Vmid};

use crate::{
    content::{DATA_SNIPPETS, is_data_snippet},
    guest::{
        Drive, VmConfig, VolumeId, cloud_init,
        container::{self, Mount},
        drive::{Medium, Slot},
        keys, settings,
        state_disk::{EFI, StateDisk, TPM, TPM_COPY},
        text_limits,
    },
    settings::{Access, Schema, Values},
    syntax::{
        property::{self, Properties, boolean},
        text,
    },
};

const UNPRIVILEGED: &str = "unprivileged";
const FEATURES: &str = "features";
const CICUSTOM: &str = "cicustom";
const ROOTFS: &str = "rootfs";

/// Why a change is reserved for root.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {reason}")]
pub struct Denied {
    /// The key, or the beginning of a line that has none.
    pub key: String,
    /// The cause.
    pub reason: String,
}

impl Denied {
    fn new(key: &str, reason: impl Into<String>) -> Self {
        Self { key: key.chars().take(64).collect(), reason: reason.into() }
    }

    fn privileged() -> Self {
        Self::new(UNPRIVILEGED, "without 'unprivileged: 1', root in the container is root on the host")
    }
}

/// Checks a key, or an option within its `schema`, against the access column.
fn check_access(schema: &Schema, name: &str, value: &str, subject: &str) -> Result<(), String> {
    // Only a key's first row has a policy, whereas each row of an option has its own.
    let first = schema.first_row(name);
    let row =
        first.filter(|row| !row.policy.privileges.is_empty()).or_else(|| schema.row(name, value)).or(first);
    let Some(row) = row.filter(|row| row.policy.access.allows_users()) else {
        return Err(format!("{subject} is not on the allow-list for web logins"));
    };
    match row.values {
        _ if row.policy.access == Access::UserText => Ok(()),
        Values::Options { default, schema } => {
            let parsed = Properties::parse(value, default).map_err(|why| why.to_string())?;
            parsed.iter().try_for_each(|(name, value)| {
                check_access(schema, name, value, &format!("the option '{name}'"))
            })
        }
        Values::OneOf(_) if row.values.matches(value) => Ok(()),
        _ if is_word(value) => Ok(()),
        _ => Err(format!("the value of {subject} may contain only letters, digits and . _ - + : ; %")),
    }
}

fn is_unused(key: &str) -> bool {
    key.strip_prefix("unused").is_some_and(|number| number.parse::<u8>().is_ok())
}

/// Whether a value can be neither a path nor a further option (`-machine firmware=FILE`), nor start a new line.
fn is_word(value: &str) -> bool {
    value.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-+:;%".contains(&byte))
}

/// Checks one key of a `Create` or `SetConfig` request against the allow-list. Whether the value is valid is left to
/// [`keys::check`] and [`container::keys::check`], which the caller must apply, too.
///
/// # Errors
/// [`Denied`].
pub fn check_entry(kind: GuestKind, vmid: Vmid, key: &str, value: &str) -> Result<(), Denied> {
    let value = value.trim();
    let denied = |reason: String| Err(Denied::new(key, reason));
    check_access(settings::schema(kind), key, value, "the key").or_else(denied)?;
    // The guest reads its snippets, and root's scripts may contain secrets.
    if key == CICUSTOM && !property::parts(value).all(|part| is_data_snippet(part.value)) {
        return denied(format!("a login can only use snippets that are named {DATA_SNIPPETS}"));
    }
    if Mount::is_key(key) && Mount::parse(key, value).is_ok_and(|mount| mount.volume().is_some()) {
        return denied(
            "a web login cannot mount an existing volume, only a new one (STORAGE:GIB) or an unused one of this container".to_owned(),
        );
    }
    match volume_of(key, value).map_err(|reason| Denied::new(key, reason))? {
        Some(volume) if !volume.is_iso() && volume.owner() != Some(vmid) => {
            denied(format!("volume '{volume}' does not belong to guest {vmid}"))
        }
        _ => Ok(()),
    }
}

/// If an entry only changes the options of a mount point that has one of the container's own volumes, or attaches such a volume
/// that is unused: the same entry with a new volume, for [`check_entry`].
#[must_use]
pub fn without_kept_volume(vmid: Vmid, config: &VmConfig, key: &str, value: &str) -> Option<String> {
    let volume_in = |value: &str| Mount::parse(key, value).ok()?.volume().cloned();
    let volume = volume_in(value).filter(|volume| Mount::is_key(key) && volume.owner() == Some(vmid))?;
    let pending = config.pending();
    let unused = config.values().filter(|(key, _)| is_unused(key));
    let unused = unused.filter_map(|(key, line)| volume_of(key, line).ok().flatten());
    let mounted = [config.get(key), pending.get(key)].into_iter().flatten().filter_map(volume_in);
    mounted.chain(unused).find(|old| *old == volume)?;
    let mut options = Properties::parse(value, Some("volume")).ok()?;
    let id = options.take("volume")?;
    Some(options.print_after(format_args!("{}:1", id.split_once(':')?.0)))
}

/// The existing volume that a VM's key refers to. A host path is an error.
fn volume_of(key: &str, value: &str) -> Result<Option<VolumeId>, String> {
    if is_unused(key) {
        return super::references::unused_volume(value)
            .parse::<VolumeId>()
            .map(Some)
            .map_err(|why| why.to_string());
    }
    if matches!(key, EFI | TPM) {
        return Ok(StateDisk::parse(value).map_err(|why| why.to_string())?.volume().cloned());
    }
    let Some(slot) = Slot::of(key) else { return Ok(None) };
    if let Some(storage) = cloud_init::requested_storage(value) {
        return cloud_init::check_request(slot, value, storage).map(|()| None);
    }
    let drive = Drive::parse(slot, value).map_err(|why| why.to_string())?;
    // With both, the parser takes one and keeps the other as an option.
    if drive.options.get("volume").is_some() {
        return Err("'file' and 'volume' are both given".to_owned());
    }
    match drive.medium {
        Medium::Empty | Medium::New { .. } => Ok(None),
        Medium::Volume(volume) => Ok(Some(volume)),
        Medium::Host(_) => Err("a web login cannot attach a device or file of the host".to_owned()),
    }
}

/// Checks that a container which a session creates is unprivileged. As in the request, the last entry of a key counts.
///
/// # Errors
/// [`Denied`].
pub fn check_new_container<'a>(entries: impl Iterator<Item = (&'a str, &'a str)>) -> Result<(), Denied> {
    let last = entries.filter(|(key, _)| *key == UNPRIVILEGED).last();
    let is_unprivileged = last.is_some_and(|(_, value)| boolean(value.trim()) == Some(true));
    if is_unprivileged { Ok(()) } else { Err(Denied::privileged()) }
}

/// Checks a key that a session sets on an existing container: nesting lets a privileged one mount the host's `/proc` and `/sys`.
///
/// # Errors
/// [`Denied`].
pub fn check_container_key(config: &VmConfig, key: &str) -> Result<(), Denied> {
    if key == FEATURES && !(config.flag(UNPRIVILEGED) && next_start(config).flag(UNPRIVILEGED)) {
        return Err(privileged_features());
    }
    Ok(())
}

fn privileged_features() -> Denied {
    Denied::new(FEATURES, "the container is privileged")
}

/// Checks the source of a clone: the copy would inherit access to the host that root gave to the original alone.
///
/// # Errors
/// [`Denied`].
pub fn check_clone(vmid: Vmid, original: &VmConfig) -> Result<(), Denied> {
    // Whoever may copy the disks may have the snippets that set them up.
    let mut copied = original.values().filter(|(key, _)| !is_bookkeeping(key) && *key != CICUSTOM);
    copied.try_for_each(|(key, value)| check_entry(GuestKind::Vm, vmid, key, value))
}

/// Checks a rollback: a snapshot must not bring back access to the host that root has withdrawn since.
///
/// # Errors
/// [`Denied`].
pub fn check_rollback(vmid: Vmid, now: &VmConfig, snapshot: &VmConfig) -> Result<(), Denied> {
    let mut restored = Reserved::of(GuestKind::Vm, vmid, snapshot);
    restored.entries.retain(|key, _| !is_bookkeeping(key));
    restored.check_against(&Reserved::of(GuestKind::Vm, vmid, &next_start(now)))
}

/// Like [`check_clone`], for a container.
///
/// # Errors
/// [`Denied`].
pub fn check_container_clone(vmid: Vmid, original: &VmConfig) -> Result<(), Denied> {
    Reserved::of_container_copy(vmid, original).check_against(&Reserved::default())
}

/// Like [`check_rollback`], for a container. The rollback must also keep the `lxc.*` lines, which may confine it.
///
/// # Errors
/// [`Denied`].
pub fn check_container_rollback(vmid: Vmid, now: &VmConfig, snapshot: &VmConfig) -> Result<(), Denied> {
    let restored = Reserved::of_container_copy(vmid, snapshot);
    let now = Reserved::of(GuestKind::Container, vmid, &next_start(now));
    if restored.raw_lines.is_empty() && !now.raw_lines.is_empty() {
        return Err(Denied::new(
            "lxc.*",
            "these lines may confine the container, and the snapshot lacks them",
        ));
    }
    restored.check_against(&now)
}

/// Whether a key is a record of the daemons that a clone or a rollback does not put into effect as a setting.
fn is_bookkeeping(key: &str) -> bool {
    let keys = ["meta", "parent", "runningcpu", "runningmachine", "snapstate", "snaptime", "vmstate"];
    keys.contains(&key)
        || matches!(key, "running-nets-host-mtu" | "running-hotplug" | TPM_COPY)
        || is_unused(key)
}

/// Checks a whole file that a session writes in place of `before` (empty if there is none).
///
/// Every state that the file can put into effect is compared: the current one, the next start's, and each section.
///
/// # Errors
/// [`Denied`].
pub fn check_file(kind: GuestKind, vmid: Vmid, before: &[u8], after: &[u8]) -> Result<(), Denied> {
    // Nodes of the first release would read other settings than those that are checked here.
    if text::has_cr_line_ends(after) {
        return Err(Denied::new("file", text::CR_LINE_ENDS));
    }
    let new = VmConfig::parse(after).map_err(|why| Denied::new("file", why.to_string()))?;
    // Nothing of root's can be kept from a file that no daemon can read.
    let old = VmConfig::parse(before).ok().filter(|_| !before.is_empty());
    for (key, value) in new.entries() {
        let stored = old.as_ref().and_then(|old| old.get(&key));
        text_limits::check(&key, &value, stored).map_err(|why| Denied::new(&key, why.reason))?;
    }
    let reserved = |state: &VmConfig| Reserved::of(kind, vmid, state);
    let old_current = old.as_ref().map(reserved);
    let old_next = old.as_ref().map(|old| reserved(&next_start(old)));
    let (new_current, new_next) = (reserved(&new), reserved(&next_start(&new)));
    new_current.check_within(&[old_current.as_ref(), old_next.as_ref()])?;
    // Not the old current state: root's pending removals must stay.
    new_next.check_within(&[old_next.as_ref()])?;
    let had_raw_lines = old_next.as_ref().is_some_and(|old| !old.raw_lines.is_empty());
    if kind == GuestKind::Container && had_raw_lines && new_next.raw_lines.is_empty() {
        return Err(Denied::new(
            "lxc.*",
            "these lines may confine the container, and only root can remove them",
        ));
    }
    // A rollback accepts the name of any section, so each one counts as a state.
    for name in new.section_names() {
        let old_section = old.as_ref().and_then(|old| old.snapshot(name)).map(|state| reserved(&state));
        let section = reserved(&new.snapshot(name).unwrap_or_default());
        section.check_within(&[old_section.as_ref(), old_current.as_ref()])?;
    }
    check_added_lines(kind, vmid, &String::from_utf8_lossy(before), &String::from_utf8_lossy(after))
}

/// Checks each new line by itself. This parser drops some lines (a repeated key, garbage under `[PENDING]`), and the parser of
/// another version may not.
fn check_added_lines(kind: GuestKind, vmid: Vmid, before: &str, after: &str) -> Result<(), Denied> {
    let mut seen: BTreeSet<&str> = text::lines(before).map(str::trim).collect();
    for line in text::lines(after).filter(|line| seen.insert(line.trim())) {
        let mut alone = VmConfig::parse(format!("{line}\n").as_bytes()).unwrap_or_default();
        // The effect of pending removals is part of the next start's state.
        alone.remove("delete");
        let mut reserved = Reserved::of(kind, vmid, &alone);
        reserved.is_privileged = false;
        reserved.entries.retain(|_, (_, denied)| *denied != privileged_features());
        reserved.check_within(&[])?;
    }
    Ok(())
}

fn next_start(config: &VmConfig) -> VmConfig {
    let mut next = config.clone();
    next.apply_pending();
    next
}

/// The part of one state of a guest that only root may have written.
#[derive(Debug, Default)]
struct Reserved {
    /// Values by key, each with the reason.
    entries: BTreeMap<String, (String, Denied)>,
    /// Lines that are no `key: value`, among them `lxc.*`. They depend on each other and on their order.
    raw_lines: Vec<String>,
    is_privileged: bool,
}

impl Reserved {
    fn of(kind: GuestKind, vmid: Vmid, state: &VmConfig) -> Self {
        let is_privileged = kind == GuestKind::Container && !state.flag(UNPRIVILEGED);
        let check = |key: &str, value: &str| {
            check_entry(kind, vmid, key, value)?;
            let valid = match (kind, key) {
                (GuestKind::Vm, _) => keys::check(key, value),
                (GuestKind::Container, ROOTFS) => {
                    return Err(Denied::new(key, "the root volume is chosen when the container is created"));
                }
                (GuestKind::Container, FEATURES) if is_privileged => {
                    // Invalid values first: a line that is checked by itself has no `unprivileged` beside it.
                    container::keys::check(key, value).map_err(|why| Denied::new(key, why.reason))?;
                    return Err(privileged_features());
                }
                (GuestKind::Container, _) => container::keys::check(key, value),
            };
            valid.map_err(|why| Denied::new(key, why.reason))
        };
        let entries = state.values().filter_map(|(key, value)| {
            check(key, value).err().map(|denied| (key.to_owned(), (value.to_owned(), denied)))
        });
        // What the parser keeps and prints beside keys and description.
        let mut rest = state.without_sections();
        for (key, _) in state.values() {
            rest.remove(key);
        }
        rest.remove("description");
        let raw_lines = rest.to_string().lines().map(str::to_owned).collect();
        Self { entries: entries.collect(), raw_lines, is_privileged }
    }

    /// The reserved part of a container whose volumes are copied. Copies of its own volumes give no access to the host.
    fn of_container_copy(vmid: Vmid, state: &VmConfig) -> Self {
        let is_own_volume = |key: &str, value: &str| {
            let mount = Mount::parse(key, value).ok().filter(|_| Mount::is_key(key));
            mount.is_some_and(|mount| mount.volume().and_then(VolumeId::owner) == Some(vmid))
        };
        let mut reserved = Self::of(GuestKind::Container, vmid, state);
        reserved.entries.retain(|key, (value, _)| !is_bookkeeping(key) && !is_own_volume(key, value));
        reserved
    }

    /// Checks that root wrote all of this together, in one of the given states. The error refers to the first that exists.
    fn check_within(&self, states: &[Option<&Self>]) -> Result<(), Denied> {
        let mut results = states.iter().flatten().map(|old| self.check_against(old));
        let first = results.next().unwrap_or_else(|| self.check_against(&Self::default()));
        first.or_else(|denied| results.find(Result::is_ok).unwrap_or(Err(denied)))
    }

    fn check_against(&self, old: &Self) -> Result<(), Denied> {
        if self.is_privileged && !old.is_privileged {
            return Err(Denied::privileged());
        }
        if !self.raw_lines.is_empty() && self.raw_lines != old.raw_lines {
            let known: BTreeSet<&String> = old.raw_lines.iter().collect();
            let line = self.raw_lines.iter().find(|line| !known.contains(line)).unwrap_or(&self.raw_lines[0]);
            let key = line.split([':', '=']).next().unwrap_or_default().trim();
            return Err(Denied::new(
                key,
                "raw LXC lines and unparsed lines cannot be added, changed or partly removed",
            ));
        }
        let is_kept = |key: &str, value: &str| old.entries.get(key).is_some_and(|(kept, _)| kept == value);
        match self.entries.iter().find(|(key, (value, _))| !is_kept(key, value)) {
            Some((_, (_, denied))) => Err(denied.clone()),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
