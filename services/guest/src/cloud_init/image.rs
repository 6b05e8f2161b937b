//! Writes cloud-init data to a volume, as an ISO 9660 image with Joliet and Rock Ridge names.

use std::{
    fs::{self, DirBuilder, OpenOptions},
    io,
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::Path,
    process::Stdio,
};

use guest_core::cloud_init::Data;
use quorate_formats::guest::{VolumeId, cloud_init::VOLUME_BYTES};
use tokio::process::Command;

use crate::{
    error::Error,
    storage::{blocking, run_qemu_img},
};

const GENISOIMAGE: &str = "genisoimage";

/// Replaces the volume's file at `path` atomically. `scratch` is a directory that this function creates and removes.
///
/// A rename needs no lock on the old file, which a running QEMU or a failed node may hold. The file is not synced, since every
/// start writes it again.
pub(super) async fn write(data: Data, scratch: &Path, volume: &VolumeId, path: &Path) -> Result<(), Error> {
    let temporary = path.with_file_name(format!(".{}.tmp", volume.file_name()));
    let iso = scratch.join("image.iso");
    let written = async {
        make_iso(data, scratch, &iso, volume).await?;
        let new = temporary.clone();
        blocking(move || create_private(&new)).await.map_err(Error::file(&temporary))?;
        let mut convert = Command::new("qemu-img");
        convert.args(["convert", "-f", "raw", "-O", volume.format().name()]).arg(&iso).arg(&temporary);
        run_qemu_img(volume, &mut convert).await?;
        tokio::fs::rename(&temporary, path).await.map_err(Error::file(path))
    };
    let written = written.await;
    if written.is_err() {
        let _ = tokio::fs::remove_file(&temporary).await;
    }
    let _ = fs::remove_dir_all(scratch);
    written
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
    let failed = |reason: String| Error::VolumeFailed { volume: volume.to_string(), reason };
    let mut command = Command::new(GENISOIMAGE);
    command.args([
        "-quiet",
        "-input-charset",
        "utf-8",
        "-joliet",
        "-rational-rock",
        "-volid",
        label,
        "-output",
    ]);
    let output = command.arg(iso).arg(&tree).stdin(Stdio::null()).kill_on_drop(true).output().await;
    let output = output.map_err(|error| {
        failed(format!("cannot run {GENISOIMAGE}: {error}; is the package genisoimage installed?"))
    })?;
    if !output.status.success() {
        return Err(failed(format!("{GENISOIMAGE}: {}", String::from_utf8_lossy(&output.stderr).trim())));
    }
    let padded = OpenOptions::new()
        .write(true)
        .open(iso)
        .and_then(|file| file.set_len(file.metadata()?.len().max(VOLUME_BYTES)));
    padded.map_err(Error::file(iso))
}
