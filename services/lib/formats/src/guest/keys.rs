//! Validates changes to a guest's keys against the [table of settings](crate::settings).

use quorate_types::GuestKind;

use crate::{
    guest::{config::is_key, settings},
    settings::{Access, Applies, Finding, Policy, Values, parse},
    syntax::property::{self, Properties},
};

/// Whether a VM's or a container's key of this name has such a policy.
fn has_policy(key: &str, test: impl Fn(Policy) -> bool) -> bool {
    GuestKind::ALL.into_iter().any(|kind| test(settings::schema(kind).policy(key)))
}

/// Whether a key gives a guest access to the files, programs or devices of its node. Only root may set it.
#[must_use]
pub fn gives_host_access(key: &str) -> bool {
    has_policy(key, |policy| policy.access == Access::Host) || is_passthrough(key)
}

/// Whether a key passes a PCI device, a USB device or a directory of the node through.
#[must_use]
pub fn is_passthrough(key: &str) -> bool {
    matches!(key.trim_end_matches(|letter: char| letter.is_ascii_digit()), "hostpci" | "usb" | "virtiofs")
}

/// Whether a line is a USB port for a SPICE client, which is ignored.
#[must_use]
pub fn is_spice_port(key: &str, value: &str) -> bool {
    is_passthrough(key)
        && key.starts_with("usb")
        && Properties::parse(value, Some("host")).is_ok_and(|options| options.get("host") == Some("spice"))
}

/// Whether a line needs a device or a directory of the node.
#[must_use]
pub fn needs_host_device(key: &str, value: &str) -> bool {
    is_passthrough(key) && !is_spice_port(key, value)
}

/// An invalid key or value.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {reason}")]
pub struct KeyError {
    /// The key.
    pub key: String,
    /// The cause.
    pub reason: String,
}

impl KeyError {
    /// An error about a key.
    #[must_use]
    pub fn new(key: &str, reason: impl std::fmt::Display) -> Self {
        Self { key: key.to_owned(), reason: reason.to_string() }
    }
}

/// Whether a change of this key takes effect while the guest runs.
#[must_use]
pub fn takes_effect_at_once(key: &str) -> bool {
    has_policy(key, |policy| policy.applies == Applies::AtOnce)
}

/// Checks that a user may remove a key.
///
/// # Errors
/// [`KeyError`].
pub fn check_delete(key: &str) -> Result<(), KeyError> {
    let error = |reason: &str| Err(KeyError { key: key.to_owned(), reason: reason.to_owned() });
    if !is_key(key) {
        return error("invalid key: expected lowercase letters, '_' or '-', then digits");
    }
    if has_policy(key, |policy| policy.access == Access::Daemon) {
        error("the key is maintained by the daemons and cannot be changed")
    } else {
        Ok(())
    }
}

/// Checks that a user may set a key to a value. Unknown keys and rejected settings fail; ignored settings pass.
///
/// # Errors
/// [`KeyError`].
pub fn check(key: &str, value: &str) -> Result<(), KeyError> {
    check_entry(GuestKind::Vm, key, value)
}

pub(super) fn check_entry(kind: GuestKind, key: &str, value: &str) -> Result<(), KeyError> {
    check_delete(key)?;
    settings::check_supported(kind, key, value)?;
    validate(kind, key, value).map_err(|reason| KeyError::new(key, reason))
}

/// Validates the form of a value, whether or not its options are supported.
///
/// # Errors
/// [`KeyError`].
pub fn check_value(key: &str, value: &str) -> Result<(), KeyError> {
    validate(GuestKind::Vm, key, value).map_err(|reason| KeyError::new(key, reason))
}

fn validate(kind: GuestKind, key: &str, value: &str) -> Result<(), String> {
    if key != "description" && value.contains(['\n', '\r']) || value.contains('\0') {
        return Err("the value must not contain a line break or NUL".to_owned());
    }
    let value = value.trim();
    if value.is_empty() {
        return Err("the value is empty; use --delete to remove the key".to_owned());
    }
    let schema = settings::schema(kind);
    let Some(row) = schema.first_row(key) else { return Ok(()) };
    if let Some((min, max, unit)) = row.policy.bounds {
        let number = if matches!(row.values, Values::Options { .. }) { memory_text(value) } else { value };
        let fits = number.parse().is_ok_and(|number| (min..=max).contains(&number));
        parse::require(fits, number, format_args!("{min} to {max} {unit}"))?;
    }
    match (row.policy.parser, row.values) {
        (Some(parser), _) => parser(key, value),
        (None, Values::Options { default, .. }) => {
            Properties::parse(value, default).map(drop).map_err(|why| why.to_string())
        }
        (None, _) => schema
            .check(key, value)
            .into_iter()
            .find(Finding::is_rejected)
            .map_or(Ok(()), |finding| Err(finding.reason)),
    }
}

/// The number in the value of `memory`, which is written `256` or `current=256`.
#[must_use]
pub fn memory_text(value: &str) -> &str {
    let mut parts = property::parts(value);
    match (parts.next(), parts.next()) {
        (Some(part), None) if matches!(part.key, None | Some("current")) => part.value,
        _ => value,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn good_values_are_taken() {
        for (key, value) in [
            ("memory", "16"),
            ("memory", "current=16"),
            ("balloon", "128"),
            ("name", "web-1.example.org"),
            ("virtio0", "local:1"),
            ("net0", "virtio,bridge=vmbr0"),
            ("onboot", "1"),
            ("startup", "order=1,up=30"),
            ("args", "-chardev file,id=t,path=serial.log"),
            ("serial0", "socket"),
            ("unused3", "local:100/vm-100-disk-1.raw"),
            ("boot", "order=virtio0;net0"),
        ] {
            assert_eq!(check(key, value), Ok(()), "{key}");
        }
    }

    #[test]
    fn a_bad_value_is_refused_with_key_value_and_reason() {
        let error = |key: &str, value: &str| check(key, value).unwrap_err().to_string();
        assert_eq!(error("memory", "8"), "memory: invalid value '8'; expected 16 to 4194304 MiB");
        assert_eq!(error("onboot", "maybe"), "onboot: invalid value 'maybe'; expected 0 or 1");
        assert_eq!(
            error("name", "a_b"),
            "name: invalid DNS name 'a_b'; expected dot-separated labels of letters, digits and '-'"
        );
        for long in ["n".repeat(64), "n.".repeat(127)] {
            assert!(error("name", &long).ends_with("the limit is 253, and 63 between two dots"));
        }
        assert!(error("memroy", "512").contains("no such key"));
        assert!(error("net0", "virtio,tag=0").starts_with("net0: invalid value 'tag=0'"));
        assert!(error("efidisk0", "/a.fd").starts_with("efidisk0: invalid volume ID"));
        assert!(error("digest", "1").contains("maintained by the daemons"));
        assert!(error("tags", "a\nlock: x").contains("line break"));
        assert!(error("name", " ").contains("--delete"));
    }

    #[test]
    fn a_key_that_qemu_receives_waits_for_the_next_start() {
        assert!(takes_effect_at_once("name") && takes_effect_at_once("unused0"));
        assert!(!takes_effect_at_once("memory") && !takes_effect_at_once("virtio0"));
    }
}
