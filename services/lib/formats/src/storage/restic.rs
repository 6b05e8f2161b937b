//! The settings of a `restic` storage: the place and the names of its repositories, and the files of its secrets.
//!
//! Only three forms of restic's repository syntax are accepted. The others, such as `sftp:` and `rclone:`, run programs.

use quorate_types::{GuestKind, Vmid};

use super::Storage;
use crate::{
    jobs::calendar::{CalendarError, CalendarEvent},
    settings::excerpt,
};

/// The setting with the password of a REST server's user, or with the secret key for S3.
pub const ACCESS_SECRET: &str = "access-secret";

/// The place of a storage's repositories.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place<'a> {
    /// An absolute path.
    Directory(&'a str),
    /// `rest:URL`.
    Rest(Server<'a>),
    /// `s3:URL`, whose path starts with the bucket.
    S3(Server<'a>),
}

/// The address in a URL.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Server<'a> {
    /// A name or an IP address, without brackets.
    pub host: &'a str,
    /// The TCP port.
    pub port: u16,
}

impl<'a> Place<'a> {
    /// Parses the value of `repository`. A URL with a user or a password is invalid, because auditors can read `storage.cfg`.
    #[must_use]
    pub fn parse(text: &'a str) -> Option<Self> {
        if text.split('/').any(|part| part == "..") {
            return None;
        }
        if text.starts_with('/') {
            return Some(Self::Directory(text));
        }
        let (kind, url) = text.split_once(':')?;
        let (scheme, rest) = url.split_once("://")?;
        let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
        let is_plain = |text: &str, others: &str| {
            text.chars().all(|letter| letter.is_ascii_alphanumeric() || others.contains(letter))
        };
        let default_port = match scheme {
            "http" => 80,
            "https" => 443,
            _ => return None,
        };
        let (host, port) = match authority.rsplit_once(':').filter(|_| !authority.ends_with(']')) {
            Some((host, port)) if is_plain(port, "") => (host, port.parse().ok().filter(|port| *port != 0)?),
            Some(_) => return None,
            None => (authority, default_port),
        };
        let host = match host.strip_prefix('[') {
            Some(inner) => {
                inner.strip_suffix(']').filter(|inner| inner.parse::<core::net::Ipv6Addr>().is_ok())?
            }
            None => Some(host).filter(|host| !host.is_empty() && is_plain(host, "-._"))?,
        };
        match kind {
            _ if !is_plain(path, "-._/") => None,
            "rest" => Some(Self::Rest(Server { host, port })),
            "s3" if path.starts_with(char::is_alphanumeric) => Some(Self::S3(Server { host, port })),
            _ => None,
        }
    }

    /// Its server, unless it is a directory.
    #[must_use]
    pub const fn server(self) -> Option<Server<'a>> {
        match self {
            Self::Directory(_) => None,
            Self::Rest(server) | Self::S3(server) => Some(server),
        }
    }
}

/// The start of the names of all repositories of a VMID.
#[must_use]
pub fn repository_prefix(kind: GuestKind, vmid: Vmid) -> String {
    format!("{}-{vmid}-", if kind == GuestKind::Vm { "qemu" } else { "lxc" })
}

/// The name of a guest's repository. `identity` distinguishes the guests that have had this VMID.
#[must_use]
pub fn repository_name(kind: GuestKind, vmid: Vmid, identity: u64) -> String {
    format!("{}{identity}", repository_prefix(kind, vmid))
}

/// The file in the config store with the password of the repositories, as `password=VALUE`.
#[must_use]
pub fn password_path(storage: &str) -> String {
    format!("priv/storage/{storage}.pw")
}

/// The file with the [`ACCESS_SECRET`], in the same syntax.
#[must_use]
pub fn access_secret_path(storage: &str) -> String {
    format!("priv/storage/{storage}.access")
}

/// The value in the file of a secret; `None` if it has none.
#[must_use]
pub fn secret_value(content: &[u8]) -> Option<&str> {
    let line = str::from_utf8(content).ok()?.lines().next()?;
    line.strip_prefix("password=").filter(|value| !value.is_empty())
}

/// Parses a `check-schedule`; `None` for `never`.
pub(crate) fn parse_check_schedule(text: &str) -> Result<Option<CalendarEvent>, CalendarError> {
    (text != "never").then(|| text.parse()).transpose()
}

impl Storage {
    /// When the backups on a `restic` storage are read back; `None` if never. An invalid value, which is a finding, counts as absent.
    #[must_use]
    pub fn check_schedule(&self) -> Option<CalendarEvent> {
        let own = self.settings.get("check-schedule").and_then(|text| parse_check_schedule(text).ok());
        own.unwrap_or_else(|| "monthly".parse().ok())
    }

    /// The `repository` of a `restic` storage.
    ///
    /// # Errors
    /// As part of a sentence, if it is missing or invalid.
    pub fn place(&self) -> Result<Place<'_>, String> {
        let text = self.required("repository")?;
        // The message omits a URL with a password.
        let shown = if text.contains('@') { String::new() } else { format!(" '{}'", excerpt(text)) };
        Place::parse(text).ok_or_else(|| {
            format!(
                "invalid repository{shown}: expected /DIRECTORY, rest:https://HOST/PATH or s3:https://HOST/BUCKET, \
                 with any credentials in username and {ACCESS_SECRET}"
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_place_is_a_directory_a_rest_server_or_a_bucket() {
        let server = |host, port| Server { host, port };
        for (text, expected) in [
            ("/mnt/a b", Place::Directory("/mnt/a b")),
            ("rest:https://nas.example.com", Place::Rest(server("nas.example.com", 443))),
            ("rest:http://[fd00::1]:8000/site-a/", Place::Rest(server("fd00::1", 8000))),
            ("s3:http://[fd00::1]/bucket/prefix", Place::S3(server("fd00::1", 80))),
        ] {
            assert_eq!(Place::parse(text), Some(expected), "{text}");
        }
    }

    #[test]
    fn a_place_names_no_program_no_credentials_and_no_parent_directory() {
        for text in [
            "relative",
            "/a/../b",
            "sftp:host:/a",
            "rclone:remote:a",
            "rest:https://user:secret@host/",
            "rest:https://host/a?b",
            "rest:https://host:0",
            "rest:https:///a",
            "rest:unix://a",
            "s3:https://host",
            "s3:https://host/bucket,env_auth=true",
        ] {
            assert_eq!(Place::parse(text), None, "{text}");
        }
    }
}
