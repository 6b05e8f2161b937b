//! Keeps a trial from losing guests' writes to network storage.
//!
//! A `soft` mount discards cached writes in an outage. Linux also drops an SMB connection on which a send has been stuck for
//! 15 s, which fails a pending flush even on a `hard` mount. No rollback is reliably faster.
//!
//! An NFS 4 client renews its lease when a third is left, by default 30 s. After a longer outage, its locks and the cached writes
//! under them may be lost.
//!
//! A guest's own mounts are invisible, so [`super::effects`] counts every guest whose network a change can interrupt.

use std::{
    collections::BTreeSet,
    io,
    net::IpAddr,
    path::{Path, PathBuf},
};

use clusterd_base::{
    NodeAccess,
    error::{Error, Result},
};
use quorate_daemon::Root;
use quorate_formats::{
    guest::references::is_disk_key,
    paths,
    storage::{Storage, StorageConfig, StorageKind},
    syntax::{mounts::unescape, property, section, text},
};
use quorate_proto::config::v1::Guest;
use tokio::{task::spawn_blocking, time::timeout};

use super::{
    devices,
    effects::Effects,
    exports,
    kernel::Snapshot,
    mounts::{self, Mount, Mounts},
    pending::Configs,
    risks::{Hazard, Risks, STORAGE_CLIENTS},
    running::{Running, TIMEOUT},
    scripts,
    trial::SHORT_OUTAGE,
};

/// The shortest NFS lease that survives an outage, in seconds. A renewal that is sent with a third of the lease left is lost in
/// the outage, and TCP next retransmits it after
/// 25.4 s, since its timer doubles from 0.2 s.
const LEASE_MIN: u64 = 3 * 26;
const _: () = assert!(SHORT_OUTAGE.as_secs() < 25, "the outage must end before that retransmission");
/// How many times an outage a device's timeout must last, since the backoff of its reconnects can double the outage.
const BACKOFF: u64 = 2;
/// The directories for virtiofs.
const MAPPINGS: &str = "mapping/directory.cfg";

/// A file or directory to which guests can write.
struct Target {
    path: PathBuf,
    /// The guest or storage that uses it, as messages name it.
    name: String,
    /// The VMID of that user, if it is a running guest.
    vmid: Option<u32>,
}

/// Adds the shares that a container has mounted itself.
fn add_own_mounts(risks: &mut Risks, vmid: u32, mounts: &[Mount]) {
    for mount in mounts {
        let point = mount.point.display();
        let hazard = if mount.is_cifs() {
            Some(fragile(format!("that have mounted {point} from CIFS"), "unmount it".to_owned()))
        } else if mount.is_soft() {
            Some(fragile(format!("that have mounted {point} soft"), "mount it 'hard'".to_owned()))
        } else {
            short_lease(mount)
        };
        hazard.into_iter().for_each(|hazard| risks.add(hazard, [vmid]));
    }
}

/// The hazard of a timeout that is too short. It holds for every guest, since the sandbox cannot trace a ZFS pool or a host disk to its devices.
fn of_device(timeout: devices::Timeout) -> Option<Hazard> {
    let devices::Timeout { client, setting, place, seconds } = timeout;
    let needed = BACKOFF * SHORT_OUTAGE.as_secs();
    match seconds {
        Err(cause) => {
            Some(without_remedy(format!("that may use {client}, whose {setting} is unknown: {cause}")))
        }
        Ok(seconds) if seconds < needed => Some(fragile(
            format!("that may use {client}, whose {setting} is only {seconds} s"),
            format!("raise it to {needed} s in {place}"),
        )),
        Ok(_) => None,
    }
}

/// The hazard of something that cannot be checked, which counts as fragile.
fn without_remedy(subject: String) -> Hazard {
    Hazard::Fragile { subject, remedy: None }
}

fn fragile(subject: String, remedy: String) -> Hazard {
    Hazard::Fragile { subject, remedy: Some(remedy) }
}

fn short_lease(mount: &Mount) -> Option<Hazard> {
    let seconds = mount.lease.filter(|seconds| *seconds < LEASE_MIN)?;
    Some(fragile(
        format!("that write to {}, whose NFS lease is only {seconds} s", mount.point.display()),
        format!("raise the server's lease to {LEASE_MIN} s"),
    ))
}

/// Collects the dangers of the pending change to the writes of guests. `kernel` must show the active configuration.
pub(super) async fn risks(
    node: &NodeAccess,
    configs: &Configs,
    kernel: &Snapshot,
    running: &Running,
) -> Result<Risks> {
    let (root, name) = (node.root.clone(), node.name.as_str());
    let host = root.clone();
    let script = locally(move || Ok(scripts::find_local(&host))).await?;
    let mut risks = Risks::new(Effects::of(&root, configs, kernel, script), running);
    let storages = storages(node).await?;
    let enabled: Vec<Storage> = storages.all().iter().filter(|it| it.is_for(name)).cloned().collect();
    let mut targets = node_targets(&root, name, &enabled, &read(node, MAPPINGS).await?);
    let mapped: Vec<PathBuf> =
        targets.iter().filter(|it| it.name == MAPPINGS).map(|it| it.path.clone()).collect();
    let (mut vmids, mut monitors) = (running.vmids(), Vec::new());
    for vmid in &vmids {
        risks.add_nics(*vmid, "", kernel);
    }
    for guest in node.store.guests().await? {
        // A stray instance runs here although another node owns its configuration.
        if guest.node != name && !vmids.contains(&guest.vmid) {
            continue;
        }
        let vmid = running.may_run(guest.vmid).then_some(guest.vmid);
        let (config, is_container) = (config(node, &guest).await?, guest.r#type == "lxc");
        let mut written = guest_paths(&root, &config, &storages);
        // A running VM keeps its directory when a mapping is renamed, so all of them count.
        if text::lines(&config).any(|line| line.trim_start().starts_with("virtiofs")) {
            written.extend_from_slice(&mapped);
        }
        let user = format!("{} {}", if is_container { "CT" } else { "VM" }, guest.vmid);
        targets.extend(written.into_iter().map(|path| Target { path, name: user.clone(), vmid }));
        vmids.extend(vmid);
        for storage in rbd_storages(&config, &storages) {
            risks.add(Hazard::Device(format!("storage '{storage}'")), vmid);
        }
        if vmid.is_some() && risks.add_nics(guest.vmid, &config, kernel) && is_container {
            monitors.push((guest.vmid, running.pid(guest.vmid)));
        }
    }
    locally(move || {
        let table = Mounts::read(&root, &enabled)?;
        assess(&root, &table, &enabled, &targets, &mut risks);
        for hazard in devices::timeouts(&root, storages.all()).into_iter().filter_map(of_device) {
            risks.add(hazard, vmids.iter().copied());
        }
        for client in devices::clients(&root) {
            risks.add(Hazard::Device(client.to_owned()), vmids.iter().copied());
        }
        let served = Vec::from_iter(exports::protocols(&root)?);
        if !served.is_empty() {
            risks.add(Hazard::Exported(served.join(" and ")), [STORAGE_CLIENTS]);
        }
        for (vmid, pid) in monitors {
            let monitor = pid.ok_or_else(|| io::Error::other("guestd does not respond"));
            match monitor.and_then(|pid| table.of_container(&Path::new("/proc").join(pid.to_string()))) {
                Ok(mounts) => add_own_mounts(&mut risks, vmid, &mounts),
                Err(error) => {
                    risks.add(without_remedy(format!("whose own mounts are unknown: {error}")), [vmid])
                }
            }
        }
        risks.servers = servers(&root, &table, &enabled);
        Ok(risks)
    })
    .await
}

/// The Ceph storages to which a guest writes. Their monitors can set timeouts that no file on the host shows.
fn rbd_storages(config: &str, storages: &StorageConfig) -> Vec<String> {
    let storage = |source: String| Some(source.split_once(':')?.0.to_owned());
    let is_rbd = |name: &String| storages.get(name).is_some_and(|storage| storage.kind() == StorageKind::Rbd);
    writable_sources(config).into_iter().filter_map(storage).filter(is_rbd).collect()
}

/// The addresses of the host's storage servers; `None` if one is unknown. The mount table has those of shares.
fn servers(root: &Root, table: &Mounts, enabled: &[Storage]) -> Option<Vec<IpAddr>> {
    let connected = devices::servers(root).into_iter().chain(table.servers(root).into_iter().map(Ok));
    let monitors =
        enabled.iter().filter(|storage| storage.kind() == StorageKind::Rbd).flat_map(mounts::hosts);
    let hosts = connected.map(|server| server.ok().map(|it| it.1)).chain(monitors.map(|it| Some(it.0)));
    hosts.map(|host| quorate_daemon::scoped::ip_of(&host?)).collect()
}

/// The definitions in `storage.cfg`.
pub(super) async fn storages(node: &NodeAccess) -> Result<StorageConfig> {
    StorageConfig::parse(read(node, paths::STORAGE_CFG).await?.as_bytes())
        .map_err(|error| Error::internal(format!("storage.cfg: {error}")))
}

/// The text of a guest's configuration; empty if it has just been moved or removed.
pub(super) async fn config(node: &NodeAccess, guest: &Guest) -> Result<String> {
    let folder = if guest.r#type == "lxc" { "lxc" } else { "qemu-server" };
    read(node, &format!("nodes/{}/{folder}/{}.conf", guest.node, guest.vmid)).await
}

/// Runs a step that reads local files.
async fn locally<T: Send + 'static>(step: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T> {
    let result = match timeout(TIMEOUT, spawn_blocking(step)).await {
        Ok(joined) => joined.unwrap_or_else(|error| Err(error.into())),
        Err(_) => Err(io::Error::other("a local file system does not respond")),
    };
    result.map_err(|error| Error::internal(format!("the guests' mounts are unknown: {error}")))
}

pub(super) async fn read(node: &NodeAccess, path: &str) -> Result<String> {
    Ok(node.store.get(path).await?.map(|file| file.text()).unwrap_or_default())
}

fn assess(root: &Root, table: &Mounts, enabled: &[Storage], targets: &[Target], risks: &mut Risks) {
    let shares = table.shares_at(root.as_path());
    for target in targets {
        if !shares.is_empty() && table.is_opaque(&target.path) {
            risks.add(Hazard::Share, target.vmid);
            // Soft mounts are left out here, because those that are not for backups are rejected below.
            let is_fragile = |it: &&&Mount| !it.is_soft() && (it.is_cifs() || short_lease(it).is_some());
            if let Some(mount) = shares.iter().find(is_fragile) {
                let [path, point] = [&target.path, &mount.point].map(|it| it.display());
                let subject =
                    format!("that write to {path}, which cannot be examined and may link to {point}");
                risks.add(without_remedy(subject), target.vmid);
            }
        }
        for mount in table.other_remote_at(&target.path) {
            risks.add(Hazard::Device(format!("the mount {}", mount.point.display())), target.vmid);
        }
        for mount in table.shares_at(&target.path) {
            risks.add(Hazard::Share, target.vmid);
            if mount.is_soft() {
                risks.soft.entry(mount.point.clone()).or_insert_with(|| describe(&target.name, mount));
            } else if mount.is_cifs() {
                risks.add(without_remedy("with disks on CIFS".to_owned()), target.vmid);
            } else if let Some(hazard) = short_lease(mount) {
                risks.add(hazard, target.vmid);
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
    for mount in shares {
        if mount.is_soft() && mount.planned_in.is_none() && !declared.contains(&mount.point) {
            risks.soft.entry(mount.point.clone()).or_insert_with(|| describe("the host", mount));
        }
    }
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
    writable_sources(config).into_iter().filter_map(locate).collect()
}

/// The volume IDs and host paths to which a guest writes, now or after its next start.
pub(super) fn writable_sources(config: &str) -> Vec<String> {
    let (mut found, mut applies) = (Vec::new(), true);
    for line in text::lines(config).map(str::trim) {
        if line.starts_with('[') {
            applies = matches!(line.to_ascii_lowercase().as_str(), "[pending]" | "[pve:pending]");
        } else if applies && let Some((key, value)) = line.split_once([':', '=']) {
            found.extend(writable_source(key.trim(), value.trim()));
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
            options.split(',').all(|option| option != "ro").then(|| unescape(source))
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
    use super::*;
    use crate::risks::tests::{changing, errors};

    const STORAGES: &[u8] = b"cifs: smb\n\ncifs: dumps\n\tcontent backup,iso\n\nlvm: vg\n";

    fn nfs(options: &str, lease: u64) -> Vec<Mount> {
        let stats = format!(
            "device nas:/a mounted on /my\\040nas with fstype nfs4 statvers=1.1\n\
             \tnfsv4:\tbm0=0xfdffbfff,sessions,pnfs=not configured,lease_time={lease},lease_expired=0\n\
             device nas:/b mounted on /other with fstype nfs4\n\tnfsv4:\tbm0=0x0,lease_time=10\n"
        );
        mounts::of_tables(&format!("2 1 0:9 / /my\\040nas rw - nfs4 nas:/a rw,{options}"), &stats).unwrap()
    }

    #[test]
    fn a_lease_that_a_rollback_can_outlast_allows_only_new_interfaces() {
        let root = Root::new(Path::new("/nonexistent"));
        for (lease, is_added, is_rejected) in
            [(77, false, true), (77, true, false), (78, false, false), (0, false, false)]
        {
            let target = Target { path: "/my nas/a".into(), name: String::new(), vmid: Some(100) };
            let mut risks = changing(is_added);
            assess(&root, &Mounts::new(&root, nfs("hard", lease), "", &[]), &[], &[target], &mut risks);
            let expected = "bond0: a failed trial could cause I/O errors in the running guests that write to /my nas, whose NFS lease is only 77 s (100); migrate or shut them down first, or raise the server's lease to 78 s";
            assert_eq!(errors(&risks), if is_rejected { expected } else { "" });
            assert!(risks.exposed().is_some());
        }
    }

    #[test]
    fn a_guest_on_ceph_or_another_remote_file_system_is_exposed_without_a_known_timeout() {
        let storages = StorageConfig::parse(b"rbd: pool\n\nlvm: vg\n").unwrap();
        let config = "scsi0: vg:vm-100-disk-0\nscsi1: pool:vm-100-disk-1\nscsi2: /dev/a:b";
        assert_eq!(rbd_storages(config, &storages), ["pool"]);

        let root = Root::new(Path::new("/nonexistent"));
        for (kind, is_exposed) in [("ceph", true), ("fuse.glusterfs", true), ("ext4", false)] {
            let present = mounts::of_tables(&format!("2 1 0:9 / /a rw - {kind} a rw"), "").unwrap();
            let target = Target { path: "/a/disk".into(), name: String::new(), vmid: Some(100) };
            let mut risks = changing(false);
            assess(&root, &Mounts::new(&root, present, "", &[]), &[], &[target], &mut risks);
            let expected = is_exposed.then_some("running guests may use the mount /a (100)");
            assert_eq!(risks.exposed().as_deref(), expected, "{kind}");
        }
    }

    #[test]
    fn a_short_timeout_of_a_device_prevents_a_trial() {
        for (seconds, is_rejected) in [(47, true), (48, false)] {
            let mut risks = changing(false);
            let client = "iSCSI session1".to_owned();
            let place = "its file".to_owned();
            let timeout = devices::Timeout { client, setting: "recovery_tmo", place, seconds: Ok(seconds) };
            of_device(timeout).into_iter().for_each(|hazard| risks.add(hazard, [100]));
            assert_eq!(errors(&risks).ends_with("or raise it to 48 s in its file"), is_rejected);
            assert_eq!(errors(&risks).contains("session1, whose recovery_tmo is only"), is_rejected);
        }
    }

    #[test]
    fn a_container_needs_hard_nfs_with_a_long_lease_for_its_own_mounts() {
        let cifs = mounts::of_tables("2 1 0:9 / /a rw - cifs //nas/a rw,hard", "").unwrap();
        for (mounts, cause) in [
            (nfs("soft", 90), Some("/my nas soft (200)")),
            (nfs("hard", 30), Some("only 30 s (200)")),
            (cifs, Some("/a from CIFS (200)")),
            (nfs("hard", 90), None),
        ] {
            let mut risks = changing(false);
            add_own_mounts(&mut risks, 200, &mounts);
            let errors = errors(&risks);
            assert!(cause.map_or(errors.is_empty(), |cause| errors.contains(cause)), "{errors}");
        }
    }

    #[test]
    fn a_timeout_or_a_path_that_cannot_be_read_counts_as_fragile() {
        let (client, place, seconds) = ("iSCSI".to_owned(), String::new(), Err("no access".to_owned()));
        let mut risks = changing(false);
        risks.add(of_device(devices::Timeout { client, setting: "timeout", place, seconds }).unwrap(), [100]);
        assert!(errors(&risks).contains("whose timeout is unknown: no access (100)"));

        // Not even root can examine a name that is too long.
        let root = Root::new(Path::new("/"));
        for (length, lease, is_rejected) in [(300, 30, true), (300, 90, false), (30, 30, false)] {
            let path = format!("/{}", "a".repeat(length)).into();
            let (target, mut risks) =
                (Target { path, name: String::new(), vmid: Some(100) }, changing(false));
            assess(&root, &Mounts::new(&root, nfs("hard", lease), "", &[]), &[], &[target], &mut risks);
            assert_eq!(errors(&risks).contains("may link to /my nas (100)"), is_rejected);
            assert_eq!(risks.exposed().is_some(), length == 300);
        }
    }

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
