//! The privileges required for config store paths, so that file access cannot bypass the ACL of the object that a file describes.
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
use quorate_proto::config::v1::{PutRequest, TransactRequest, transact_operation::Operation};

use super::requirements::{Condition, Requirements, guest_path, node_path};

/// The object whose ACL applies to a path.
enum Object<'a> {
    /// An ancestor directory of guests' files.
    ParentDirectory,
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
                Self::ParentDirectory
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

/// The condition for listing or watching an entry; `None` if it is visible to every user.
pub(super) fn visibility(path: &str) -> Option<Condition> {
    Some(match Object::of(path) {
        Object::ParentDirectory => return None,
        Object::GuestConfig(vmid) | Object::GuestFirewall(vmid) => {
            Condition::on(guest_path(vmid), &[VmAudit])
        }
        Object::Node(node) => Condition::on(node_path(node), &[SysAudit]),
        Object::Users => Condition::on("/access", &[SysAudit]),
        Object::Storages => Condition::on("/storage", &[DatastoreAudit]),
        Object::Ha | Object::Cluster => Condition::on("/", &[SysAudit]),
    })
}

pub(super) fn read(path: &str, required: &mut Requirements) {
    required.add(visibility(path).unwrap_or_else(|| Condition::on("/", &[SysAudit])));
    // The file has `cipassword`, which the configd of release 0.2.1 does not mask.
    if let Object::GuestConfig(vmid) = Object::of(path) {
        required.add(Condition::on(guest_path(vmid), &[VmConfigCloudinit]).or("/", &[SysAudit]));
    }
}

pub(super) fn write(path: &str, required: &mut Requirements) {
    required.add(match Object::of(path) {
        // Their content can name any privilege, storage or bridge.
        Object::Users | Object::GuestConfig(_) => Condition::Administrator,
        Object::GuestFirewall(vmid) => Condition::on(guest_path(vmid), &[VmConfigNetwork]),
        Object::Node(node) => Condition::on(node_path(node), &[SysModify]),
        Object::Storages => Condition::on("/storage", &[DatastoreAllocate]),
        Object::Ha => Condition::on("/", &[SysConsole]),
        Object::ParentDirectory | Object::Cluster => Condition::on("/", &[SysModify]),
    });
}

pub(super) fn put(request: PutRequest, required: &mut Requirements) {
    put_content(&request.path, &request.content, required);
}

fn put_content(path: &str, content: &[u8], required: &mut Requirements) {
    write(path, required);
    required.mark_store_growth();
    if matches!(Object::of(path), Object::GuestFirewall(_)) && content.len() > GUEST_FILE_MAX {
        required.add(Condition::Override(format!(
            "a guest's firewall file is limited to {GUEST_FILE_MAX} bytes"
        )));
    }
}

pub(super) fn rename(from: &str, to: &str, required: &mut Requirements) {
    write(from, required);
    write(to, required);
}

pub(super) fn transact(request: TransactRequest, required: &mut Requirements) {
    for operation in request.operations {
        match operation.operation {
            Some(Operation::Put(file)) => put_content(&file.path, &file.content, required),
            Some(Operation::Mkdir(mkdir)) => write(&mkdir.path, required),
            Some(Operation::Delete(delete)) => write(&delete.path, required),
            Some(Operation::Rename(moved)) => rename(&moved.from, &moved.to, required),
            Some(Operation::Check(check)) => read(&check.path, required),
            // An operation of a later release.
            None => required.add(Condition::Administrator),
        }
    }
}
