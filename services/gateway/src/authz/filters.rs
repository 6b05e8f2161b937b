//! The entries of lists and watches that a caller sees. Each function edits one response message, and returns whether to send it.

use quorate_formats::{
    access::{
        Permissions,
        Privilege::{self, PoolAudit, SysAudit, SysSyslog, VmAudit},
        Privileges,
    },
    ha::Sid,
};
use quorate_proto::{
    config::v1::{self as config, change::Kind},
    guest::v1 as guest,
    ha::v1 as ha,
    migration::v1 as migration,
    usage::v1 as usage,
};

use super::{
    files,
    needs::{Need, guest_path, node_path, pool_path, storage_path},
    volumes::{self, USE_STORAGE},
};
use crate::auth::Caller;

/// The caller that a response is for.
pub(super) struct Viewer {
    name: String,
    permissions: Permissions,
}

impl Viewer {
    pub(super) fn of(caller: &Caller) -> Self {
        Self { name: caller.name(None), permissions: caller.permissions() }
    }

    /// Whether no filter would remove anything.
    pub(super) fn sees_everything(&self) -> bool {
        self.permissions.everywhere().contains_all(Privileges::of(&[
            VmAudit,
            SysAudit,
            PoolAudit,
            Privilege::DatastoreAudit,
        ]))
    }

    fn guest(&self, vmid: u32) -> bool {
        self.permissions.has(&guest_path(vmid), VmAudit)
    }

    fn storage(&self, storage: &str) -> bool {
        Need::on(storage_path(storage), USE_STORAGE).is_met(&self.permissions)
    }

    fn pool(&self, pool: &str) -> bool {
        self.permissions.has(&pool_path(pool), PoolAudit)
    }

    fn cluster(&self) -> bool {
        self.permissions.has("/", SysAudit)
    }

    fn volume(&self, volume_id: &str, owner: u32) -> bool {
        owner == 0 || volumes::visibility(volume_id, owner).is_met(&self.permissions)
    }

    fn file(&self, path: &str) -> bool {
        files::visibility(path).is_none_or(|need| need.is_met(&self.permissions))
    }

    fn ha_resource(&self, sid: &str) -> bool {
        self.cluster() || sid.parse::<Sid>().is_ok_and(|sid| self.guest(sid.vmid()))
    }
}

pub(super) fn entries(response: &mut config::ListResponse, viewer: &Viewer) -> bool {
    response.entries.retain(|entry| viewer.file(&entry.path));
    true
}

/// A rename between a visible and a hidden path looks like a write or a deletion.
pub(super) fn changes(response: &mut config::WatchResponse, viewer: &Viewer) -> bool {
    response.changes.retain_mut(|change| {
        let sees_old = !change.old_path.is_empty() && viewer.file(&change.old_path);
        let Some(entry) = &mut change.entry else { return true };
        match (viewer.file(&entry.path), sees_old) {
            (false, false) => return false,
            (false, true) => {
                entry.path = std::mem::take(&mut change.old_path);
                change.set_kind(Kind::Deleted);
            }
            (true, false) if !change.old_path.is_empty() => {
                change.old_path.clear();
                change.set_kind(Kind::Put);
            }
            (true, _) => {}
        }
        true
    });
    true
}

pub(super) fn log(response: &mut config::ReadLogResponse, viewer: &Viewer) -> bool {
    if !viewer.cluster() && !viewer.permissions.has("/", SysSyslog) {
        response.entries.retain(|entry| entry.user == viewer.name);
    }
    true
}

pub(super) fn guest_index(response: &mut config::ListGuestsResponse, viewer: &Viewer) -> bool {
    response.guests.retain(|guest| viewer.guest(guest.vmid));
    true
}

pub(super) fn guests(response: &mut guest::ListResponse, viewer: &Viewer) -> bool {
    response.guests.retain(|guest| viewer.guest(guest.vmid));
    true
}

pub(super) fn guest_event(response: &mut guest::WatchResponse, viewer: &Viewer) -> bool {
    response.status.take_if(|status| !viewer.guest(status.vmid)).is_none() || response.initial_done
}

pub(super) fn storages(response: &mut guest::ListStoragesResponse, viewer: &Viewer) -> bool {
    response.storages.retain(|storage| viewer.storage(&storage.name));
    true
}

pub(super) fn storage_status(response: &mut guest::GetStorageStatusResponse, viewer: &Viewer) -> bool {
    for node in &mut response.nodes {
        node.storages.retain(|storage| viewer.storage(&storage.name));
        node.disabled.retain(|name| viewer.storage(name));
    }
    true
}

pub(super) fn storage_config(response: &mut guest::GetStorageConfigResponse, viewer: &Viewer) -> bool {
    response.storages.retain(|storage| viewer.storage(&storage.name));
    true
}

pub(super) fn volumes(response: &mut guest::ListVolumesResponse, viewer: &Viewer) -> bool {
    response.volumes.retain(|volume| viewer.volume(&volume.volume_id, volume.vmid));
    true
}

pub(super) fn contents(response: &mut guest::ListContentResponse, viewer: &Viewer) -> bool {
    response.contents.retain(|content| viewer.volume(&content.volume_id, content.vmid));
    true
}

pub(super) fn archives(response: &mut guest::ListArchivesResponse, viewer: &Viewer) -> bool {
    response.archives.retain(|archive| viewer.volume(&archive.volume_id, archive.vmid));
    true
}

pub(super) fn migrations(response: &mut migration::ListResponse, viewer: &Viewer) -> bool {
    response.migrations.retain(|migration| viewer.guest(migration.vmid));
    true
}

pub(super) fn ha_status(response: &mut ha::GetStatusResponse, viewer: &Viewer) -> bool {
    response.services.retain(|service| viewer.ha_resource(&service.sid));
    if !viewer.cluster() {
        let services = std::mem::take(&mut response.services);
        *response = ha::GetStatusResponse { services, quorate: response.quorate, ..Default::default() };
    }
    true
}

pub(super) fn ha_resources(response: &mut ha::ListResourcesResponse, viewer: &Viewer) -> bool {
    response.resources.retain(|resource| viewer.ha_resource(&resource.sid));
    true
}

/// Every user sees the names and states of all nodes, in order to address them.
pub(super) fn resources(response: &mut usage::ListResourcesResponse, viewer: &Viewer) -> bool {
    response.guests.retain(|guest| viewer.guest(guest.vmid));
    for guest in
        response.guests.iter_mut().filter(|guest| !guest.pool.is_empty() && !viewer.pool(&guest.pool))
    {
        guest.pool.clear();
    }
    for node in
        response.nodes.iter_mut().filter(|node| !viewer.permissions.has(&node_path(&node.name), SysAudit))
    {
        node.usage = None;
    }
    response.storages.retain(|storage| viewer.storage(&storage.name));
    response.pools.retain(|pool| viewer.pool(&pool.name));
    true
}
