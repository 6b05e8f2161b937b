//! Tests of the mapping.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::*;
use crate::{Controller, Drive, Nic};

fn disk(controller: Controller, bus: u32, unit: u32) -> Drive {
    Drive { controller, bus, unit, medium: Medium::Image { file: format!("{bus}-{unit}"), bytes: None } }
}

fn setting<'a>(plan: &'a Plan, wanted: &str) -> &'a str {
    plan.settings.iter().find(|(key, _)| key == wanted).map_or("", |(_, value)| value)
}

#[test]
fn a_disk_keeps_its_controller_or_gets_one_that_the_guest_has_a_driver_for() {
    for (os, firmware, controller, expected, is_changed) in [
        ("rhel9-64", Firmware::Bios, Controller::Pvscsi, "scsi0", false),
        ("rhel9-64", Firmware::Uefi, Controller::Pvscsi, "sata0", true),
        ("Ubuntu_64", Firmware::Uefi, Controller::VirtioScsi, "scsi0", false),
        ("windows2019srv-64", Firmware::SecureBoot, Controller::LsiSas, "sata0", true),
        ("windows11-64", Firmware::Uefi, Controller::Nvme, "sata0", true),
        ("winXPProGuest", Firmware::Bios, Controller::BusLogic, "ide0", true),
        ("", Firmware::Bios, Controller::Ide, "ide3", false),
    ] {
        let vm = ForeignVm {
            os: os.into(),
            firmware,
            drives: vec![disk(controller, 1, 1)],
            ..ForeignVm::default()
        };
        let plan = Plan::of(&vm).unwrap();
        assert_eq!(setting(&plan, "boot"), format!("order={expected}"), "{os}");
        assert_eq!(plan.warnings.iter().any(|warning| warning.key == expected), is_changed, "{os}");
        assert_eq!(plan.disks.iter().any(|disk| disk.key == EFI), firmware != Firmware::Bios, "{os}");
        assert_eq!(setting(&plan, "machine") == "q35", firmware == Firmware::SecureBoot, "{os}");
    }
}

#[test]
fn the_names_of_operating_systems_are_recognized() {
    for (name, expected) in [
        ("windows2019srvNext_64Guest", "win11"),
        ("windows9Server64Guest", "win10"),
        ("Windows2016_64", "win10"),
        ("windows7srv-64", "win7"),
        ("winNetEnterprise64Guest", "w2k3"),
        ("other3xLinux64Guest", "l26"),
        ("darwin19_64Guest", "other"),
        ("freebsd13-64", "other"),
    ] {
        assert_eq!(os::ostype(name), expected, "{name}");
    }
    assert!(Plan::of(&ForeignVm { os: "Debian_arm64".into(), ..ForeignVm::default() }).is_err());
}

#[test]
fn what_no_vm_can_have_is_rejected() {
    let error = |vm: ForeignVm| Plan::of(&vm).unwrap_err().to_string();
    let none = ForeignVm::default;
    assert!(error(ForeignVm { cpus: Some(0), ..none() }).starts_with("cores: "));
    assert!(error(ForeignVm { memory_mib: Some(1), ..none() }).starts_with("memory: "));
    assert!(error(ForeignVm { nics: vec![Nic::default(); 33], ..none() }).contains("more NICs"));
    assert!(
        error(ForeignVm { drives: vec![disk(Controller::Sata, 0, 0); 42], ..none() }).contains("more drives")
    );
}

#[test]
fn an_empty_disk_is_never_smaller_than_stated() {
    let volume = |bytes| DiskContent::Blank { bytes }.new_volume("s", None);
    assert_eq!([volume(1), volume(8 << 30), volume((1 << 30) + 1)], ["s:0.001", "s:8.000", "s:1.001"]);
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: proptest::test_runner::RngSeed::Fixed(80), ..ProptestConfig::default() })]

    #[test]
    fn every_device_gets_a_key_of_its_own_and_no_text_becomes_an_option(
        text in "[a-f0-9:,=;é. \n\0-]{0,20}",
        addresses in prop::collection::vec((0..4_usize, 0..3_u32, 0..3_u32), 0..30),
    ) {
        let controllers = [Controller::Ide, Controller::LsiLogic, Controller::Pvscsi, Controller::Sata];
        let vm = ForeignVm {
            name: text.clone(),
            description: text.clone(),
            drives: addresses.iter().map(|&(kind, bus, unit)| disk(controllers[kind], bus, unit)).collect(),
            nics: vec![Nic { model: text.clone(), mac: Some(text.clone()), network: text, is_disconnected: false }],
            ..ForeignVm::default()
        };
        let plan = Plan::of(&vm).unwrap();
        prop_assert_eq!(plan.disks.iter().map(|disk| &disk.key).collect::<BTreeSet<_>>().len(), addresses.len());
        let nic = plan.nics[0].value(Some("vmbr0"));
        prop_assert!(keys::check("net0", &nic).is_ok() && nic.matches(',').count() == 1);
    }
}
