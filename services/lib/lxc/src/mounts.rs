//! The file systems that a container has besides its own volumes. Source: `proc_pid_mountinfo(5)`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    fs, io,
    path::{Path, PathBuf},
};

use quorate_formats::syntax::mounts::unescape;
pub(crate) use quorate_formats::syntax::mounts::{Entry, entries};

/// File systems whose client is in the kernel, and outlives the processes of a container.
const NETWORK_FILE_SYSTEMS: [&str; 5] = ["ceph", "cifs", "nfs", "nfs4", "smb3"];

/// The end of the directory in which the monitor has one mount for each volume.
const VOLUMES: &str = "quorate-rootfs/volumes";

/// The `mountinfo` of a PID or of `self`.
pub(crate) fn read(process: impl Display) -> io::Result<String> {
    Ok(String::from_utf8_lossy(&fs::read(format!("/proc/{process}/mountinfo"))?).into_owned())
}

fn devices(mountinfo: &str) -> BTreeSet<&str> {
    entries(mountinfo).map(|entry| entry.device).collect()
}

/// The devices of a container's volumes, given the `mountinfo` of its monitor.
fn volumes(monitor: &str) -> BTreeSet<&str> {
    let is_staged =
        |entry: &Entry<'_>| Path::new(entry.point).parent().is_some_and(|it| it.ends_with(VOLUMES));
    entries(monitor).filter(is_staged).map(|entry| entry.device).collect()
}

/// Whether a process still sees the host's mounts, as an init does until it has changed its root, or one that is being attached.
fn has_root_of(container: &str, host: &str) -> bool {
    let roots =
        |mountinfo| entries(mountinfo).filter(|entry| entry.point == "/").map(|it| (it.device, it.root));
    roots(container).any(|own| roots(host).any(|root| root == own))
}

/// The type of a network file system that a container has mounted itself, and so reaches through its own NICs.
pub(crate) fn own_network_mount<'a>(container: &'a str, monitor: &str) -> Option<&'a str> {
    let of_host = devices(monitor);
    let is_own =
        |entry: &Entry<'_>| NETWORK_FILE_SYSTEMS.contains(&entry.kind) && !of_host.contains(entry.device);
    entries(container).find(is_own).filter(|_| !has_root_of(container, monitor)).map(|entry| entry.kind)
}

/// The type of one of a container's [`shares`] that is none of its volumes.
pub(crate) fn extra_share<'a>(container: &'a str, monitor: &str, host: &str) -> Option<&'a str> {
    let (shares, volumes) = (shares(container, monitor, host), volumes(monitor));
    let is_extra = |entry: &Entry<'_>| shares.contains_key(entry.device) && !volumes.contains(entry.device);
    entries(container).find(is_extra).map(|entry| entry.kind)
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
/// that the host has not mounted, except the root volume. Cluster file systems keep their own caches coherent.
pub(crate) fn shares(container: &str, monitor: &str, host: &str) -> BTreeMap<String, Share> {
    let root = entries(container).find(|entry| entry.point == "/").map(|entry| entry.device);
    let root_volume = root.filter(|device| volumes(monitor).contains(device));
    let (of_host, mut shares) = (devices(host), BTreeMap::new());
    if has_root_of(container, host) {
        return shares;
    }
    for entry in entries(container).filter(|entry| entry.is_writable) {
        let is_of_host = of_host.contains(entry.device);
        let is_share = match entry.kind {
            kind if NETWORK_FILE_SYSTEMS.contains(&kind) => true,
            "fuse.lxcfs" => false,
            kind if is_of_host => matches!(kind.split('.').next(), Some("9p" | "fuse" | "virtiofs")),
            // These have no device number of their own.
            "btrfs" | "zfs" => Some(entry.device) != root_volume,
            _ => !entry.device.starts_with("0:") && Some(entry.device) != root_volume,
        };
        if is_share {
            shares
                .entry(entry.device.to_owned())
                .or_insert_with(|| Share { point: unescape(entry.point).into(), is_of_host });
        }
    }
    shares
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: &str = "22 1 8:1 / / rw - ext4 /dev/sda1 rw\n\
        40 22 0:51 / /mnt/pve/nas rw master:7 - nfs4 nas:/a rw,vers=4.2\n";
    const MONITOR: &str = "70 60 7:0 / /run/quorate-rootfs/volumes/rootfs rw - ext4 /dev/loop0 rw\n\
        71 60 7:1 / /run/quorate-rootfs/volumes/mp0 rw - ext4 /dev/loop1 rw\n";
    const BOUND: &str = "90 80 7:0 / / rw - ext4 /dev/loop0 rw\n91 90 0:60 / /run rw - tmpfs none rw\n\
        92 90 0:51 /iso /srv ro master:7 - nfs4 nas:/a rw,vers=4.2\n";

    #[test]
    fn a_network_file_system_of_the_host_is_not_the_containers_own() {
        assert_eq!(own_network_mount(BOUND, HOST), None);
        let reads = format!("{BOUND}94 90 0:62 / /media ro - cifs //nas/b ro\n");
        assert_eq!(own_network_mount(&reads, HOST), Some("cifs"));
    }

    #[test]
    fn any_writable_share_besides_the_volumes_is_found() {
        for (case, line, expected) in [
            ("read-only", "0:62 / /a ro - cifs //nas/b ro", None),
            ("a volume", "7:1 / /a rw - ext4 /dev/loop1 rw", None),
            ("local to the host", "8:1 /srv /a rw - ext4 /dev/sda1 rw", None),
            ("its own share", "0:61 / /a rw shared:9 - nfs4 nas:/a rw", Some("nfs4")),
            ("a share of the host", "0:51 /b /a rw - nfs4 nas:/a rw", Some("nfs4")),
            ("a device", "8:16 / /a rw - xfs /dev/sdb rw", Some("xfs")),
            ("a device with btrfs", "0:70 / /a rw - btrfs /dev/sdb rw", Some("btrfs")),
        ] {
            assert_eq!(extra_share(&format!("{BOUND}93 90 {line}\n"), MONITOR, HOST), expected, "{case}");
        }
        // `lxc.rootfs.path` names a device, or a directory.
        assert_eq!(extra_share("90 80 8:16 / / rw - xfs /dev/sdb rw\n", MONITOR, HOST), Some("xfs"));
        let directory = HOST.replace("8:1 / /", "8:1 /srv /");
        assert_eq!(extra_share(&directory, MONITOR, HOST), Some("nfs4"));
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
            Vec::from_iter(shares(&container, MONITOR, &host).into_values()),
            expected.map(|(point, is_of_host)| Share { point: point.into(), is_of_host })
        );
        assert!(shares(&host, MONITOR, &host).is_empty());
    }
}
