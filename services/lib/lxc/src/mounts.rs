//! The file systems that a container has besides its own volumes. Source: `proc_pid_mountinfo(5)`.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
};

/// File systems whose client is in the kernel, and outlives the processes of a container.
const NETWORK_FILE_SYSTEMS: [&str; 5] = ["ceph", "cifs", "nfs", "nfs4", "smb3"];

/// A network file system that a container has mounted itself, and so reaches through its own NICs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NetworkMount {
    /// Its type, such as `nfs4`.
    pub kind: &'static str,
    /// Whether it is mounted for writing.
    pub is_writable: bool,
}

/// A line of `mountinfo`.
pub(crate) struct Entry<'a> {
    /// `MAJOR:MINOR`. A bind mount has that of its source.
    pub(crate) device: &'a str,
    /// With octal escapes.
    pub(crate) point: &'a str,
    pub(crate) kind: &'a str,
    is_writable: bool,
}

pub(crate) fn entries(mountinfo: &str) -> impl Iterator<Item = Entry<'_>> {
    mountinfo.lines().filter_map(|line| {
        let (fields, file_system) = line.split_once(" - ")?;
        let [_, _, device, _, point, options, ..] = fields.split(' ').collect::<Vec<_>>()[..] else {
            return None;
        };
        Some(Entry {
            device,
            point,
            kind: file_system.split(' ').next()?,
            is_writable: options.starts_with("rw"),
        })
    })
}

fn devices(mountinfo: &str) -> BTreeSet<&str> {
    entries(mountinfo).map(|entry| entry.device).collect()
}

/// A network file system that `container` has and `host` lacks; a writable one if there is one.
pub(crate) fn own_network_mount(container: &str, host: &str) -> Option<NetworkMount> {
    let host = devices(host);
    let own = entries(container).filter(|entry| !host.contains(entry.device)).filter_map(|entry| {
        let kind = NETWORK_FILE_SYSTEMS.into_iter().find(|kind| *kind == entry.kind)?;
        Some(NetworkMount { kind, is_writable: entry.is_writable })
    });
    own.max_by_key(|mount| mount.is_writable)
}

/// A writable file system of a container that another node may reach too.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Share {
    /// Its mount point in the container.
    pub(crate) point: PathBuf,
    /// The host has mounted it too, so it outlasts the container.
    pub(crate) is_of_host: bool,
}

/// The shares of a container by device: file systems on the network, those of the host with a server, and those on a block device
/// that the host has not mounted, except the root. Cluster file systems keep their own caches coherent.
pub(crate) fn shares(container: &str, host: &str) -> BTreeMap<String, Share> {
    let root = |mountinfo| entries(mountinfo).find(|entry| entry.point == "/").map(|entry| entry.device);
    let (own_root, of_host, mut shares) = (root(container), devices(host), BTreeMap::new());
    // Until it has changed its root, an init sees all mounts of the host.
    if own_root == root(host) {
        return shares;
    }
    for entry in entries(container).filter(|entry| entry.is_writable) {
        let is_of_host = of_host.contains(entry.device);
        let is_share = match entry.kind {
            kind if NETWORK_FILE_SYSTEMS.contains(&kind) => true,
            "fuse.lxcfs" => false,
            kind if is_of_host => matches!(kind.split('.').next(), Some("9p" | "fuse" | "virtiofs")),
            _ => !entry.device.starts_with("0:") && Some(entry.device) != own_root,
        };
        if is_share {
            shares
                .entry(entry.device.to_owned())
                .or_insert_with(|| Share { point: unescape(entry.point), is_of_host });
        }
    }
    shares
}

/// The kernel escapes exactly these characters.
fn unescape(point: &str) -> PathBuf {
    point.replace("\\040", " ").replace("\\011", "\t").replace("\\012", "\n").replace("\\134", "\\").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: &str = "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
        40 22 0:51 / /mnt/pve/nas rw master:7 - nfs4 nas:/a rw,vers=4.2\n";
    const BOUND: &str = "90 80 7:0 / / rw - ext4 /dev/loop0 rw\n91 90 0:60 / /run rw - tmpfs none rw\n\
        92 90 0:51 /iso /srv ro master:7 - nfs4 nas:/a rw,vers=4.2\n";

    #[test]
    fn a_network_file_system_of_the_host_is_not_the_containers_own() {
        assert_eq!(own_network_mount(BOUND, HOST), None);
        let reads = format!("{BOUND}94 90 0:62 / /media ro - cifs //nas/b ro\n");
        assert_eq!(own_network_mount(&reads, HOST), Some(NetworkMount { kind: "cifs", is_writable: false }));
        let writes = format!("93 90 0:61 / /data rw shared:9 - nfs4 nas:/a rw,vers=4.2\n{reads}");
        assert_eq!(own_network_mount(&writes, HOST), Some(NetworkMount { kind: "nfs4", is_writable: true }));
    }

    #[test]
    fn only_writable_shares_and_further_devices_are_flushed() {
        let container = format!(
            "{BOUND}93 90 0:51 /a /my\\040data\\134040 rw,noatime - nfs4 nas:/a rw\n\
             94 90 8:1 /srv /host rw - ext4 /dev/sda1 rw\n95 90 8:16 / /san rw - xfs /dev/sdb rw\n"
        );
        let fuse =
            "96 22 0:70 / /ceph rw - fuse.ceph-fuse a rw\n97 22 0:71 / /proc/stat rw - fuse.lxcfs a rw\n";
        let (container, host) = (container + fuse, format!("{HOST}{fuse}"));
        let expected = [("/my data\\040", true), ("/ceph", true), ("/san", false)];
        assert_eq!(
            Vec::from_iter(shares(&container, &host).into_values()),
            expected.map(|(point, is_of_host)| Share { point: point.into(), is_of_host })
        );
        assert!(shares(&host, &host).is_empty());
    }
}
