//! The timeouts and servers of the host's iSCSI, NVMe over Fabrics and Ceph clients. Nothing here accesses a device.
//!
//! Whether dm-multipath queues the I/O of a failed path is readable only with `CAP_SYS_ADMIN`, so each path's timeout counts.

use std::{
    fs,
    path::{Path, PathBuf},
};

use quorate_daemon::Root;
use quorate_formats::storage::Storage;

use super::below;

/// The time after which a client without its server fails I/O.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Timeout {
    pub(super) client: String,
    pub(super) setting: &'static str,
    /// Where an administrator changes it.
    pub(super) place: String,
    pub(super) seconds: u64,
}

/// All timeouts that are not `off`. `storages` are those that are defined.
pub(super) fn timeouts(root: &Root, storages: &[Storage]) -> Vec<Timeout> {
    let mut found = Vec::new();
    let mut add = |client: &str, setting, place: &str, seconds: Option<u64>| {
        found.extend(seconds.map(|seconds| Timeout {
            client: client.to_owned(),
            setting,
            place: place.to_owned(),
            seconds,
        }));
    };
    for (name, path) in entries(root, "/sys/class/iscsi_session") {
        let place = format!(
            "/sys/class/iscsi_session/{name}/recovery_tmo, which multipathd resets to its fast_io_fail_tmo"
        );
        add(&format!("iSCSI {name}"), "recovery_tmo", &place, read(&path, "recovery_tmo").parse().ok());
    }
    for (name, path) in nvme_controllers(root) {
        for setting in ["ctrl_loss_tmo", "fast_io_fail_tmo"] {
            let place = format!("/sys/class/nvme/{name}/{setting}");
            add(&format!("the controller {name}"), setting, &place, read(&path, setting).parse().ok());
        }
    }
    // The `config_info` of an RBD device needs `CAP_SYS_ADMIN` too.
    for (name, path) in entries(root, "/sys/kernel/debug/ceph") {
        let (setting, options) = ("osd_request_timeout", read(&path, "client_options"));
        let place = "the options of 'rbd map' or the mount, and repeat that";
        add(&format!("the Ceph client {name}"), setting, place, ceph_option(&options, setting));
    }
    for storage in storages.iter().filter(|storage| storage.kind == "rbd") {
        // The file that guestd gives to QEMU and `rbd` (`rbd/client.rs` of `quorate-storage`).
        let conf = read(&root.run_dir().join("storage").join(&storage.name), "ceph.conf");
        for setting in ["rados_osd_op_timeout", "osd_request_timeout"] {
            let place = "the storage's Ceph configuration, and restart them";
            add(&format!("storage '{}'", storage.name), setting, place, ceph_option(&conf, setting));
        }
    }
    found
}

/// The iSCSI portals and NVMe targets, each with a name and its port.
pub(super) fn servers(root: &Root) -> Vec<(String, String, u16)> {
    let portals = entries(root, "/sys/class/iscsi_connection").map(|(_, path)| {
        let port = read(&path, "persistent_port").parse().unwrap_or(3260);
        ("the iSCSI portal".to_owned(), read(&path, "persistent_address"), port)
    });
    let targets = nvme_controllers(root).map(|(name, path)| {
        let address = read(&path, "address");
        let field = |key| address.split(',').find_map(|it| it.strip_prefix(key)).unwrap_or_default();
        (
            format!("the target of {name}"),
            field("traddr=").to_owned(),
            field("trsvcid=").parse().unwrap_or(4420),
        )
    });
    portals.chain(targets).filter(|(_, host, _)| !host.is_empty()).collect()
}

fn nvme_controllers(root: &Root) -> impl Iterator<Item = (String, PathBuf)> {
    entries(root, "/sys/class/nvme").filter(|(_, path)| matches!(&*read(path, "transport"), "tcp" | "rdma"))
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

/// The names and paths in a directory, which is missing unless its driver is loaded.
fn entries(root: &Root, directory: &str) -> impl Iterator<Item = (String, PathBuf)> + use<> {
    let entries = fs::read_dir(below(root, directory)).into_iter().flatten().flatten();
    entries.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()))
}

fn read(directory: &Path, name: &str) -> String {
    String::from_utf8_lossy(&fs::read(directory.join(name)).unwrap_or_default()).trim().to_owned()
}

#[cfg(test)]
mod tests {
    use quorate_formats::storage::StorageConfig;

    use super::*;
    use crate::files;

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
            Vec::from_iter(found.iter().map(|it| (&*it.client, it.setting, it.seconds))),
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
        let found =
            Vec::from_iter(servers(&root).into_iter().map(|(_, host, port)| format!("{host} {port}")));
        assert_eq!(found, ["10.0.0.9 3261", "fd00::9 4421"]);
    }
}
