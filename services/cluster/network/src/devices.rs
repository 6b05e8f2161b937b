//! The timeouts and servers of the host's iSCSI, NVMe over Fabrics and Ceph clients. Nothing here accesses a device.
//!
//! Whether dm-multipath queues the I/O of a failed path is readable only with `CAP_SYS_ADMIN`, so each path's timeout counts.

use std::{
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
};

use quorate_daemon::Root;
use quorate_formats::storage::{Storage, StorageKind};

use super::below;

/// The time after which a client without its server fails I/O.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Timeout {
    pub(super) client: String,
    pub(super) setting: &'static str,
    /// The file or setting in which an administrator changes the timeout.
    pub(super) place: String,
    /// The timeout in seconds, or the reason why it is unknown.
    pub(super) seconds: Result<u64, String>,
}

/// All timeouts of this host that are not `off`. `storages` has every storage that is defined, also the disabled ones.
pub(super) fn timeouts(root: &Root, storages: &[Storage]) -> Vec<Timeout> {
    let mut found = Vec::new();
    let mut add = |client: &str, setting, place: &str, seconds: Result<Option<u64>, String>| {
        found.extend(seconds.transpose().map(|seconds| Timeout {
            client: client.to_owned(),
            setting,
            place: place.to_owned(),
            seconds,
        }));
    };
    let [sessions, controllers, clients] = [
        ("iSCSI", entries(root, "/sys/class/iscsi_session")),
        ("NVMe", nvme_controllers(root)),
        ("Ceph", ceph_clients(root)),
    ]
    .map(|(client, listed)| {
        listed.map_err(|cause| add(client, "timeout", "", Err(cause))).unwrap_or_default()
    });
    for (name, path) in sessions {
        let place = format!(
            "/sys/class/iscsi_session/{name}/recovery_tmo, which multipathd resets to its fast_io_fail_tmo"
        );
        add(&format!("iSCSI {name}"), "recovery_tmo", &place, seconds(&path, "recovery_tmo"));
    }
    for (name, path) in controllers {
        for setting in ["ctrl_loss_tmo", "fast_io_fail_tmo"] {
            let place = format!("/sys/class/nvme/{name}/{setting}");
            add(&format!("the controller {name}"), setting, &place, seconds(&path, setting));
        }
    }
    for (name, path) in clients {
        let setting = "osd_request_timeout";
        let seconds = read(&path, "client_options").map(|options| ceph_option(&options, setting));
        let place = "the options of 'rbd map' or the mount, and repeat that";
        add(&format!("the Ceph client {name}"), setting, place, seconds);
    }
    for storage in storages.iter().filter(|storage| storage.kind() == StorageKind::Rbd) {
        // The file that guestd gives to QEMU and `rbd` (`rbd/client.rs` of `quorate-storage`).
        let conf = read(&root.run_dir().join("storage").join(&storage.name), "ceph.conf");
        for setting in ["rados_osd_op_timeout", "osd_request_timeout"] {
            let place = "the storage's Ceph configuration, and restart them";
            let seconds = conf.clone().map(|conf| ceph_option(&conf, setting));
            add(&format!("storage '{}'", storage.name), setting, place, seconds);
        }
    }
    found
}

/// The kernel's clients of network block storage, whatever their timeouts. One that cannot be listed counts as present.
pub(super) fn clients(root: &Root) -> Vec<&'static str> {
    let is_present = |listed: Result<Entries, String>| listed.map_or(true, |entries| !entries.is_empty());
    let disks = |is_client: fn(&str, &Path) -> bool| {
        let mut disks = entries(root, "/sys/block")?;
        disks.retain(|(name, path)| is_client(name, path));
        Ok(disks)
    };
    // An NBD device also exists without a connection, so only a connected one counts.
    let is_nbd = |name: &str, path: &Path| name.starts_with("nbd") && read(path, "pid") != Ok(String::new());
    [
        ("iSCSI", entries(root, "/sys/class/iscsi_session")),
        ("NVMe over Fabrics", nvme_controllers(root)),
        ("the kernel's Ceph client", ceph_clients(root)),
        ("DRBD", disks(|name, _| name.starts_with("drbd"))),
        ("AoE", disks(|name, _| name.starts_with("etherd"))),
        ("NBD", disks(is_nbd)),
    ]
    .into_iter()
    .filter_map(|(name, listed)| is_present(listed).then_some(name))
    .collect()
}

/// The iSCSI portals and NVMe targets, each with a name and its port, or why one is unknown.
pub(super) fn servers(root: &Root) -> Vec<Result<(String, String, u16), String>> {
    let portal = |(_, path): (String, PathBuf)| {
        let port = read(&path, "persistent_port")?.parse().unwrap_or(3260);
        Ok(("the iSCSI portal".to_owned(), read(&path, "persistent_address")?, port))
    };
    let target = |(name, path): (String, PathBuf)| {
        let address = read(&path, "address")?;
        let field = |key| address.split(',').find_map(|it| it.strip_prefix(key)).unwrap_or_default();
        Ok((
            format!("the target of {name}"),
            field("traddr=").to_owned(),
            field("trsvcid=").parse().unwrap_or(4420),
        ))
    };
    let mut found = Vec::new();
    match entries(root, "/sys/class/iscsi_connection") {
        Ok(connections) => found.extend(connections.into_iter().map(portal)),
        Err(cause) => found.push(Err(cause)),
    }
    match nvme_controllers(root) {
        Ok(controllers) => found.extend(controllers.into_iter().map(target)),
        Err(cause) => found.push(Err(cause)),
    }
    found.retain(|server| !matches!(server, Ok((_, host, _)) if host.is_empty()));
    found
}

fn nvme_controllers(root: &Root) -> Result<Entries, String> {
    let mut found = Vec::new();
    for (name, path) in entries(root, "/sys/class/nvme")? {
        if matches!(&*read(&path, "transport")?, "tcp" | "rdma") {
            found.push((name, path));
        }
    }
    Ok(found)
}

/// Lists the kernel's Ceph clients. Only debugfs has their options, since the `config_info` of an RBD device needs
/// `CAP_SYS_ADMIN`.
fn ceph_clients(root: &Root) -> Result<Entries, String> {
    if entries(root, "/sys/module/libceph")?.is_empty() {
        return Ok(Vec::new());
    }
    let clients = entries(root, "/sys/kernel/debug/ceph")?;
    if clients.is_empty() && !entries(root, "/sys/bus/rbd/devices")?.is_empty() {
        return Err("debugfs is not mounted on /sys/kernel/debug".to_owned());
    }
    Ok(clients)
}

/// A timeout in sysfs; `None` if it is off, or if this kernel lacks it.
fn seconds(directory: &Path, name: &str) -> Result<Option<u64>, String> {
    match &*read(directory, name)? {
        "" | "off" | "-1" => Ok(None),
        text => {
            text.parse().map(Some).map_err(|_| format!("{} is not a number", directory.join(name).display()))
        }
    }
}

/// The lowest value of an option in whole seconds. Ceph reads spaces and `-` in a key as `_`, and 0 as no timeout.
fn ceph_option(text: &str, key: &str) -> Option<u64> {
    let value = |line: &str| {
        let line = line.split(['#', ';']).next()?.replace([' ', '\t', '-'], "_");
        let value = line.split_once(key)?.1.trim_start_matches(['_', '=', '"']);
        let number = value.split(|it: char| !it.is_ascii_digit() && it != '.').next()?;
        number.contains(|it| ('1'..='9').contains(&it)).then(|| number.split('.').next()?.parse().ok())?
    };
    text.lines().filter_map(value).min()
}

/// The names and paths in a directory.
type Entries = Vec<(String, PathBuf)>;

/// Lists a directory. A missing one is empty, because it exists only while its driver is loaded.
pub(super) fn entries(root: &Root, directory: &str) -> Result<Entries, String> {
    let named = |entry: fs::DirEntry| (entry.file_name().to_string_lossy().into_owned(), entry.path());
    match fs::read_dir(below(root, directory)).and_then(|entries| entries.map(|it| it.map(named)).collect()) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        listed => listed.map_err(|error| format!("cannot list {directory}: {error}")),
    }
}

/// Reads a file. A missing one is empty, because its device may just have been removed.
fn read(directory: &Path, name: &str) -> Result<String, String> {
    let path = directory.join(name);
    let content = quorate_daemon::if_found(fs::read(&path))
        .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
    Ok(String::from_utf8_lossy(&content.unwrap_or_default()).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use quorate_formats::storage::StorageConfig;

    use super::*;
    use clusterd_base::files;

    #[test]
    fn each_network_client_names_its_timeouts_and_its_server() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        for (path, text) in [
            ("sys/class/iscsi_session/session1/recovery_tmo", "5"),
            ("sys/class/iscsi_session/session2/recovery_tmo", "off"),
            ("sys/class/iscsi_connection/connection1:0/persistent_address", "10.0.0.9"),
            ("sys/class/iscsi_connection/connection1:0/persistent_port", "3261"),
            ("sys/class/nvme/nvme0/transport", "fc"),
            ("sys/class/nvme/nvme0/ctrl_loss_tmo", "1"),
            ("sys/class/nvme/nvme1/transport", "tcp"),
            ("sys/class/nvme/nvme1/address", "traddr=fd00::9,trsvcid=4421,src_addr=fd00::1"),
            ("sys/class/nvme/nvme1/ctrl_loss_tmo", "600"),
            ("sys/class/nvme/nvme1/fast_io_fail_tmo", "off"),
            ("sys/module/libceph/refcnt", "1"),
            ("sys/kernel/debug/ceph/a.client1/client_options", "name=admin,osd_request_timeout=20,noshare"),
            (
                "run/quorate/storage/pool/ceph.conf",
                "#rados_osd_op_timeout = 1\nrados osd op timeout = 7.5\nrbd_default_map_options = osd_request_timeout=0",
            ),
        ] {
            files::replace(&below(&root, path), format!("{text}\n").as_bytes(), files::PUBLIC).unwrap();
        }
        let found = timeouts(&root, StorageConfig::parse(b"rbd: pool\n").unwrap().all());
        assert_eq!(
            Vec::from_iter(found.iter().map(|it| (&*it.client, it.setting, it.seconds.clone().unwrap()))),
            [
                ("iSCSI session1", "recovery_tmo", 5),
                ("the controller nvme1", "ctrl_loss_tmo", 600),
                ("the Ceph client a.client1", "osd_request_timeout", 20),
                ("storage 'pool'", "rados_osd_op_timeout", 7),
            ]
        );
        assert!(
            found[0].place.starts_with("/sys/class/iscsi_session/session1/recovery_tmo, which multipathd")
        );
        assert_eq!(found[1].place, "/sys/class/nvme/nvme1/ctrl_loss_tmo");
        let found = Vec::from_iter(
            servers(&root).into_iter().map(Result::unwrap).map(|(_, host, port)| format!("{host} {port}")),
        );
        assert_eq!(found, ["10.0.0.9 3261", "fd00::9 4421"]);
        assert_eq!(clients(&root), ["iSCSI", "NVMe over Fabrics", "the kernel's Ceph client"]);
    }

    #[test]
    fn a_block_device_is_a_client_only_if_it_uses_the_network() {
        for (path, expected) in [
            ("sda/size", ""),
            ("nbd0/size", ""),
            ("nbd0/pid", "NBD"),
            ("drbd1000/size", "DRBD"),
            ("etherd!e0.0/size", "AoE"),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let root = Root::new(directory.path());
            files::replace(&below(&root, &format!("sys/block/{path}")), b"7\n", files::PUBLIC).unwrap();
            assert_eq!(clients(&root).concat(), expected, "{path}");
        }
    }

    #[test]
    fn an_unreadable_timeout_is_unknown_and_not_off() {
        for (paths, cause) in [
            ("sys/class/iscsi_session", "cannot list /sys/class/iscsi_session"),
            ("sys/class/iscsi_session/session1/recovery_tmo/file", "cannot read"),
            ("sys/class/iscsi_session/session1/recovery_tmo", "is not a number"),
            ("sys/class/nvme/nvme0/transport/file", "cannot read"),
            ("sys/module/libceph/refcnt sys/kernel/debug/ceph/a/client_options/file", "cannot read"),
            ("sys/module/libceph/refcnt sys/bus/rbd/devices/0/name", "debugfs is not mounted"),
            ("run/quorate/storage/pool/ceph.conf/file", "cannot read"),
        ] {
            let directory = tempfile::tempdir().unwrap();
            let root = Root::new(directory.path());
            for path in paths.split(' ') {
                files::replace(&below(&root, path), b"text", files::PUBLIC).unwrap();
            }
            let found = timeouts(&root, StorageConfig::parse(b"rbd: pool\n").unwrap().all());
            let is_named = |it: &Timeout| it.seconds.as_ref().is_err_and(|found| found.contains(cause));
            assert!(found.first().is_some_and(is_named), "{paths}: {found:?}");
        }
    }
}
