//! A `.vmx` file becomes a description, or is rejected by name.

use proptest::prelude::*;

use super::{mutated, path, seeded};
use crate::{
    BootDevice, Controller, Firmware, ForeignVm, Medium,
    vmware::{DatastorePath, Error, TEXT_BYTES_MAX, vmx},
};

const MAIL: &str = include_str!("../../../tests/data/vmware/mail.vmx");

fn read(bytes: impl AsRef<[u8]>) -> Result<ForeignVm, Error> {
    vmx::read(&path("mail.vmx"), bytes.as_ref())
}

#[test]
fn a_vm_keeps_its_hardware_and_identity() {
    let vm = read(MAIL).unwrap();
    assert_eq!((vm.name.as_str(), vm.description.as_str()), ("mail", "Zürich\n\"inbound\" | a|b"));
    assert_eq!((vm.cpus, vm.cores_per_socket, vm.memory_mib), (Some(4), Some(2), Some(8192)));
    assert_eq!((vm.firmware, vm.serial_ports), (Firmware::SecureBoot, 1));
    let drives: Vec<_> = vm.drives.iter().map(|drive| (drive.controller, drive.unit)).collect();
    assert_eq!(
        drives,
        [(Controller::Nvme, 0), (Controller::Sata, 0), (Controller::LsiSas, 2), (Controller::LsiSas, 10)]
    );
    assert_eq!(vm.drives[1].medium, Medium::Cdrom);
    assert_eq!(
        vm.drives[2].medium,
        Medium::Image { file: path("mail-000002.vmdk").to_string(), bytes: None }
    );
    let nics: Vec<_> = vm
        .nics
        .iter()
        .map(|nic| (nic.mac.as_deref().unwrap(), nic.network.as_str(), nic.is_disconnected))
        .collect();
    assert_eq!(
        nics,
        [("00:50:56:83:00:01", "VM Network", false), ("00:50:56:00:00:02", "dvportgroup-41", true)]
    );
    assert_eq!(vm.boot_order[0], BootDevice::Nic(1));
    assert_eq!(vm.boot_order[1..], [1, 3, 0, 2].map(BootDevice::Drive));
    let warnings: Vec<_> = vm.warnings.iter().map(|warning| warning.message.as_str()).collect();
    assert_eq!(warnings, ["the device 'sound' is not imported"]);
}

/// The pair is from <https://github.com/vmware/pyvmomi/issues/688>.
#[test]
fn the_uuid_is_the_one_that_the_guest_has_seen() {
    assert_eq!(read(MAIL).unwrap().uuid.unwrap(), "5c241f42-a87f-fa60-6af6-a46351ced0eb");
    let old = MAIL.replace("version = \"19\"", "version = \"11\"");
    assert_eq!(read(old).unwrap().uuid.unwrap(), "421f245c-7fa8-60fa-6af6-a46351ced0eb");
}

#[test]
fn the_declared_encoding_is_used() {
    let vm = read(b".encoding = \"windows-1252\"\r\nMEMSIZE = 64\r\ndisplayName = \"Z\xfcrich\" # old\r\n");
    assert_eq!(vm.unwrap().name, "Zürich");
}

#[test]
fn a_vm_that_would_lose_data_or_state_is_rejected_by_name() {
    let disk = |file: &str| format!("ide0:0.present = \"TRUE\"\nide0:0.fileName = \"{file}\"");
    for (line, reason) in [
        ("vtpm.present = \"TRUE\"", "virtual TPM"),
        ("encryption.keySafe = \"vmware:key/list\"", "is encrypted"),
        ("scsi0:2.mode = \"independent-nonpersistent\"", "'scsi0:2': it is not persistent"),
        ("scsi0:2.sharing = \"multi-writer\"", "'scsi0:2': other VMs may write"),
        ("scsi0.sharedBus = \"physical\"", "other VMs may write"),
        ("memsize = \"1\"", "a second value"),
        ("floppy1.present = \"maybe\"", "expected TRUE or FALSE"),
        ("garbage", "is invalid"),
        (&disk("/vmfs/devices/genscsi/tape"), "is not a virtual disk"),
        (&disk("/etc/disk.vmdk"), "expected a file below /vmfs/volumes/"),
        (&disk("../../../../disk.vmdk"), "without '..'"),
        (&disk("a|0Ab.vmdk"), "invalid path"),
        (&"#".repeat(TEXT_BYTES_MAX), "expected a short text file"),
    ] {
        let error = read(format!("{MAIL}{line}\n")).unwrap_err().to_string();
        assert!(error.contains("/vm/mail.vmx: ") && error.contains(reason), "{reason}: {error}");
    }
}

proptest! {
    #![proptest_config(seeded(256))]

    #[test]
    fn a_damaged_file_is_rejected_or_names_only_files_on_datastores(bytes in mutated(MAIL)) {
        for drive in read(bytes).into_iter().flat_map(|vm| vm.drives) {
            if let Medium::Image { file, .. } = drive.medium {
                prop_assert!(file.parse::<DatastorePath>().is_ok());
            }
        }
    }
}
