//! The verdicts on a cluster with typical guests of Proxmox VE, read from a directory and from a database.

use quorate_config_backup::{Entry, Snapshot};

use super::*;
use crate::output::Format;

const STORAGES: &str = "\
dir: local\n\tpath /var/lib/vz\n\tcontent iso,vztmpl,backup,images,rootdir\n
lvmthin: local-lvm\n\tthinpool data\n\tvgname pve\n\tcontent rootdir,images\n
zfspool: tank\n\tpool tank\n\tcontent images,rootdir\n
iscsi: san\n\tportal san.example\n\ttarget iqn.2026-01.example:san\n
dir: usb\n\tpath /mnt/usb/pve\n\tcontent images\n\tis_mountpoint /mnt/usb\n
btrfs: fast\n\tpath /fast\n\tcontent images\n
nfs: nas\n\texport /vm\n\tserver nas.example\n\tcontent images,snippets\n\tnodes pve1\n";

const WINDOWS: &str = "\
agent: 1
bios: ovmf
boot: order=scsi0;ide2;net0
cores: 4
cpu: x86-64-v2-AES
efidisk0: nas:100/vm-100-disk-0.qcow2,efitype=4m,pre-enrolled-keys=1,size=528K
ide2: local:iso/virtio-win.iso,media=cdrom,size=715188K
machine: pc-q35-9.2+pve1
memory: 8192
name: win11
net0: virtio=BC:24:11:00:00:01,bridge=vmbr0,firewall=1,tag=20
ostype: win11
scsi0: nas:100/vm-100-disk-1.qcow2,discard=on,iothread=1,size=64G,ssd=1
scsihw: virtio-scsi-single
tpmstate0: nas:100/vm-100-disk-2.raw,size=4M,version=v2.0
unused0: san:0.0.1.scsi-36001
";

/// Path below `nodes/`, configuration, and the keys that block the guest with a word of each reason.
type Case = (&'static str, &'static str, &'static [(&'static str, &'static str)]);

const GUESTS: [Case; 23] = [
    ("pve1/qemu-server/100", WINDOWS, &[]),
    (
        "pve1/qemu-server/101",
        "cipassword: hunter2\nide2: local-lvm:vm-101-cloudinit,media=cdrom\nscsi0: local-lvm:vm-101-disk-0,size=32G\n",
        &[],
    ),
    (
        "pve2/qemu-server/102",
        "scsi0: nas:102/vm-102-disk-0.qcow2\n",
        &[("scsi0", "not enabled for node 'pve2'")],
    ),
    (
        "pve1/qemu-server/103",
        "sata0: local:103/vm-103-disk-0.vmdk\ntpmstate0: local:103/vm-103-disk-1.qcow2,version=v2.0\n",
        &[("sata0", "not a raw or qcow2"), ("tpmstate0", "needs a raw volume")],
    ),
    (
        "pve1/qemu-server/104",
        "hostpci0: mapping=gpu\nvirtiofs0: media\n",
        &[("hostpci0", "mapping"), ("virtiofs0", "shared")],
    ),
    (
        "pve1/qemu-server/105",
        "cpu: custom-gone\nlock: backup\n",
        &[("lock", "backup"), ("cpu", "cpu-model: gone")],
    ),
    (
        "pve1/qemu-server/106",
        "net0: virtio,bridge=dmz\nvirtio0: old:106/a.raw\n",
        &[("virtio0", "not in storage.cfg"), ("net0", "SDN")],
    ),
    ("pve1/qemu-server/107", "[a]\n[a]\n", &[("file", "duplicate section")]),
    ("pve1/qemu-server/108", "ide2: debian.iso,media=cdrom\n", &[("ide2", "invalid volume ID")]),
    (
        "pve1/qemu-server/109",
        "memory: 512\n[PENDING]\nscsi0: fast:109/vm-109-disk-0.raw\n",
        &[("scsi0", "btrfs subvolume")],
    ),
    (
        "pve1/qemu-server/110",
        "scsi0: local:110/a.qcow2\n[old]\nscsi0: san:0.0.2.scsi-36002\nsnaptime: 1\n",
        &[],
    ),
    (
        "pve1/qemu-server/111",
        "cicustom: user=local:snippets/u.yaml\nide2: local:111/vm-111-cloudinit.qcow2,media=cdrom\n",
        &[("cicustom", "lacks 'snippets'")],
    ),
    (
        "pve1/qemu-server/112",
        "cores: 2\nlock: suspended\nvcpus: 4\n",
        &[("lock", "resume"), ("vcpus", "more than")],
    ),
    ("pve1/qemu-server/113", "hostpci0: 01:00,pcie=1\n", &[("hostpci0", "q35")]),
    (
        "pve1/qemu-server/114",
        "hostpci0: 01:00,pcie=1\nhugepages: 1024\nide2: cdrom,media=cdrom\nmachine: q35\nmemory: 2048\n\
         net0: virtio,bridge=vmbr0,mtu=9000\nnuma: 1\nscsi0: usb:114/a.raw\nusb7: host=1-2\nostype: l26\n",
        &[],
    ),
    ("pve1/qemu-server/115", "scsi0: local:9000/base-9000-disk-0.raw\n", &[("scsi0", "base image")]),
    (
        "pve1/qemu-server/116",
        "scsi0: san:0.0.3.scsi-36003\nscsi1: local:vm-116-disk-0\nscsi2: local-lvm:vm-116-disk-1.qcow2\n",
        &[
            ("scsi0", "'san' has the unsupported type iscsi"),
            ("scsi1", "not a valid name"),
            ("scsi2", "qcow2 image on a block storage"),
        ],
    ),
    (
        "pve1/lxc/200",
        "hostname: dns\nnet0: name=eth0,bridge=vmbr0,ip=dhcp\nrootfs: local:200/vm-200-disk-0.raw,size=4G\nunprivileged: 1\n",
        &[],
    ),
    ("pve2/lxc/201", "rootfs: tank:subvol-201-disk-0,size=8G\n", &[]),
    (
        "pve2/lxc/202",
        "mp0: /srv,mp=/a\nmp1: /mnt,mp=/a\nrootfs: local:202/a.raw\n",
        &[("mp1", "already mounted")],
    ),
    ("pve2/lxc/203", "rootfs: local:203/a.raw\nlxc.idmap: u 1 100000 5\n", &[("lxc.idmap", "user 0")]),
    ("pve1/qemu-server/9000", "name: a\u{1b}b\nscsi0: local:9000/base-9000-disk-0.raw\ntemplate: 1\n", &[]),
    ("pve1/qemu-server/10000", "scsi0: local:9000/base-9000-disk-0.raw/10000/vm-10000-disk-0.qcow2\n", &[]),
];

/// The cluster as a directory `pve` and as `config.db`.
fn cluster() -> tempfile::TempDir {
    let directory = tempfile::tempdir().unwrap();
    let shared = [
        ("storage.cfg", STORAGES),
        ("sdn/vnets.cfg", "vnet: dmz\n\tzone lab\n"),
        ("replication.cfg", "local: 201-0\n\ttarget pve1\n\tschedule never\n"),
        ("firewall/cluster.fw", "[OPTIONS]\nenable: 1\n"),
        ("firewall/100.fw", "[OPTIONS]\nenable: 1\n[RULES]\nIN PERMIT -p tcp\n"),
        ("priv/shadow.cfg", "hunter2\n"),
    ];
    let guests = GUESTS.iter().map(|(path, text, _)| (format!("nodes/{path}.conf"), *text));
    let mut snapshot = Snapshot::new();
    for (path, text) in guests.chain(shared.map(|(path, text)| (path.to_owned(), text))) {
        let file = directory.path().join("pve").join(&path);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        fs::write(file, text).unwrap();
        let entry = |node| Entry { node, version: 2, modified: 1 };
        snapshot
            .extend(path.match_indices('/').map(|(at, _)| (path[..at].to_owned(), entry(Node::Directory))));
        snapshot.insert(path, entry(Node::File(text.into())));
    }
    std::os::unix::fs::symlink("nodes/pve1/qemu-server", directory.path().join("pve/qemu-server")).unwrap();
    database::write(&directory.path().join("config.db"), 2, &snapshot).unwrap();
    directory
}

fn doctor(source: &Path) -> Result<(Exit, String), Error> {
    let mut printed = Vec::new();
    let exit = match run(source, &mut Output::new(Format::Text, &mut printed)) {
        Ok(()) => Exit::Success,
        Err(Error::Reported(exit)) => exit,
        Err(error) => return Err(error),
    };
    Ok((exit, String::from_utf8(printed).unwrap()))
}

#[test]
fn each_guest_is_ready_or_blocked_by_a_named_key() {
    let document = examine(&read(&cluster().path().join("pve")).unwrap());
    assert_eq!(document.guests.len(), GUESTS.len());
    for (guest, (path, _, expected)) in document.guests.iter().zip(GUESTS) {
        assert!(path.ends_with(&format!("/{}", guest.vmid)), "{path}: {guest:?}");
        assert_eq!((guest.ready, guest.blockers.len()), (expected.is_empty(), expected.len()), "{guest:?}");
        for (found, (key, word)) in guest.blockers.iter().zip(expected) {
            assert!(found.key == *key && found.reason.contains(word), "{guest:?}");
        }
    }
    let warned =
        |index: usize| document.guests[index].warnings.iter().map(|one| one.key.as_str()).collect::<Vec<_>>();
    assert_eq!((warned(0), warned(10)), (vec!["unused0", "firewall"], vec!["old.scsi0"]));
}

#[test]
fn a_directory_and_a_database_give_the_same_report() {
    let cluster = cluster();
    let (exit, report) = doctor(&cluster.path().join("pve")).unwrap();
    assert_eq!(doctor(&cluster.path().join("config.db")).unwrap(), (exit, report.clone()));
    assert_eq!(exit, Exit::Unfit);
    let needs = "  needs: QEMU 9.2 or later, bridge vmbr0, package nfs-common, package nftables, package ovmf, \
        packages swtpm and swtpm-tools\n";
    for part in [
        needs,
        "path /dev/cdrom, storage usb mounted at /mnt/usb\n",
        "yes (template)\n",
        "\n116\n  blocker: scsi0: storage 'san'",
        "package lvm2, package thin-provisioning-tools, thin pool pve/data\n",
        "  needs: ZFS dataset tank, package lxc, package zfsutils-linux\n",
        "  warning: replication.cfg: ",
    ] {
        assert!(report.contains(part), "{part}\n{report}");
    }
    assert!(report.ends_with("\n8 of 23 guests will run here\n"), "{report}");
    assert!(!report.contains("hunter2") && !report.contains('\u{1b}'), "{report}");
}

#[test]
fn other_input_is_an_error_and_not_an_empty_report() {
    let cluster = cluster();
    for path in ["pve/nodes", "pve/storage.cfg", "missing"] {
        assert!(matches!(doctor(&cluster.path().join(path)), Err(Error::ReadInput { .. })), "{path}");
    }
    fs::create_dir(cluster.path().join("nodes")).unwrap();
    assert_eq!(doctor(cluster.path()).unwrap().0, Exit::Success);
}
