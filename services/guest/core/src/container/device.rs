//! `devN`: a device of the host in a container.

use std::path::PathBuf;

use quorate_formats::{
    guest::{VmConfig, keys::KeyError},
    settings::CONTAINER,
};

use super::IdMap;
use crate::command_line::options_of;

/// A `devN` line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Device {
    /// `devN`.
    pub key: String,
    /// Its path, on the host and in the container.
    pub path: String,
    /// The permissions of its node.
    pub mode: u32,
    /// The host's IDs of the node's user and group.
    pub owner: (u32, u32),
    /// It lacks `deny-write=1`.
    pub is_writable: bool,
}

/// A [`Device`] that this host has.
#[derive(Debug, Clone)]
pub struct DeviceNode {
    /// Its line.
    pub device: Device,
    /// It is a block device.
    pub is_block: bool,
    /// Its major and minor number.
    pub number: (u32, u32),
    /// The container's own node, so that the host's keeps its owner and mode.
    pub copy: PathBuf,
}

impl Device {
    /// The devices of a config. Lines that the support table rejects are left out: only a restart gets here with them.
    ///
    /// # Errors
    /// [`KeyError`] for a missing path, and for an owner that the container's ID map lacks.
    pub fn all(config: &VmConfig) -> Result<Vec<Self>, KeyError> {
        let ids = IdMap::of(config)?;
        let lines = config
            .values()
            .filter(|(key, value)| key.starts_with("dev") && CONTAINER.check(key, value).is_empty());
        lines.map(|(key, _)| Self::of(config, key, &ids)).collect()
    }

    fn of(config: &VmConfig, key: &str, ids: &IdMap) -> Result<Self, KeyError> {
        let options = options_of(config, key, "path");
        let mapped = |name: &str| {
            let id = options.get(name).and_then(|id| id.parse().ok()).unwrap_or(0);
            ids.host_id(&name[..1], id)
                .ok_or_else(|| KeyError::new(key, format!("'{name}={id}' is outside the container's ID map")))
        };
        let path = options.get("path").ok_or_else(|| KeyError::new(key, "the option 'path' is missing"))?;
        Ok(Self {
            key: key.to_owned(),
            path: path.to_owned(),
            mode: options.get("mode").and_then(|mode| u32::from_str_radix(mode, 8).ok()).unwrap_or(0o660),
            owner: (mapped("uid")?, mapped("gid")?),
            is_writable: options.boolean("deny-write", false) == Ok(false),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_owner_is_mapped_and_a_rejected_line_gives_no_device() {
        let all = |text: &str| Device::all(&VmConfig::parse(text.as_bytes()).unwrap());
        assert_eq!(all("dev0: /dev/a,gid=44\n").unwrap()[0].owner, (0, 44));
        assert_eq!(all("dev0: /dev/a,gid=44\nunprivileged: 1\n").unwrap()[0].owner, (100_000, 100_044));
        assert_eq!(all("dev3: /dev/a,uid=65536\nunprivileged: 1\n").unwrap_err().key, "dev3");
        assert_eq!(all("dev0: /dev/a,deny-wirte=1\ndev1: /dev/../a\ndevice: /dev/a\n"), Ok(Vec::new()));
    }
}
