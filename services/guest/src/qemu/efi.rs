//! The UEFI variable store of a VM, which begins as a copy of one of OVMF's templates.

use std::{fs, path::Path};

use guest_core::command_line::firmware::Ovmf;
use quorate_formats::guest::{
    VmConfig, VolumeId, keys::KeyError, runtime::RuntimeFiles, state_disk::EFI, volume::Format,
};
use tokio::process::Command;

use crate::{error::Error, guests::Guests, storage::run_qemu_img};

/// Fails if a file of OVMF is missing.
pub(crate) fn check_installed(file: &Path) -> Result<(), String> {
    if file.is_file() {
        return Ok(());
    }
    let hint =
        if file.to_string_lossy().contains("4M") { "" } else { ", or use efitype=4m for a new efidisk0" };
    Err(format!("the firmware file {} does not exist; install the package ovmf{hint}", file.display()))
}

/// Fails unless a volume of this size can hold the store. Only a raw volume can be presented smaller than it is.
pub(super) fn check_size(ovmf: &Ovmf, volume: &VolumeId, bytes: u64) -> Result<(), KeyError> {
    let wanted = ovmf.variable_bytes;
    if bytes == wanted || bytes > wanted && volume.format() == Format::Raw {
        return Ok(());
    }
    Err(KeyError::new(
        EFI,
        format!("'{volume}' has {bytes} bytes, but the variables of its efitype have {wanted}"),
    ))
}

/// Writes the template into a new volume of at least its size.
pub(crate) async fn initialize(guests: &Guests, ovmf: &Ovmf, volume: &VolumeId) -> Result<(), Error> {
    let mut command = Command::new("qemu-img");
    command.args(["convert", "-n", "-f", "raw", "-O", volume.format().name()]).arg(&ovmf.variables);
    let (storage, image) = guests.open_volume(volume).await?;
    storage.watch(run_qemu_img(volume, command.args(["-t", "writeback"]).arg(image.path))).await?.map(drop)
}

/// Creates the store of a VM without `efidisk0` in its run directory.
pub(super) fn create_temporary(settings: &VmConfig, directory: &Path) -> Result<(), Error> {
    let path = RuntimeFiles(directory).efi_variables();
    fs::copy(Ovmf::of(settings).variables, &path).map(drop).map_err(Error::file(path))
}
