//! The needs of config store paths, so that a file is no way around the ACL of what it describes.
//!
//! configd also hides secrets from users, and limits their writes to an allow-list.

use quorate_formats::{
    access::Privilege::{
        DatastoreAllocate, DatastoreAudit, SysAudit, SysConsole, SysModify, VmAudit, VmConfigCloudinit,
        VmConfigNetwork,
    },
    firewall::GUEST_FILE_MAX,
    users::USER_CFG,
};
use quorate_proto::config::v1::{TransactRequest, transact_operation::Operation};

use super::needs::{Need, Needs, guest_path, node_path};

/// The object whose ACL applies to a path.
enum Object<'a> {
    /// A directory that only leads to guests' files.
    Skeleton,
    GuestConfig(u32),
    GuestFirewall(u32),
    Node(&'a str),
    Users,
    Storages,
    Ha,
    Cluster,
}

impl<'a> Object<'a> {
    fn of(path: &'a str) -> Self {
        // Also temporary and backup copies, such as `100.conf.tmp.4711`.
        let vmid = |name: &str| name.split('.').next()?.parse::<u32>().ok();
        match path.splitn(5, '/').collect::<Vec<_>>()[..] {
            ["" | "nodes" | "firewall"] | ["nodes", _] | ["nodes", _, "qemu-server" | "lxc"] => {
                Self::Skeleton
            }
            ["nodes", node, "qemu-server" | "lxc" | "openvz", name] => {
                vmid(name).map_or(Self::Node(node), Self::GuestConfig)
            }
            ["nodes", node, ..] => Self::Node(node),
            ["firewall", name] => vmid(name).map_or(Self::Cluster, Self::GuestFirewall),
            [USER_CFG] => Self::Users,
            ["storage.cfg"] => Self::Storages,
            ["ha", ..] => Self::Ha,
            _ => Self::Cluster,
        }
    }
}

/// What it takes to know of an entry and its changes; `None` if every user may.
pub(super) fn visibility(path: &str) -> Option<Need> {
    Some(match Object::of(path) {
        Object::Skeleton => return None,
        Object::GuestConfig(vmid) | Object::GuestFirewall(vmid) => Need::on(guest_path(vmid), &[VmAudit]),
        Object::Node(node) => Need::on(node_path(node), &[SysAudit]),
        Object::Users => Need::on("/access", &[SysAudit]),
        Object::Storages => Need::on("/storage", &[DatastoreAudit]),
        Object::Ha | Object::Cluster => Need::on("/", &[SysAudit]),
    })
}

pub(super) fn read(path: &str, needs: &mut Needs) {
    needs.add(visibility(path).unwrap_or_else(|| Need::on("/", &[SysAudit])));
    // The file has the hash of `cipassword`, which GuestService masks.
    if let Object::GuestConfig(vmid) = Object::of(path) {
        needs.add(Need::on(guest_path(vmid), &[VmConfigCloudinit]).or("/", &[SysAudit]));
    }
}

pub(super) fn write(path: &str, needs: &mut Needs) {
    needs.add(match Object::of(path) {
        // Their content can name any privilege, storage or bridge.
        Object::Users | Object::GuestConfig(_) => Need::Administrator,
        Object::GuestFirewall(vmid) => Need::on(guest_path(vmid), &[VmConfigNetwork]),
        Object::Node(node) => Need::on(node_path(node), &[SysModify]),
        Object::Storages => Need::on("/storage", &[DatastoreAllocate]),
        Object::Ha => Need::on("/", &[SysConsole]),
        Object::Skeleton | Object::Cluster => Need::on("/", &[SysModify]),
    });
}

pub(super) fn put(path: &str, content: &[u8], needs: &mut Needs) {
    write(path, needs);
    needs.room();
    if matches!(Object::of(path), Object::GuestFirewall(_)) && content.len() > GUEST_FILE_MAX {
        needs.add(Need::Override(format!("a guest's firewall file is limited to {GUEST_FILE_MAX} bytes")));
    }
}

pub(super) fn rename(from: &str, to: &str, needs: &mut Needs) {
    write(from, needs);
    write(to, needs);
}

pub(super) fn transact(request: TransactRequest, needs: &mut Needs) {
    for operation in request.operations {
        match operation.operation {
            Some(Operation::Put(file)) => put(&file.path, &file.content, needs),
            Some(Operation::Mkdir(mkdir)) => write(&mkdir.path, needs),
            Some(Operation::Delete(delete)) => write(&delete.path, needs),
            Some(Operation::Rename(moved)) => rename(&moved.from, &moved.to, needs),
            Some(Operation::Check(check)) => read(&check.path, needs),
            // An operation of a later release.
            None => needs.add(Need::Administrator),
        }
    }
}
