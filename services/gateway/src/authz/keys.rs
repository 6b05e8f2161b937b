//! The needs of a guest's settings, by key. Which keys and values a user may set at all is up to guestd's allow-list.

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
    needs::{Need, Needs, guest_path, pool_path, storage_path},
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
    pub(super) fn require(self, privileges: &'static [Privilege], needs: &mut Needs) {
        let need = Need::on(guest_path(self.vmid), privileges);
        needs.add(if self.pool.is_empty() { need } else { need.or(pool_path(self.pool), privileges) });
    }

    /// Removing or replacing a key that has this value.
    pub(super) fn change(self, key: &str, value: &str, needs: &mut Needs) {
        self.require(privileges(self.kind, key, value), needs);
        if Slot::of(key).is_some() && is_cloud_init_drive(value) {
            self.require(&[VmConfigCloudinit], needs);
        }
        if key == "template" {
            self.require(&[VmAllocate], needs);
        }
        needs.if_overriding(schema(self.kind).policy(key).needs_sys_modify || keys::gives_host_access(key));
    }

    /// Setting a key to this value.
    pub(super) fn set(self, key: &str, value: &str, needs: &mut Needs) {
        self.change(key, value, needs);
        if key == tags::KEY {
            // With a pool, the caller may have no privilege on the guest that has this VMID now.
            needs.tags(self.pool.is_empty().then_some(self.vmid), value);
        } else if key == CICUSTOM {
            property::parts(value).for_each(|part| volumes::read(part.value, needs));
        } else if network::number_of(key).is_some() {
            nic(value, needs);
        } else if references::is_volume_key(key) {
            for part in property::parts(value) {
                match part.key {
                    None | Some("file" | "volume") => medium(self.vmid, part.value, needs),
                    Some(import::OPTION) => volumes::read(part.value, needs),
                    Some(_) => {}
                }
            }
        }
    }
}

/// The volume of a drive or mount point. guestd rejects host paths and the volumes that other guests use.
fn medium(vmid: u32, file: &str, needs: &mut Needs) {
    match (file.parse::<VolumeId>(), volume::storage_of(file)) {
        (Ok(volume), _) if volume.is_iso() => volumes::read(file, needs),
        (Ok(volume), _) => match volume.owner().filter(|owner| owner.get() != vmid) {
            Some(owner) => {
                needs.on(storage_path(volume.storage()), &[DatastoreAllocate]);
                needs.guest(owner.get(), &[VmConfigDisk]);
            }
            None => needs.on(storage_path(volume.storage()), volumes::USE_STORAGE),
        },
        (Err(_), Some(storage)) => needs.space(storage),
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
        // Also a key that the table lacks, such as `scsi31`, keeps a volume.
        &[VmConfigDisk]
    } else {
        schema(kind).policy(key).privileges
    }
}

/// Connecting a NIC to its bridge, or to one VLAN of it. Without a bridge it reaches what the node itself reaches.
pub(super) fn nic(value: &str, needs: &mut Needs) {
    let Some(bridge) = property::find(value, "bridge") else { return needs.on("/", &[SysAccessNetwork]) };
    let tag = property::find(value, "tag");
    let trunks = property::find(value, "trunks");
    if let Some(tag) = tag {
        let tag = tag.parse::<u16>().map_or_else(|_| tag.to_owned(), |tag| tag.to_string());
        needs.on(format!("{BRIDGES}/{bridge}/{tag}"), &[SdnUse]);
    }
    if tag.is_none() || trunks.is_some() {
        needs.on(format!("{BRIDGES}/{bridge}"), &[SdnUse]);
    }
}
