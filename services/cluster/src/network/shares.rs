//! Keeps a trial from losing guests' writes to network storage.
//!
//! A `soft` mount discards cached writes in an outage. Linux also drops an SMB connection on which a send has been stuck for
//! 15 s, which fails a pending flush even on a `hard` mount. No rollback is reliably faster.
//!
//! An NFS 4 client renews its lease when a third is left, by default 30 s. After a longer outage, its locks and the cached writes
//! under them may be lost.
//!
//! A VM's own mounts are invisible, so every guest whose uplink changes counts as exposed.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::PathBuf,
    time::Duration,
};

use network_core::{Change, Interface, PENDING_PATH, Problem};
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
    devices,
    kernel::Snapshot,
    mounts::{self, Mount, Mounts},
    pending::Configs,
    trial::{LONG_OUTAGE, SETTLE_TIME, SHORT_OUTAGE},
};
use crate::{
    LocalNode,
    error::{Error, Result},
};

/// Shorter than the time for which a peer waits for this node's interfaces.
const TIMEOUT: Duration = Duration::from_secs(3);
/// In seconds. A renewal that is sent with a third of the lease left is lost in the outage, and TCP next retransmits it after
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
    /// Its user, for messages.
    name: String,
    vmid: Option<u32>,
}

/// Why an outage endangers a running guest. Any hazard shortens the outage to [`SHORT_OUTAGE`].
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
enum Hazard {
    /// Even that is too long. `subject` follows the word "guests", and `remedy` is an alternative to stopping them.
    Fragile {
        subject: String,
        remedy: Option<String>,
    },
    Share,
    /// A device of this client can fail in a longer outage.
    Device(String),
    /// This interface changes, and carries the guest's traffic.
    Uplink(String),
    /// The host routes the guest's traffic.
    Routed,
}

/// The dangers of a change to the writes of this node's guests.
#[derive(Default)]
pub(super) struct Risks {
    /// The interfaces that change.
    changed: Vec<Interface>,
    /// The message for each soft mount of the host.
    soft: BTreeMap<PathBuf, String>,
    hazards: BTreeMap<Hazard, BTreeSet<u32>>,
}

impl Risks {
    /// A soft mount is always an error, since a guest can start during the trial. With running guests on fragile storage,
    /// changing or removing an interface is an error, and adding one a warning.
    pub(super) fn problems(&self) -> Vec<Problem> {
        let error = |message: &String| Problem {
            file: PENDING_PATH.to_owned(),
            line: 1,
            interface: String::new(),
            message: message.clone(),
            warning: false,
        };
        let problem = |(hazard, vmids): (&Hazard, _)| {
            let (at, warning, message) = match hazard {
                Hazard::Fragile { subject, remedy } => {
                    let at = self.changed.iter().min_by_key(|it| it.pending == Some(Change::Added))?;
                    let message = format!(
                        "a failed trial could cause I/O errors in the running guests {subject} ({}); migrate or shut them down first{}",
                        list(vmids),
                        remedy.as_ref().map(|it| format!(", or {it}")).unwrap_or_default()
                    );
                    (at, at.pending == Some(Change::Added), message)
                }
                Hazard::Uplink(name) => {
                    let message = format!(
                        "it is the uplink of running guests ({}), whose own mounts can lose writes in an outage; the trial rolls back if its probes fail for {} s, but none tests the guests' network",
                        list(vmids),
                        SETTLE_TIME.as_secs()
                    );
                    (self.changed.iter().find(|it| it.name == *name)?, true, message)
                }
                _ => return None,
            };
            Some(Problem {
                file: if at.pending == Some(Change::Removed) { &at.file } else { PENDING_PATH }.to_owned(),
                line: at.line,
                interface: at.name.clone(),
                message: format!("{}: {message}", at.name),
                warning,
            })
        };
        self.soft.values().map(error).chain(self.hazards.iter().filter_map(problem)).collect()
    }

    /// The first problem that rules a trial out.
    pub(super) fn objection(&self) -> Option<Problem> {
        self.problems().into_iter().find(|problem| !problem.warning)
    }

    /// A clause that names the running guests with the gravest hazard, if there are any.
    pub(super) fn exposed(&self) -> Option<String> {
        let (hazard, vmids) = self.hazards.first_key_value()?;
        let clause = match hazard {
            Hazard::Fragile { subject, .. } => format!("there are running guests {subject}"),
            Hazard::Share => "running guests write to NFS or CIFS".to_owned(),
            Hazard::Device(client) => format!("running guests may use {client}"),
            Hazard::Uplink(name) => format!("'{name}' is the uplink of running guests"),
            Hazard::Routed => "the host routes the traffic of running guests".to_owned(),
        };
        Some(format!("{clause} ({})", list(vmids)))
    }

    /// Whether running guests depend on connections to storage servers.
    pub(super) fn involves_storage(&self) -> bool {
        self.hazards.keys().any(|hazard| !matches!(hazard, Hazard::Uplink(_) | Hazard::Routed))
    }

    fn add(&mut self, hazard: Hazard, vmids: impl IntoIterator<Item = u32>) {
        for vmid in vmids {
            self.hazards.entry(hazard.clone()).or_default().insert(vmid);
        }
    }

    /// Adds the hazards of a guest's NICs, and returns whether there are any.
    fn add_nics(&mut self, vmid: u32, config: &str, kernel: &Snapshot) -> bool {
        let mut hazards = Vec::new();
        let lines = text::lines(config).map(str::trim).take_while(|line| !line.starts_with('['));
        for (_, value) in
            lines.filter_map(|line| line.split_once(':')).filter(|(key, _)| key.starts_with("net"))
        {
            let Some(bridge) = property::find(value.trim(), "bridge") else {
                hazards.push(Hazard::Routed);
                continue;
            };
            let tagged = format!("{bridge}v{}", property::find(value.trim(), "tag").unwrap_or_default());
            let (lower, of_tag) = (kernel.lower(bridge), kernel.lower(&tagged));
            let changed =
                self.changed.iter().filter(|it| lower.contains(&*it.name) || of_tag.contains(&*it.name));
            hazards.extend(changed.map(|it| Hazard::Uplink(it.name.clone())));
            if lower.len() == 1 && kernel.links.get(bridge).is_some_and(|it| it.addresses().next().is_some())
            {
                hazards.push(Hazard::Routed);
            }
        }
        hazards.iter().for_each(|hazard| self.add(hazard.clone(), [vmid]));
        !hazards.is_empty()
    }

    /// Adds the shares that a container has mounted itself.
    fn add_own_mounts(&mut self, vmid: u32, mounts: &[Mount]) {
        for mount in mounts {
            let point = mount.point.display();
            let hazard = if mount.is_cifs() {
                Some(fragile(format!("that have mounted {point} from CIFS"), "unmount it".to_owned()))
            } else if mount.is_soft() {
                Some(fragile(format!("that have mounted {point} soft"), "mount it 'hard'".to_owned()))
            } else {
                short_lease(mount)
            };
            hazard.into_iter().for_each(|hazard| self.add(hazard, [vmid]));
        }
    }

    /// Every guest counts, since the sandbox cannot trace a ZFS pool or a host disk to its devices.
    fn add_device(&mut self, timeout: devices::Timeout, vmids: &[u32]) {
        let devices::Timeout { client, setting, place, seconds } = timeout;
        let needed = BACKOFF * SHORT_OUTAGE.as_secs();
        if seconds < needed {
            let subject = format!("that may use {client}, whose {setting} is only {seconds} s");
            self.add(fragile(subject, format!("raise it to {needed} s in {place}")), vmids.iter().copied());
        } else if seconds < BACKOFF * LONG_OUTAGE.as_secs() {
            self.add(Hazard::Device(client), vmids.iter().copied());
        }
    }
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

fn list(vmids: &BTreeSet<u32>) -> String {
    vmids.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// A guest counts as running unless guestd reports it as stopped. `kernel` has the active configuration.
pub(super) async fn risks(node: &LocalNode, configs: &Configs, kernel: &Snapshot) -> Result<Risks> {
    let (root, name) = (node.root.clone(), node.name.as_str());
    let mut changed = network_core::list(&configs.active, &configs.pending, &kernel.host());
    changed.retain(|it| it.pending.is_some());
    let mut risks = Risks { changed, ..Risks::default() };
    let storages = StorageConfig::parse(read(node, paths::STORAGE_CFG).await?.as_bytes())
        .map_err(|error| Error::internal(format!("storage.cfg: {error}")))?;
    let enabled: Vec<Storage> = storages.all().iter().filter(|it| it.is_for(name)).cloned().collect();
    let mut targets = node_targets(&root, name, &enabled, &read(node, MAPPINGS).await?);
    let mapped: Vec<PathBuf> =
        targets.iter().filter(|it| it.name == MAPPINGS).map(|it| it.path.clone()).collect();
    let (mut vmids, mut containers) = (Vec::new(), BTreeSet::new());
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
        vmids.push(guest.vmid);
        if risks.add_nics(guest.vmid, &config, kernel) && guest.r#type == "lxc" {
            containers.insert(guest.vmid);
        }
    }
    let (table, mut risks) = locally(move || {
        let table = Mounts::read(&root, &enabled)?;
        assess(&root, &table, &enabled, &targets, &mut risks);
        devices::timeouts(&root, storages.all()).into_iter().for_each(|it| risks.add_device(it, &vmids));
        Ok((table, risks))
    })
    .await?;
    if risks.hazards.is_empty() {
        return Ok(risks);
    }
    let statuses = node.guests_of(name, TIMEOUT).await.unwrap_or_default();
    locally(move || {
        for status in statuses {
            if status.state() == GuestState::Stopped {
                risks.hazards.retain(|_, vmids| !(vmids.remove(&status.vmid) && vmids.is_empty()));
            } else if containers.contains(&status.vmid) {
                risks.add_own_mounts(status.vmid, &table.of_container(status.pid));
            }
        }
        Ok(risks)
    })
    .await
}

/// Runs a step that reads local files.
async fn locally<T: Send + 'static>(step: impl FnOnce() -> io::Result<T> + Send + 'static) -> Result<T> {
    let result = match timeout(TIMEOUT, spawn_blocking(step)).await {
        Ok(joined) => joined.unwrap_or_else(|error| Err(error.into())),
        Err(_) => Err(io::Error::other("a local file system does not respond")),
    };
    result.map_err(|error| Error::internal(format!("the guests' mounts are unknown: {error}")))
}

async fn read(node: &LocalNode, path: &str) -> Result<String> {
    Ok(node.store.get(path).await?.map(|file| file.text()).unwrap_or_default())
}

fn assess(root: &Root, table: &Mounts, enabled: &[Storage], targets: &[Target], risks: &mut Risks) {
    for target in targets {
        for mount in table.shares_at(&target.path) {
            risks.add(Hazard::Share, target.vmid);
            if mount.is_soft() {
                risks.soft.entry(mount.point.clone()).or_insert_with(|| describe(&target.name, mount));
            } else if mount.is_cifs() {
                risks.add(
                    Hazard::Fragile { subject: "with disks on CIFS".to_owned(), remedy: None },
                    target.vmid,
                );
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
    for mount in table.shares_at(root.as_path()) {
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
    use crate::network::pending;

    const STORAGES: &[u8] = b"cifs: smb\n\ncifs: dumps\n\tcontent backup,iso\n\nlvm: vg\n";

    /// A change of `bond0`, or with `is_added` its creation.
    fn changing(is_added: bool) -> Risks {
        let [old, new] = [if is_added { "" } else { "iface bond0\n" }, "iface bond0\n mtu 1400\n"]
            .map(|text| pending::parse(&Root::new(Path::new("/nonexistent")), text));
        Risks { changed: network_core::list(&old, &new, &network_core::Host::default()), ..Risks::default() }
    }

    fn errors(risks: &Risks) -> String {
        risks.problems().iter().filter(|it| !it.warning).map(|it| it.message.as_str()).collect()
    }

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
    fn the_timeout_of_a_device_prevents_or_shortens_a_trial() {
        for (seconds, is_rejected, is_exposed) in
            [(47, true, true), (48, false, true), (119, false, true), (120, false, false)]
        {
            let mut risks = changing(false);
            let client = "iSCSI session1".to_owned();
            let place = "its file".to_owned();
            risks.add_device(devices::Timeout { client, setting: "recovery_tmo", place, seconds }, &[100]);
            assert_eq!(errors(&risks).ends_with("or raise it to 48 s in its file"), is_rejected);
            assert_eq!(risks.involves_storage(), is_exposed);
            assert_eq!(errors(&risks).contains("session1, whose recovery_tmo is only"), is_rejected);
            assert_eq!(risks.exposed().is_some(), is_exposed, "{seconds}");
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
            risks.add_own_mounts(200, &mounts);
            let errors = errors(&risks);
            assert!(cause.map_or(errors.is_empty(), |cause| errors.contains(cause)), "{errors}");
        }
    }

    #[test]
    fn a_guest_is_exposed_if_its_uplink_changes_or_the_host_routes_it() {
        let kernel = serde_json::json!({ "routes": [], "links": {
            "bond0.5": { "ifname": "bond0.5", "master": "vmbr0", "link": "bond0" },
            "eth1": { "ifname": "eth1", "master": "vmbr1" },
            "vmbr2": { "ifname": "vmbr2", "addr_info": [{ "scope": "global" }] },
            "tap100i0": { "ifname": "tap100i0", "master": "vmbr2", "linkinfo": { "info_kind": "tun" } },
        }});
        let kernel: Snapshot = serde_json::from_value(kernel).unwrap();
        let routed = Some("the host routes the traffic of running guests (100)");
        for (config, expected, warnings) in [
            ("net0: virtio,bridge=vmbr0", Some("'bond0' is the uplink of running guests (100)"), 1),
            ("net0: virtio,bridge=vmbr1\n[old]\nnet0: virtio,bridge=vmbr0", None, 0),
            ("net0: virtio,bridge=vmbr2", routed, 0),
            ("net0: virtio", routed, 0),
            ("net0: virtio,bridge=private", None, 0),
        ] {
            let mut risks = changing(false);
            risks.add_nics(100, config, &kernel);
            assert_eq!(
                (risks.exposed().as_deref(), risks.problems().len()),
                (expected, warnings),
                "{config}"
            );
            assert_eq!(errors(&risks), "");
            assert!(!risks.involves_storage());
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
