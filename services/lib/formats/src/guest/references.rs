//! Every volume that a guest's configuration refers to, for VMs and containers alike.
//!
//! Commands that copy, move or delete volumes start from [`all`]. It does not validate a line's options, so a volume is
//! found even on a line that cannot be started, and a volume of a kind that is not supported is reported, not skipped.

use std::collections::BTreeSet;

use quorate_types::Vmid;

use crate::{
    guest::{
        VmConfig, VolumeId,
        drive::{self, Medium, Slot},
        state_disk::{EFI, TPM, TPM_COPY},
    },
    syntax::{
        key_value::{self, Line},
        property::{self, Part},
    },
};

/// Keys that name a volume when a number follows. Source: qm.conf(5), pct.conf(5).
const NUMBERED_KEYS: [&str; 8] = ["ide", "sata", "scsi", "virtio", "efidisk", "tpmstate", "unused", "mp"];
/// Keys without a number that name volumes.
const SINGLE_KEYS: [&str; 4] = ["rootfs", "vmstate", "fleecing-images", TPM_COPY];
/// Disks of a VM that are on no bus: the UEFI variables and the TPM's state.
const STATE_KEYS: [&str; 2] = [EFI, TPM];
/// The only option of an `unusedN` line.
const NOT_BACKED_UP: &str = ",backup=0";

/// The part of a configuration that a line is in.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Section {
    /// The configuration in effect.
    Current,
    /// Changes that apply at the next start.
    Pending,
    /// A snapshot, or a section such as `pve:pending`.
    Named(String),
}

/// The target of a reference.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    /// A raw or qcow2 volume: a file, a logical volume, a ZFS volume or an RBD image.
    Volume(VolumeId),
    /// An ISO image, which no guest owns.
    Iso,
    /// A device or directory of the host.
    HostPath,
    /// Any other volume, such as a vmdk file.
    Unsupported,
}

/// One mention of a volume.
#[derive(Debug, Clone, PartialEq, Eq, derive_more::Display)]
#[display("{} ({text})", self.label())]
pub struct Reference {
    /// The section of its line.
    pub section: Section,
    /// The key of its line, such as `scsi0`.
    pub key: String,
    /// The volume as the line spells it.
    pub text: String,
    /// The parsed form of `text`.
    pub target: Target,
    /// `media=cdrom`; cloud-init drives have it, too.
    pub is_cdrom: bool,
    /// `ro=1`, or a CD.
    pub is_read_only: bool,
    /// `shared=1`: all nodes see this volume, whatever its storage says.
    pub is_shared: bool,
    /// Neither `backup=0` nor a CD.
    pub is_backed_up: bool,
    /// Neither `replicate=0` nor a CD.
    pub is_replicated: bool,
}

/// A volume that is attached to a VM.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Disk {
    /// A slot such as `scsi0`, or `efidisk0` or `tpmstate0`.
    pub key: String,
    /// The volume.
    pub volume: VolumeId,
    /// Its line has neither `backup=0` nor `media=cdrom`.
    pub is_backed_up: bool,
}

impl Disk {
    /// Name of its node in QEMU's block graph.
    #[must_use]
    pub fn block_node(&self) -> String {
        format!("drive-{}", self.key)
    }
}

impl Reference {
    /// The volume, if it is a supported one and no ISO image.
    #[must_use]
    pub fn volume(&self) -> Option<&VolumeId> {
        if let Target::Volume(volume) = &self.target { Some(volume) } else { None }
    }

    /// Name of the storage; `None` for a host path.
    #[must_use]
    pub fn storage(&self) -> Option<&str> {
        super::volume::storage_of(&self.text).filter(|_| self.target != Target::HostPath)
    }

    /// The guest that owns the volume, according to the volume's name.
    #[must_use]
    pub fn owner(&self) -> Option<Vmid> {
        match &self.target {
            Target::Volume(volume) => volume.owner(),
            // `100/disk.vmdk`, `vm-100-disk-0`, `base-9000-disk-0/subvol-100-disk-0`
            Target::Unsupported => {
                let mut parts = self.text.split_once(':')?.1.rsplit('/');
                let file = parts.next()?;
                let by_folder = parts.next().and_then(|folder| folder.parse().ok());
                by_folder.or_else(|| file.split('-').nth(1)?.parse().ok())
            }
            Target::Iso | Target::HostPath => None,
        }
    }

    /// Whether it is an `unusedN` entry.
    #[must_use]
    pub fn is_unused(&self) -> bool {
        self.key.starts_with("unused")
    }

    /// The value of an `unusedN` line for it. A volume that was excluded from backups stays excluded.
    #[must_use]
    pub fn unused_line(&self) -> String {
        format!("{}{}", self.text, if self.is_backed_up { "" } else { NOT_BACKED_UP })
    }

    /// Whether it is the volume of a cloud-init drive, on any type of storage.
    #[must_use]
    pub fn is_cloudinit(&self) -> bool {
        self.is_cdrom && super::cloud_init::is_volume(&self.text)
    }

    /// Whether it is an ISO image in a CD drive, which a recovery [ejects](eject_isos) rather than wait for it.
    #[must_use]
    pub fn is_ejectable(&self) -> bool {
        self.target == Target::Iso && self.is_cdrom
    }

    /// Whether the guest sees it: a disk or mount point of the configuration in effect.
    #[must_use]
    pub fn is_attached(&self) -> bool {
        let is_auxiliary = matches!(self.key.as_str(), "vmstate" | "fleecing-images" | TPM_COPY);
        self.section == Section::Current && !self.is_unused() && !is_auxiliary
    }

    /// The key, prefixed with its section: `scsi0`, `pending.scsi0`, `SNAPSHOT.scsi0`.
    #[must_use]
    pub fn label(&self) -> String {
        match &self.section {
            Section::Current => self.key.clone(),
            Section::Pending => format!("pending.{}", self.key),
            Section::Named(name) => format!("{name}.{}", self.key),
        }
    }

    /// Equal for two references to the same volume; `None` for ISO images and host paths.
    #[must_use]
    pub fn identity(&self) -> Option<String> {
        match &self.target {
            Target::Volume(volume) => Some(volume.without_base().to_string()),
            Target::Unsupported => Some(self.text.clone()),
            Target::Iso | Target::HostPath => None,
        }
    }
}

/// Whether lines with this key refer to volumes.
#[must_use]
pub fn is_volume_key(key: &str) -> bool {
    let stem = key.trim_end_matches(|c: char| c.is_ascii_digit());
    SINGLE_KEYS.contains(&key) || (stem != key && NUMBERED_KEYS.contains(&stem))
}

/// Whether a key is `unused0` to `unused255`.
#[must_use]
pub fn is_unused_key(key: &str) -> bool {
    let number = key.strip_prefix("unused").and_then(|number| number.parse::<u8>().ok());
    number.is_some_and(|number| key == format!("unused{number}"))
}

/// The volume in the value of an `unusedN` line, which is `VOLUME` or `VOLUME,backup=0`.
#[must_use]
pub fn unused_volume(line: &str) -> &str {
    line.strip_suffix(NOT_BACKED_UP).unwrap_or(line)
}

/// Whether a VM can have a disk under this key.
#[must_use]
pub fn is_disk_key(key: &str) -> bool {
    Slot::of(key).is_some() || STATE_KEYS.contains(&key)
}

/// All references of a configuration: those in effect, then pending ones, then those of snapshots and other sections.
#[must_use]
pub fn all(config: &VmConfig) -> Vec<Reference> {
    let mut found = active(config);
    for (name, section) in named_sections(config) {
        found.extend(in_section(&Section::Named(name), &section));
    }
    found
}

/// The references in effect and the pending ones.
#[must_use]
pub fn active(config: &VmConfig) -> Vec<Reference> {
    let mut found = in_section(&Section::Current, config);
    found.extend(in_section(&Section::Pending, &config.pending()));
    found
}

/// The references of a configuration file. One that does not parse is searched line by line, ignoring its sections.
#[must_use]
pub fn in_file(bytes: &[u8]) -> Vec<Reference> {
    if let Ok(config) = VmConfig::parse(bytes) {
        return all(&config);
    }
    let text = String::from_utf8_lossy(bytes);
    let lines = key_value::lines(&text).filter_map(Line::entry);
    lines.flat_map(|(key, value)| in_line(&Section::Current, key, value)).collect()
}

/// The attached disks of a VM that `wanted` selects: by slot, then the UEFI and TPM state. ISO images are not disks.
///
/// # Errors
/// The first selected reference that is not a supported volume under a valid key.
pub fn disks(config: &VmConfig, wanted: impl Fn(&Reference) -> bool) -> Result<Vec<Disk>, Box<Reference>> {
    let mut disks: Vec<Disk> = Vec::new();
    for reference in in_section(&Section::Current, config) {
        if !reference.is_attached() || reference.target == Target::Iso || !wanted(&reference) {
            continue;
        }
        let is_second_of_line = disks.last().is_some_and(|disk| disk.key == reference.key);
        match reference.volume() {
            Some(volume) if is_disk_key(&reference.key) && !is_second_of_line => disks.push(Disk {
                key: reference.key.clone(),
                volume: volume.clone(),
                is_backed_up: reference.is_backed_up,
            }),
            _ => return Err(Box::new(reference)),
        }
    }
    disks.sort_by_key(|disk| (Slot::of(&disk.key).is_none(), Slot::of(&disk.key)));
    Ok(disks)
}

/// Adds an `unusedN` entry for each of these volumes that is neither in effect nor pending, and returns the new
/// entries as key and volume. A cloud-init volume is not worth keeping.
pub fn keep_as_unused<'a>(
    config: &mut VmConfig,
    former: impl IntoIterator<Item = &'a Reference>,
) -> Vec<(String, String)> {
    let mut present: BTreeSet<String> = active(config).iter().filter_map(Reference::identity).collect();
    let mut keys = (0_u64..).map(|number| format!("unused{number}"));
    let mut added = Vec::new();
    for reference in former.into_iter().filter(|one| !(one.is_cloudinit() && one.volume().is_some())) {
        if reference.identity().is_some_and(|identity| present.insert(identity))
            && let Some(key) = keys.find(|key| config.get(key).is_none())
        {
            config.set(&key, &reference.unused_line());
            added.push((key, reference.text.clone()));
        }
    }
    added
}

/// Empties the CD drives, also the pending ones, whose ISO image the node that recovers the guest cannot read. Returns those images.
pub fn eject_isos(config: &mut VmConfig, is_readable: impl Fn(&Reference) -> bool) -> Vec<Reference> {
    const EMPTY: &str = "none,media=cdrom";
    let mut ejected = active(config);
    ejected.retain(|one| one.is_ejectable() && !is_readable(one));
    for one in &ejected {
        match one.section {
            Section::Pending => config.set_pending(&one.key, EMPTY),
            _ => config.update(&one.key, EMPTY),
        }
    }
    ejected
}

/// Removes the `unusedN` entries of volumes that are attached again.
pub fn drop_stale_unused(config: &mut VmConfig) {
    let current = in_section(&Section::Current, config);
    let attached: BTreeSet<String> =
        current.iter().filter(|reference| reference.is_attached()).filter_map(Reference::identity).collect();
    for reference in current.iter().filter(|reference| reference.is_unused()) {
        if reference.identity().is_some_and(|identity| attached.contains(&identity)) {
            config.remove(&reference.key);
        }
    }
}

/// Replaces volumes in every section; `new_name` returns `None` for those that stay. Options are preserved.
pub fn rename(config: &mut VmConfig, new_name: impl Fn(&VolumeId) -> Option<VolumeId>) {
    let renamed = |section: &VmConfig| -> Vec<(String, String)> {
        let lines = section.values().filter(|(key, _)| is_volume_key(key));
        lines.filter_map(|(key, value)| Some((key.to_owned(), rename_in_line(value, &new_name)?))).collect()
    };
    let pending = config.pending();
    let pending_keys: BTreeSet<String> = config.pending_keys().into_iter().collect();
    for (key, value) in renamed(config) {
        config.set(&key, &value);
        // Setting a key drops its pending change, which has to survive.
        match pending.get(&key) {
            Some(next) => config.set_pending(&key, next),
            None if pending_keys.contains(&key) => config.remove_pending(&key),
            None => {}
        }
    }
    for (key, value) in renamed(&pending) {
        config.set_pending(&key, &value);
    }
    for (name, mut section) in named_sections(config) {
        let lines = renamed(&section);
        if !lines.is_empty() {
            lines.iter().for_each(|(key, value)| section.set(key, value));
            config.set_snapshot(&name, &section);
        }
    }
}

fn rename_in_line(value: &str, new_name: &impl Fn(&VolumeId) -> Option<VolumeId>) -> Option<String> {
    let renamed = property::replace_values(value, |part| {
        Some(new_name(&volume_text(part)?.parse().ok()?)?.to_string())
    });
    (renamed != value).then_some(renamed)
}

fn named_sections(config: &VmConfig) -> Vec<(String, VmConfig)> {
    config.section_names().filter_map(|name| Some((name.to_owned(), config.snapshot(name)?))).collect()
}

fn in_section(section: &Section, config: &VmConfig) -> Vec<Reference> {
    config.values().flat_map(|(key, value)| in_line(section, key, value)).collect()
}

/// The volume in one comma-separated part of a line: a part without a key, or with `file=` or `volume=`.
fn volume_text(part: Part<'_>) -> Option<&str> {
    matches!(part.key, None | Some("file" | "volume")).then_some(part.value)
}

fn in_line(section: &Section, key: &str, value: &str) -> Vec<Reference> {
    if !is_volume_key(key) {
        return Vec::new();
    }
    let option = |name: &str| property::find(value, name);
    let flag = |name: &str, default: bool| option(name).and_then(property::boolean).unwrap_or(default);
    let is_cdrom = option("media") == Some("cdrom");
    let (is_read_only, is_shared) = (is_cdrom || flag("ro", false), flag("shared", false));
    let is_backed_up = !is_cdrom && flag("backup", true);
    let is_replicated = !is_cdrom && flag("replicate", true);
    let reference = |text: &str| {
        let target = target(text)?;
        let (section, key, text) = (section.clone(), key.to_owned(), text.to_owned());
        Some(Reference {
            section,
            key,
            text,
            target,
            is_cdrom,
            is_read_only,
            is_shared,
            is_backed_up,
            is_replicated,
        })
    };
    property::parts(value).filter_map(|part| reference(volume_text(part)?)).collect()
}

/// `None` for an empty drive and for a volume that is yet to be allocated (`local:32`, `local:cloudinit`).
fn target(text: &str) -> Option<Target> {
    if text.starts_with('/') || text == "cdrom" {
        return Some(Target::HostPath);
    }
    let (_, name) = text.split_once(':')?;
    match drive::medium(text) {
        _ if name.starts_with("iso/") => Some(Target::Iso),
        Ok(Medium::Volume(volume)) => Some(Target::Volume(volume)),
        Ok(_) => None,
        Err(_) => (name != "cloudinit").then_some(Target::Unsupported),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const EVERY_KIND: &str = "efidisk0: efitype=4m,file=local:100/efi.raw\nide0: local:iso/a b.iso,media=cdrom\n\
        ide1: none,media=cdrom\nide2: local:100/vm-100-cloudinit.qcow2,media=cdrom\nmp0: mp=/srv,volume=local:100/mp.raw\n\
        mp1: /host/dir,mp=/mnt\nrootfs: local:100/root.raw,size=1G\nsata0: size=1G, file=local:100/sata.raw,future=1\n\
        scsi0: local:900/base-900-disk-0.raw/100/clone.qcow2\nscsi1: old:100/vm-100-disk-0.vmdk,backup=0\n\
        scsihw: virtio-scsi-pci\ntpmstate0: local:100/tpm.raw,version=v2.0\nunused0: local:100/unused.raw\n\
        virtio0: local:100/virtio.raw,ro=1\n\n[PENDING]\ndelete: virtio0\nsata0: local:100/pending.raw\n\n\
        [old]\nscsi0: local:100/old.qcow2\nvmstate: local:100/state.raw\n\n[special:fleecing]\n\
        fleecing-images: local:100/f0.qcow2,local:100/f1.qcow2\n";

    fn parse(text: &str) -> VmConfig {
        VmConfig::parse(text.as_bytes()).unwrap()
    }

    #[test]
    fn every_kind_of_line_is_found_in_every_section() {
        let found = all(&parse(EVERY_KIND));
        let labels = |wanted: fn(&Reference) -> bool| {
            found.iter().filter(|one| wanted(one)).map(Reference::label).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(
            labels(|one| one.volume().is_some()),
            "efidisk0 ide2 mp0 rootfs sata0 scsi0 tpmstate0 unused0 virtio0 pending.sata0 old.scsi0 old.vmstate \
             special:fleecing.fleecing-images special:fleecing.fleecing-images"
        );
        assert_eq!(labels(|one| one.target == Target::Unsupported), "scsi1");
        assert_eq!(labels(|one| one.target == Target::HostPath), "mp1");
        assert_eq!(labels(|one| one.target == Target::Iso), "ide0");
        assert_eq!(labels(|one| one.owner().map(Vmid::get) != Some(100)), "ide0 mp1");
    }

    #[test]
    fn a_malformed_file_still_has_its_references() {
        let found = in_file(b"[a]\n[a]\n\xff\nscsi0: local:100/a.raw\r\n");
        assert_eq!(found.iter().map(ToString::to_string).collect::<Vec<_>>(), ["scsi0 (local:100/a.raw)"]);
    }

    #[test]
    fn renaming_reaches_every_reference_and_changes_nothing_else() {
        let with_invalid = EVERY_KIND.replace("iso/a b.iso", "iso/../a.iso");
        let mut config = parse(&with_invalid);
        rename(&mut config, |volume| format!("fast:{}", volume.name()).parse().ok());
        let expected = with_invalid.replace("local:", "fast:").replace("fast:iso", "local:iso");
        assert_eq!(config.to_string(), expected);
    }

    #[test]
    fn disks_are_ordered_by_slot_and_an_unsupported_one_is_named() {
        let config = parse(
            "efidisk0: local:100/e.raw\nscsi10: local:100/b.raw,ro=1\nscsi2: local:100/a.raw\n\
             unused0: thin:vm-100-disk-1\nvirtio0: /dev/sdb,backup=0\n",
        );
        let found = disks(&config, |one| one.is_backed_up).unwrap();
        let found: Vec<_> = found.iter().map(|disk| disk.key.as_str()).collect();
        assert_eq!(found, ["scsi2", "scsi10", "efidisk0"]);
        assert_eq!(disks(&config, |_| true).unwrap_err().to_string(), "virtio0 (/dev/sdb)");
        for bad in ["scsi31: local:100/a.raw", "scsi0: local:100/a.raw,file=local:100/b.raw"] {
            assert!(disks(&parse(bad), |_| true).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_detached_disk_stays_excluded_from_backups() {
        let mut config = parse("");
        keep_as_unused(
            &mut config,
            &active(&parse("scsi0: s:100/a.raw,ssd=1\nscsi1: s:100/b.raw,backup=no\n")),
        );
        assert_eq!(config.to_string(), "unused0: s:100/a.raw\nunused1: s:100/b.raw,backup=0\n");
        assert_eq!(Vec::from_iter(active(&config).iter().map(|one| one.is_backed_up)), [true, false]);
    }

    #[test]
    fn a_volume_is_kept_as_unused_once_and_only_if_nothing_else_names_it() {
        let former = all(&parse(
            "ide2: local:iso/a.iso,media=cdrom\nscsi0: local:100/a.raw\nscsi1: thin:vm-100-disk-0\n\
             scsi2: local:100/b.raw\n\n[old]\nscsi2: local:100/b.raw\n",
        ));
        let mut config = parse("unused1: local:100/c.raw\nvirtio0: local:100/a.raw\n");
        keep_as_unused(&mut config, &former);
        assert_eq!(
            config.to_string(),
            "unused0: thin:vm-100-disk-0\nunused1: local:100/c.raw\nunused2: local:100/b.raw\nvirtio0: local:100/a.raw\n"
        );
    }

    proptest! {
        #[test]
        fn the_volume_is_found_wherever_it_stands_in_its_line(
            key in "(ide|sata|scsi|virtio|unused|mp)[0-3]|efidisk0|tpmstate0|rootfs|vmstate",
            before in "([g-u]{1,5}=[a-z0-9:/]{1,5}, ?){0,3}",
            prefix in "|file=|volume=",
            after in "(,[g-u]{1,5}=[a-z0-9:/]{1,5}){0,3}",
        ) {
            let found = in_line(&Section::Current, &key, &format!("{before}{prefix}local:100/a.raw{after}"));
            let texts: Vec<&str> = found.iter().map(|one| one.text.as_str()).collect();
            prop_assert_eq!(texts, ["local:100/a.raw"]);
        }
    }
}
