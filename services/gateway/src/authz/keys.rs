//! The privileges required for a guest's settings, by key. guestd's allow-list decides which keys and values a user may set at all.

use quorate_formats::{
    access::Privilege::{
        self, DatastoreAllocate, SdnUse, SysAccessNetwork, VmAllocate, VmConfigCdrom, VmConfigCloudinit,
        VmConfigCpu, VmConfigDisk, VmConfigHwType, VmConfigMemory, VmConfigNetwork, VmConfigOptions,
    },
    guest::{VolumeId, cloud_init, drive::Slot, import, keys, network, references, settings::schema, volume},
    syntax::property,
};
use quorate_types::GuestKind;

use super::{
    requirements::{Condition, Requirements, guest_path, pool_path, storage_path},
    tags, volumes,
};

/// Every privilege that allows a change to a guest's settings.
#[rustfmt::skip]
pub(super) const CONFIGURE: &[Privilege] = &[
    VmConfigOptions, VmConfigDisk, VmConfigCdrom, VmConfigCpu, VmConfigMemory, VmConfigNetwork, VmConfigHwType,
    VmConfigCloudinit, VmAllocate,
];
/// The key that names snippets.
pub(super) const CICUSTOM: &str = "cicustom";
/// The ACL path of the bridges.
pub(super) const BRIDGES: &str = "/sdn/zones/localnetwork";

/// The guest that a call creates or changes.
#[derive(Clone, Copy)]
pub(super) struct Subject<'a> {
    pub(super) vmid: u32,
    pub(super) kind: GuestKind,
    /// The pool that a new guest joins, whose privileges already count; empty for none.
    pub(super) pool: &'a str,
}

impl Subject<'_> {
    /// Requires one of `privileges` on the guest.
    pub(super) fn require(self, privileges: &'static [Privilege], required: &mut Requirements) {
        required.add(self.condition(privileges));
    }

    /// The condition that [`Self::require`] adds.
    pub(super) fn condition(self, privileges: &'static [Privilege]) -> Condition {
        let condition = Condition::on(guest_path(self.vmid), privileges);
        if self.pool.is_empty() { condition } else { condition.or(pool_path(self.pool), privileges) }
    }

    /// Requires the privileges to remove or replace a key that has this value.
    pub(super) fn change(self, key: &str, value: &str, required: &mut Requirements) {
        self.require(privileges(self.kind, key, value), required);
        if Slot::of(key).is_some() && is_cloud_init_drive(value) {
            self.require(&[VmConfigCloudinit], required);
        }
        if key == "template" {
            self.require(&[VmAllocate], required);
        }
        required
            .if_overriding(schema(self.kind).policy(key).needs_sys_modify || keys::gives_host_access(key));
    }

    /// Requires the privileges to set a key to this value.
    pub(super) fn set(self, key: &str, value: &str, required: &mut Requirements) {
        self.change(key, value, required);
        if key == tags::KEY {
            // With a pool, the caller may have no privilege on the guest that has this VMID now.
            required.tags(self.pool.is_empty().then_some(self.vmid), value);
        } else if key == CICUSTOM {
            property::parts(value).for_each(|part| volumes::read(part.value, required));
        } else if network::number_of(key).is_some() {
            nic(value, required);
        } else if references::is_volume_key(key) {
            for part in property::parts(value) {
                match part.key {
                    None | Some("file" | "volume") => medium(self.vmid, part.value, required),
                    Some(import::OPTION) => volumes::read(import::outer_source(part.value), required),
                    Some(_) => {}
                }
            }
        }
    }
}

/// Requires access to the volume of a drive or mount point. guestd rejects host paths and the volumes that other guests use.
fn medium(vmid: u32, file: &str, required: &mut Requirements) {
    match (file.parse::<VolumeId>(), volume::storage_of(file)) {
        (Ok(volume), _) if volume.is_iso() => volumes::read(file, required),
        (Ok(volume), _) => match volume.owner().filter(|owner| owner.get() != vmid) {
            Some(owner) => {
                required.on(storage_path(volume.storage()), &[DatastoreAllocate]);
                required.guest(owner.get(), &[VmConfigDisk]);
            }
            None => required.on(storage_path(volume.storage()), volumes::USE_STORAGE),
        },
        (Err(_), Some(storage)) => required.allocate_space(storage),
        (Err(_), None) => {}
    }
}

fn is_cloud_init_drive(value: &str) -> bool {
    cloud_init::requested_storage(value).or_else(|| cloud_init::storage_of(value)).is_some()
}

/// Whether a drive's line is a CD drive that allocates no disk.
fn is_cd_drive(value: &str) -> bool {
    let is_size = |text: &str| text.parse::<f64>().is_ok();
    let allocates =
        property::parts(value).any(|part| part.value.split_once(':').is_some_and(|(_, size)| is_size(size)));
    is_cloud_init_drive(value) || (property::find(value, "media") == Some("cdrom") && !allocates)
}

fn privileges(kind: GuestKind, key: &str, value: &str) -> &'static [Privilege] {
    if Slot::of(key).is_some() && is_cd_drive(value) {
        &[VmConfigCdrom]
    } else if references::is_volume_key(key) {
        // A key that is not in the schema, such as `scsi31`, can still reference a volume.
        &[VmConfigDisk]
    } else {
        schema(kind).policy(key).privileges
    }
}

/// Requires the privileges to connect a NIC to its bridge, or to one VLAN of it. A NIC without a bridge has the node's network access.
pub(super) fn nic(value: &str, required: &mut Requirements) {
    let Some(bridge) = property::find(value, "bridge") else { return required.on("/", &[SysAccessNetwork]) };
    let tag = property::find(value, "tag");
    let trunks = property::find(value, "trunks");
    if let Some(tag) = tag {
        let tag = tag.parse::<u16>().map_or_else(|_| tag.to_owned(), |tag| tag.to_string());
        required.on(format!("{BRIDGES}/{bridge}/{tag}"), &[SdnUse]);
    }
    if tag.is_none() || trunks.is_some() {
        required.on(format!("{BRIDGES}/{bridge}"), &[SdnUse]);
    }
}
