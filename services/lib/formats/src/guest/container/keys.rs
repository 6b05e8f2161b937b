//! The keys of a container that a user may set, and their valid values.

use quorate_types::GuestKind;

use crate::{
    guest::keys::{self, KeyError},
    settings::{Applies, CONTAINER, parse},
};

/// Checks that a user may remove a key.
///
/// # Errors
/// [`KeyError`].
pub fn check_delete(key: &str) -> Result<(), KeyError> {
    keys::check_delete(key)?;
    if CONTAINER.policy(key).applies == Applies::AtCreation {
        return Err(KeyError::new(key, "the key cannot be changed after the container is created"));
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
    keys::check_entry(GuestKind::Container, key, value)
}

/// The entries of `nameserver` or `searchdomain`.
pub fn list(value: &str) -> impl Iterator<Item = &str> {
    value.split([' ', '\t', ',', ';']).filter(|entry| !entry.is_empty())
}

/// Whether this is a DNS name.
#[must_use]
pub fn is_dns_name(value: &str) -> bool {
    parse::dns_name("hostname", value).is_ok()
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
        for key in ["rootfs", "unprivileged", "arch"] {
            assert!(check_delete(key).is_err(), "{key}");
        }
        assert!(check_change("unprivileged", "0").is_err());
        assert_eq!(check_change("memory", "64"), Ok(()));
    }
}
