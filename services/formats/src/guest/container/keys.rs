//! The keys of a container that a user may set, and their valid values.

use quorate_types::GuestKind;

use super::{Interface, Mount, ROOTFS, Source};
use crate::guest::{
    keys::{self, KeyError, flag, number, one_of},
    network, settings,
    startup::Startup,
};

/// Keys that are fixed at creation, because the root file system depends on them.
const FIXED_KEYS: [&str; 3] = [ROOTFS, "unprivileged", "arch"];

/// Checks that a user may remove a key.
///
/// # Errors
/// [`KeyError`].
pub fn check_delete(key: &str) -> Result<(), KeyError> {
    keys::check_delete(key)?;
    if FIXED_KEYS.contains(&key) {
        return Err(error(key, "the key cannot be changed after the container is created".to_owned()));
    }
    Ok(())
}

/// Checks that a user may set a key of an existing container.
///
/// # Errors
/// [`KeyError`].
pub fn check_change(key: &str, value: &str) -> Result<(), KeyError> {
    check_delete(key)?;
    check(key, value)
}

/// Checks a key of a new container.
///
/// # Errors
/// [`KeyError`].
pub fn check(key: &str, value: &str) -> Result<(), KeyError> {
    keys::check_delete(key)?;
    settings::check_supported(GuestKind::Container, key, value)?;
    if key != "description" && value.contains(['\n', '\r']) || value.contains('\0') {
        return Err(error(key, "the value must not contain a line break or NUL".to_owned()));
    }
    if value.trim().is_empty() {
        return Err(error(key, "the value is empty; use --delete to remove the key".to_owned()));
    }
    validate(key, value.trim()).map_err(|reason| error(key, reason))
}

fn error(key: &str, reason: String) -> KeyError {
    KeyError { key: key.to_owned(), reason }
}

fn validate(key: &str, value: &str) -> Result<(), String> {
    if let Some(number) = network::number_of(key) {
        return Interface::parse(number, value).map(drop);
    }
    if Mount::is_key(key) {
        let source = Mount::parse(key, value).map_err(|why| why.reason)?.source;
        if key == ROOTFS && !matches!(source, Source::New { .. }) {
            return Err("a new container needs a new volume; write STORAGE:SIZE, in GiB".to_owned());
        }
        return Ok(());
    }
    match key {
        "memory" => number(value, 16, 4 << 20, "MiB"),
        "swap" => number(value, 0, 4 << 20, "MiB"),
        "cores" => number(value, 1, 8192, "CPUs"),
        "cpuunits" => number(value, 1, 10_000, "shares"),
        "cpulimit" => cpu_limit(value)
            .map(drop)
            .ok_or_else(|| format!("invalid value '{value}'; expected a number from 0 to 8192")),
        "tty" => number(value, 0, 6, "terminals"),
        "arch" => one_of(value, &["amd64", "i386", "arm64", "armhf"]),
        "onboot" | "protection" | "template" | "unprivileged" => flag(value),
        "startup" => Startup::parse(value).map(drop).map_err(|why| why.to_string()),
        "lock" => keys::check_value(key, value).map_err(|why| why.reason),
        _ if key.starts_with("unused") => {
            Err("the key is maintained by the daemons and cannot be set".to_owned())
        }
        // The support table has validated it, or it has no effect.
        _ => Ok(()),
    }
}

/// The entries of `nameserver` or `searchdomain`.
pub fn list(value: &str) -> impl Iterator<Item = &str> {
    value.split([' ', '\t', ',', ';']).filter(|entry| !entry.is_empty())
}

/// Whether this is a DNS name.
#[must_use]
pub fn is_dns_name(value: &str) -> bool {
    keys::name(value).is_ok()
}

/// Whether this is a list of domain names.
#[must_use]
pub fn is_domain_list(value: &str) -> bool {
    list(value).all(crate::resolv_conf::is_domain)
}

/// Whether this is a list of IP addresses.
#[must_use]
pub fn is_address_list(value: &str) -> bool {
    list(value).all(crate::resolv_conf::is_nameserver)
}

/// Whether this has the form of a time zone's name, such as `Europe/Vienna`.
#[must_use]
pub fn is_time_zone(value: &str) -> bool {
    value.split('/').all(|name| is_word(name, b"_+-"))
}

/// Whether this is a `;` list of file system types.
#[must_use]
pub fn is_file_system_list(value: &str) -> bool {
    value.split(';').all(|name| is_word(name, b"_."))
}

fn is_word(text: &str, more: &[u8]) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || more.contains(&byte))
}

/// Parses a number of CPUs, from 0 (unlimited) to 8192.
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
            ("mp0", "local:8,mp=/srv,backup=1"),
            ("nameserver", "192.0.2.53 fe80::1%eth0"),
            ("searchdomain", "example.org,lan"),
            ("timezone", "America/Port-au-Prince"),
        ] {
            assert_eq!(check(key, value), Ok(()), "{key}");
        }
    }

    #[test]
    fn a_bad_value_is_refused_with_the_reason() {
        let error = |key: &str, value: &str| check(key, value).unwrap_err().to_string();
        assert!(error("mp0", "local:8").contains("'mp' is missing"));
        for (key, value) in [
            ("hostname", "a b"),
            ("nameserver", "192.0.2.53 options"),
            ("searchdomain", "a#b"),
            ("timezone", "../../etc/shadow"),
            ("features", "mount=nfs *"),
        ] {
            assert!(error(key, value).starts_with(&format!("{key}: invalid value")), "{}", error(key, value));
        }
        assert!(error("scsi0", "local:8").contains("no such key"));
        assert!(error("rootfs", "local:101/vm-101-disk-0.raw").contains("new volume"));
        assert!(error("memory", "8").contains("MiB"));
        assert!(error("features", "nestng=1").contains("unknown option 'nestng'"));
        assert!(error("tags", "a\nlock: x").contains("line break"));
    }

    #[test]
    fn keys_that_are_fixed_at_creation_cannot_change() {
        for key in FIXED_KEYS {
            assert!(check_delete(key).is_err(), "{key}");
        }
        assert!(check_change("unprivileged", "0").is_err());
        assert_eq!(check_change("memory", "64"), Ok(()));
    }
}
