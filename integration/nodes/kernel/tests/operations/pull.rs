//! `pvecm pull` of running guests on block storages, from the cluster of hp1 into that of hp2, through a real sshd.

use std::{fs, net::Ipv4Addr, path::Path, process::Command};

use kernel_tests::{
    pools::{start_udev, thin_pool, volume_group, zfs_pool},
    require_vm, sh,
};
use test_support::sshd::{self, LOGIN, SERVER, Sshd};

use super::{
    LOCAL, THIN, ZFS, cluster::Cluster, create_cluster, start_separate_nodes, table::CREATE_TEMPLATE,
    used_volume_group,
};

const SSHD: &str = "/run/source";

struct Sides {
    cluster: Cluster,
    sshd: Sshd,
}

impl Sides {
    fn start() -> Option<Self> {
        require_vm();
        if !sshd::is_possible() {
            return None;
        }
        start_udev();
        let cluster = start_separate_nodes(2);
        create_cluster(&cluster, 1, "source");
        create_cluster(&cluster, 2, "target");
        let mut server = Command::new(SERVER);
        server.env("QUORATE_ROOT", "/run/nodes/hp1").env("PATH", cluster.on(1, "printenv PATH"));
        let runtime = tokio::runtime::Runtime::new().expect("a runtime");
        let sshd = runtime.block_on(Sshd::start(server, Ipv4Addr::LOCALHOST.into(), Path::new(SSHD)));
        Some(Self { cluster, sshd })
    }

    /// The nodes see the same devices, so each cluster has its own pools behind the same names of storages.
    fn set_storages(&self, source: &str, target: &str) {
        self.cluster.put_on(1, "storage.cfg", &format!("{LOCAL}{source}"));
        self.cluster.put_on(2, "storage.cfg", &format!("{LOCAL}{target}"));
    }

    /// Pulls a guest. The source runs the script `change` between the first copy and the shutdown.
    fn pull(&self, vmid: u32, change: &str) {
        // The source's other commands get the deadline of `Cluster::try_on`.
        let script = format!(
            "#!/bin/sh -e\nPATH=${{PATH#*:}}\n\
             if [ \"$1\" = shutdown ]; then\n{change}\nelse set -- --timeout 10m \"$@\"; fi\n\
             exec \"${{0##*/}}\" \"$@\"\n"
        );
        for program in ["qm", "pct", "pvesm"] {
            fs::write(format!("{SSHD}/bin/{program}"), &script).expect("/run is writable");
        }
        sh(&format!("chmod +x {SSHD}/bin/*"));
        // The guests ignore their shutdown.
        let options =
            format!("--ssh-config {} --trust --force-stop --shutdown-timeout 1", self.sshd.config());
        let log = self.cluster.on(2, &format!("pvecm pull {LOGIN} {vmid} {options} 2>&1"));
        assert!(log.contains(&format!("guest {vmid} is here (downtime")), "{log}");
    }

    /// Pulls the running VM 100, and compares the original device of each of its disks with the copy.
    fn pull_vm(&self, disks: &[(&str, &str, &str)]) {
        let mut change = Vec::new();
        for (key, original, _) in disks {
            sh(&format!(
                "dd if=/dev/urandom of={original} bs=1M seek=1 count=3 iflag=fullblock oflag=direct"
            ));
            for command in ["write -q -P 9 1M 64k", "write -q -P 0 2M 1M", "write -q -P 8 5M 64k", "flush"] {
                change.push(format!("qm --timeout 10m monitor 100 'qemu-io -d {key} \"{command}\"'"));
            }
        }
        self.cluster.on(1, "qm start 100");
        self.pull(100, &change.join("\n"));
        self.cluster.has_continued(2, 100);
        for (_, original, copy) in disks {
            sh(&format!(
                "qemu-io -r -U -f raw -t none -c 'read -q -P 9 1M 64k' -c 'read -q -P 0 2M 1M' {copy}
                 qemu-img compare -U -T none -f raw -F raw {original} {copy}"
            ));
        }
    }

    /// Pulls a running container whose root is on this storage, and checks its files. Returns its configuration.
    fn pull_container(&self, storage: &str) -> String {
        let shell = |script: &str| format!("exec 200 -- /bin/sh -ec '{script}'");
        let describe = "md5sum /big /file; stat -c \"%n %u %g %a %h\" /big /link /new; test ! -e /gone";
        self.cluster.on(1, CREATE_TEMPLATE);
        self.cluster.on(1, &format!("pct create 200 local:vztmpl/idle.tar --rootfs {storage}:0.016 --start"));
        let fill = "/bin/busybox --install -s /bin; head -c 2000000 /dev/urandom >/big; chown 33:34 /big
            ln /big /link; echo before >/file; echo >/gone; sync /big";
        self.cluster.on(1, &format!("pct {}", shell(fill)));
        // The first write changes neither the size nor the time.
        let change = format!(
            "touch -r /file /time; echo after! >/file; touch -r /time /file; rm /gone; echo >/new; {describe}"
        );
        self.pull(200, &format!("pct --timeout 10m {} </dev/null >/run/expected", shell(&change)));
        let expected = sh("cat /run/expected");
        assert!(expected.contains("/link 33 34"), "{expected}");
        assert_eq!(self.cluster.on(2, &format!("pct {}", shell(describe))), expected);
        self.cluster.on(2, "pct config 200")
    }
}

#[test]
#[ignore = "takes minutes; run-tests --long"]
fn long_a_vm_and_a_container_are_pulled_from_lvm_and_lvmthin() {
    let Some(sides) = Sides::start() else { return };
    volume_group("thick", 64);
    used_volume_group("thick2");
    thin_pool("pve", 256);
    thin_pool("pve2", 256);
    let storages = format!("lvm: lvm\n\tvgname thick\n\nlvmthin: thin\n{THIN}");
    sides.set_storages(&storages, &storages.replace("thick", "thick2").replace("pve", "pve2"));
    sides.cluster.create_counter(100, "thin:0");
    sides.cluster.on(1, "qm set 100 --scsi1 lvm:0.008");
    sides.pull_vm(&[
        ("scsi0", "/dev/pve/vm-100-disk-0", "/dev/pve2/vm-100-disk-0"),
        ("scsi1", "/dev/thick/vm-100-disk-0", "/dev/thick2/vm-100-disk-0"),
    ]);
    let config = sides.pull_container("thin");
    assert!(config.contains("rootfs: thin:vm-200-"), "{config}");
}

#[test]
#[ignore = "takes minutes; run-tests --long"]
fn long_a_vm_and_a_containers_subvolume_are_pulled_from_zfs() {
    let Some(sides) = Sides::start() else { return };
    zfs_pool("tank", 512);
    sh("zfs create tank/here");
    let storage = format!("zfspool: zfs\n{ZFS}");
    sides.set_storages(&storage, &storage.replace("tank/data", "tank/here"));
    sides.cluster.create_counter(100, "zfs:0");
    sides.pull_vm(&[("scsi0", "/dev/zvol/tank/data/vm-100-disk-0", "/dev/zvol/tank/here/vm-100-disk-0")]);
    let config = sides.pull_container("zfs");
    assert!(config.contains("rootfs: zfs:subvol-200-"), "{config}");
}
