//! Keeps a trial from interrupting the CIFS storage of a running guest.
//!
//! Linux drops an SMB connection on which a send has been stuck for 15 s. A pending flush then fails even on a `hard` mount,
//! and a `soft` one also discards cached writes. No rollback is reliably faster.

use std::time::Duration;

use network_core::{Change, PENDING_PATH, Problem};
use quorate_formats::{
    guest::references::is_disk_key,
    paths,
    storage::StorageConfig,
    syntax::{key_value, property},
};
use quorate_proto::guest::v1::GuestState;

use super::{kernel::Snapshot, pending::Configs};
use crate::{LocalNode, error::Result};

/// Shorter than the time for which a peer waits for this node's interfaces.
const TIMEOUT: Duration = Duration::from_secs(3);

/// With running guests on CIFS, changing or removing an interface is an error, and adding one a warning.
pub(super) async fn problem(
    node: &LocalNode,
    configs: &Configs,
    kernel: &Snapshot,
) -> Result<Option<Problem>> {
    let vmids: Vec<String> = running_guests(node).await?.iter().map(ToString::to_string).collect();
    if vmids.is_empty() {
        return Ok(None);
    }
    let interfaces = network_core::list(&configs.active, &configs.pending, &kernel.host());
    let changed = interfaces.into_iter().filter(|it| it.pending.is_some());
    Ok(changed.min_by_key(|it| it.pending == Some(Change::Added)).map(|it| Problem {
        message: format!(
            "{}: a failed trial could lose writes of the running guests with disks on CIFS ({}); migrate or shut them down first",
            it.name,
            vmids.join(", ")
        ),
        warning: it.pending == Some(Change::Added),
        file: if it.pending == Some(Change::Removed) { it.file } else { PENDING_PATH.to_owned() },
        line: it.line,
        interface: it.name,
    }))
}

/// This node's guests with a disk on CIFS, except those that guestd reports as stopped.
async fn running_guests(node: &LocalNode) -> Result<Vec<u32>> {
    let file = node.store.get(paths::STORAGE_CFG).await?;
    let storages = file.and_then(|file| StorageConfig::parse(&file.content).ok()).unwrap_or_default();
    let mut vmids = Vec::new();
    if storages.all().iter().all(|storage| storage.kind != "cifs") {
        return Ok(vmids);
    }
    let statuses = node.guests_of(node.name.as_str(), TIMEOUT).await.unwrap_or_default();
    for guest in node.store.guests().await? {
        if guest.node != node.name.as_str()
            || statuses.iter().any(|it| it.vmid == guest.vmid && it.state() == GuestState::Stopped)
        {
            continue;
        }
        let folder = if guest.r#type == "lxc" { "lxc" } else { "qemu-server" };
        let file = node.store.get(&format!("nodes/{}/{folder}/{}.conf", guest.node, guest.vmid)).await?;
        let text = file.map(|file| file.text()).unwrap_or_default();
        if has_cifs_disk(&text, &storages) {
            vmids.push(guest.vmid);
        }
    }
    Ok(vmids)
}

fn has_cifs_disk(config: &str, storages: &StorageConfig) -> bool {
    config
        .lines()
        .take_while(|line| !line.trim_start().starts_with('['))
        .filter_map(|line| key_value::Line::parse(line).entry())
        .filter(|(key, _)| is_disk_key(key) || *key == "rootfs" || key.starts_with("mp"))
        .filter(|(_, value)| property::find(value, "media") != Some("cdrom"))
        .flat_map(|(_, value)| property::parts(value))
        .filter(|part| matches!(part.key, None | Some("file" | "volume")))
        .filter_map(|part| storages.get(part.value.split_once(':')?.0))
        .any(|storage| storage.kind == "cifs")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_attached_disks_on_cifs_count() {
        let storages = StorageConfig::parse(b"cifs: smb\n\nnfs: nas\n").unwrap();
        for (config, counts) in [
            ("scsi0: smb:100/a.raw,size=1G", true),
            ("efidisk0: size=1M,file=smb:100/a.raw", true),
            ("rootfs: nas:100/a.raw\nmp0: mp=/a,volume=smb:100/b.raw", true),
            ("scsi0: nas:100/a.raw\n[old]\nscsi0: smb:100/a.raw", false),
            ("ide2: smb:iso/a.iso,media=cdrom\nunused0: smb:100/a.raw\nhookscript: smb:snippets/a", false),
        ] {
            assert_eq!(has_cifs_disk(config, &storages), counts, "{config}");
        }
    }
}
