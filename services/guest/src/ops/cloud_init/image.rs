//! Writes cloud-init data to a volume, as an ISO 9660 image with Joliet and Rock Ridge names.

use std::{
    fs::{self, DirBuilder, OpenOptions},
    io,
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::Path,
};

use guest_core::cloud_init::Data;
use guestd_volumes::convert_raw;
use quorate_formats::guest::{VolumeId, cloud_init::VOLUME_BYTES};
use quorate_program::{NO_DEADLINE, Program};

use crate::{
    error::{Error, VolumeError},
    guests::Guests,
};

const GENISOIMAGE: &str = "genisoimage";

/// Writes the volume. `scratch` is a directory that this function creates and removes.
pub(super) async fn write(
    guests: &Guests,
    data: Data,
    scratch: &Path,
    volume: &VolumeId,
) -> Result<(), Error> {
    let iso = scratch.join("image.iso");
    let written = async {
        make_iso(data, scratch, &iso, volume).await?;
        if volume.is_file() {
            return replace_file(guests, &iso, volume).await;
        }
        Ok(guests.volumes.write_head(volume, fs::read(&iso).map_err(Error::file(&iso))?).await?)
    };
    let written = written.await;
    let _ = fs::remove_dir_all(scratch);
    written
}

/// Replaces the volume's file atomically.
///
/// A rename needs no lock on the old file, which a running QEMU or a failed node may hold. The file is not synced, since every
/// start writes it again.
async fn replace_file(guests: &Guests, iso: &Path, volume: &VolumeId) -> Result<(), Error> {
    let (storage, path) =
        (guests.storages.storage(volume.storage()).await?, guests.volumes.volume_file(volume).await?);
    let temporary = path.with_file_name(format!(".{}.tmp", volume.file_name()));
    let new = temporary.clone();
    storage.io_as(move || create_private(&new).map_err(Error::file(&new))).await?;
    let converted = storage.watch(convert_raw(volume, &[], iso, &temporary)).await?.map_err(Error::from);
    let finish = move || {
        let renamed = converted.and_then(|_| fs::rename(&temporary, &path).map_err(Error::file(&path)));
        renamed.inspect_err(|_| drop(fs::remove_file(&temporary)))
    };
    storage.io_as(finish).await
}

/// Creates an empty file that only its owner can read, in place of any leftover.
fn create_private(path: &Path) -> io::Result<()> {
    let _ = fs::remove_file(path);
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map(drop)
}

async fn make_iso(data: Data, scratch: &Path, iso: &Path, volume: &VolumeId) -> Result<(), Error> {
    let (label, tree) = (data.layout.label(), scratch.join("files"));
    let _ = fs::remove_dir_all(scratch);
    // The files hold a password.
    DirBuilder::new().recursive(true).mode(0o700).create(&tree).map_err(Error::file(&tree))?;
    for (name, content) in data.into_files() {
        let file = tree.join(name);
        let written =
            fs::create_dir_all(file.parent().unwrap_or(&tree)).and_then(|()| fs::write(&file, content));
        written.map_err(Error::file(&file))?;
    }
    let options =
        ["-quiet", "-input-charset", "utf-8", "-joliet", "-rational-rock", "-volid", label, "-output"];
    let made = Program::new(GENISOIMAGE, "genisoimage")
        .args(options)
        .args([iso, &tree])
        .deadline(NO_DEADLINE)
        .run()
        .await;
    made.map_err(|error| VolumeError::VolumeFailed { volume: volume.to_string(), reason: error.into() })?;
    let padded = OpenOptions::new()
        .write(true)
        .open(iso)
        .and_then(|file| file.set_len(file.metadata()?.len().max(VOLUME_BYTES)));
    padded.map_err(Error::file(iso))
}
