//! Verifies that both hosts see the same volume, without a change on either.
//!
//! Equal settings prove nothing: each host resolves a path, a volume group or a server's name by itself, and may find a stale
//! copy or another guest's volume under the same name.

use std::{
    fs::{File, Metadata},
    net::Ipv6Addr,
    os::unix::fs::MetadataExt as _,
};

use guestd_registry::Registry;
use guestd_volumes::Error as VolumeError;
use quorate_formats::{guest::VolumeId, storage::StorageKind, syntax::text};
use serde::{Deserialize, Serialize};

use crate::{Error, Result, assess::InPlace, ssh::Ssh};

const SCRIPT: &str = include_str!("identify.sh");

/// A volume that is to stay in place.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SharedVolume {
    /// The key of its line.
    pub(super) key: String,
    /// Its ID on both sides.
    volume: String,
    address: Address,
}

/// Where the source finds a volume: the arguments of a function in `identify.sh`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Address {
    File { path: String },
    Lvm { name: String },
    Rbd { storage: String, user: String, monitors: String, image: String },
}

/// The state of a file that the file system assigns, and that a program cannot copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    /// The `ctime`, in seconds and nanoseconds.
    changed: (i64, i64),
}

impl SharedVolume {
    pub(super) async fn locate(ssh: &Ssh, candidate: &InPlace) -> Result<Self> {
        let volume = candidate.volume.to_string();
        let address = match Address::of_device(candidate) {
            Some(address) => address,
            None => Address::File { path: ssh.run(&["pvesm", "path", &volume]).await?.trim_end().to_owned() },
        };
        Ok(Self { key: candidate.key.clone(), volume, address })
    }

    /// Whether its ID names the source's volume on this node, too. The guest may be writing to it.
    pub(super) async fn is_seen_by_both(&self, ssh: &Ssh, registry: &Registry) -> Result<bool> {
        let volume: VolumeId = self.volume.parse()?;
        let theirs = match &self.address {
            Address::File { path } => return is_same_file(ssh, path, registry, &volume).await,
            Address::Lvm { name } => ssh.script(SCRIPT, &["of_lvm", name]).await?.trim().to_owned(),
            Address::Rbd { storage, user, monitors, image } => {
                let output = ssh.script(SCRIPT, &["of_rbd", storage, user, monitors, image]).await?;
                rbd_identity(&output)
                    .ok_or_else(|| ssh.failed(format!("unexpected output of Ceph: {output}")))?
            }
        };
        let ours = registry.storages.with_plugin(&volume, |plugin, volume| plugin.identity(volume)).await;
        Ok(if_present(ours)? == Some(theirs))
    }
}

impl Address {
    /// `None` for a storage of files.
    fn of_device(InPlace { volume, storage, .. }: &InPlace) -> Option<Self> {
        let setting = |key: &str| storage.settings.get(key).map(String::as_str);
        let name = volume.file_name();
        match storage.kind() {
            StorageKind::Lvm => {
                Some(Self::Lvm { name: format!("{}/{name}", setting("vgname").unwrap_or_default()) })
            }
            StorageKind::Rbd => {
                let bracketed = |host: &str| match host.parse::<Ipv6Addr>() {
                    Ok(_) => format!("[{host}]"),
                    Err(_) => host.to_owned(),
                };
                let monitors =
                    Vec::from_iter(text::list(setting("monhost").unwrap_or_default()).map(bracketed));
                let parts = [Some(setting("pool").unwrap_or("rbd")), setting("namespace"), Some(name)];
                Some(Self::Rbd {
                    storage: storage.name.clone(),
                    user: setting("username").unwrap_or("admin").to_owned(),
                    monitors: monitors.join(","),
                    image: Vec::from_iter(parts.into_iter().flatten()).join("/"),
                })
            }
            _ => None,
        }
    }
}

impl Stamp {
    fn of(metadata: &Metadata) -> Self {
        Self { inode: metadata.ino(), changed: (metadata.ctime(), metadata.ctime_nsec()) }
    }

    fn parse(output: &str) -> Option<Self> {
        let (inode, time) = output.trim_end().split_once(' ')?;
        let (seconds, nanoseconds) = time.split_once('.')?;
        Some(Self { inode: inode.parse().ok()?, changed: (seconds.parse().ok()?, nanoseconds.parse().ok()?) })
    }

    /// Whether one file can have had these three stamps in turn. The inode alone could be that of a replica of the file
    /// system, or be equal by chance.
    fn is_between(self, before: Self, after: Self) -> bool {
        [before.inode, after.inode] == [self.inode; 2]
            && (before.changed..=after.changed).contains(&self.changed)
    }
}

async fn is_same_file(ssh: &Ssh, path: &str, registry: &Registry, volume: &VolumeId) -> Result<bool> {
    let Some(before) = source_stamp(ssh, path).await? else { return Ok(false) };
    // Opening a file makes an NFS client ask the server, instead of its cache of attributes.
    let ours = registry.storages.with_plugin(volume, |plugin, volume| {
        plugin.describe(volume).map(|usage| File::open(usage.path).and_then(|file| file.metadata()))
    });
    let Some(metadata) = if_present(ours.await)? else { return Ok(false) };
    let ours =
        Stamp::of(&metadata.map_err(|error| Error::blocked(format!("cannot read {volume} here: {error}")))?);
    if ours == before {
        return Ok(true);
    }
    Ok(source_stamp(ssh, path).await?.is_some_and(|after| ours.is_between(before, after)))
}

/// `None` if the source has no such file.
async fn source_stamp(ssh: &Ssh, path: &str) -> Result<Option<Stamp>> {
    let output = ssh.script(SCRIPT, &["of_file", path]).await?;
    if output.is_empty() {
        return Ok(None);
    }
    Stamp::parse(&output).map(Some).ok_or_else(|| ssh.failed(format!("unexpected output of stat: {output}")))
}

/// The identity as the RBD plugin gives it, from the output of `of_rbd`.
fn rbd_identity(output: &str) -> Option<String> {
    let (fsid, info) = output.split_once('\n')?;
    let info: serde_json::Value = serde_json::from_str(info).ok()?;
    Some(format!("{fsid} {}", info["block_name_prefix"].as_str()?))
}

fn if_present<T>(result: Result<T, VolumeError>) -> Result<Option<T>> {
    match result {
        Err(VolumeError::VolumeUnknown(_)) => Ok(None),
        other => Ok(Some(other?)),
    }
}

#[cfg(test)]
mod tests {
    use quorate_formats::storage::StorageConfig;

    use super::*;

    #[test]
    fn a_file_is_the_same_only_with_its_inode_and_a_time_of_change_that_the_source_has_passed() {
        let stamp = |text: &str| Stamp::parse(text).unwrap();
        let (before, after) = (stamp("7 100.900000000\n"), stamp("7 102.000000005\n"));
        for same in [before, stamp("7 101.000000000"), after] {
            assert!(same.is_between(before, after), "{same:?}");
        }
        for other in ["8 101.000000000", "7 100.899999999", "7 102.000000006"] {
            assert!(!stamp(other).is_between(before, after), "{other}");
        }
    }

    #[test]
    fn the_script_reads_the_stamp_that_this_node_reads() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut shell = std::process::Command::new("sh");
        let output = shell.args(["-ec", SCRIPT, "sh", "of_file"]).arg(file.path()).output().unwrap();
        let ours = Stamp::of(&file.as_file().metadata().unwrap());
        assert_eq!(Stamp::parse(&String::from_utf8(output.stdout).unwrap()), Some(ours));
    }

    #[test]
    fn a_device_is_found_by_the_settings_of_the_source() {
        let address = |section: &str| {
            let storage = StorageConfig::parse(section.as_bytes()).unwrap().get("s").unwrap().clone();
            let volume = "s:base-900-disk-0/vm-100-disk-0".parse().unwrap();
            Address::of_device(&InPlace { key: "scsi0".to_owned(), volume, storage })
        };
        let rbd = |user: &str, monitors: &str, image: &str| {
            let [storage, user, monitors, image] = ["s", user, monitors, image].map(str::to_owned);
            Some(Address::Rbd { storage, user, monitors, image })
        };
        assert_eq!(
            address("lvm: s\n\tvgname san\n"),
            Some(Address::Lvm { name: "san/vm-100-disk-0".to_owned() })
        );
        assert_eq!(address("rbd: s\n"), rbd("admin", "", "rbd/vm-100-disk-0"));
        assert_eq!(
            address("rbd: s\n\tpool p\n\tnamespace n\n\tusername u\n\tmonhost a:3300; fd00::1\n"),
            rbd("u", "a:3300,[fd00::1]", "p/n/vm-100-disk-0")
        );
        assert_eq!(address("cephfs: s\n\tpath /mnt/pve/s\n"), None);
    }
}
