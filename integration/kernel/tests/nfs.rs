//! The kernel's NFS server and client.

use std::fs::{self, File, TryLockError};

use kernel_tests::{require_vm, sh};

#[test]
fn an_export_is_mounted_and_shares_data_and_locks_with_the_server() {
    require_vm();
    // The root file system is an overlay, which cannot be exported.
    sh("mkdir -p /run/nfs/export /run/nfs/client /var/lib/nfs
        mount -t tmpfs export /run/nfs/export
        mount -t tmpfs state /var/lib/nfs
        mkdir /var/lib/nfs/v4recovery
        touch /var/lib/nfs/etab
        modprobe -a nfsd nfsv4
        mount -t nfsd nfsd /proc/fs/nfsd
        exportfs -i -o rw,fsid=0,no_root_squash,no_subtree_check 127.0.0.1:/run/nfs/export
        rpc.mountd --no-nfs-version 2 --no-nfs-version 3
        rpc.nfsd --no-nfs-version 3 --host 127.0.0.1 2
        echo Y >/proc/fs/nfsd/v4_end_grace
        mount -t nfs4 -o vers=4.2,retry=0 127.0.0.1:/ /run/nfs/client");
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
