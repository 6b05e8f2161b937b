//! The support table and the allow-list of `quorate-formats`, checked against what QEMU and LXC receive.

use proptest::prelude::*;
use quorate_formats::{
    guest::{
        VmConfig, session,
        settings::{of_next_start, schema},
    },
    settings::{Support, Values},
};
use quorate_types::GuestKind;

use crate::{command_line, container};

const CONTAINER: &str = "rootfs: local:100/vm-100-disk-0.raw,size=8M\nunprivileged: 1\n";
const VM_BASE: &str = "net0: virtio\nscsi0: local:100/a.raw\nscsi1: local:100/b.raw\n";
const CONTAINER_BASE: &str = "net0: name=eth0,bridge=vmbr0\nrootfs: local:100/a.raw\n";

fn parse(text: &str) -> VmConfig {
    VmConfig::parse(text.as_bytes()).unwrap()
}

fn findings(kind: GuestKind, text: &str) -> Vec<String> {
    of_next_start(kind, &parse(text)).iter().map(|one| format!("{} {}", one.support, one.key)).collect()
}

/// QEMU's arguments or LXC's configuration for the base guest with one more line.
fn launched(kind: GuestKind, line: &str) -> String {
    let vmid = 100.try_into().unwrap();
    if kind == GuestKind::Container {
        return container::settings(
            vmid,
            &parse(&format!("{CONTAINER_BASE}{line}")),
            &container::Host::default(),
        )
        .unwrap();
    }
    command_line::tests::line(&format!("{VM_BASE}{line}"))
}

#[test]
fn a_scsi_disk_has_a_device_id_unless_its_serial_number_can_be_one() {
    for (length, has_device_id) in [(20, false), (21, true), (36, true)] {
        let serial = format!("serial={}", "S".repeat(length));
        let line = command_line::tests::line(&format!("scsi0: local:100/a.raw,{serial}\n"));
        assert!(line.contains(&serial) && line.contains("device_id=drive-scsi0") == has_device_id, "{line}");
    }
    let too_long = format!("scsi0: local:100/a.raw,serial={}\n", "S".repeat(37));
    assert_eq!(findings(GuestKind::Vm, &too_long), ["rejected scsi0"]);
}

#[test]
fn implemented_hardware_settings_reach_qemu_or_lxc() {
    let disk = |option: &str| format!("scsi0: local:100/a.raw,{option}");
    let (cache, aio, discard, ro) =
        (disk("cache=unsafe"), disk("aio=native"), disk("discard=on"), disk("ro=1"));
    let vm = [
        ("name: web", "-name web"),
        ("acpi: 0", "acpi=off"),
        ("agent: 1", "name=org.qemu.guest_agent.0"),
        ("agent: 1,type=isa", "isa-serial,chardev=qga0"),
        ("allow-ksm: 0", "mem-merge=off"),
        ("audio0: device=AC97,driver=none", "AC97,id=audiodev0,bus=pci.2,addr=0xc"),
        ("keyboard: de", "-k de"),
        ("localtime: 1", "base=localtime"),
        ("tdf: 1", "driftfix=slew"),
        ("startdate: 2006-06-17", "base=2006-06-17"),
        ("machine: q35,viommu=intel,aw-bits=48", "intel-iommu,intremap=on,caching-mode=on,aw-bits=48"),
        ("numa: 1\nsockets: 2", "node,nodeid=1,cpus=1-1,memdev=ram-node1"),
        (
            "numa: 1\nnuma0: cpus=0,memory=512,hostnodes=0;2-3,policy=bind",
            "host-nodes=0-0,host-nodes=2-3,policy=bind",
        ),
        ("numa: 1\nhugepages: 2", "hugetlb=on,hugetlbsize=2M"),
        ("virtiofs2: media", "bus=pci.5,addr=0x3,chardev=virtiofs2,tag=media"),
        ("virtiofs0: media", "share=on,id=pc.ram,size=512M -machine memory-backend=pc.ram"),
        ("virtiofs0: media\nnuma: 1", "memfd,share=on,id=ram-node0"),
        ("reboot: 0", "-no-reboot"),
        ("rng0: /dev/urandom", "bus=pci.1,addr=0x1d,rng=rng0,max-bytes=1024,period=1000"),
        ("smbios1: base64=1,serial=YSxi", "type=1,serial=a,,b"),
        ("smp: 2", "sockets=2"),
        ("cores: 4\nvcpus: 3", "-smp 3,sockets=1,cores=4,maxcpus=4"),
        ("tpmstate0: local:100/t.raw", "tpm-tis"),
        ("vga: std,memory=32", "vgamem_mb=32"),
        ("vmgenid: 11111111-2222-3333-4444-555555555555", "vmgenid,guid=11111111-"),
        ("watchdog: action=poweroff", "i6300esb,id=watchdog,bus=pci.0,addr=0x4 -action watchdog=poweroff"),
        ("net0: virtio,bridge=vmbr0,queues=2,mtu=1400", "mq=on,vectors=6,packed=on,host_mtu=1400"),
        ("scsi0: local:100/a.raw,ssd=1", "rotation_rate=1"),
        ("scsi0: local:100/a.raw,snapshot=1", "snapshot=on"),
        ("scsi0: local:100/a.raw,vendor=a,product=b,werror=stop", "vendor=a,product=b,werror=stop"),
        (
            "scsi0: local:100/a.raw,iothread=1,queues=4\nscsihw: virtio-scsi-single",
            "iothread=iothread-scsi0,num_queues=4",
        ),
        ("scsi0: /dev/sdz", "driver=host_device,node-name=file-scsi0,filename=/dev/sdz"),
        ("args: -no-reboot", "-no-reboot"),
        ("kvm: 0", "-accel tcg"),
        ("machine: type=q35", "-machine pc-q35-10.0"),
        ("smbios1: uuid=11111111-2222-3333-4444-555555555555", "uuid=11111111-"),
        ("boot: order=net0\nnet0: virtio", "tx_queue_size=256,bootindex=100"),
        ("bootdisk: scsi1", "device_id=drive-scsi1,bootindex=100"),
        ("cores: 2", "cores=2"),
        ("sockets: 2", "sockets=2"),
        ("cpu: cputype=host", "-cpu host"),
        ("memory: current=256", "-m 256"),
        ("scsihw: pvscsi", "pvscsi,id=scsihw0"),
        ("vga: type=cirrus", "cirrus-vga,id=vga"),
        ("serial3: socket", "chardev=serial3"),
        (
            "net0: model=e1000,macaddr=BC:24:11:00:00:01",
            "e1000,id=net0,bus=pci.0,addr=0x12,netdev=net0,mac=BC:24:11:00:00:01",
        ),
        ("net0: virtio,bridge=vmbr0", "ifname=tap100i0"),
        ("sata0: none,media=cdrom", "ide-cd"),
        (cache.as_str(), "no-flush=on"),
        (aio.as_str(), "aio=native"),
        (discard.as_str(), "discard=unmap"),
        (ro.as_str(), "read-only=on"),
    ];
    let container = [
        ("hostname: web", "uts.name = web"),
        ("arch: i386", "arch = i386"),
        ("unprivileged: 1", "idmap"),
        ("features: nesting=1,keyctl=1", "allow_nesting = 1"),
        ("memory: 16", "memory.max = 16777216"),
        ("unprivileged: 1\nfeatures: mknod=1", "seccomp.notify.proxy"),
        ("swap: 0", "swap.max = 0"),
        ("cores: 2", "cpu.max = 200000"),
        ("cpulimit: 0.5", "cpu.max = 50000"),
        ("cpuunits: 7", "cpu.weight = 7"),
        ("tty: 4", "tty.max = 4"),
        ("features: fuse=1,mount=nfs;cifs", "fstype=cifs,\nlxc.apparmor.raw = mount fstype=fuse,"),
        ("console: 0", "console.path = none"),
        ("net0: name=eth0,mtu=1400", "mtu = 1400"),
        ("net0: name=eth0,ip6=fd00::2/64,host-managed=1", "ipv6.address = fd00::2/64"),
        ("lxc.cap.drop = mknod", "lxc.cap.drop = mknod"),
    ];
    for (kind, probes) in [(GuestKind::Vm, &vm[..]), (GuestKind::Container, &container[..])] {
        for (line, effect) in probes {
            assert_eq!(findings(kind, line), [""; 0], "{line}");
            let (without, with) = (launched(kind, ""), launched(kind, line));
            assert!(with.contains(effect) && !without.contains(effect), "{line}: {with}");
        }
    }
}

#[test]
fn a_stated_default_is_what_applies_without_the_key() {
    for kind in GuestKind::ALL {
        for (key, _, row) in schema(kind).settings() {
            let Some(default) = row.policy.default else { continue };
            let line = format!("{key}: {default}");
            assert_eq!(schema(kind).check(key, default), [], "{line}");
            assert_eq!(launched(kind, &line), launched(kind, ""), "{line}");
        }
    }
}

#[test]
fn no_key_that_is_always_ignored_reaches_qemu_or_lxc() {
    for kind in GuestKind::ALL {
        let is_ignored = |row: &&quorate_formats::settings::Row| {
            row.support == Support::Ignored && matches!(row.values, Values::Any)
        };
        let keys: Vec<_> =
            schema(kind).rows.iter().filter(is_ignored).flat_map(|row| row.patterns()).collect();
        let expected: &[&str] = match kind {
            GuestKind::Vm => &["vmstate", "vmstatestorage", "spice_enhancements"],
            GuestKind::Container => &["env"],
        };
        assert_eq!(keys.iter().map(|(stem, _)| *stem).collect::<Vec<_>>(), expected);
        for (stem, count) in keys {
            let line = format!("{stem}{}: 7", if count.is_some() { "0" } else { "" });
            assert_eq!(launched(kind, &line), launched(kind, ""), "{line}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(21), cases: 1000, ..ProptestConfig::default() })]

    /// The oracle is the file that LXC would receive.
    #[test]
    fn no_edit_of_a_web_session_gives_lxc_a_new_kind_of_setting(
        lines in prop::collection::vec(
            "[ #]?(lxc\\.idmap|lxc\\.hook\\.x|unprivileged|delete|hostname|memory|\\[PENDING\\]|\\[a\\])\
             (: |:| = |)(|0|1|64|unprivileged|x #:|a\rlxc\\.y = z)",
            0..4,
        ),
    ) {
        let vmid = 100.try_into().unwrap();
        let after = format!("{CONTAINER}{}\n", lines.join("\n"));
        if session::check_file(GuestKind::Container, vmid, CONTAINER.as_bytes(), after.as_bytes()).is_ok() {
            let names = |config: &VmConfig| -> Vec<String> {
                let text = container::settings(vmid, config, &container::Host::default()).unwrap();
                text.split(['\n', '\r']).map(|line| line.split('=').next().unwrap().to_owned()).collect()
            };
            let (old, mut new) = (parse(CONTAINER), parse(&after));
            prop_assert_eq!(names(&new), names(&old));
            new.apply_pending();
            prop_assert_eq!(names(&new), names(&old));
        }
    }
}
