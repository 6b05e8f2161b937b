//! Findings for whole configs.

use proptest::prelude::*;

use super::*;

fn parse(text: &str) -> VmConfig {
    VmConfig::parse(text.as_bytes()).unwrap()
}

fn findings(kind: GuestKind, text: &str) -> Vec<String> {
    of_next_start(kind, &parse(text)).iter().map(|one| format!("{} {}", one.support, one.key)).collect()
}

#[test]
fn a_spice_port_is_ignored_and_left_out() {
    let text = "usb0: spice\nusb1: host=spice,usb3=1\nusb2: 1-2\n";
    assert_eq!(findings(GuestKind::Vm, text), ["ignored usb0", "ignored usb1"]);
    assert_eq!(implemented(&parse(text)).to_string(), "usb2: host=1-2\n");
}

#[test]
fn pending_changes_count_and_snapshots_do_not() {
    let text =
        "arch: aarch64\nvmstatestorage: a\n[PENDING]\ndelete: arch\nusb0: mapping=a\n[old]\nvirtiofs0: a\n";
    assert_eq!(findings(GuestKind::Vm, text), ["rejected usb0", "ignored vmstatestorage"]);
}

#[test]
fn a_restart_leaves_rejected_changes_pending_and_reports_them() {
    let mut config = parse("arch: aarch64\nnet0: virtio\n[PENDING]\nmemory: 64\nnet0: virtio,tga=20\n");
    let found = of_restart(GuestKind::Vm, &config);
    assert!(found.len() == 2 && found.iter().all(Finding::is_rejected), "{found:?}");
    assert!(
        found[0].to_string().starts_with("net0: the change stays pending: unknown option 'tga'"),
        "{found:?}"
    );

    assert!(apply_supported_pending(GuestKind::Vm, &mut config));

    assert_eq!(
        config.to_string(),
        "arch: aarch64\nmemory: 64\nnet0: virtio\n\n[PENDING]\nnet0: virtio,tga=20\n"
    );
    assert!(!apply_supported_pending(GuestKind::Vm, &mut config));
}

#[test]
fn a_vm_can_restart_with_an_unsupported_setting_but_not_with_an_invalid_value() {
    assert_eq!(
        check_runnable(&parse("arch: aarch64\nnet0: virtio,tga=20\nagent: x\nserial0: /dev/ttyS0\n")),
        Ok(())
    );
    for (key, value) in [("vga", "qxl5"), ("scsihw", "x"), ("cpu", "hidden=x"), ("cores", "0")] {
        assert_eq!(check_runnable(&parse(&format!("{key}: {value}"))).unwrap_err().key, key);
    }
}

#[test]
fn a_setting_that_needs_another_one_draws_a_warning() {
    for (text, missing) in [
        ("efidisk0: local:100/a.raw\n", "bios: ovmf\n"),
        ("bios: ovmf\n", "efidisk0: local:100/a.raw\n"),
        ("boot: order=net0\n", "net0: virtio\n"),
        ("numa0: cpus=0,memory=512\n", "numa: 1\n"),
        ("scsi0: local:100/a.raw,iothread=1\n", "scsihw: virtio-scsi-single\n"),
        ("virtio0: local:100/a.raw,ssd=1\n", "virtio0: local:100/a.raw,ssd=0\n"),
        ("net0: e1000,bridge=a,mtu=1400\n", "net0: virtio,bridge=a,mtu=1400\n"),
        ("net0: virtio,tag=5\n", "net0: virtio,bridge=a,tag=5\n"),
    ] {
        let key = text.split(':').next().unwrap();
        assert_eq!(findings(GuestKind::Vm, text), [format!("ignored {key}")]);
        assert_eq!(findings(GuestKind::Vm, &format!("{text}{missing}")), [""; 0]);
    }
}

#[test]
fn only_implemented_settings_are_passed_on_and_a_host_device_only_as_a_whole() {
    let text = "arch: aarch64\ncpu: host,flags=+x\nhostpci0: 01:00,mdev=a\nvmstatestorage: a\nmemory: 64\nusb0: 1-2\n";
    assert_eq!(
        implemented(&parse(text)).to_string(),
        "cpu: cputype=host\nmemory: current=64\nusb0: host=1-2\n"
    );
}

#[test]
fn malformed_pending_lines_are_reported_and_kept_and_have_no_effect() {
    let lines = "bios=ovmf\ndelete: a b\nlxc.cap.drop: mknod\n";
    let text = format!("[PENDING]\nmemory: 64\n{lines}");
    assert_eq!(findings(GuestKind::Vm, &text), ["rejected bios", "ignored delete", "ignored lxc.cap.drop"]);
    let mut config = parse(&text);
    config.apply_pending();
    assert_eq!(config.to_string(), format!("memory: 64\n\n[PENDING]\n{lines}"));
    assert_eq!(config.lxc_lines().count(), 0);
}

#[test]
fn the_pending_section_of_a_proxmox_container_is_reported() {
    assert_eq!(findings(GuestKind::Container, "[pve:pending]\nmemory: 64\n"), ["ignored [pve:pending]"]);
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
        assert_eq!(findings(GuestKind::Vm, text), [expected], "{text}");
    }
}

#[test]
fn a_file_with_too_many_keys_gets_one_error_that_names_the_limit() {
    let text: String = (0..100_000).map(|number| format!("k{number}: 1\n")).collect();
    let found = of_next_start(GuestKind::Vm, &parse(&text));
    assert_eq!(found, [Finding::new("file", Support::Rejected, "more than 2048 keys")]);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn a_value_that_can_be_set_never_blocks_the_start(
        key in "net0|scsi0|memory|boot|cpu|bios|vga|machine",
        value in "(virtio|local:100/a.raw|64|q35|ovmf|std)(, ?(tag|ro|link_down|format|type|mtu)=(0|1|raw|qcow2)){0,2}",
    ) {
        let found = of_next_start(GuestKind::Vm, &parse(&format!("{key}: {value}")));
        prop_assert!(crate::guest::keys::check(&key, &value).is_err() || !found.iter().any(Finding::is_rejected));
    }
}
