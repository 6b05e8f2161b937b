//! Keeps a trial from losing guests' writes to NFS and CIFS shares.
//!
//! A `soft` mount discards cached writes in an outage. Linux also drops an SMB connection on which a send has been stuck for
//! 15 s, which fails a pending flush even on a `hard` mount. No rollback is reliably faster.
//!
//! An NFS 4 client renews its lease when a third is left, by default 30 s. After a longer outage, its locks and the cached writes
//! under them may be lost.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::PathBuf,
    time::Duration,
};

use network_core::{Change, PENDING_PATH, Problem};
use quorate_daemon::Root;
use quorate_formats::{
    guest::references::is_disk_key,
    paths,
    storage::{Storage, StorageConfig},
    syntax::{property, section, text},
};
use quorate_proto::guest::v1::GuestState;
use tokio::{task::spawn_blocking, time::timeout};

use super::{
    kernel::Snapshot,
    mounts::{self, Mount, Mounts},
    pending::Configs,
};
use crate::{
    LocalNode,
    error::{Error, Result},
};

/// Shorter than the time for which a peer waits for this node's interfaces.
const TIMEOUT: Duration = Duration::from_secs(3);
/// The directories for virtiofs.
const MAPPINGS: &str = "mapping/directory.cfg";

/// A file or directory to which guests can write.
struct Target {
    path: PathBuf,
    /// Its user, for messages.
    name: String,
    vmid: Option<u32>,
}

#[derive(Default)]
struct Risks {
    /// The message for each soft mount.
    soft: BTreeMap<PathBuf, String>,
    on_cifs: BTreeSet<u32>,
    on_any_share: BTreeSet<u32>,
}

/// A soft mount is always an error, since a guest can start during the trial. With running guests on a hard CIFS mount,
/// changing or removing an interface is an error, and adding one a warning.
pub(super) async fn problems(node: &LocalNode, configs: &Configs, kernel: &Snapshot) -> Result<Vec<Problem>> {
    let Risks { soft, on_cifs, .. } = risks(node).await?;
    let error = |message| Problem {
        file: PENDING_PATH.to_owned(),
        line: 1,
        interface: String::new(),
        message,
        warning: false,
    };
    let mut problems: Vec<Problem> = soft.into_values().map(error).collect();
    let Some(vmids) = running(node, on_cifs).await else { return Ok(problems) };
    let interfaces = network_core::list(&configs.active, &configs.pending, &kernel.host());
    let changed = interfaces.into_iter().filter(|it| it.pending.is_some());
    problems.extend(changed.min_by_key(|it| it.pending == Some(Change::Added)).map(|it| Problem {
        message: format!(
            "{}: a failed trial could cause I/O errors in the running guests with disks on CIFS ({vmids}); migrate or shut them down first",
            it.name
        ),
        warning: it.pending == Some(Change::Added),
        file: if it.pending == Some(Change::Removed) { it.file } else { PENDING_PATH.to_owned() },
        line: it.line,
        interface: it.name,
    }));
    Ok(problems)
}

/// The list of the running guests that write to a share, if there are any.
pub(super) async fn running_guests(node: &LocalNode) -> Result<Option<String>> {
    Ok(running(node, risks(node).await?.on_any_share).await)
}

/// The list of these guests, without those that guestd reports as stopped.
async fn running(node: &LocalNode, mut vmids: BTreeSet<u32>) -> Option<String> {
    if !vmids.is_empty() {
        let statuses = node.guests_of(node.name.as_str(), TIMEOUT).await.unwrap_or_default();
        vmids.retain(|vmid| !statuses.iter().any(|it| it.vmid == *vmid && it.state() == GuestState::Stopped));
    }
    (!vmids.is_empty()).then(|| vmids.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "))
}

async fn risks(node: &LocalNode) -> Result<Risks> {
    let (root, name) = (node.root.clone(), node.name.as_str());
    let storages = StorageConfig::parse(read(node, paths::STORAGE_CFG).await?.as_bytes())
        .map_err(|error| Error::internal(format!("storage.cfg: {error}")))?;
    let enabled: Vec<Storage> = storages.all().iter().filter(|it| it.is_for(name)).cloned().collect();
    let mut targets = node_targets(&root, name, &enabled, &read(node, MAPPINGS).await?);
    let mapped: Vec<PathBuf> =
        targets.iter().filter(|it| it.name == MAPPINGS).map(|it| it.path.clone()).collect();
    for guest in node.store.guests().await? {
        if guest.node != name {
            continue;
        }
        let (noun, folder) = if guest.r#type == "lxc" { ("CT", "lxc") } else { ("VM", "qemu-server") };
        let config = read(node, &format!("nodes/{name}/{folder}/{}.conf", guest.vmid)).await?;
        let mut written = guest_paths(&root, &config, &storages);
        // A running VM keeps its directory when a mapping is renamed, so all of them count.
        if text::lines(&config).any(|line| line.trim_start().starts_with("virtiofs")) {
            written.extend_from_slice(&mapped);
        }
        for path in written {
            targets.push(Target { path, name: format!("{noun} {}", guest.vmid), vmid: Some(guest.vmid) });
        }
    }
    let check = spawn_blocking(move || {
        Mounts::read(&root, &enabled).map(|table| assess(&root, &table, &enabled, &targets))
    });
    let result = match timeout(TIMEOUT, check).await {
        Ok(joined) => joined.unwrap_or_else(|error| Err(error.into())),
        Err(_) => Err(io::Error::other("a local file system does not respond")),
    };
    result.map_err(|error| Error::internal(format!("the guests' mounts are unknown: {error}")))
}

async fn read(node: &LocalNode, path: &str) -> Result<String> {
    Ok(node.store.get(path).await?.map(|file| file.text()).unwrap_or_default())
}

fn assess(root: &Root, table: &Mounts, enabled: &[Storage], targets: &[Target]) -> Risks {
    let mut risks = Risks::default();
    for target in targets {
        for mount in table.shares_at(&target.path) {
            risks.on_any_share.extend(target.vmid);
            if mount.is_soft() {
                risks.soft.entry(mount.point.clone()).or_insert_with(|| describe(&target.name, mount));
            } else if mount.is_cifs() {
                risks.on_cifs.extend(target.vmid);
            }
        }
    }
    // A guest can also reach a mount through a loop device, an overlay, `args` or a link that cannot be followed here.
    let declared: BTreeSet<&PathBuf> = enabled
        .iter()
        .flat_map(|storage| {
            ["dump", "template", "import", "snippets"].map(|it| mounts::directory(root, storage).join(it))
        })
        .flat_map(|directory| table.shares_at(&directory))
        .map(|mount| &mount.point)
        .collect();
    for mount in table.shares_at(root.as_path()) {
        if mount.is_soft() && mount.planned_in.is_none() && !declared.contains(&mount.point) {
            risks.soft.entry(mount.point.clone()).or_insert_with(|| describe("the host", mount));
        }
    }
    risks
}

fn describe(user: &str, mount: &Mount) -> String {
    let (state, remedy) = match mount.planned_in {
        Some(file) => ("will be", format!("set the option 'hard' in {file}")),
        None => ("is", "migrate or shut down its guests, unmount it, and have it mounted 'hard' (see its options in storage.cfg or /etc/fstab)".to_owned()),
    };
    let point = mount.point.display();
    format!(
        "{user} uses {point}, which {state} mounted soft, so a failed trial could discard guests' writes; {remedy}"
    )
}

/// What the node offers to any guest: the disk directories of its storages, and its directories for virtiofs.
fn node_targets(root: &Root, node: &str, enabled: &[Storage], mappings: &str) -> Vec<Target> {
    let disks = enabled
        .iter()
        .filter(|storage| mounts::is_for_disks(storage))
        .filter_map(|storage| Some((images(root, storage)?, format!("storage '{}'", storage.name))));
    let mapped = text::lines(mappings)
        .map(|line| section::setting(line.trim()))
        .filter(|(key, value)| *key == "map" && property::find(value, "node") == Some(node))
        .filter_map(|(_, value)| Some((PathBuf::from(property::find(value, "path")?), MAPPINGS.to_owned())));
    disks.chain(mapped).map(|(path, name)| Target { path, name, vmid: None }).collect()
}

fn images(root: &Root, storage: &Storage) -> Option<PathBuf> {
    storage.capabilities().has_files.then(|| mounts::directory(root, storage).join("images"))
}

/// What a guest writes to, now or after its next start. A running one also keeps its disks on a storage that was disabled.
fn guest_paths(root: &Root, config: &str, storages: &StorageConfig) -> Vec<PathBuf> {
    let locate = |source: String| {
        if source.starts_with('/') {
            return Some(PathBuf::from(source));
        }
        let (storage, volume) = source.split_once(':')?;
        Some(images(root, storages.get(storage)?)?.join(volume))
    };
    let (mut found, mut applies) = (Vec::new(), true);
    for line in text::lines(config).map(str::trim) {
        if line.starts_with('[') {
            applies = matches!(line.to_ascii_lowercase().as_str(), "[pending]" | "[pve:pending]");
        } else if applies && let Some((key, value)) = line.split_once([':', '=']) {
            found.extend(writable_source(key.trim(), value.trim()).and_then(locate));
        }
    }
    found
}

/// The volume ID or host path in a line of a guest's configuration, unless it is read-only.
fn writable_source(key: &str, value: &str) -> Option<String> {
    match key {
        "lxc.mount.entry" => {
            let mut fields = value.split_ascii_whitespace();
            let (source, options) = (fields.next()?, fields.nth(2).unwrap_or_default());
            options.split(',').all(|option| option != "ro").then(|| mounts::unescape(source))
        }
        "lxc.rootfs.path" => value.rsplit(':').next().map(str::to_owned),
        _ if is_disk_key(key) || key == "rootfs" || key.starts_with("mp") => {
            let is_read_only = property::find(value, "media") == Some("cdrom")
                || property::find(value, "ro").and_then(property::boolean) == Some(true);
            let source =
                property::parts(value).find(|part| matches!(part.key, None | Some("file" | "volume")))?;
            (!is_read_only).then(|| source.value.to_owned())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    const STORAGES: &[u8] = b"cifs: smb\n\ncifs: dumps\n\tcontent backup,iso\n\nlvm: vg\n";

    #[test]
    fn a_guest_writes_to_its_attached_and_pending_disks_and_bind_mounts() {
        let storages = StorageConfig::parse(STORAGES).unwrap();
        for (config, expected) in [
            ("scsi0: smb:100/a.raw,size=1G", "/mnt/pve/smb/images/100/a.raw"),
            ("efidisk0: size=1M,file=dumps:100/a.raw", "/mnt/pve/dumps/images/100/a.raw"),
            ("rootfs: vg:vm-100-disk-0\nmp0: mp=/a,volume=/b\nmp1: /c,mp=/c,ro=1", "/b"),
            ("\u{feff}scsi0: /a\r\n[old]\r\nscsi0: /b\r\n[PENDING]\r\nscsi0: /c", "/a /c"),
            ("lxc.mount.entry = /a a none bind\nlxc.mount.entry: /b b none bind,ro", "/a"),
            ("lxc.rootfs.path: dir:/a\n[pve:pending]\nmp0: /b,mp=/b", "/a /b"),
            (
                "ide2: smb:iso/a.iso,media=cdrom\nunused0: smb:100/a.raw\nhookscript: smb:snippets/a\n#mp0: /a",
                "",
            ),
        ] {
            let expected: Vec<PathBuf> = expected.split_whitespace().map(PathBuf::from).collect();
            assert_eq!(guest_paths(&Root::new(Path::new("/")), config, &storages), expected, "{config}");
        }
    }

    #[test]
    fn directories_for_backups_or_of_other_nodes_are_no_targets() {
        let storages = StorageConfig::parse(STORAGES).unwrap();
        let mappings = "media\n\tmap node=hp1,path=/a\n\tmap node=hp2,path=/b\n";
        let targets = node_targets(&Root::new(Path::new("/")), "hp1", storages.all(), mappings);
        let found: Vec<PathBuf> = targets.into_iter().map(|target| target.path).collect();
        assert_eq!(found, ["/mnt/pve/smb/images", "/var/lib/vz/images", "/a"].map(PathBuf::from));
    }
}
