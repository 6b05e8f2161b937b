//! Whether a guest of Proxmox VE would start here, as far as the files of `/etc/pve` show.

mod dry_run;

use std::collections::{BTreeMap, BTreeSet};

use quorate_formats::{
    firewall::{
        self,
        file::{File, Kind},
    },
    guest::{
        VmConfig, VolumeId, advice, cloud_init,
        container::{Interface, Mount},
        drive::Slot,
        keys::{self, KeyError},
        network,
        references::{self, Reference, Target},
        settings,
        state_disk::{EFI, TPM},
        values::MachineType,
        volume::{self, Format},
    },
    paths::{GuestPath, STORAGE_CFG},
    settings::{CPU_MODELS, Finding, Support, excerpt},
    storage::{Storage, StorageConfig, StorageKind},
    syntax::{property, section},
};
use quorate_types::GuestKind;

use crate::{
    container::{Device, IdMap},
    shared_directory::{self, MAPPINGS, SharedDirectory},
};

/// The SDN networks, which NICs name as their bridge.
const VNETS: &str = "sdn/vnets.cfg";

/// The verdict on one guest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Readiness {
    /// Its `name` or `hostname`.
    pub name: Option<String>,
    /// It is a template, which is cloned and never started.
    pub is_template: bool,
    /// Rejections, which prevent a start, and then warnings.
    pub findings: Vec<Finding>,
    /// What its node must provide, such as `bridge vmbr0`.
    pub needs: BTreeSet<String>,
}

impl Readiness {
    /// Whether nothing in the files prevents a start.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        !self.findings.iter().any(Finding::is_rejected)
    }
}

/// Whether [`Cluster`] reads a file.
#[must_use]
pub fn is_input(path: &str) -> bool {
    GuestPath::parse(path).is_some()
        || [STORAGE_CFG, CPU_MODELS.path, MAPPINGS, VNETS].contains(&path)
        || path.starts_with("firewall/")
}

/// The files of a cluster, by their path below `/etc/pve`.
#[derive(Debug)]
pub struct Cluster<'a> {
    files: &'a BTreeMap<String, Vec<u8>>,
    storages: Result<StorageConfig, String>,
    vnets: BTreeSet<String>,
}

impl<'a> Cluster<'a> {
    /// Parses the files that all guests share.
    #[must_use]
    pub fn new(files: &'a BTreeMap<String, Vec<u8>>) -> Self {
        let content = |path: &str| files.get(path).map_or(&[][..], Vec::as_slice);
        let storages = StorageConfig::parse(content(STORAGE_CFG)).map_err(|error| error.to_string());
        let vnets = section::parse(&String::from_utf8_lossy(content(VNETS))).unwrap_or_default();
        Self { files, storages, vnets: vnets.iter().map(|vnet| vnet.name.clone()).collect() }
    }

    /// Every guest with its verdict, by VMID.
    #[must_use]
    pub fn guests(&self) -> Vec<(GuestPath<'a>, Readiness)> {
        let found = self.files.iter().filter_map(|(path, content)| Some((GuestPath::parse(path)?, content)));
        let mut guests: Vec<_> = found.map(|(guest, content)| (guest, self.assess(guest, content))).collect();
        guests.sort_by_key(|(guest, _)| guest.vmid);
        guests
    }

    fn text(&self, path: &str) -> String {
        self.files.get(path).map(|content| String::from_utf8_lossy(content).into_owned()).unwrap_or_default()
    }

    fn assess(&self, guest: GuestPath<'_>, content: &[u8]) -> Readiness {
        let mut config = match VmConfig::parse(content) {
            Ok(config) => config,
            Err(error) => {
                return Readiness { findings: vec![rejected("file", error)], ..Readiness::default() };
            }
        };
        let mut findings = settings::of_next_start(guest.kind, &config);
        config.apply_pending();
        let mut needs = BTreeSet::new();
        let is_template = config.flag("template");
        for reference in references::all(&config) {
            findings.extend(self.check_volume(guest, is_template, &reference, &mut needs));
        }
        findings.extend(config.lock().map(check_lock));
        if guest.kind == GuestKind::Vm {
            findings.extend(self.check_snippets(guest, &config, &mut needs));
            needs.extend(programs(&config));
            match SharedDirectory::all(&config, &self.text(MAPPINGS), guest.node) {
                Ok(all) => needs.extend(all.iter().map(|one| format!("path {}", one.path.display()))),
                Err(KeyError { key, reason }) => findings.push(rejected(&key, reason)),
            }
        } else {
            needs.insert("package lxc".to_owned());
            let devices = Device::all(&config).unwrap_or_default();
            needs.extend(devices.iter().map(|one| format!("device {} ({})", one.path, one.key)));
        }
        for KeyError { key, reason } in self.start_errors(guest, &config) {
            if !findings.iter().any(|one| one.is_rejected() && one.key == key) {
                findings.push(rejected(&key, reason));
            }
        }
        findings.extend(self.check_networks(guest, &config, &mut needs));
        Readiness {
            name: config.get("name").or(config.get("hostname")).map(str::to_owned),
            is_template,
            findings: Finding::collect(findings),
            needs,
        }
    }

    /// The values that a start could not parse, and the first that contradicts another one.
    fn start_errors(&self, guest: GuestPath<'_>, config: &VmConfig) -> Vec<KeyError> {
        if guest.kind == GuestKind::Container {
            let errors = [
                Mount::all(config).err(),
                Interface::all(config).err(),
                IdMap::of(config).err(),
                Device::all(config).err(),
            ];
            return errors.into_iter().flatten().collect();
        }
        let is_parsed = |key: &str| {
            Slot::of(key).is_some()
                || network::number_of(key).is_some()
                || matches!(key, EFI | TPM | "cores" | "sockets")
        };
        let values = config.values().filter(|(key, _)| is_parsed(key));
        let invalid = values.filter_map(|(key, value)| keys::check_value(key, value).err());
        invalid.chain(dry_run::check_vm(guest.vmid, config, self.text(CPU_MODELS.path)).err()).collect()
    }

    /// A storage that the guest's node can use, or why it cannot.
    fn storage(
        &self,
        guest: GuestPath<'_>,
        name: &str,
        needs: &mut BTreeSet<String>,
    ) -> Result<&Storage, String> {
        let all = self.storages.as_ref().map_err(|error| format!("storage.cfg cannot be read: {error}"))?;
        let storage =
            all.get(name).ok_or_else(|| format!("storage '{}' is not in storage.cfg", excerpt(name)))?;
        if !storage.kind().is_supported() {
            let kind = excerpt(&storage.kind);
            return Err(format!(
                "storage '{name}' has the unsupported type {kind}; move the volume to another storage"
            ));
        }
        if !storage.is_for(guest.node) {
            return Err(format!("storage '{name}' is disabled, or not enabled for node '{}'", guest.node));
        }
        needs.extend(
            storage_needs(storage).map_err(|cause| format!("storage '{name}' cannot be used: {cause}"))?,
        );
        Ok(storage)
    }

    /// Only a volume that the guest would open prevents its start.
    fn check_volume(
        &self,
        guest: GuestPath<'_>,
        is_template: bool,
        reference: &Reference,
        needs: &mut BTreeSet<String>,
    ) -> Option<Finding> {
        let Some(name) = reference.storage() else {
            if reference.is_attached() && reference.target == Target::HostPath {
                let path = if reference.text == "cdrom" { "/dev/cdrom" } else { &reference.text };
                needs.insert(format!("path {path}"));
            }
            return None;
        };
        let volume = excerpt(&reference.text);
        let has_format = |format| reference.volume().is_some_and(|volume| volume.format() == format);
        let (is_raw, is_file) = (has_format(Format::Raw), reference.volume().is_none_or(VolumeId::is_file));
        let is_written = !is_template && reference.is_attached() && !reference.is_read_only;
        let cause = match self.storage(guest, name, needs) {
            Err(cause) => cause,
            Ok(_) if is_written && reference.volume().is_some_and(VolumeId::is_base) => {
                format!("'{volume}' is the base image of a template, which is read-only; use a clone")
            }
            Ok(_) if reference.target == Target::Unsupported => {
                let formats = if guest.kind == GuestKind::Vm { "raw or qcow2" } else { "raw" };
                format!("'{volume}' is not a {formats} image; convert it")
            }
            Ok(storage) if is_file != storage.capabilities().has_files => {
                format!("'{volume}' is not a valid name on a storage of the type {}", storage.kind)
            }
            Ok(_) if !is_file && has_format(Format::Qcow2) => {
                format!("'{volume}' is a qcow2 image on a block storage; move it to a raw volume")
            }
            Ok(_) if reference.key == TPM && !is_raw => {
                format!("swtpm needs a raw volume; convert '{volume}' with 'qemu-img convert -O raw'")
            }
            Ok(storage) if storage.kind() == StorageKind::Btrfs && is_raw => {
                format!(
                    "storage '{name}' keeps '{volume}' in a btrfs subvolume; move it to a directory or share"
                )
            }
            Ok(_) => return None,
        };
        Some(if reference.is_attached() {
            rejected(&reference.key, cause)
        } else {
            Finding::new(&reference.label(), Support::Ignored, format!("this volume cannot be used: {cause}"))
        })
    }

    fn check_snippets(
        &self,
        guest: GuestPath<'_>,
        config: &VmConfig,
        needs: &mut BTreeSet<String>,
    ) -> Vec<Finding> {
        let has_drive = cloud_init::lines(config).next().is_some();
        let mut found = Vec::new();
        for key in ["hookscript"].into_iter().chain(has_drive.then_some("cicustom")) {
            for part in property::parts(config.get(key).unwrap_or_default()) {
                let Some((name, _)) = volume::snippet(part.value) else { continue };
                match self.storage(guest, name, needs) {
                    Ok(storage) if storage.content().contains(&"snippets") => {
                        needs.insert(format!("snippet {}", part.value));
                    }
                    Ok(_) => {
                        found.push(rejected(key, format!("the content of storage '{name}' lacks 'snippets'")))
                    }
                    Err(cause) => found.push(rejected(key, cause)),
                }
            }
        }
        found
    }

    /// The guest's bridges, and its firewall file.
    fn check_networks(
        &self,
        guest: GuestPath<'_>,
        config: &VmConfig,
        needs: &mut BTreeSet<String>,
    ) -> Vec<Finding> {
        let path = format!("firewall/{}.fw", guest.vmid);
        let rules = self.text(&path);
        let has_firewall =
            !rules.is_empty() && firewall::is_guest_enabled(&self.text(firewall::CLUSTER_FILE), &rules);
        let mut found = Vec::new();
        for (key, value) in config.values().filter(|(key, _)| network::number_of(key).is_some()) {
            let is_filtered =
                has_firewall && property::find(value, "firewall").and_then(property::boolean) == Some(true);
            needs.extend(is_filtered.then(|| "package nftables".to_owned()));
            match property::find(value, "bridge") {
                Some(bridge) if self.vnets.contains(bridge) => found.push(rejected(
                    key,
                    format!(
                        "'{}' is an SDN VNet, and none is created here; use a Linux bridge",
                        excerpt(bridge)
                    ),
                )),
                Some(bridge) => drop(needs.insert(format!("bridge {bridge}"))),
                None if is_filtered => found.push(rejected(key, "'firewall=1' needs a bridge")),
                None => {}
            }
        }
        if has_firewall {
            let problems = File::parse(Kind::Guest, &path, &rules).problems.list();
            found.extend(
                problems
                    .iter()
                    .map(|problem| Finding::new("firewall", Support::Ignored, problem.to_string())),
            );
        }
        found
    }
}

/// What a node must provide for a storage.
fn storage_needs(storage: &Storage) -> Result<Vec<String>, String> {
    let package = |name: &str| format!("package {name}");
    let mounted = |path: &str| format!("storage {} mounted at {path}", storage.name);
    let has_server = storage.settings.contains_key("server");
    Ok(match storage.kind() {
        StorageKind::Directory | StorageKind::Btrfs => {
            let path = storage.required("path")?;
            // Its value is a boolean or a path.
            let mount_point =
                storage.entries().find(|(key, _)| *key == "is_mountpoint").and_then(|(_, value)| {
                    property::boolean(value)
                        .map_or(Some(value), |is_mount_point| is_mount_point.then_some(path))
                });
            mount_point.map(mounted).into_iter().collect()
        }
        StorageKind::Lvm => vec![package("lvm2"), format!("volume group {}", storage.required("vgname")?)],
        StorageKind::LvmThin => {
            let pool = format!("thin pool {}/{}", storage.required("vgname")?, storage.required("thinpool")?);
            vec![package("lvm2"), package("thin-provisioning-tools"), pool]
        }
        StorageKind::ZfsPool => {
            vec![package("zfsutils-linux"), format!("ZFS dataset {}", storage.dataset()?)]
        }
        StorageKind::Rbd => vec![package("ceph-common"), package("qemu-block-extra")],
        StorageKind::Restic => vec![package("restic"), package("rclone")],
        StorageKind::Nfs if has_server => vec![package("nfs-common")],
        StorageKind::Cifs if has_server => vec![package("cifs-utils")],
        StorageKind::Nfs
        | StorageKind::Cifs
        | StorageKind::CephFs
        | StorageKind::GlusterFs
        | StorageKind::Unknown => {
            let path = storage.path().map_or_else(|| format!("/mnt/pve/{}", storage.name), str::to_owned);
            vec![mounted(&path)]
        }
    })
}

fn rejected(key: &str, reason: impl std::fmt::Display) -> Finding {
    Finding::new(key, Support::Rejected, reason.to_string())
}

fn check_lock(lock: &str) -> Finding {
    let remedy = match lock {
        "suspended" => "resume it and shut it down first, since its saved memory is not loaded here",
        _ => "let that task finish, or unlock it",
    };
    rejected("lock", format!("the guest is locked ({}); {remedy}", excerpt(lock)))
}

/// The option of a property string that may be given without its name.
fn default_option<'a>(config: &'a VmConfig, key: &str, option: &str) -> Option<&'a str> {
    property::parts(config.get(key)?)
        .find(|part| part.key.is_none_or(|name| name == option))
        .map(|part| part.value)
}

/// The programs and devices that a VM's settings need of its node.
fn programs(config: &VmConfig) -> Vec<String> {
    let packages = [
        (config.get("bios") == Some("ovmf"), "package ovmf"),
        (advice::needs_2m_firmware(config), "the 2 MiB build of OVMF (not in Debian 13)"),
        (config.get(TPM).is_some(), "packages swtpm and swtpm-tools"),
        (cloud_init::lines(config).next().is_some(), "package genisoimage"),
        (shared_directory::first_key(config).is_some(), "package virtiofsd"),
    ];
    let packages = packages.into_iter().filter(|(is_needed, _)| *is_needed).map(|(_, name)| name.to_owned());
    let version = default_option(config, "machine", "type")
        .and_then(MachineType::parse)
        .and_then(|machine| machine.version);
    let devices = config
        .values()
        .filter(|(key, value)| keys::needs_host_device(key, value) && !key.starts_with("virtiofs"));
    let devices = devices
        .filter_map(|(key, _)| Some(format!("device {} ({key})", default_option(config, key, "host")?)));
    packages
        .chain(version.map(|(major, minor)| format!("QEMU {major}.{minor} or later")))
        .chain(devices)
        .collect()
}
