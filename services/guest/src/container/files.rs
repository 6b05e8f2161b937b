//! Copies a subvolume file by file, as a tar stream with the host's IDs. The target is a subvolume or a raw volume.

use std::{
    io::{self, PipeReader, PipeWriter},
    path::Path,
    process::{Command, Output, Stdio},
};

use guest_core::container::IdMap;
use quorate_formats::guest::{
    VolumeId,
    container::{Mount, ROOTFS},
};

use super::{
    stage::{self, Located},
    volumes,
};
use crate::{error::Error, guests::Guests};

const OPTIONS: [&str; 6] =
    ["--file=-", "--numeric-owner", "--sparse", "--acls", "--xattrs", "--xattrs-include=*"];

/// Archives the files of a subvolume, which is mounted at `directory` and does not change.
pub(crate) async fn pack(volume: &VolumeId, directory: &Path, archive: PipeWriter) -> Result<(), Error> {
    let mut command = tokio::process::Command::new("tar");
    command.args(OPTIONS).args(["--create", "--one-file-system", "--warning=no-file-ignored"]);
    command.args(["--anchored", "--exclude=./.zfs", "--directory"]).arg(directory).arg(".");
    let child =
        command.stdin(Stdio::null()).stdout(archive).stderr(Stdio::piped()).kill_on_drop(true).spawn();
    // It holds the pipe open.
    drop(command);
    match child {
        Ok(child) => check(volume, child.wait_with_output().await),
        Err(error) => check(volume, Err(error)),
    }
}

impl Guests {
    /// Fills a newly allocated volume from the output of [`pack`].
    pub(crate) async fn unpack(&self, volume: &VolumeId, archive: PipeReader) -> Result<(), Error> {
        let vmid = volume.owner().ok_or_else(|| Error::VolumeUnknown(volume.to_string()))?;
        let mount = Mount::parse(ROOTFS, &volume.to_string())?;
        let located = Located { mount, path: self.volume_path(volume).await? };
        // The archive sets the owner of the root directory.
        volumes::format(&located, &IdMap::default()).await?;
        let volume = volume.clone();
        stage::with_mounted(self, vmid, &[located], IdMap::default(), move |stage| {
            let mut command = Command::new("tar");
            command
                .args(OPTIONS)
                .args(["--extract", "--preserve-permissions", "--directory"])
                .arg(stage.root());
            check(&volume, command.stdin(archive).output())?;
            check(&volume, Command::new("sync").arg("--file-system").arg(stage.root()).output())
        })
        .await
    }

    /// Copies a subvolume into a newly allocated volume.
    pub(super) async fn copy_files(&self, from: &Located, to: &Located) -> Result<(), Error> {
        let Some((source, target)) = from.mount.volume().zip(to.mount.volume()) else { return Ok(()) };
        let (reader, writer) = io::pipe().map_err(Error::file(&to.path))?;
        let (packed, unpacked) = tokio::join!(pack(source, &from.path, writer), self.unpack(target, reader));
        // A failure of the reader breaks the pipe, and is then the cause of both.
        unpacked.and(packed).map_err(Error::about_key(&to.mount.key))
    }
}

fn check(volume: &VolumeId, output: io::Result<Output>) -> Result<(), Error> {
    let cause = match output {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => {
            let text = String::from_utf8_lossy(&output.stderr);
            text.lines().next().map_or_else(|| output.status.to_string(), str::to_owned)
        }
        Err(error) => format!("cannot run tar or sync: {error}"),
    };
    Err(Error::VolumeFailed { volume: volume.to_string(), reason: format!("cannot copy its files: {cause}") })
}
