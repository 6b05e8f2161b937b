//! `pct mount`: the volumes of a stopped container in the host's mount namespace.
//!
//! They are mounted in a [stage](crate::stage), with its checks and image locks, and its tree is then attached in one step. An empty
//! file in `/run` exists for at least as long as they may be mounted.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use guest_core::container::IdMap;
use guestd_volumes::{Node, Storages, blocking};
use quorate_program::{NO_DEADLINE, Program};
use quorate_types::Vmid;
use rustix::{
    fs::CWD,
    mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree},
};

use crate::{
    error::Error,
    image_lock, loop_device,
    stage::{self, Located, Stage},
};

/// How long an unmounted image may stay attached.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(30);

/// The mount point, as in Proxmox VE.
pub fn path(node: &Node, vmid: Vmid) -> PathBuf {
    parent(node, vmid).join("rootfs")
}

fn parent(node: &Node, vmid: Vmid) -> PathBuf {
    node.root.as_path().join(format!("var/lib/lxc/{vmid}"))
}

fn marker(node: &Node, vmid: Vmid) -> PathBuf {
    node.root.run_dir().join(format!("mounted-{vmid}"))
}

/// Whether the container may be mounted. This touches no storage.
pub fn is_mounted(node: &Node, vmid: Vmid) -> bool {
    marker(node, vmid).exists()
}

/// Mounts all of these volumes at [`path`], or none.
pub async fn mount(storages: &Storages, vmid: Vmid, located: &[Located], ids: IdMap) -> Result<(), Error> {
    stage::check_unused(storages, vmid, located).await?;
    let lockings = image_lock::plan(storages, located).await?;
    let clone = |stage: &Stage| {
        let flags =
            OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
        open_tree(CWD, stage.root(), flags).map_err(|errno| Error::file(stage.root())(errno.into()))
    };
    let entered = stage::enter(storages, vmid, located, lockings, ids, stage::Purpose::General, clone);
    let tree = storages.watch_storages(stage::storages_of(located), entered).await??;
    let node = &storages.node;
    let (parent, target, mark) = (parent(node, vmid), path(node, vmid), marker(node, vmid));
    let attach = move || {
        fs::create_dir_all(&target)?;
        // The host's users must not reach the container's setuid programs and device nodes.
        fs::set_permissions(parent, Permissions::from_mode(0o700))?;
        fs::write(&mark, "")?;
        move_mount(tree, "", CWD, &target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH).map_err(|errno| {
            let _ = fs::remove_file(&mark);
            io::Error::from(errno)
        })
    };
    blocking(attach).await.map_err(Error::file(path(node, vmid)))
}

/// Unmounts the container, and waits until these volumes are released.
pub async fn unmount(storages: &Storages, vmid: Vmid, located: &[Located]) -> Result<(), Error> {
    let (node, target) = (&storages.node, path(&storages.node, vmid));
    let detached =
        storages.watch_storages(stage::storages_of(located), blocking(move || detach(&target))).await?;
    let busy = |cause: String| Error::Unmount { vmid: vmid.get(), cause };
    detached.map_err(busy)?;
    for one in located {
        let released =
            tokio::time::timeout(RELEASE_TIMEOUT, loop_device::wait_until_detached(vmid, &one.path));
        if one.is_exclusive() && released.await.is_err() {
            return Err(busy(format!("{} is still in use", one.mount.key)));
        }
    }
    let _ = fs::remove_dir(parent(node, vmid));
    fs::remove_file(marker(node, vmid)).map_err(Error::file(marker(node, vmid)))
}

fn detach(target: &Path) -> Result<(), String> {
    let unmounted =
        Program::new("umount", "mount").arg("--recursive").arg(target).deadline(NO_DEADLINE).run_blocking();
    // This also detaches the copies in mount namespaces that were created meanwhile, such as those of other containers.
    match fs::remove_dir(target) {
        Err(error) if error.kind() == io::ErrorKind::ResourceBusy => Err(unmounted
            .err()
            .map_or_else(|| error.to_string(), String::from)
            .trim_end_matches('.')
            .to_owned()),
        _ => Ok(()),
    }
}
