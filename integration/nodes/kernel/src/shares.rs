//! The kernel's NFS server and Samba on the VM's loopback interface. Each starts on first use and serves all tests.

use std::{fs, net::TcpStream, sync::Once};

use crate::{sh, wait_until};

/// The directory that the NFS server exports as `/`. The root file system is an overlay, which cannot be exported.
pub const NFS_ROOT: &str = "/run/nfs/export";
/// The directory of Samba's shares: `disks` for the user `root`, and `public` for guests.
pub const SAMBA_ROOT: &str = "/run/samba-server/share";
/// The content of `priv/storage/STORAGE.pw` for [`cifs_section`].
pub const CIFS_SECRET: &str = "password=a,b c%d\n";

const SMB_CONF: &str = "[global]
interfaces = 127.0.0.1
bind interfaces only = yes
smb ports = 445
server role = standalone server
map to guest = bad user
load printers = no
disable spoolss = yes
log file = /run/samba-server/log
private dir = /run/samba-server
lock directory = /run/samba-server
state directory = /run/samba-server
cache directory = /run/samba-server
pid directory = /run/samba-server
ncalrpc dir = /run/samba-server/rpc
[disks]
path = /run/samba-server/share
read only = no
[public]
path = /run/samba-server/share
guest ok = yes
";

/// Exports the directory [`NFS_ROOT`]`/STORAGE`, and returns a section of `storage.cfg` for it.
#[track_caller]
pub fn nfs_section(storage: &str) -> String {
    start_nfs();
    sh(&format!("mkdir -p {NFS_ROOT}/{storage}"));
    format!(
        "nfs: {storage}\n\tserver 127.0.0.1\n\texport /{storage}\n\tcontent images,rootdir,backup,snippets\n"
    )
}

/// Starts the NFS server, unless an earlier call has.
#[track_caller]
pub fn start_nfs() {
    static SERVER: Once = Once::new();
    SERVER.call_once(|| {
        sh(&format!(
            "mkdir -p {NFS_ROOT} /var/lib/nfs
             mount -t tmpfs export {NFS_ROOT}
             mount -t tmpfs state /var/lib/nfs
             mkdir /var/lib/nfs/v4recovery
             touch /var/lib/nfs/etab
             modprobe -a nfsd nfsv4
             mount -t nfsd nfsd /proc/fs/nfsd
             exportfs -i -o rw,fsid=0,no_root_squash,no_subtree_check 127.0.0.1:{NFS_ROOT}
             rpc.mountd --no-nfs-version 2 --no-nfs-version 3"
        ));
        resume_nfs();
    });
}

/// Stops the NFS server, so that every access to its mounts blocks. Only for a long test.
#[track_caller]
pub fn stop_nfs() {
    sh("rpc.nfsd 0");
}

/// Ends [`stop_nfs`].
#[track_caller]
pub fn resume_nfs() {
    sh("rpc.nfsd --no-nfs-version 3 --host 127.0.0.1 4; echo Y >/proc/fs/nfsd/v4_end_grace");
}

/// Shares the directory [`SAMBA_ROOT`]`/STORAGE`, and returns a section of `storage.cfg` for it. It needs [`CIFS_SECRET`].
#[track_caller]
pub fn cifs_section(storage: &str) -> String {
    static SERVER: Once = Once::new();
    SERVER.call_once(|| {
        fs::create_dir_all(SAMBA_ROOT).expect("/run is writable");
        fs::write("/run/samba-server/smb.conf", SMB_CONF).expect("/run is writable");
        let password = CIFS_SECRET.trim().trim_start_matches("password=");
        sh(&format!(
            "cd /run/samba-server
             mkdir -p /var/log/samba
             modprobe cifs
             printf '%s\\n' '{password}' '{password}' | smbpasswd -c $PWD/smb.conf -s -a root
             smbd --daemon --configfile $PWD/smb.conf"
        ));
        wait_until("Samba listens", || TcpStream::connect("127.0.0.1:445"));
    });
    sh(&format!("mkdir -p {SAMBA_ROOT}/{storage}"));
    format!(
        "cifs: {storage}\n\tserver 127.0.0.1\n\tshare disks\n\tsubdir /{storage}\n\tusername root\n\
         \tcontent images,rootdir,backup,snippets\n"
    )
}
