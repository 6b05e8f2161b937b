//! Walks one column of the table in `docs/reference/storage.md`: each operation works, or is rejected, as it says.
//!
//! Between two rows, VM 100 runs on hp1 with one disk on the storage `s`, which holds nothing else.

use std::cell::Cell;

use ceph_fixture::Ceph;

use super::cluster::{Cluster, eventually};

const PAGE: &str = include_str!("../../../../../docs/reference/storage.md");
/// The most that one copy of the counter's disk, which is nearly empty, may occupy on a thin storage.
const THIN_BYTES_MAX: u64 = 16 << 20;
/// Writes the container template `local:vztmpl/idle.tar`.
pub(crate) const CREATE_TEMPLATE: &str = r##"sh -ec 'cache=$QUORATE_ROOT/var/lib/vz/template/cache; cd $(mktemp -d)
    mkdir -p $cache bin sbin dev proc sys; cp $(command -v busybox) bin; ln -s busybox bin/sh
    printf "#!/bin/sh\nexec busybox sleep 100000\n" >sbin/init; chmod 755 . sbin/init
    tar -cf $cache/idle.tar .'"##;

/// The storage `s` of a cluster with three nodes.
pub(crate) struct Subject<'a> {
    /// Its type, which is the head of its column.
    pub(crate) kind: &'a str,
    /// Its volumes are files.
    pub(crate) has_files: bool,
    /// The bytes that its volumes occupy, according to the storage's own tools.
    pub(crate) used: &'a dyn Fn() -> u64,
}

struct Walk<'a> {
    cluster: &'a Cluster,
    subject: &'a Subject<'a>,
    /// The byte at 2 MiB of VM 100's disk.
    mark: Cell<u8>,
}

/// The bytes in the objects of all images.
pub(crate) fn rbd_usage(ceph: &Ceph) -> u64 {
    let report = ceph.rbd(&["du", "--exact", "--format", "json"]);
    let (_, total) = report.split_once("\"total_used_size\":").unwrap_or_else(|| panic!("{report}"));
    total.trim_end_matches('}').parse().expect("a number of bytes")
}

/// Each row's operation, and whether the column allows it.
fn column(kind: &str) -> Vec<(&'static str, bool)> {
    let lines = PAGE.lines().skip_while(|line| !line.starts_with("| operation |"));
    let mut rows = lines
        .take_while(|line| line.starts_with('|'))
        .map(|line| line.trim_matches('|').split('|').map(str::trim).collect::<Vec<_>>());
    let head = rows.next().expect("the page has the table");
    let index = head.iter().position(|cell| *cell == format!("`{kind}`")).expect("the type has a column");
    // Any other cell names a condition, which the test's storage meets.
    rows.skip(1).map(|row| (row[0], row[index] != "no")).collect()
}

/// Runs the rows that `wanted` selects, in the table's order. HA is the last, as it ends a node.
pub(crate) fn walk(cluster: &Cluster, subject: &Subject<'_>, wanted: impl Fn(&str) -> bool) {
    let walk = Walk { cluster, subject, mark: Cell::new(0) };
    walk.create();
    for (operation, is_supported) in column(subject.kind).into_iter().filter(|(name, _)| wanted(name)) {
        println!("== {}: {operation}", subject.kind);
        let works = match operation {
            "create, import, start" | "thin disks" => {
                walk.assert_thin(1);
                continue;
            }
            "hot plug, resize" => walk.hot_plug_and_resize(),
            "UEFI, TPM and cloud-init volumes" => walk.state_volumes(),
            "snapshot" => walk.snapshot(false),
            "snapshot with RAM" => walk.snapshot(true),
            "full clone" => walk.full_clone(),
            "template and linked clone" => walk.linked_clone(),
            "backup, restore" => walk.backup(),
            "move disk" => walk.move_disk(),
            "offline migration" => walk.migrate(Cluster::migrate_offline),
            "live migration" => walk.migrate(Cluster::migrate_live),
            "container, with snapshots and moves" => walk.container(),
            "linked clone of a container" => walk.linked_container(),
            "HA" => return assert_eq!(walk.fail_over(), is_supported, "{operation}"),
            other => panic!("the table's row '{other}' has no test"),
        };
        assert_eq!(works, is_supported, "{operation}");
        walk.assert_disk(1, 100);
        assert_eq!(cluster.list(1, "s", "images"), [cluster.volume(1, 100, "scsi0")], "after {operation}");
    }
}

impl Walk<'_> {
    fn qm(&self, node: u8, arguments: &str) -> String {
        self.cluster.on(node, &format!("qm {arguments}"))
    }

    fn allows(&self, operation: &str) -> bool {
        column(self.subject.kind).contains(&(operation, true))
    }

    /// The option that gives a new disk snapshots.
    fn format(&self) -> &'static str {
        if self.subject.has_files { ",format=qcow2" } else { "" }
    }

    /// Changes the disk of VM 100, so that an older copy of it is recognized.
    fn change_disk(&self, node: u8) {
        self.mark.set(self.mark.get() + 1);
        self.cluster.write(node, 100, "scsi0", "2M", self.mark.get());
    }

    #[track_caller]
    fn assert_disk(&self, node: u8, vmid: u32) {
        self.cluster.assert_disk(node, vmid, self.mark.get());
    }

    /// Asserts that this many copies of the disk are as thin as the table says.
    #[track_caller]
    fn assert_thin(&self, copies: u64) {
        let is_thin = self.allows("thin disks");
        // A storage may free deleted volumes in the background.
        eventually("the storage's usage fits the table", || match (self.subject.used)() {
            used if (used <= copies * THIN_BYTES_MAX) == is_thin => Ok(()),
            used => Err(format!("{copies} disks occupy {used} bytes")),
        });
    }

    /// Starts a copy of VM 100, checks it, and destroys it.
    #[track_caller]
    fn check_copy(&self, vmid: u32, mark: u8) {
        self.qm(1, &format!("start {vmid}"));
        assert!(self.cluster.volume(1, vmid, "scsi0").starts_with("s:"));
        self.cluster.assert_disk(1, vmid, mark);
        self.qm(1, &format!("stop {vmid}"));
        self.qm(1, &format!("destroy {vmid}"));
    }

    /// Backs a guest up to `local` and restores it to `s`. `command` has `ARCHIVE` in the archive's place.
    fn back_up_and_restore(&self, vmid: u32, command: &str) {
        self.cluster.on(1, &format!("vzdump {vmid} --storage local"));
        let archives = self.cluster.list(1, "local", "backup");
        let archive = archives.iter().find(|name| name.contains(&format!("-{vmid}-"))).expect("an archive");
        self.cluster.on(1, &format!("{} --storage s", command.replace("ARCHIVE", archive)));
    }

    fn create(&self) {
        self.cluster.create_counter(100, &format!("s:0{}", self.format()));
        self.qm(1, "start 100");
        self.change_disk(1);
        self.assert_disk(1, 100);
    }

    fn hot_plug_and_resize(&self) -> bool {
        self.qm(1, "set 100 --scsi1 s:0.003");
        self.qm(1, "disk resize 100 scsi1 +9M");
        self.cluster.write(1, 100, "scsi1", "12M", 9);
        self.cluster.assert_holds(1, 100, "scsi1", &["9 12M 64k"]);
        let volume = self.cluster.volume(1, 100, "scsi1");
        self.qm(1, "set 100 --delete scsi1");
        self.qm(1, "stop 100");
        self.qm(1, "set 100 --delete unused0");
        self.cluster.on(1, &format!("pvesm free {volume}"));
        self.qm(1, "start 100");
        true
    }

    fn state_volumes(&self) -> bool {
        // The signatures of a firmware volume, of swtpm's state and of ISO 9660.
        let assert_filled = |vmid| {
            for (key, range) in
                [("efidisk0", "0x5f 40 1"), ("tpmstate0", "0x6e 0 1"), ("ide2", "0x43 32769 1")]
            {
                self.cluster.assert_holds(1, vmid, key, &[range]);
            }
        };
        let volumes = format!(
            "--efidisk0 s:1,efitype=4m{} --tpmstate0 s:1,version=v2.0 --ide2 s:cloudinit",
            self.format()
        );
        self.qm(
            1,
            &format!("create 101 --memory 64 --vga none --kvm 0 --freeze 1 --bios ovmf {volumes} --start"),
        );
        assert_filled(101);
        if self.allows("snapshot") {
            self.qm(1, "snapshot 101 state");
            self.qm(1, "rollback 101 state --start");
        }
        self.back_up_and_restore(101, "qmrestore ARCHIVE 102");
        self.qm(1, "start 102");
        for vmid in [101, 102] {
            assert_filled(vmid);
            self.qm(1, &format!("stop {vmid}"));
            self.qm(1, &format!("destroy {vmid}"));
        }
        true
    }

    fn snapshot(&self, with_memory: bool) -> bool {
        self.cluster.has_continued(1, 100);
        let option = if with_memory { "--vmstate" } else { "" };
        if let Err(error) = self.cluster.try_on(1, &format!("qm snapshot 100 before {option}")) {
            assert!(error.contains("SNAPSHOT_IMPOSSIBLE"), "{error}");
            return false;
        }
        let mark = self.mark.get();
        self.change_disk(1);
        if !with_memory {
            self.qm(1, "clone 100 101 --snapname before");
            self.check_copy(101, mark);
        }
        self.qm(1, "rollback 100 before --start");
        self.mark.set(mark);
        assert_eq!(
            self.cluster.has_continued(1, 100),
            with_memory,
            "the VM continues only from saved memory"
        );
        self.qm(1, "delsnapshot 100 before");
        true
    }

    fn full_clone(&self) -> bool {
        self.change_disk(1);
        self.qm(1, "clone 100 101");
        self.qm(1, "clone 101 102");
        self.assert_thin(3);
        self.qm(1, "destroy 101");
        self.check_copy(102, self.mark.get());
        true
    }

    fn linked_clone(&self) -> bool {
        self.qm(1, "clone 100 900");
        self.qm(1, "template 900");
        let linked = self.cluster.try_on(1, "qm clone 900 101 --full 0");
        match &linked {
            Ok(_) => {
                self.qm(1, "start 101");
                self.cluster.write(1, 101, "scsi0", "2M", 99);
                self.qm(1, "stop 101");
                self.check_copy(101, 99);
            }
            Err(error) => assert!(error.contains("cannot create a linked clone"), "{error}"),
        }
        // The template is unchanged, and without linked clones it gives a full one.
        self.qm(1, "clone 900 102");
        self.check_copy(102, self.mark.get());
        self.qm(1, "destroy 900");
        linked.is_ok()
    }

    fn backup(&self) -> bool {
        self.change_disk(1);
        self.back_up_and_restore(100, "qmrestore ARCHIVE 101");
        self.assert_thin(2);
        self.check_copy(101, self.mark.get());
        true
    }

    fn move_disk(&self) -> bool {
        self.qm(1, "disk move 100 scsi0 local --format qcow2 --delete");
        self.change_disk(1);
        self.qm(1, "disk move 100 scsi0 s --delete");
        self.assert_thin(1);
        self.change_disk(1);
        self.qm(1, "stop 100");
        self.qm(1, "disk move 100 scsi0 local --format qcow2 --delete");
        self.qm(1, "disk move 100 scsi0 s --delete");
        self.qm(1, "start 100");
        self.assert_thin(1);
        true
    }

    /// To hp2 on the same storage, and back from a qcow2 file.
    fn migrate(&self, migrate: impl Fn(&Cluster, u32, (u8, u8), &str)) -> bool {
        migrate(self.cluster, 100, (1, 2), "");
        self.assert_disk(2, 100);
        self.assert_thin(1);
        self.qm(2, "disk move 100 scsi0 local --format qcow2 --delete");
        self.change_disk(2);
        migrate(self.cluster, 100, (2, 1), "--targetstorage s");
        self.assert_thin(1);
        true
    }

    fn container(&self) -> bool {
        let pct = |node: u8, arguments: &str| self.cluster.on(node, &format!("pct {arguments}"));
        let shell =
            |node: u8, vmid: u32, script: &str| pct(node, &format!("exec {vmid} -- /bin/sh -c '{script}'"));
        let assert_files = |node: u8, vmid: u32, word: &str| {
            assert_eq!(shell(node, vmid, "busybox cat /file /data/file"), format!("{word}\n{word}"));
        };
        let write = |word: &str| shell(1, 200, &format!("echo {word} >/file; echo {word} >/data/file"));
        self.cluster.on(1, CREATE_TEMPLATE);
        pct(1, "create 200 local:vztmpl/idle.tar --rootfs s:0.016 --mp0 s:0.008,mp=/data,backup=1 --start");
        write("one");
        pct(1, "snapshot 200 before");
        write("two");
        pct(1, "clone 200 201");
        self.back_up_and_restore(200, "pct restore 202 ARCHIVE");
        for vmid in [201, 202] {
            pct(1, &format!("start {vmid}"));
            assert_files(1, vmid, "two");
            pct(1, &format!("stop {vmid}"));
            pct(1, &format!("destroy {vmid}"));
        }
        pct(1, "rollback 200 before --start");
        assert_files(1, 200, "one");
        pct(1, "delsnapshot 200 before");
        pct(1, "resize 200 mp0 +24M");
        shell(
            1,
            200,
            "busybox dd if=/dev/urandom of=/data/large bs=1M count=12 conv=fsync && busybox rm /data/large",
        );
        // The nodes share a kernel, in which a shared volume can be mounted only once.
        pct(1, "stop 200");
        pct(1, "migrate 200 hp2");
        pct(2, "migrate 200 hp1 --target-storage local");
        // The migration has left the volumes of a shared storage in place.
        for storage in if self.allows("HA") { ["local", "s"] } else { ["s", "local"] } {
            pct(1, &format!("move-volume 200 mp0 {storage} --delete"));
        }
        pct(1, "start 200");
        assert_files(1, 200, "one");
        pct(1, "stop 200");
        pct(1, "destroy 200");
        assert_eq!(self.cluster.list(1, "local", "images"), [""; 0]);
        true
    }

    fn linked_container(&self) -> bool {
        let pct = |arguments: &str| self.cluster.on(1, &format!("pct {arguments}"));
        // Fails if another clone's file has reached the template.
        let write_first = |vmid: u32| {
            pct(&format!("start {vmid}"));
            pct(&format!("exec {vmid} -- /bin/sh -ec 'test ! -e /file; echo >/file'"));
            pct(&format!("stop {vmid}"));
        };
        self.cluster.on(1, CREATE_TEMPLATE);
        pct("create 210 local:vztmpl/idle.tar --rootfs s:0.016");
        pct("set 210 --mp0 s:0.008,mp=/data,backup=1");
        pct("template 210");
        let error = self.cluster.try_on(1, "pct clone 210 100").expect_err("the VMID is taken");
        assert!(error.contains("GUEST_EXISTS") && !pct("config 210").contains("s:base"), "{error}");
        let linked = self.cluster.try_on(1, "pct clone 210 211 --full 0");
        match &linked {
            Ok(_) => {
                assert!(pct("config 210").contains("rootfs: s:base"));
                write_first(211);
                self.back_up_and_restore(210, "pct restore 213 ARCHIVE");
                pct("clone 210 212 --full");
                write_first(212);
                [211, 212, 213].into_iter().for_each(|vmid| drop(pct(&format!("destroy {vmid}"))));
            }
            Err(error) => assert!(error.contains("cannot create a linked clone"), "{error}"),
        }
        pct("destroy 210");
        linked.is_ok()
    }

    /// Whether VM 100 runs again after the loss of its node.
    fn fail_over(&self) -> bool {
        self.cluster.on(1, "ha-manager add vm:100 --replica none");
        let guard =
            |node: u8| self.cluster.directory.join(format!("hp{node}/run/quorate/guests/100/guard.pid"));
        eventually("the other nodes know that HA guards the VM", || {
            let status = self.cluster.try_on(2, "pvecm cfg get nodes/hp1/lrm_status")?;
            let lists = |key: &str| {
                status
                    .split_once(key)
                    .and_then(|(_, rest)| rest.split(']').next())
                    .is_some_and(|list| list.contains("vm:100"))
            };
            if lists("\"guarded\"") || lists("\"exempt\"") { Ok(()) } else { Err(status) }
        });
        if matches!(self.subject.kind, "cifs" | "lvm") {
            let needs_watchdog = |expected: bool| {
                eventually("the status shows whether the VM needs a watchdog", || {
                    let status = self.cluster.try_on(2, "ha-manager status 2>&1")?;
                    let cause = if expected { "scsi0 has no lock between hosts" } else { "is unprotected" };
                    if status.contains(cause) == expected { Ok(()) } else { Err(status) }
                });
            };
            needs_watchdog(true);
            self.cluster.on(1, "pvesm set s --image-locking 0");
            needs_watchdog(false);
        }
        self.cluster.playground("kill hp1").expect("the node runs");
        let survivor = eventually("HA has decided", || {
            let status = self.cluster.try_on(2, "ha-manager status 2>&1")?;
            match [2, 3].into_iter().find(|node| guard(*node).exists()) {
                None if !status.contains("is exempt from fencing") => Err(status),
                survivor => Ok(survivor),
            }
        });
        let Some(node) = survivor else { return false };
        assert!(!self.cluster.has_continued(node, 100), "it has booted anew");
        self.assert_disk(node, 100);
        true
    }
}
