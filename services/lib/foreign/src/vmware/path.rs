//! Paths of files on the source's datastores.

use std::{fmt, str::FromStr};

use super::quoted;

const ROOT: &str = "/vmfs/volumes/";
const PATH_BYTES_MAX: usize = 1024;

/// The absolute path of a file on a datastore of the source, without `..` and without control characters.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct DatastorePath(String);

impl DatastorePath {
    /// Parses the form that `vim-cmd` prints: `[datastore1] web/web.vmx`.
    ///
    /// # Errors
    /// If it has another form, or leaves the datastores.
    pub fn from_bracketed(text: &str) -> Result<Self, String> {
        let parts = text.strip_prefix('[').and_then(|rest| rest.split_once("] "));
        match parts.ok_or_else(|| format!("invalid path {}: expected '[DATASTORE] FILE'", quoted(text)))? {
            ("", absolute) => absolute.parse(),
            (datastore, file) => format!("{ROOT}{datastore}/{file}").parse(),
        }
    }

    /// Resolves a name that this file contains, which is absolute or relative to its directory.
    ///
    /// # Errors
    /// If it is not a file on a datastore.
    pub fn resolve(&self, name: &str) -> Result<Self, String> {
        if name.contains("://") {
            return Err(format!(
                "{} is an object on vSAN or a virtual volume, not a file; move the VM to a VMFS or NFS datastore",
                quoted(name)
            ));
        }
        let directory = self.0.rsplit_once('/').map_or("", |(directory, _)| directory);
        if name.starts_with('/') { name.parse() } else { format!("{directory}/{name}").parse() }
    }

    /// The path.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for DatastorePath {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let is_plain = |part: &str| !matches!(part, "" | "." | "..") && !part.contains(char::is_control);
        let below = text.strip_prefix(ROOT).filter(|below| below.contains('/'));
        if text.len() <= PATH_BYTES_MAX && below.is_some_and(|below| below.split('/').all(is_plain)) {
            return Ok(Self(text.to_owned()));
        }
        Err(format!("invalid path {}: expected a file below {ROOT}DATASTORE, without '..'", quoted(text)))
    }
}

impl fmt::Display for DatastorePath {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.0)
    }
}
