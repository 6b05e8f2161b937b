//! Applies the [support table](crate::settings) to the configuration of a guest.

use quorate_types::GuestKind;

pub use crate::settings::Finding;
use crate::{
    guest::{
        Drive, VmConfig, cloud_init,
        config::lxc_entry,
        drive::Slot,
        keys::{self, KeyError},
        startup::Startup,
        state_disk::{EFI, StateDisk, TPM},
    },
    settings::{CONTAINER, KEYS_MAX, Schema, Support, VM, Values, excerpt},
    syntax::{
        property::Properties,
        text::{BARE_CR, has_bare_cr},
    },
};

mod combinations;

/// Where users find the table.
pub const REFERENCE: &str = "docs/reference/settings.md";

/// The table for a kind of guest.
#[must_use]
pub fn schema(kind: GuestKind) -> &'static Schema {
    match kind {
        GuestKind::Vm => &VM,
        GuestKind::Container => &CONTAINER,
    }
}

/// The ignored and the rejected parts of one key.
#[must_use]
pub fn of_entry(kind: GuestKind, key: &str, value: &str) -> Vec<Finding> {
    if key == "startup" && Startup::parse(value).is_err() {
        let reason = "ignored, since it is not of the form order=N,up=SECONDS,down=SECONDS";
        return vec![Finding::new(key, Support::Ignored, reason)];
    }
    let mut found = schema(kind).check(key, value);
    found.extend(format_mismatch(key, value).filter(|_| kind == GuestKind::Vm));
    if kind == GuestKind::Vm
        && found.is_empty()
        && let Err(KeyError { reason, .. }) = cloud_init::check(key, value.trim())
    {
        found.push(Finding::new(key, Support::Rejected, reason));
    }
    found
}

/// The ignored and the rejected settings with which a guest would start, rejections first. Snapshots do not count.
#[must_use]
pub fn of_next_start(kind: GuestKind, config: &VmConfig) -> Vec<Finding> {
    let mut next = config.clone();
    next.apply_pending();
    of_state(kind, &next)
}

/// Applies the pending changes, except rejected ones: a restart must not activate a setting that a start would refuse. Returns
/// whether it applied any.
pub fn apply_supported_pending(kind: GuestKind, config: &mut VmConfig) -> bool {
    config.apply_pending_except(|key, value| of_entry(kind, key, value).iter().any(Finding::is_rejected))
}

/// Like [`of_next_start`], for a start that goes ahead despite rejections and leaves rejected changes pending.
#[must_use]
pub fn of_restart(kind: GuestKind, config: &VmConfig) -> Vec<Finding> {
    let mut next = config.clone();
    apply_supported_pending(kind, &mut next);
    let pending = next.pending();
    let kept =
        pending.values().flat_map(|(key, value)| of_entry(kind, key, value)).filter(Finding::is_rejected);
    let kept = kept.map(|one| Finding { reason: format!("the change stays pending: {}", one.reason), ..one });
    Finding::collect(kept.chain(of_state(kind, &next)))
}

/// Fails for a current value of a VM that is invalid or that QEMU cannot run with, whereas a restart skips other rejected settings.
///
/// # Errors
/// [`KeyError`].
pub fn check_runnable(config: &VmConfig) -> Result<(), KeyError> {
    for (key, value) in config.values() {
        let is_fatal = |one: &Finding| one.is_rejected() && one.is_invalid;
        if let Some(Finding { key, reason, .. }) =
            of_entry(GuestKind::Vm, key, value).into_iter().find(is_fatal)
        {
            return Err(KeyError { key, reason });
        }
        if matches!(key, "cores" | "sockets") {
            keys::check_value(key, value)?;
        }
    }
    Ok(())
}

/// The current settings of a VM that are implemented. Options get their names, so no default key applies.
///
/// A host device or TPM with a rejected option is left out entirely: without that option it would be another device.
#[must_use]
pub fn implemented(config: &VmConfig) -> VmConfig {
    let mut kept = VmConfig::default();
    for (key, value) in config.values() {
        let Some(row) = VM.row(key, value).filter(|row| row.support == Support::Implemented) else {
            continue;
        };
        let Values::Options { default, schema } = row.values else {
            kept.set(key, value);
            continue;
        };
        if keys::is_spice_port(key, value) {
            continue;
        }
        let Ok(all) = Properties::parse(value, default) else { continue };
        if (keys::is_passthrough(key) || key == TPM) && VM.check(key, value).iter().any(Finding::is_rejected)
        {
            continue;
        }
        let mut options = Properties::default();
        for (name, value) in
            all.iter().filter(|(name, value)| schema.support(name, value) == Support::Implemented)
        {
            options.set(name, value);
        }
        kept.set(key, &options.to_string());
    }
    kept
}

/// The findings for the current values and for all malformed lines.
fn of_state(kind: GuestKind, next: &VmConfig) -> Vec<Finding> {
    let is_for_lxc =
        |line: &&str| kind == GuestKind::Container && lxc_entry(line).is_some() && !has_bare_cr(line);
    let unparsed = || next.unparsed_lines().filter(|line| !is_for_lxc(line));
    if next.values().count() + unparsed().count() > KEYS_MAX {
        return vec![Finding::new("file", Support::Rejected, format!("more than {KEYS_MAX} keys"))];
    }
    let header = next.malformed_header().map(|header| {
        Finding::new(header, Support::Rejected, "malformed section header: the lines below it have no effect")
    });
    let foreign = next.section_names().find(|name| *name == "pve:pending").map(|name| {
        let reason = "ignored: the changes in this section are not applied; move them under [PENDING]";
        Finding::new(&format!("[{name}]"), Support::Ignored, reason)
    });
    let entries = next.values().flat_map(|(key, value)| {
        if has_bare_cr(value) {
            vec![Finding::new(key, Support::Rejected, BARE_CR)]
        } else {
            of_entry(kind, key, value)
        }
    });
    let malformed = unparsed().map(|line| of_unparsed(kind, line));
    let pending = next.unparsed_pending_lines().map(|line| of_unparsed_pending(kind, line));
    let combined = if kind == GuestKind::Vm { combinations::without_effect(next) } else { Vec::new() };
    let sections = header.into_iter().chain(foreign);
    Finding::collect(sections.chain(entries).chain(combined).chain(malformed).chain(pending))
}

/// Fails for an unknown key, and for the first rejected part of a known one.
pub(crate) fn check_supported(kind: GuestKind, key: &str, value: &str) -> Result<(), KeyError> {
    let error = |reason: String| Err(KeyError { key: key.to_owned(), reason });
    // An empty value has an error of its own, which names the remedy.
    let found = if value.trim().is_empty() { Vec::new() } else { of_entry(kind, key, value) };
    match found.into_iter().find(Finding::is_rejected) {
        Some(finding) => error(finding.reason),
        None if schema(kind).knows(key) => Ok(()),
        None => {
            let meant = schema(kind).likely_key(key).filter(|meant| schema(kind).knows(meant));
            let hint = meant.map(|meant| format!("; did you mean '{meant}'?")).unwrap_or_default();
            error(format!("no such key; {REFERENCE} lists the keys{hint}"))
        }
    }
}

/// QEMU takes the format from the volume's name, so a `format=` that differs would show the guest other data.
fn format_mismatch(key: &str, value: &str) -> Option<Finding> {
    let (volume, options) = if matches!(key, EFI | TPM) {
        let disk = StateDisk::parse(value).ok()?;
        (disk.volume()?.clone(), disk.options)
    } else {
        let drive = Drive::parse(Slot::of(key)?, value).ok()?;
        (drive.volume()?.clone(), drive.options)
    };
    let (declared, actual) = (options.get("format")?, volume.format().name());
    let reason = format!("'format={}' is not supported: the volume is a {actual} image", excerpt(declared));
    (declared != actual).then(|| Finding::new(key, Support::Rejected, reason))
}

/// A line that is not `key: value`. Only its first word is quoted, since the rest may be a secret.
fn of_unparsed(kind: GuestKind, line: &str) -> Finding {
    let is_separator = |letter: char| letter.is_whitespace() || matches!(letter, ':' | '=');
    let (word, rest) = line.split_once(is_separator).unwrap_or((line, ""));
    let key = word.to_ascii_lowercase();
    if has_bare_cr(line) {
        Finding::new(word, Support::Rejected, BARE_CR)
    } else if schema(kind).knows(&key) && !rest.trim_matches(is_separator).is_empty() {
        Finding::new(word, Support::Rejected, format!("malformed line; write '{key}: VALUE'"))
    } else {
        Finding::new(word, Support::Ignored, "ignored: the line is not 'key: value'")
    }
}

fn of_unparsed_pending(kind: GuestKind, line: &str) -> Finding {
    let one = match line.strip_prefix("delete: ") {
        Some(word) => {
            Finding::new("delete", Support::Ignored, format!("ignored: '{}' is not a key", excerpt(word)))
        }
        None => of_unparsed(kind, line),
    };
    Finding { reason: format!("under [PENDING]: {}", one.reason), ..one }
}

#[cfg(test)]
mod tests;
