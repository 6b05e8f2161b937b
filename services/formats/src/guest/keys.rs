//! The keys of a VM that a user may set, their valid values, and which of them apply without a restart.

use quorate_types::GuestKind;

use crate::{
    guest::{
        cloud_init,
        config::is_key,
        drive::{Drive, Slot},
        network::{self, Nic},
        references, settings,
        startup::Startup,
        state_disk::{EFI, StateDisk, TPM, TPM_COPY},
        volume::VolumeId,
    },
    syntax::property::{self, Properties, boolean},
};

/// Keys that QEMU does not receive, so a change applies immediately.
const IMMEDIATE_KEYS: [&str; 12] = [
    "name",
    "description",
    "onboot",
    "startup",
    "tags",
    "protection",
    "lock",
    "migrate_speed",
    "migrate_downtime",
    "hookscript",
    "template",
    "migrationid",
];
/// Keys that only the daemons set.
const INTERNAL_KEYS: [&str; 11] = [
    "digest",
    "migrationid",
    "migrationrestart",
    "parent",
    "snaptime",
    "snapstate",
    "vmstate",
    "runningmachine",
    "runningcpu",
    "running-nets-host-mtu",
    TPM_COPY,
];

/// Whether a key gives a guest access to the files, programs or devices of its node. Only root may set it.
#[must_use]
pub fn gives_host_access(key: &str) -> bool {
    matches!(key, "args" | "hookscript") || is_passthrough(key)
}

/// Whether a key passes a PCI or USB device of the node through.
#[must_use]
pub fn is_passthrough(key: &str) -> bool {
    matches!(key.trim_end_matches(|letter: char| letter.is_ascii_digit()), "hostpci" | "usb")
}

/// Whether a line is a USB port for a SPICE client, which is ignored.
#[must_use]
pub fn is_spice_port(key: &str, value: &str) -> bool {
    is_passthrough(key)
        && key.starts_with("usb")
        && Properties::parse(value, Some("host")).is_ok_and(|options| options.get("host") == Some("spice"))
}

/// Whether a line needs a PCI or USB device of the node.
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
    IMMEDIATE_KEYS.contains(&key) || cloud_init::is_key(key) || key.starts_with("unused")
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
    if INTERNAL_KEYS.contains(&key) {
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
    check_delete(key)?;
    settings::check_supported(GuestKind::Vm, key, value)?;
    check_value(key, value)
}

/// Validates the form of a value, whether or not its options are supported.
///
/// # Errors
/// [`KeyError`].
pub fn check_value(key: &str, value: &str) -> Result<(), KeyError> {
    let error = |reason: String| KeyError { key: key.to_owned(), reason };
    if key != "description" && value.contains(['\n', '\r']) || value.contains('\0') {
        return Err(error("the value must not contain a line break or NUL".to_owned()));
    }
    if value.trim().is_empty() {
        return Err(error("the value is empty; use --delete to remove the key".to_owned()));
    }
    validate(key, value.trim()).map_err(error)
}

fn validate(key: &str, value: &str) -> Result<(), String> {
    if let Some(slot) = Slot::of(key) {
        if let Some(storage) = cloud_init::requested_storage(value) {
            return cloud_init::check_request(slot, value, storage);
        }
        return Drive::parse(slot, value).map(drop).map_err(|why| why.to_string());
    }
    if let Some(number) = network::number_of(key) {
        return Nic::parse(number, value).map(drop).map_err(|why| why.to_string());
    }
    match key {
        "memory" => number(memory_text(value), 16, 4 << 20, "MiB"),
        "cores" | "sockets" => number(value, 1, 512, "CPUs"),
        "vcpus" => number(value, 1, 4096, "CPUs"),
        "migrate_speed" => number(value, 0, 1 << 30, "MB/s"),
        "migrate_downtime" => seconds(value),
        "onboot" | "protection" | "kvm" | "acpi" | "tablet" | "numa" | "template" | "freeze" => flag(value),
        "name" => name(value),
        "startup" => Startup::parse(value).map(drop).map_err(|why| why.to_string()),
        "boot" | "cpu" | "agent" | "smbios1" => properties(key, value),
        "bootdisk" => Slot::of(value)
            .map(drop)
            .ok_or_else(|| format!("invalid value '{value}'; expected a drive, such as scsi0")),
        "scsihw" => {
            one_of(value, &["lsi", "lsi53c810", "virtio-scsi-pci", "virtio-scsi-single", "megasas", "pvscsi"])
        }
        "vga" => vga(value),
        "serial0" | "serial1" | "serial2" | "serial3" => one_of(value, &["socket"]),
        "machine" => machine(value),
        EFI | TPM => StateDisk::parse(value).map(drop).map_err(|why| why.to_string()),
        "args" | "description" | "ostype" | "tags" | "hookscript" | "vmgenid" | "bios" => Ok(()),
        "lock" => one_of(
            value,
            &[
                "backup",
                "clone",
                "create",
                "migrate",
                "rollback",
                "snapshot",
                "snapshot-delete",
                "suspending",
                "suspended",
            ],
        ),
        _ if unused(key) => value.parse::<VolumeId>().map(drop).map_err(|why| why.to_string()),
        _ if references::is_volume_key(key) => {
            Err("not supported: such a volume cannot be created".to_owned())
        }
        // The support table has validated it, or it has no effect.
        _ => Ok(()),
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

fn unused(key: &str) -> bool {
    key.strip_prefix("unused").and_then(|number| number.parse::<u8>().ok()).is_some()
}

pub(crate) fn number(value: &str, min: u64, max: u64, unit: &str) -> Result<(), String> {
    let fits = value.parse::<u64>().is_ok_and(|number| (min..=max).contains(&number));
    if fits { Ok(()) } else { Err(format!("invalid value '{value}'; expected {min} to {max} {unit}")) }
}

fn seconds(value: &str) -> Result<(), String> {
    let fits = value.parse::<f64>().is_ok_and(|seconds| (0.0..=2000.0).contains(&seconds));
    if fits { Ok(()) } else { Err(format!("invalid value '{value}'; expected 0 to 2000 seconds")) }
}

pub(crate) fn flag(value: &str) -> Result<(), String> {
    boolean(value).map(drop).ok_or_else(|| format!("invalid value '{value}'; expected 0 or 1"))
}

pub(crate) fn one_of(value: &str, known: &[&str]) -> Result<(), String> {
    if known.contains(&value) {
        Ok(())
    } else {
        Err(format!("invalid value '{value}'; expected one of {}", known.join(", ")))
    }
}

/// QEMU would take a type such as `kernel=/path` for an option.
fn machine(value: &str) -> Result<(), String> {
    let properties = Properties::parse(value, Some("type")).map_err(|why| why.to_string())?;
    let kind = properties.get("type").unwrap_or("pc");
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'+');
    if kind.bytes().all(plain) {
        Ok(())
    } else {
        Err(format!("invalid machine type '{kind}'; expected a name such as q35"))
    }
}

fn vga(value: &str) -> Result<(), String> {
    let properties = Properties::parse(value, Some("type")).map_err(|why| why.to_string())?;
    let types = "std none cirrus vmware qxl qxl2 qxl3 qxl4 virtio virtio-gl serial0 serial1 serial2 serial3";
    one_of(properties.get("type").unwrap_or("std"), &types.split(' ').collect::<Vec<_>>())
}

fn properties(key: &str, value: &str) -> Result<(), String> {
    let default = match key {
        "boot" => "legacy",
        "cpu" => "cputype",
        "agent" => "enabled",
        _ => "uuid",
    };
    Properties::parse(value, Some(default)).map(drop).map_err(|why| why.to_string())
}

/// Validates a guest's name, which is a DNS name.
pub(crate) fn name(value: &str) -> Result<(), String> {
    if value.len() > 253 || value.split('.').any(|label| label.len() > 63) {
        let length = value.len();
        return Err(format!(
            "a name of {length} bytes is too long: the limit is 253, and 63 between two dots"
        ));
    }
    let label = |label: &str| {
        let plain = label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        !label.is_empty() && plain && !label.starts_with('-') && !label.ends_with('-')
    };
    if value.split('.').all(label) {
        return Ok(());
    }
    Err(format!("invalid DNS name '{value}'; expected dot-separated labels of letters, digits and '-'"))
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
