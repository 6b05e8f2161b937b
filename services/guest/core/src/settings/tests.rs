//! The table is true: what it calls implemented reaches QEMU or LXC, and what it calls ignored does not.

use std::path::Path;

use proptest::prelude::*;
use quorate_formats::settings::Values;

use super::*;
use crate::{
    command_line::{self, Disk, Surroundings},
    container,
    volume::Format,
};

const VM_BASE: &str = "net0: virtio\nscsi0: local:100/a.raw\nscsi1: local:100/b.raw\n";
const CONTAINER_BASE: &str = "net0: name=eth0,bridge=vmbr0\nrootfs: local:100/a.raw\n";

fn parse(text: &str) -> VmConfig {
    VmConfig::parse(text.as_bytes()).unwrap()
}

fn findings(kind: Kind, text: &str) -> Vec<String> {
    of_next_start(kind, &parse(text)).iter().map(|one| format!("{} {}", one.support, one.key)).collect()
}

/// QEMU's arguments or LXC's configuration for the base guest with one more line.
fn launched(kind: Kind, line: &str) -> String {
    let vmid = 100.try_into().unwrap();
    if kind == Kind::Container {
        return container::settings(vmid, &parse(&format!("{CONTAINER_BASE}{line}")), Path::new("/a"))
            .unwrap();
    }
    let config = parse(&format!("{VM_BASE}{line}"));
    let disk = |drive: Drive| Disk {
        file: drive.volume().map(crate::VolumeId::relative_path),
        format: drive.volume().map_or(Format::Raw, crate::VolumeId::format),
        is_direct: true,
        drive,
    };
    let around = Surroundings {
        vmid,
        directory: "/run".into(),
        has_kvm: true,
        disks: command_line::drives(&config).unwrap().into_iter().map(disk).collect(),
        cards: command_line::cards(&config).unwrap(),
        machine: None,
        is_incoming: false,
    };
    command_line::arguments(&config, &around).unwrap().join(" ")
}

#[test]
fn implemented_hardware_settings_reach_qemu_or_lxc() {
    let disk = |option: &str| format!("scsi0: local:100/a.raw,{option}");
    let (cache, aio, discard, ro) =
        (disk("cache=unsafe"), disk("aio=native"), disk("discard=on"), disk("ro=1"));
    let vm = [
        ("name: web", "-name web"),
        ("args: -no-reboot", "-no-reboot"),
        ("kvm: 0", "-accel tcg"),
        ("machine: type=q35", "-machine q35"),
        ("smbios1: uuid=11111111-2222-3333-4444-555555555555", "-uuid 11111111-"),
        ("boot: order=net0", "id=net0,bootindex=100"),
        ("bootdisk: scsi1", "drive-scsi1,write-cache=on,bootindex=100"),
        ("cores: 2", "cores=2"),
        ("sockets: 2", "sockets=2"),
        ("cpu: cputype=host", "-cpu host"),
        ("memory: current=256", "-m 256"),
        ("scsihw: pvscsi", "pvscsi,id=scsihw0"),
        ("vga: type=cirrus", "-vga cirrus"),
        ("serial3: socket", "chardev=serial3"),
        ("net0: model=e1000,macaddr=BC:24:11:00:00:01", "e1000,netdev=net0,id=net0,mac=BC:24:11:00:00:01"),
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
        ("swap: 0", "swap.max = 0"),
        ("cores: 2", "cpu.max = 200000"),
        ("cpulimit: 0.5", "cpu.max = 50000"),
        ("cpuunits: 7", "cpu.weight = 7"),
        ("tty: 4", "tty.max = 4"),
        ("rootfs: local:100/a.raw,ro=1,mountoptions=noexec;discard", "rootfs.options = noexec,discard,ro"),
        ("net0: name=eth0,mtu=1400,ip6=fd00::2/64", "mtu = 1400\nlxc.net.0.ipv6.address = fd00::2/64"),
        ("lxc.cap.drop = mknod", "lxc.cap.drop = mknod"),
    ];
    for (kind, probes) in [(Kind::Machine, &vm[..]), (Kind::Container, &container[..])] {
        for (line, effect) in probes {
            assert_eq!(findings(kind, line), [""; 0], "{line}");
            let (without, with) = (launched(kind, ""), launched(kind, line));
            assert!(with.contains(effect) && !without.contains(effect), "{line}: {with}");
        }
    }
}

#[test]
fn no_key_that_is_always_ignored_reaches_qemu_or_lxc() {
    for kind in Kind::ALL {
        let is_ignored = |row: &&quorate_formats::settings::Row| {
            row.support == Support::Ignored && matches!(row.values, Values::Any)
        };
        let keys: Vec<_> =
            schema(kind).rows.iter().filter(is_ignored).flat_map(|row| row.patterns()).collect();
        assert!(keys.len() >= 5, "{kind}");
        for (stem, count) in keys {
            let line = format!("{stem}{}: 7", if count.is_some() { "0" } else { "" });
            assert_eq!(launched(kind, &line), launched(kind, ""), "{line}");
        }
    }
}

#[test]
fn pending_changes_count_and_snapshots_do_not() {
    let text = "bios: ovmf\nballoon: 64\n[PENDING]\ndelete: bios\nusb0: spice\n[old]\nhostpci0: 01:00\n";
    assert_eq!(findings(Kind::Machine, text), ["rejected usb0", "ignored balloon"]);
}

#[test]
fn a_restart_leaves_rejected_changes_pending_and_reports_them() {
    let mut config = parse("bios: ovmf\nnet0: virtio\n[PENDING]\nmemory: 64\nnet0: virtio,tag=20\n");
    let found = of_restart(Kind::Machine, &config);
    assert!(found.len() == 2 && found.iter().all(Finding::is_rejected), "{found:?}");
    assert!(found[0].to_string().starts_with("net0: the change stays pending: 'tag'"), "{found:?}");

    assert!(apply_supported_pending(Kind::Machine, &mut config));

    assert_eq!(
        config.to_string(),
        "bios: ovmf\nmemory: 64\nnet0: virtio\n\n[PENDING]\nnet0: virtio,tag=20\n"
    );
    assert!(!apply_supported_pending(Kind::Machine, &mut config));
}

#[test]
fn a_vm_can_restart_with_an_unsupported_setting_but_not_with_an_invalid_value() {
    assert_eq!(
        check_runnable(&parse("bios: ovmf\nnet0: virtio,tag=20\nagent: x\nserial0: /dev/ttyS0\n")),
        Ok(())
    );
    for (key, value) in [("vga", "qxl2"), ("scsihw", "x"), ("cpu", "custom-a"), ("cores", "0")] {
        assert_eq!(check_runnable(&parse(&format!("{key}: {value}"))).unwrap_err().key, key);
    }
}

#[test]
fn cpu_flags_a_watchdog_and_smbios_strings_are_rejected() {
    let text = "cpu: host,flags=+md-clear\ncpulimit: 2\nsmbios1: uuid=1,serial=7\nwatchdog: i6300esb\n";
    let expected = ["rejected cpu", "rejected smbios1", "rejected watchdog", "ignored cpulimit"];
    assert_eq!(findings(Kind::Machine, text), expected);
}

#[test]
fn malformed_pending_lines_are_reported_and_kept_and_have_no_effect() {
    let lines = "bios=ovmf\ndelete: a b\nlxc.cap.drop: mknod\n";
    let text = format!("[PENDING]\nmemory: 64\n{lines}");
    assert_eq!(findings(Kind::Machine, &text), ["rejected bios", "ignored delete", "ignored lxc.cap.drop"]);
    let mut config = parse(&text);
    config.apply_pending();
    assert_eq!(config.to_string(), format!("memory: 64\n\n[PENDING]\n{lines}"));
    assert_eq!(config.lxc_lines().count(), 0);
}

#[test]
fn a_malformed_line_that_could_hide_a_setting_is_rejected() {
    for (text, expected) in [
        ("Bios: ovmf", "rejected Bios"),
        ("net0=virtio,bridge=vmbr0", "rejected net0"),
        ("[old\nmemory: 16", "rejected [old"),
        ("scsi0: local:100/a.raw,format=qcow2", "rejected scsi0"),
        ("net0:", "ignored net0"),
        ("remember the milk", "ignored remember"),
        ("lxc.cap.drop: mknod", "ignored lxc.cap.drop"),
        ("startup: order=1,upp=3", "ignored startup"),
    ] {
        assert_eq!(findings(Kind::Machine, text), [expected], "{text}");
    }
}

#[test]
fn a_file_with_too_many_keys_gets_one_error_that_names_the_limit() {
    let text: String = (0..100_000).map(|number| format!("k{number}: 1\n")).collect();
    let found = of_next_start(Kind::Machine, &parse(&text));
    assert_eq!(found, [Finding::new("file", Support::Rejected, "more than 2048 keys")]);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_value_that_can_be_set_never_blocks_the_start(
        key in "net0|scsi0|memory|boot|cpu|bios|vga|machine",
        value in "(virtio|local:100/a.raw|64|q35|ovmf|std)(, ?(tag|ro|link_down|format|type|mtu)=(0|1|raw|qcow2)){0,2}",
    ) {
        let found = of_next_start(Kind::Machine, &parse(&format!("{key}: {value}")));
        prop_assert!(crate::keys::check(&key, &value).is_err() || !found.iter().any(Finding::is_rejected));
    }
}
