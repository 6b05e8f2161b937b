//! Response filters for lists and watches. Each function edits one response message.
//!
//! A filter that can leave nothing of a message returns whether to send it.

use quorate_formats::{
    access::{
        Permissions,
        Privilege::{self, PoolAudit, SdnAudit, SdnUse, SysAudit, SysSyslog, VmAudit},
        Privileges,
    },
    ha::Sid,
};
use quorate_proto::{
    config::v1::{self as config, change::Kind},
    gateway::v1 as gateway,
    guest::v1 as guest,
    ha::v1 as ha,
    migration::v1 as migration,
    task::v1 as task,
    usage::v1 as usage,
};

use super::{
    files,
    keys::BRIDGES,
    requirements::{Condition, guest_path, node_path, pool_path, storage_path},
    volumes::{self, USE_STORAGE},
};
use crate::auth::{Caller, ascii_name};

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
    pub(super) fn is_unrestricted(&self) -> bool {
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
        Condition::on(storage_path(storage), USE_STORAGE).is_met(&self.permissions)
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
        files::visibility(path).is_none_or(|condition| condition.is_met(&self.permissions))
    }

    fn ha_resource(&self, sid: &str) -> bool {
        self.cluster() || sid.parse::<Sid>().is_ok_and(|sid| self.guest(sid.vmid()))
    }

    /// Whether the caller may audit every guest that a message names, as in `guest 100` or `vm:100`.
    fn named_guests(&self, message: &str) -> bool {
        ["guest ", "VM ", "vm:", "ct:"]
            .into_iter()
            .flat_map(|prefix| message.split(prefix).skip(1))
            .filter_map(|rest| rest.split(|c: char| !c.is_ascii_digit()).next()?.parse::<u32>().ok())
            .all(|vmid| self.guest(vmid))
    }
}

pub(super) fn entries(response: &mut config::ListResponse, viewer: &Viewer) {
    response.entries.retain(|entry| viewer.file(&entry.path));
}

/// A rename between a visible and a hidden path looks like a write or a deletion.
pub(super) fn changes(response: &mut config::WatchResponse, viewer: &Viewer) {
    response.changes.retain_mut(|change| {
        let is_old_visible = !change.old_path.is_empty() && viewer.file(&change.old_path);
        let Some(entry) = &mut change.entry else { return true };
        match (viewer.file(&entry.path), is_old_visible) {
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
}

pub(super) fn log(response: &mut config::ReadLogResponse, viewer: &Viewer) {
    if !viewer.cluster() && !viewer.permissions.has("/", SysSyslog) {
        response.entries.retain(|entry| ascii_name(&entry.user) == ascii_name(&viewer.name));
    }
}

pub(super) fn guest_index(response: &mut config::ListGuestsResponse, viewer: &Viewer) {
    response.guests.retain(|guest| viewer.guest(guest.vmid));
}

pub(super) fn guests(response: &mut guest::ListResponse, viewer: &Viewer) {
    response.guests.retain(|guest| viewer.guest(guest.vmid));
}

pub(super) fn replication_jobs(response: &mut guest::ListReplicationJobsResponse, viewer: &Viewer) {
    response.jobs.retain(|job| viewer.guest(job.vmid));
}

pub(super) fn guest_event(response: &mut guest::WatchResponse, viewer: &Viewer) -> bool {
    response.status.take_if(|status| !viewer.guest(status.vmid)).is_none() || response.initial_done
}

pub(super) fn storages(response: &mut guest::ListStoragesResponse, viewer: &Viewer) {
    response.storages.retain(|storage| viewer.storage(&storage.name));
}

pub(super) fn storage_status(response: &mut guest::GetStorageStatusResponse, viewer: &Viewer) {
    for node in &mut response.nodes {
        node.storages.retain(|storage| viewer.storage(&storage.name));
        node.disabled.retain(|name| viewer.storage(name));
    }
}

pub(super) fn storage_config(response: &mut guest::GetStorageConfigResponse, viewer: &Viewer) {
    response.storages.retain(|storage| viewer.storage(&storage.name));
}

pub(super) fn volumes(response: &mut guest::ListVolumesResponse, viewer: &Viewer) {
    response.volumes.retain(|volume| viewer.volume(&volume.volume_id, volume.vmid));
}

pub(super) fn contents(response: &mut guest::ListContentResponse, viewer: &Viewer) {
    response.contents.retain(|content| viewer.volume(&content.volume_id, content.vmid));
}

pub(super) fn marked_archives(response: &mut guest::PlanPruneResponse, viewer: &Viewer) {
    response.archives.retain(|archive| viewer.volume(&archive.volume_id, archive.vmid));
}

pub(super) fn archives(response: &mut guest::ListArchivesResponse, viewer: &Viewer) {
    response.archives.retain(|archive| viewer.volume(&archive.volume_id, archive.vmid));
}

pub(super) fn migrations(response: &mut migration::ListResponse, viewer: &Viewer) {
    response.migrations.retain(|migration| viewer.guest(migration.vmid));
}

/// A reason may name the guests that share a rule with its resource. `Sys.Audit` on `/` shows all resources and rules anyway.
pub(super) fn ha_status(response: &mut ha::GetStatusResponse, viewer: &Viewer) {
    response.services.retain(|service| viewer.ha_resource(&service.sid));
    if !viewer.cluster() {
        const HIDDEN: &str = "the cause involves a guest that you may not audit";
        let mut services = std::mem::take(&mut response.services);
        let reasons = services.iter_mut().flat_map(|service| {
            let verdict = service.protection.as_mut().map(|verdict| &mut verdict.reason);
            [&mut service.reason, &mut service.unprotected_reason].into_iter().chain(verdict)
        });
        for reason in reasons.filter(|reason| !viewer.named_guests(reason)) {
            let summary = reason.split_once(": ").filter(|(summary, _)| viewer.named_guests(summary));
            *reason =
                summary.map_or_else(|| HIDDEN.to_owned(), |(summary, _)| format!("{summary}: {HIDDEN}"));
        }
        *response = ha::GetStatusResponse { services, quorate: response.quorate, ..Default::default() };
    }
}

pub(super) fn ha_command(response: &mut ha::CommandResponse, viewer: &Viewer) {
    response.unplaced.retain(|unplaced| {
        unplaced.guest.as_ref().is_some_and(|guest| viewer.guest(guest.vmid))
            && viewer.named_guests(&unplaced.reason)
    });
}

/// The difference between two checksums of the config store would confirm a guess of a secret that was written in between.
pub(super) fn node_facts(response: &mut gateway::ExamineNodeResponse, _: &Viewer) {
    response.facts.iter_mut().for_each(|facts| facts.tree_checksum.clear());
}

/// See [`node_facts`].
pub(super) fn cluster_facts(response: &mut gateway::ExamineClusterResponse, _: &Viewer) {
    response.nodes.iter_mut().for_each(|facts| facts.tree_checksum.clear());
}

pub(super) fn ha_resources(response: &mut ha::ListResourcesResponse, viewer: &Viewer) {
    response.resources.retain(|resource| viewer.ha_resource(&resource.sid));
}

pub(super) fn tasks(response: &mut task::WatchTasksResponse, viewer: &Viewer) -> bool {
    if viewer.permissions.has(&node_path(&response.node), SysAudit) {
        return true;
    }
    let is_own = |upid: &str| {
        upid.parse::<quorate_task::Upid>().is_ok_and(|upid| crate::tasks::is_owner(&viewer.name, &upid))
    };
    response.tasks.retain(|task| is_own(&task.upid));
    response.removed_upids.retain(|upid| is_own(upid));
    response.snapshot
        || !(response.unreachable.is_empty()
            && response.tasks.is_empty()
            && response.removed_upids.is_empty())
}

/// A bridge is shown if the caller may use it, or one of its VLANs.
pub(super) fn bridges(response: &mut usage::ListBridgesResponse, viewer: &Viewer) {
    let permissions = &viewer.permissions;
    let paths = permissions.paths();
    response.bridges.retain(|bridge| {
        let path = format!("{BRIDGES}/{}", bridge.name);
        let is_vlan = |other: &&str| other.strip_prefix(&path).is_some_and(|rest| rest.starts_with('/'));
        let may_use = |path: &str| permissions.has(path, SdnUse) || permissions.has(path, SdnAudit);
        may_use(&path) || paths.iter().copied().filter(is_vlan).any(may_use)
    });
}

fn guest_resources(guests: &mut Vec<usage::GuestResource>, viewer: &Viewer) {
    guests.retain(|guest| viewer.guest(guest.vmid));
    for guest in guests.iter_mut().filter(|guest| !guest.pool.is_empty() && !viewer.pool(&guest.pool)) {
        guest.pool.clear();
    }
}

/// Every user sees the names and states of all nodes, in order to address them.
fn node_resources(nodes: &mut [usage::NodeResource], viewer: &Viewer) {
    for node in nodes.iter_mut().filter(|node| !viewer.permissions.has(&node_path(&node.name), SysAudit)) {
        node.usage = None;
    }
}

pub(super) fn resources(response: &mut usage::ListResourcesResponse, viewer: &Viewer) {
    guest_resources(&mut response.guests, viewer);
    node_resources(&mut response.nodes, viewer);
    response.storages.retain(|storage| viewer.storage(&storage.name));
    response.pools.retain(|pool| viewer.pool(&pool.name));
}

/// A message that is left empty serves as a heartbeat. After a change of permissions, guestd sends a snapshot that adds or
/// removes the affected entries.
pub(super) fn resource_changes(response: &mut usage::WatchResourcesResponse, viewer: &Viewer) {
    guest_resources(&mut response.guests, viewer);
    node_resources(&mut response.nodes, viewer);
    response.storages.retain(|storage| viewer.storage(&storage.name));
    response.pools.retain(|pool| viewer.pool(&pool.name));
    response.removed_guests.retain(|vmid| viewer.guest(*vmid));
    response.removed_storages.retain(|storage| viewer.storage(&storage.name));
    response.removed_pools.retain(|pool| viewer.pool(pool));
}

#[cfg(test)]
mod tests {
    use quorate_formats::access::AccessControl;

    use super::*;

    fn viewer(lines: &str) -> Viewer {
        let access = AccessControl::parse(format!("user:al@pve:1:0::::::\n{lines}").as_bytes());
        Viewer { name: "al@pve".to_owned(), permissions: access.permissions("al@pve") }
    }

    #[test]
    fn a_resource_watch_names_nothing_that_the_caller_may_not_audit() {
        let guest = |vmid, pool: &str| usage::GuestResource { vmid, pool: pool.into(), ..Default::default() };
        let node = |usage| usage::NodeResource { name: "n1".into(), usage, ..Default::default() };
        let storage = |name: &str| usage::StorageResource { name: name.into(), ..Default::default() };
        let mut message = usage::WatchResourcesResponse {
            guests: vec![guest(100, "dev"), guest(200, "")],
            nodes: vec![node(Some(Default::default()))],
            storages: vec![storage("a"), storage("b")],
            pools: vec![usage::PoolResource { name: "dev".into(), ..Default::default() }],
            removed_guests: vec![101, 201],
            removed_storages: vec![storage("b")],
            removed_pools: vec!["old".into()],
            ..Default::default()
        };
        let viewer =
            viewer("acl:1:/vms/100,/vms/101:al@pve:PVEVMUser:\nacl:1:/storage/a:al@pve:PVEDatastoreUser:\n");
        resource_changes(&mut message, &viewer);
        let expected = usage::WatchResourcesResponse {
            guests: vec![guest(100, "")],
            nodes: vec![node(None)],
            storages: vec![storage("a")],
            removed_guests: vec![101],
            ..Default::default()
        };
        assert_eq!(message, expected);
    }

    #[test]
    fn a_maintenance_command_names_only_guests_that_the_caller_may_audit() {
        let unplaced = |(vmid, reason): (u32, &str)| ha::UnplacedGuest {
            guest: Some(ha::PlacementGuest { vmid, ..Default::default() }),
            reason: reason.into(),
            ..Default::default()
        };
        let all = [(100, "no memory"), (200, "no memory"), (101, "a rule keeps it apart from guest 200")];
        let mut response = ha::CommandResponse { unplaced: all.map(unplaced).into(), ..Default::default() };
        ha_command(&mut response, &viewer("acl:1:/vms/100,/vms/101:al@pve:PVEVMUser:\n"));
        assert_eq!(response.unplaced, [unplaced(all[0])]);
    }

    #[test]
    fn a_bridge_is_shown_to_the_users_of_it_or_of_one_of_its_vlans() {
        let bridge = |name: &str| usage::Bridge { name: name.into(), vlan_aware: false };
        let mut message =
            usage::ListBridgesResponse { bridges: ["vmbr0", "vmbr1", "vmbr10"].map(bridge).into() };
        bridges(
            &mut message,
            &viewer(&format!("acl:1:{BRIDGES}/vmbr0,{BRIDGES}/vmbr10/5:al@pve:PVESDNUser:\n")),
        );
        assert_eq!(message.bridges, ["vmbr0", "vmbr10"].map(bridge));
    }

    #[test]
    fn an_ha_reason_names_no_guest_that_the_caller_may_not_audit() {
        let seen = |reason: &str, acl: &str| {
            let protection = Some(ha::Protection { reason: reason.into(), ..Default::default() });
            let service =
                ha::Service { sid: "vm:100".into(), reason: reason.into(), protection, ..Default::default() };
            let mut message = ha::GetStatusResponse { services: vec![service], ..Default::default() };
            ha_status(&mut message, &viewer(&format!("acl:1:{acl}:al@pve:PVEAuditor:\n")));
            let service = message.services.remove(0);
            assert_eq!(service.protection.unwrap().reason, service.reason);
            service.reason
        };
        for (summary, cause) in [
            (
                "no recovery node: ",
                "guest 100 fits nowhere: n2: it runs guest 200, which rule 'r' keeps apart",
            ),
            ("cannot return to 'n1': ", "guest 200 must come along, but it has no bridge 'vmbr1'"),
            ("the move to 'n2' was rejected: ", "ct:200 is locked (backup)"),
            ("", "vm:200: failed"),
        ] {
            let reason = format!("{summary}{cause}");
            let hidden = format!("{summary}the cause involves a guest that you may not audit");
            assert_eq!(seen(&reason, "/vms/100"), hidden);
            assert_eq!(seen(&reason, "/vms/100,/vms/200"), reason);
        }
        let own = "no recovery node: guest 100 fits nowhere: n2: it has 200 MiB of free memory";
        assert_eq!(seen(own, "/vms/100"), own);
    }
}
