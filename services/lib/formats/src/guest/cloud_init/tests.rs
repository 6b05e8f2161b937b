//! The cloud-init keys, the drive's line and the record of pending changes.

use proptest::prelude::*;
use quorate_types::GuestKind;

use super::*;
use crate::guest::{keys, references, settings};

const DRIVE: &str = "ide2: local:100/vm-100-cloudinit.qcow2,media=cdrom\n";

fn parse(text: &str) -> VmConfig {
    VmConfig::parse(text.as_bytes()).unwrap()
}

fn vmid() -> Vmid {
    100.try_into().unwrap()
}

#[test]
fn a_requested_drive_gets_the_vms_volume_and_only_that_is_its_drive() {
    let line = |key: &str, value: &str| {
        let storage = requested_storage(value).or(storage_of(value)).unwrap();
        new_drive(Slot::of(key).unwrap(), value, storage, vmid()).map(|drive| drive.to_string())
    };
    assert_eq!(line("ide2", "local:cloudinit").unwrap(), "local:100/vm-100-cloudinit.qcow2,media=cdrom");
    assert_eq!(
        line("scsi1", "file=a:cloudinit,format=raw").unwrap(),
        "a:100/vm-100-cloudinit.raw,media=cdrom"
    );
    assert_eq!(
        line("sata0", "lvm:vm-9000-cloudinit,media=cdrom,size=4M").unwrap(),
        "lvm:100/vm-100-cloudinit.qcow2,media=cdrom"
    );
    assert_eq!(keys::check("ide2", "local:cloudinit"), Ok(()));
    for (key, value) in [
        ("virtio0", "a:cloudinit"),
        ("ide2", "a:cloudinit,media=disk"),
        ("ide2", "../a:cloudinit"),
        ("ide2", "a:cloudinit,volume=a:101/b.raw"),
    ] {
        assert_eq!(keys::check(key, value).unwrap_err().key, key, "{value}");
    }
    assert!(!is_volume("local:iso/vm-100-cloudinit.iso") && !is_volume("/a:b/vm-100-cloudinit"));
    assert!(drive(&parse(DRIVE), vmid()).is_some());
    assert_eq!(drive(&parse(DRIVE), 101.try_into().unwrap()), None);
    let second = parse(&format!("{DRIVE}[PENDING]\nsata0: b:100/vm-100-cloudinit.raw,media=cdrom\n"));
    assert_eq!(check_single_drive(&second).unwrap_err().key, "sata0");
}

#[test]
fn a_detached_drive_is_not_kept_as_unused() {
    let mut config = VmConfig::default();
    assert_eq!(references::keep_as_unused(&mut config, &references::all(&parse(DRIVE))), []);
}

#[test]
fn invalid_values_are_rejected_and_secrets_are_not_quoted() {
    let key = encode_ssh_keys("# mine\n\nfrom=\"10.0.0.0/8\" ssh-ed25519 AAAAC3Nz+/= a@b\r\n");
    assert_eq!(ssh_keys(&key), ["from=\"10.0.0.0/8\" ssh-ed25519 AAAAC3Nz+/= a@b"]);
    for (key, value) in [
        ("sshkeys", key.as_str()),
        ("ipconfig31", "ip=192.0.2.5/24,gw=192.0.2.1,ip6=auto"),
        ("nameserver", "192.0.2.1 2001:db8::1"),
        ("cicustom", "user=local:snippets/a.yaml,vendor=b:snippets/v"),
    ] {
        assert_eq!(keys::check(key, value), Ok(()));
    }
    for (key, value, reason) in [
        ("sshkeys", "-----BEGIN%20OPENSSH%0Asecret", "entry 1 is not an OpenSSH public key"),
        ("cipassword", MASK, "mask"),
        ("ipconfig0", "ip=192.0.2.5", "ADDRESS/BITS"),
        ("ipconfig0", "ip=auto", "ADDRESS/BITS"),
        ("ipconfig0", "ip6=192.0.2.5/24", "IPv6"),
        ("ipconfig0", "ip=dhcp,gw=192.0.2.1", "static address"),
        ("ipconfig0", "ip=192.0.2.5/24,gw=::1", "IPv4 address"),
        ("ipconfig0", "ip=dhcp,dns=192.0.2.1", "dns"),
        ("ipconfig32", "ip=dhcp", "expected ipconfig0 to ipconfig31"),
        ("nameserver", "dns.example", "IP addresses"),
        ("searchdomain", "a'b", "domain names"),
        ("citype", "ec2", "nocloud"),
        ("cicustom", "user=local:snippets/../a", "snippets/NAME"),
        ("cicustom", "user=/etc/hostname", "snippets/NAME"),
    ] {
        let error = keys::check(key, value).unwrap_err();
        assert!(error.key == key && error.reason.contains(reason), "{value}: {error}");
        assert!(!error.reason.contains("secret"));
    }
}

#[test]
fn keys_without_a_drive_or_a_nic_draw_a_warning() {
    let warned = |text: &str| -> Vec<String> {
        settings::of_next_start(GuestKind::Vm, &parse(text)).into_iter().map(|one| one.key).collect()
    };
    assert_eq!(warned("ciuser: a\nipconfig0: ip=dhcp\n"), ["ciuser"]);
    assert_eq!(warned(&format!("{DRIVE}bios: ovmf\nefidisk0: local:100/e.raw\n")), ["ide2"]);
    assert_eq!(
        warned(&format!("{DRIVE}ipconfig0: ip=dhcp\nipconfig1: ip=dhcp\nnet0: virtio\n")),
        ["ipconfig1"]
    );
    let keys = format!("{DRIVE}cipassword: a\nciupgrade: 0\nciuser: a\nipconfig0: ip=dhcp\nnet0: virtio\n");
    for (more, expected) in [
        ("cicustom: vendor=local:snippets/a\n", &[][..]),
        ("cicustom: network=local:snippets/a\n", &["ipconfig0"]),
        ("cicustom: user=local:snippets/a\n", &["cipassword", "ciupgrade", "ciuser"]),
        ("cicustom: user=local:snippets/a\nostype: win11\n", &["ciupgrade", "ciuser"]),
        ("cicustom: user=local:snippets/a\ncitype: opennebula\n", &["cicustom", "ciupgrade"]),
        ("cipassword: $6$a$b\nostype: win11\n", &["cipassword"]),
    ] {
        assert_eq!(warned(&format!("{keys}{more}")), expected, "{more}");
    }
}

#[test]
fn old_values_are_recorded_until_they_are_restored() {
    let first = parse(&format!("cipassword: a\nciuser: old\n{DRIVE}net0: virtio=BC:24:11:00:00:01\n"));
    let mut second = first.clone();
    second.remove("ciuser");
    second.set("cipassword", "b");
    second.set("name", "web");
    second.set("net0", "virtio=BC:24:11:00:00:01,bridge=vmbr1");
    pending::record(&first, &mut second);
    assert!(second.to_string().ends_with("[special:cloudinit]\nadded: name\ncipassword: a\nciuser: old\n"));
    let entries = pending::entries(&second);
    let entries: Vec<_> =
        entries.iter().map(|one| (one.current.as_deref(), one.next.as_deref(), one.is_changed)).collect();
    assert_eq!(
        entries,
        [(Some(MASK), Some(MASK), true), (Some("old"), None, true), (None, Some("web"), true)]
    );

    let mut third = second.back_to(&first);
    pending::record(&second, &mut third);
    assert_eq!(third, first);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(25), ..ProptestConfig::default() })]

    #[test]
    fn encoded_keys_are_one_word_and_decode_to_the_file(file in "\\PC{0,30}(\n\\PC{0,30}){0,3}") {
        let encoded = encode_ssh_keys(&file);
        prop_assert!(encoded.bytes().all(|byte| byte.is_ascii_graphic()));
        prop_assert_eq!(percent_decode(&encoded), file);
    }

    #[test]
    fn an_accepted_address_is_of_its_family(
        value in "((ip|gw)6?=(dhcp|auto|192\\.0\\.2\\.1|2001:db8::1|.{0,4})(/[0-9]{1,3})?,){1,3}",
    ) {
        if let Ok(IpConfig { v4, v6 }) = IpConfig::parse(&value) {
            for (method, is_v6) in [(v4, false), (v6, true)] {
                if let Some(ipconfig::Method::Static { address, gateway }) = method {
                    prop_assert!(gateway.into_iter().chain([address.addr()]).all(|one| one.is_ipv6() == is_v6));
                }
            }
        }
    }
}
