//! The host's physical disks. Source: lsblk(8).

mod inventory;
pub(crate) mod monitor;
mod polls;
pub(crate) mod smart;

use futures_util::future::join_all;
use quorate_daemon::Root;
use quorate_program::Program;
use quorate_proto::system::v1::{HostDisk, ListDisksRequest};
use serde_json::Value;

use crate::{Error, Result};

const COLUMNS: &str = "--output=NAME,TYPE,SIZE,ROTA,TRAN,VENDOR,MODEL,SERIAL,WWN,FSTYPE,PTTYPE,MOUNTPOINT";
/// Devices that lsblk calls disks, but that are volumes, memory or floppies.
const NOT_DISKS: [&str; 7] = ["zd", "rbd", "nbd", "drbd", "zram", "ram", "fd"];
/// How many disks are queried at once.
const BATCH: usize = 16;

pub(crate) async fn list(root: &Root, request: ListDisksRequest) -> Result<Vec<HostDisk>> {
    let json =
        Program::new("lsblk", "util-linux").args(["--json", "--bytes", "--paths", COLUMNS]).run().await?;
    let mut disks = parse(&json).ok_or_else(|| Error::Failed("lsblk printed no list of devices".into()))?;
    disks.retain(|disk| request.include_partitions || disk.parent.is_empty());
    for batch in disks.chunks_mut(BATCH) {
        let mut queries = Vec::new();
        for disk in batch {
            if !request.skip_smart && disk.parent.is_empty() {
                queries.push(async move { disk.smart = Some(smart::query(root, &disk.path).await) });
            }
        }
        join_all(queries).await;
    }
    Ok(disks)
}

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().trim().to_owned()
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Whether the name of the device at `path` has one of these prefixes.
fn is_named(path: &str, prefixes: &[&str]) -> bool {
    let name = path.rsplit('/').next().unwrap_or_default();
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

fn parse(json: &str) -> Option<Vec<HostDisk>> {
    let mut disks = Vec::new();
    for entry in serde_json::from_str::<Value>(json).ok()?["blockdevices"].as_array()? {
        let path = text(&entry["name"]);
        let is_empty_reader = entry["size"] == 0 && entry["tran"] == "usb";
        if entry["type"] == "disk" && !is_named(&path, &NOT_DISKS) && !is_empty_reader {
            disks.push(device(entry, ""));
            let partitions = items(&entry["children"]).iter().filter(|child| child["type"] == "part");
            disks.extend(partitions.map(|partition| device(partition, &path)));
        }
    }
    Some(disks)
}

fn device(entry: &Value, parent: &str) -> HostDisk {
    let (children, mounted) = (items(&entry["children"]), entry["mountpoint"].is_string());
    let r#type = match entry["tran"].as_str() {
        _ if !parent.is_empty() => "partition",
        Some(transport @ ("nvme" | "usb")) => transport,
        _ if entry["rota"] == true => "hdd",
        _ => "ssd",
    };
    let usage = match entry["fstype"].as_str() {
        Some("LVM2_member") => "LVM",
        Some("zfs_member") => "ZFS",
        Some(other) => other,
        None if mounted => "mounted",
        None if children.iter().any(|child| child["type"] == "part") => "partitions",
        None if !children.is_empty() => "Device Mapper",
        None => "",
    };
    HostDisk {
        path: text(&entry["name"]),
        r#type: r#type.into(),
        size_bytes: entry["size"].as_u64().unwrap_or(0),
        vendor: text(&entry["vendor"]),
        model: text(&entry["model"]),
        serial: text(&entry["serial"]),
        wwn: text(&entry["wwn"]),
        usage: usage.into(),
        gpt: entry["pttype"] == "gpt",
        mounted,
        parent: parent.into(),
        smart: None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disks_and_partitions_are_listed_without_the_volumes_of_guests() {
        let json = r#"{"blockdevices": [
            {"name": "/dev/sda", "type": "disk", "rota": true, "children": [
                {"name": "/dev/sda1", "type": "part", "fstype": "LVM2_member", "children": [{"type": "lvm"}]}]},
            {"name": "/dev/zd0", "type": "disk", "children": [{"name": "/dev/zd0p1", "type": "part"}]},
            {"name": "/dev/loop0", "type": "loop"},
            {"name": "/dev/nvme0n1", "type": "disk", "tran": "nvme"}]}"#;
        let listed: Vec<_> =
            parse(json).unwrap().into_iter().map(|disk| [disk.path, disk.r#type, disk.usage]).collect();
        assert_eq!(
            listed,
            [
                ["/dev/sda", "hdd", "partitions"],
                ["/dev/sda1", "partition", "LVM"],
                ["/dev/nvme0n1", "nvme", ""]
            ]
        );
        assert_eq!(parse("{}"), None);
    }
}
