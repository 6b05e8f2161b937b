//! The UEFI variable store of a VM, which begins as a copy of one of OVMF's templates.

use std::{fs, path::Path};

use guest_core::command_line::firmware::{FLASH_DEVICE, Ovmf, SLICE_NODE, VARIABLE_BYTES_4M};
use guestd_volumes::{Volumes, convert_raw};
use quorate_formats::guest::{
    VmConfig, VolumeId, advice::EFI_TYPE_OBSOLETE, keys::KeyError, runtime::RuntimeFiles, state_disk::EFI,
    volume::Format,
};
use quorate_program::Program;
use serde_json::json;

use crate::{error::Error, launch::START_TIMEOUT, vm::Vm};

/// Fails if a file of OVMF is missing.
pub fn check_installed(file: &Path) -> Result<(), String> {
    if file.is_file() {
        return Ok(());
    }
    let is_obsolete = !file.to_string_lossy().contains("4M") && Ovmf::of(&VmConfig::default()).code.is_file();
    let remedy = match is_obsolete {
        true => format!("Debian 13 has no 2 MiB build of OVMF: {}", EFI_TYPE_OBSOLETE.remedy),
        false => "install the package ovmf".to_owned(),
    };
    Err(format!("the firmware file {} does not exist; {remedy}", file.display()))
}

/// Fails unless a volume of this size can hold the store.
pub(crate) fn check_size(ovmf: &Ovmf, volume: &VolumeId, bytes: u64) -> Result<(), KeyError> {
    let wanted = ovmf.variable_bytes;
    // A qcow2 image of the other type's size has that type's variables, which this firmware would overwrite.
    if bytes == wanted || bytes > wanted && (volume.format() == Format::Raw || bytes != VARIABLE_BYTES_4M) {
        return Ok(());
    }
    Err(KeyError::new(
        EFI,
        format!("'{volume}' has {bytes} bytes, but the variables of its efitype have {wanted}"),
    ))
}

/// Connects the flash chip directly to a padded qcow2 image. The chip has taken its size from the slice by now, and QEMU
/// neither mirrors nor snapshots a node that is below another.
pub(crate) async fn remove_slice(vm: &Vm) -> Result<(), Error> {
    let direct = json!({ "path": FLASH_DEVICE, "property": "drive", "value": format!("drive-{EFI}") });
    vm.execute("qom-set", direct).await?;
    vm.execute("blockdev-del", json!({ "node-name": SLICE_NODE })).await.map(drop)
}

/// Copies a running VM's qcow2 image to a raw file, without touching its block nodes. The pause flushes the image's tables.
pub async fn copy_qcow2(vm: &Vm, image: &Path, to: &Path) -> Result<(), Error> {
    let convert = Program::new("qemu-img", "qemu-utils").args(["convert", "-U", "-f", "qcow2", "-O", "raw"]);
    let convert = convert.args([image, to]).deadline(START_TIMEOUT);
    let failed =
        |cause: String| Error::Qemu { vmid: vm.vmid.get(), reason: format!("cannot copy {EFI}: {cause}") };
    vm.while_paused(async { convert.run().await.map(drop).map_err(|error| failed(error.into())) }).await
}

/// Writes the template into a new volume of at least its size.
pub async fn initialize(volumes: &Volumes, ovmf: &Ovmf, volume: &VolumeId) -> Result<(), Error> {
    let (storage, image) = volumes.open_volume(volume).await?;
    storage.watch(convert_raw(volume, &["-n", "-t", "writethrough"], &ovmf.variables, &image.path)).await??;
    Ok(())
}

/// Creates the store of a VM without `efidisk0` in its run directory.
pub(crate) fn create_temporary(settings: &VmConfig, directory: &Path) -> Result<(), Error> {
    let path = RuntimeFiles(directory).efi_variables();
    fs::copy(Ovmf::of(settings).variables, &path).map(drop).map_err(Error::file(path))
}
