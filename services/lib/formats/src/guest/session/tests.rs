//! The allow-list, and the comparison of whole files.

use super::*;

const CONTAINER: &str = "rootfs: local:100/vm-100-disk-0.raw,size=8M\nunprivileged: 1\n";
const PRIVILEGED: &str = "rootfs: local:100/vm-100-disk-0.raw,size=8M\n";

fn vmid() -> Vmid {
    Vmid::try_from(100).unwrap()
}

/// The key for which a file is denied.
fn denied(kind: GuestKind, before: &str, after: &str) -> Option<String> {
    check_file(kind, vmid(), before.as_bytes(), after.as_bytes()).err().map(|denied| denied.key)
}

#[test]
fn ordinary_settings_are_allowed() {
    let vm = "#web server%3A production\nboot: order=scsi0;net0\ncores: 2\ncpu: x86-64-v2-AES\n\
              ide2: local:iso/debian.iso,media=cdrom\nmachine: pc-q35-7.2\nmemory: 2048\nname: web.example\n\
              net0: virtio=BC:24:11:00:00:01,bridge=vmbr0,firewall=1\nostype: l26\nscsihw: virtio-scsi-pci\n\
              scsi0: local:100/vm-100-disk-0.qcow2,cache=none,discard=on,size=32G\nserial0: socket\n\
              smbios1: uuid=0a2c4e6f-1111-4222-8333-444455556666\nstartup: order=1,up=30\ntags: a;b\n\
              bios: ovmf\nefidisk0: local:100/vm-100-disk-2.raw,efitype=4m\nmeta: creation-qemu=10.0.2,ctime=1\n\
              tpmstate0: local:100/vm-100-disk-3.raw,version=v2.0\nwatchdog: i6300esb,action=reset\n\
              unused0: local:100/vm-100-disk-1.raw\n\n[PENDING]\ndelete: cores\nmemory: current=4096\n";
    assert_eq!(denied(GuestKind::Vm, "", vm), None);
    assert_eq!(denied(GuestKind::Vm, "", &vm.replace('\n', " \r\n")), None);
    let more = "features: nesting=1\nhostname: db\nmemory: 64\nnet0: name=eth0,bridge=vmbr0,ip=10.0.0.5/24\n";
    assert_eq!(denied(GuestKind::Container, CONTAINER, &format!("{CONTAINER}{more}")), None);
}

#[test]
fn what_reaches_the_host_is_denied_in_requests_and_in_every_part_of_a_file() {
    let vm = [
        ("args", "-S"),
        ("hookscript", "local:snippets/x"),
        ("hostpci0", "0000:01:00.0"),
        ("usb0", "host=1-2"),
        ("parallel0", "/dev/parport0"),
        ("serial0", "/dev/ttyS0"),
        ("rng0", "source=/x"),
        ("virtiofs0", "share"),
        ("cicustom", "user=local:snippets/x"),
        ("vmstate", "local:100/vm-100-disk-0.qcow2"),
        ("runningmachine", "pc"),
        ("futurekey", "1"),
        ("machine", "type=firmware=x"),
        ("machine", "pc,dumpdtb=x"),
        ("cpu", "cputype=a=b"),
        ("scsihw", "loader,file=x"),
        ("name", "a,process=b"),
        ("net0", "virtio,bridge=vmbr0,script=x"),
        ("scsi0", "/x/disk"),
        ("scsi0", "file=local:100/vm-100-disk-0.raw,volume=/x/disk"),
        ("scsi0", "local:1,import-from=/x/disk"),
        ("scsi0", "local:101/vm-101-disk-0.raw"),
        ("efidisk0", "local:101/vm-101-disk-0.raw"),
        ("efidisk0", "local:1,volume=local:101/vm-101-disk-0.raw"),
        ("tpmstate0", "/x/state"),
        ("tpmsnapshot", "local:101/vm-101-disk-0.raw"),
        ("runningcpu", "host"),
        ("affinity", "0"),
        ("ide2", "cdrom,media=cdrom"),
        ("unused0", "local:101/vm-101-disk-0.raw"),
    ];
    let container = [
        ("hookscript", "local:snippets/x"),
        ("mp0", "/x,mp=/mnt"),
        ("mp0", "mp=/mnt,volume=/dev/sda1"),
        ("mp0", "local:100/vm-100-disk-9.raw,mp=/mnt"),
        ("mp0", "local-lvm:vm-101-disk-0,mp=/mnt"),
        ("mp0", "tank:subvol-100-disk-0,mp=/mnt"),
        ("features", "fuse=1"),
        ("dev0", "/x"),
        ("features", "mount=nfs"),
        ("features", "nesting=1,mknod=1"),
        ("rootfs", "/x"),
        ("rootfs", "local:100/vm-100-disk-9.raw"),
        ("hostname", "a\rlxc.x = y"),
        ("net0", "name=eth0,script.up=x"),
    ];
    for (kind, base, entries) in
        [(GuestKind::Vm, "memory: 16\n", &vm[..]), (GuestKind::Container, CONTAINER, &container[..])]
    {
        for (key, value) in entries {
            assert_eq!(check_entry(kind, vmid(), key, value).unwrap_err().key, *key, "{value}");
            for section in ["", "[PENDING]\n", "[snap]\n", "[special:cloudinit]\n"] {
                let own = if section.is_empty() || section == "[PENDING]\n" { "" } else { base };
                let after = format!("{base}{section}{own}{key}: {value}\n");
                assert_eq!(denied(kind, base, &after).as_deref(), Some(*key), "{after}");
            }
        }
    }
}

#[test]
fn no_spelling_of_a_raw_lxc_line_is_allowed() {
    for line in [
        "lxc.idmap: u 0 0 65536",
        "lxc.idmap:",
        "lxc.hook.pre-start = x #:",
        "lxc.include=x",
        " lxc.cap.drop : ",
        "\u{feff}lxc.cap.drop:",
        "LXC.cap.drop:",
        "anything else",
    ] {
        for section in ["", "[PENDING]\n"] {
            let after = format!("{CONTAINER}{section}{line}\n");
            assert!(denied(GuestKind::Container, CONTAINER, &after).is_some(), "{after}");
        }
    }
}

#[test]
fn a_line_that_a_later_one_overrides_is_checked_too() {
    let before = "args: -a\n";
    assert_eq!(denied(GuestKind::Vm, before, "args: -b\nargs: -a\n").as_deref(), Some("args"));
}

#[test]
fn what_root_wrote_can_be_kept_or_removed_but_not_changed() {
    let before =
        "args: -a\nscsi0: /x/disk,ro=1\nmemory: 16\n\n[old]\nhookscript: local:snippets/x\nsnaptime: 1\n";
    for (after, expected) in [
        (before.replace("16", "32"), None),
        (before.replace("args: -a\n", ""), None),
        ("memory: 16\n".to_owned(), None),
        (before.replace("-a", "-b"), Some("args")),
        (before.replace(",ro=1", ""), Some("scsi0")),
        (before.replace("scsi0", "scsi1"), Some("scsi1")),
        // Root never combined these.
        (format!("hookscript: local:snippets/x\n{before}"), Some("hookscript")),
        (format!("{before}args: -a\n"), Some("args")),
    ] {
        assert_eq!(denied(GuestKind::Vm, before, &after).as_deref(), expected, "{after}");
    }
}

#[test]
fn raw_lxc_lines_stay_complete_and_in_order() {
    let (first, second) = ("lxc.cap.drop:\n", "lxc.cap.drop: sys_admin\n");
    let before = format!("{CONTAINER}{first}{second}");
    assert_eq!(denied(GuestKind::Container, &before, &format!("memory: 64\n{before}")), None);
    assert_eq!(denied(GuestKind::Container, &before, CONTAINER).as_deref(), Some("lxc.*"));
    for lines in [first.to_owned(), format!("{second}{first}"), format!("{first}{second}{first}")] {
        assert!(denied(GuestKind::Container, &before, &format!("{CONTAINER}{lines}")).is_some(), "{lines}");
    }
}

#[test]
fn a_container_does_not_become_privileged_and_a_privileged_one_gets_no_features() {
    for after in [
        PRIVILEGED.to_owned(),
        format!("{CONTAINER}unprivileged: 0\n"),
        format!("{CONTAINER}[PENDING]\ndelete: unprivileged\n"),
        format!("{CONTAINER}[PENDING]\nunprivileged: 0\n"),
        format!("{CONTAINER}[old]\nmemory: 64\n"),
    ] {
        assert_eq!(denied(GuestKind::Container, CONTAINER, &after).as_deref(), Some(UNPRIVILEGED), "{after}");
    }
    assert_eq!(denied(GuestKind::Container, PRIVILEGED, &format!("{PRIVILEGED}memory: 64\n")), None);
    let nesting = format!("{PRIVILEGED}features: nesting=1\n");
    assert_eq!(denied(GuestKind::Container, PRIVILEGED, &nesting).as_deref(), Some(FEATURES));
    // The placeholder of a container that is being created has no `unprivileged` yet.
    assert_eq!(denied(GuestKind::Container, "lock: create\n", PRIVILEGED).as_deref(), Some(ROOTFS));

    let parsed = |text: &str| VmConfig::parse(text.as_bytes()).unwrap();
    assert!(check_container_key(&parsed(CONTAINER), FEATURES).is_ok());
    assert!(check_container_key(&parsed(PRIVILEGED), FEATURES).is_err());
    assert!(check_new_container([(UNPRIVILEGED, "1")].into_iter()).is_ok());
    assert!(check_new_container([(UNPRIVILEGED, "1"), (UNPRIVILEGED, "0")].into_iter()).is_err());
    assert!(check_new_container([("memory", "64")].into_iter()).is_err());
}

#[test]
fn a_vm_with_access_to_the_host_is_not_cloned() {
    let check = |text: &str| check_clone(vmid(), &VmConfig::parse(text.as_bytes()).unwrap());
    assert!(
        check("meta: ctime=1\nparent: old\nscsi0: local:100/vm-100-disk-0.raw\n\n[old]\nargs: -S\n").is_ok()
    );
    assert_eq!(check("args: -S\n").unwrap_err().key, "args");
}

#[test]
fn a_rollback_does_not_restore_what_root_has_withdrawn() {
    let snapshot =
        "[old]\nargs: -a\nmemory: 16\nparent: older\nrunning-nets-host-mtu: net0=1500\nsnaptime: 1\n";
    let check = |now: &str| {
        let config = VmConfig::parse(format!("{now}{snapshot}").as_bytes()).unwrap();
        check_rollback(vmid(), &config, &config.snapshot("old").unwrap()).err().map(|denied| denied.key)
    };
    assert_eq!(check("args: -a\nmemory: 32\n"), None);
    assert_eq!(check("args: -b\n").as_deref(), Some("args"));
    assert_eq!(check("").as_deref(), Some("args"));
    assert_eq!(check("args: -a\n[PENDING]\ndelete: args\n").as_deref(), Some("args"));
}

#[test]
fn a_pending_removal_of_a_reserved_key_cannot_be_reverted() {
    let before = "args: -a\nmemory: 16\n[PENDING]\ndelete: args\n";
    assert_eq!(denied(GuestKind::Vm, before, &before.replace("16", "32")), None);
    assert_eq!(denied(GuestKind::Vm, before, "args: -a\nmemory: 16\n").as_deref(), Some("args"));
}

#[test]
fn a_container_is_cloned_and_rolled_back_only_without_new_access_to_the_host() {
    let parse = |more: &str| VmConfig::parse(format!("{CONTAINER}{more}").as_bytes()).unwrap();
    let plain =
        parse("features: nesting=1\nmp0: local:100/b.raw,mp=/data\nnameserver: 192.0.2.53\nparent: a\n");
    assert_eq!(check_entry(GuestKind::Container, vmid(), "mp0", "local:8,mp=/data,backup=1"), Ok(()));
    assert_eq!(check_container_clone(vmid(), &plain), Ok(()));
    assert_eq!(check_container_rollback(vmid(), &parse(""), &plain), Ok(()));
    for (line, key) in [
        ("unprivileged: 0\n", "unprivileged"),
        ("mp0: /srv,mp=/data\n", "mp0"),
        ("mp0: local:101/b.raw,mp=/data\n", "mp0"),
        ("features: mount=nfs\n", "features"),
        ("lxc.cap.drop: mknod\n", "lxc.cap.drop"),
    ] {
        let reserved = parse(line);
        assert_eq!(check_container_clone(vmid(), &reserved).unwrap_err().key, key);
        assert_eq!(check_container_rollback(vmid(), &plain, &reserved).unwrap_err().key, key);
        assert_eq!(check_container_rollback(vmid(), &reserved, &reserved), Ok(()));
    }
    let confined = parse("lxc.cap.drop: mknod\n");
    assert_eq!(check_container_rollback(vmid(), &confined, &plain).unwrap_err().key, "lxc.*");
}

#[test]
fn a_mount_point_keeps_only_the_own_volume_that_it_has() {
    let config =
        VmConfig::parse(b"mp0: lvm:vm-100-disk-1,mp=/a\nmp1: lvm:vm-101-disk-0,mp=/b,ro=1\n").unwrap();
    let kept = |key, value| without_kept_volume(vmid(), &config, key, value);
    assert_eq!(kept("mp0", "lvm:vm-100-disk-1,mp=/c").as_deref(), Some("lvm:1,mp=/c"));
    assert_eq!(kept("mp0", "lvm:vm-100-disk-2,mp=/c"), None);
    assert_eq!(kept("mp1", "lvm:vm-101-disk-0,mp=/b"), None);
    assert_eq!(kept("mp2", "lvm:vm-100-disk-1,mp=/c"), None);
}

#[test]
fn only_a_containers_own_unused_volume_is_attached() {
    let text =
        "unused0: lvm:vm-100-disk-1\nunused1: lvm:vm-101-disk-0\n\n[old]\nunused2: lvm:vm-100-disk-2\n";
    let config = VmConfig::parse(text.as_bytes()).unwrap();
    let attached = |volume| without_kept_volume(vmid(), &config, "mp3", &format!("lvm:{volume},mp=/c"));
    assert_eq!(attached("vm-100-disk-1").as_deref(), Some("lvm:1,mp=/c"));
    assert_eq!([attached("vm-101-disk-0"), attached("vm-100-disk-2")], [None, None]);
    check_entry(GuestKind::Container, vmid(), "unused0", "lvm:vm-100-disk-2").unwrap_err();
}
