//! The parsers that rows of the guests' tables name. Each takes a key and its value, and returns the cause of an error.

use std::fmt::Display;

use super::vm_options::VGA;
use crate::{
    guest::{
        cloud_init,
        container::{self, Interface, Mount, ROOTFS, Source},
        drive::{Drive, Slot},
        network::{self, Nic},
        startup::Startup,
        state_disk::StateDisk,
        volume::VolumeId,
    },
    syntax::property::Properties,
};

fn verdict<T>(parsed: Result<T, impl Display>) -> Result<(), String> {
    parsed.map(drop).map_err(|why| why.to_string())
}

pub(crate) fn require(is_valid: bool, value: &str, expected: impl Display) -> Result<(), String> {
    if is_valid { Ok(()) } else { Err(format!("invalid value '{value}'; expected {expected}")) }
}

fn one_of(value: &str, words: &str) -> Result<(), String> {
    require(words.split(", ").any(|word| word == value), value, format_args!("one of {words}"))
}

pub(super) fn drive(key: &str, value: &str) -> Result<(), String> {
    let slot = Slot::of(key).ok_or("not a drive")?;
    match cloud_init::requested_storage(value) {
        Some(storage) => cloud_init::check_request(slot, value, storage),
        None => verdict(Drive::parse(slot, value)),
    }
}

pub(super) fn nic(key: &str, value: &str) -> Result<(), String> {
    verdict(Nic::parse(network::number_of(key).ok_or("not a NIC")?, value))
}

pub(super) fn interface(key: &str, value: &str) -> Result<(), String> {
    verdict(Interface::parse(network::number_of(key).ok_or("not a NIC")?, value))
}

pub(super) fn mount(key: &str, value: &str) -> Result<(), String> {
    let source = Mount::parse(key, value).map_err(|why| why.reason)?.source;
    if key == ROOTFS && !matches!(source, Source::New { .. }) {
        return Err("a new container needs a new volume; write STORAGE:SIZE, in GiB".to_owned());
    }
    Ok(())
}

pub(super) fn state_disk(_: &str, value: &str) -> Result<(), String> {
    verdict(StateDisk::parse(value))
}

pub(super) fn volume(_: &str, value: &str) -> Result<(), String> {
    verdict(crate::guest::references::unused_volume(value).parse::<VolumeId>())
}

pub(super) fn startup(_: &str, value: &str) -> Result<(), String> {
    verdict(Startup::parse(value))
}

pub(super) fn boot_disk(_: &str, value: &str) -> Result<(), String> {
    require(Slot::of(value).is_some(), value, "a drive, such as scsi0")
}

pub(super) fn downtime(_: &str, value: &str) -> Result<(), String> {
    require(
        value.parse().is_ok_and(|seconds: f64| (0.0..=2000.0).contains(&seconds)),
        value,
        "0 to 2000 seconds",
    )
}

pub(super) fn cpu_limit(_: &str, value: &str) -> Result<(), String> {
    require(container::keys::cpu_limit(value).is_some(), value, "a number from 0 to 8192")
}

pub(super) fn architecture(_: &str, value: &str) -> Result<(), String> {
    one_of(value, "amd64, i386, arm64, armhf")
}

pub(super) fn lock(_: &str, value: &str) -> Result<(), String> {
    one_of(
        value,
        "backup, clone, create, migrate, pull, rollback, snapshot, snapshot-delete, suspending, suspended",
    )
}

pub(super) fn vga(_: &str, value: &str) -> Result<(), String> {
    let properties = Properties::parse(value, Some("type")).map_err(|why| why.to_string())?;
    let kind = properties.get("type").unwrap_or("std");
    require(VGA.row("type", kind).is_some(), kind, "a graphics adapter, such as std")
}

/// QEMU would take a type such as `kernel=/path` for an option.
pub(super) fn machine(_: &str, value: &str) -> Result<(), String> {
    let properties = Properties::parse(value, Some("type")).map_err(|why| why.to_string())?;
    let kind = properties.get("type").unwrap_or("pc");
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_' | b'.' | b'+');
    if kind.bytes().all(plain) {
        Ok(())
    } else {
        Err(format!("invalid machine type '{kind}'; expected a name such as q35"))
    }
}

/// Validates a guest's name, which is a DNS name.
pub(crate) fn dns_name(_: &str, value: &str) -> Result<(), String> {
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

/// Blanks and backslashes have a meaning in LXC's mount entries.
pub(super) fn is_device_path(path: &str) -> bool {
    let is_name = |name: &str| {
        !matches!(name, "" | "." | "..") && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b'\\')
    };
    path.len() <= 255 && path.strip_prefix("/dev/").is_some_and(|rest| rest.split('/').all(is_name))
}

fn has_option(value: &str, name: &str) -> Result<(), String> {
    let options = Properties::parse(value, Some(name)).map_err(|why| why.to_string())?;
    options.get(name).map(drop).ok_or_else(|| format!("the option '{name}' is missing"))
}

pub(super) fn device(_: &str, value: &str) -> Result<(), String> {
    has_option(value, "path")
}

pub(super) fn shared_directory(_: &str, value: &str) -> Result<(), String> {
    has_option(value, "dirid")
}
