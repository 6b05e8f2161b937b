//! The kernel's NFS server and client.

use std::{
    fs::{self, File, TryLockError},
    path::Path,
};

use kernel_tests::{program, require_vm, sh, shares::start_nfs, try_sh};

/// Mounts the export `/run/nfs/export`. The first call starts the server.
fn mount(point: &str) {
    start_nfs();
    sh(&format!("mkdir -p {point}; mount -t nfs4 -o vers=4.2,retry=0 127.0.0.1:/ {point}"));
}

#[test]
fn an_export_is_mounted_and_shares_data_and_locks_with_the_server() {
    require_vm();
    mount("/run/nfs/client");
    assert_eq!(sh("stat -f -c %T /run/nfs/client"), "nfs");

    fs::write("/run/nfs/client/disk", "written over NFS").unwrap();
    assert_eq!(fs::read_to_string("/run/nfs/export/disk").unwrap(), "written over NFS");

    let open = || File::options().write(true).open("/run/nfs/client/disk").unwrap();
    let (holder, rival) = (open(), open());
    holder.lock().unwrap();
    assert!(matches!(rival.try_lock(), Err(TryLockError::WouldBlock)));
    let states = sh("cat /proc/fs/nfsd/clients/*/states");
    assert!(states.contains("type: lock") || states.contains("type: deleg"), "{states}");

    drop((holder, rival));
    sh("umount /run/nfs/client");
}

#[test]
fn an_nfs_storage_without_a_server_is_online_only_while_its_share_is_mounted() {
    require_vm();
    let playground = format!("{} --dir /run/nfs-node", program("playground").display());
    let on_node = |command: &str| try_sh(&format!("{playground} exec hp1 -- {command}"));
    let point = "/run/nfs-node/hp1/mnt/pve/nas";
    sh(&format!("{playground} up --nodes 1; mkdir -p {point}"));
    fs::write("/run/nfs-storage.cfg", "nfs: nas\n\tcontent images\n").unwrap();
    on_node("pvecm cfg put storage.cfg /run/nfs-storage.cfg").unwrap();

    let rejected = on_node("qm create 100 --scsi0 nas:0.001").unwrap_err();
    assert!(rejected.contains("nfs share is not mounted"), "{rejected}");

    mount(point);
    on_node("qm create 100 --scsi0 nas:0.001").unwrap();
    let disk = Path::new("/run/nfs/export/images/100/vm-100-disk-0.raw");
    assert!(disk.exists());

    sh(&format!("umount {point}"));
    let rejected = on_node("qm destroy 100").unwrap_err();
    assert!(rejected.contains("nfs share is not mounted"), "{rejected}");
    assert_eq!(fs::read_dir(point).unwrap().count(), 0);

    mount(point);
    on_node("qm destroy 100").unwrap();
    assert!(!disk.exists());
    sh(&format!("umount {point}; {playground} down"));
}
