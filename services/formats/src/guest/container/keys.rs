//! Which keys of a container may be set, and to what.

use super::{Interface, Root, root};
use quorate_types::GuestKind;

use crate::guest::{
    drive::Medium,
    keys::{self, KeyError, flag, number, one_of},
    network, settings,
    startup::Startup,
};

/// Keys that are decided once: the files on the disk follow from them.
const MADE_WITH: [&str; 3] = [root::KEY, "unprivileged", "arch"];

/// Whether a user may remove a key.
///
/// # Errors
/// [`KeyError`].
pub fn check_delete(key: &str) -> Result<(), KeyError> {
    keys::check_delete(key)?;
    if MADE_WITH.contains(&key) {
        return Err(error(key, "it is decided when the container is made".to_owned()));
    }
    Ok(())
}

/// Whether a key of a container that is there may be set to a value.
///
/// # Errors
/// [`KeyError`].
pub fn check_change(key: &str, value: &str) -> Result<(), KeyError> {
    check_delete(key)?;
    check(key, value)
}

/// Whether a container may be made with this value.
///
/// # Errors
/// [`KeyError`].
pub fn check(key: &str, value: &str) -> Result<(), KeyError> {
    keys::check_delete(key)?;
    settings::check_supported(GuestKind::Container, key, value)?;
    if key != "description" && value.contains(['\n', '\r']) || value.contains('\0') {
        return Err(error(key, "a value is one line".to_owned()));
    }
    if value.trim().is_empty() {
        return Err(error(key, "the value is empty; use --delete to remove the key".to_owned()));
    }
    value_fits(key, value.trim()).map_err(|reason| error(key, reason))
}

fn error(key: &str, reason: String) -> KeyError {
    KeyError { key: key.to_owned(), reason }
}

fn value_fits(key: &str, value: &str) -> Result<(), String> {
    if let Some(number) = network::number_of(key) {
        return Interface::parse(number, value).map(drop);
    }
    match key {
        root::KEY => match Root::parse(value)?.medium {
            Medium::New { .. } => Ok(()),
            _ => Err("a new container has a new volume: STORAGE:SIZE, in GiB".to_owned()),
        },
        "hostname" => keys::name(value),
        "memory" => number(value, 16, 4 << 20, "MiB"),
        "swap" => number(value, 0, 4 << 20, "MiB"),
        "cores" => number(value, 1, 8192, "processors"),
        "cpuunits" => number(value, 1, 10_000, "shares"),
        "cpulimit" => cpu_limit(value).map(drop).ok_or_else(|| format!("'{value}' is no number up to 8192")),
        "tty" => number(value, 0, 6, "terminals"),
        "arch" => one_of(value, &["amd64", "i386", "arm64", "armhf"]),
        "onboot" | "protection" | "template" | "unprivileged" => flag(value),
        "startup" => Startup::parse(value).map(drop).map_err(|why| why.to_string()),
        "lock" => keys::check_value(key, value).map_err(|why| why.reason),
        _ if key.starts_with("unused") => Err("only the daemons set it".to_owned()),
        // The support table has validated it, or it has no effect.
        _ => Ok(()),
    }
}

/// Processors that a container may keep busy, from 0 (no limit) to 8192.
#[must_use]
pub fn cpu_limit(value: &str) -> Option<f64> {
    value.parse().ok().filter(|limit| (0.0..=8192.0).contains(limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn good_values_are_taken() {
        for (key, value) in [
            ("hostname", "web1"),
            ("rootfs", "local:8"),
            ("memory", "512"),
            ("cpulimit", "0.5"),
            ("net0", "name=eth0,bridge=vmbr0,ip=dhcp"),
            ("startup", "order=1"),
            ("unprivileged", "1"),
            ("features", "keyctl=1,nesting=1"),
            ("ostype", "debian"),
        ] {
            assert_eq!(check(key, value), Ok(()), "{key}");
        }
    }

    #[test]
    fn a_bad_value_is_refused_with_the_reason() {
        let error = |key: &str, value: &str| check(key, value).unwrap_err().to_string();
        assert!(error("mp0", "local:8,mp=/srv").contains("mount points"));
        assert!(error("scsi0", "local:8").contains("no such key"));
        assert!(error("rootfs", "local:101/vm-101-disk-0.raw").contains("new volume"));
        assert!(error("memory", "8").contains("MiB"));
        assert!(error("features", "nestng=1").contains("unknown option 'nestng'"));
        assert!(error("tags", "a\nlock: x").contains("one line"));
    }

    #[test]
    fn what_the_files_on_the_disk_follow_from_stays() {
        for key in MADE_WITH {
            assert!(check_delete(key).is_err(), "{key}");
        }
        assert!(check_change("unprivileged", "0").is_err());
        assert_eq!(check_change("memory", "64"), Ok(()));
    }
}
