//! The files of a subvolume as a tar stream, with the host's IDs.

use std::{
    io::{self, PipeReader, PipeWriter},
    path::Path,
    process::{Command, Output, Stdio},
};

use quorate_formats::guest::VolumeId;

use crate::Error;

const OPTIONS: [&str; 6] =
    ["--file=-", "--numeric-owner", "--sparse", "--acls", "--xattrs", "--xattrs-include=*"];

/// Archives the files of a subvolume, which is mounted at `directory` and does not change.
pub async fn pack(volume: &VolumeId, directory: &Path, archive: PipeWriter) -> Result<(), Error> {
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

/// Extracts the output of [`pack`] into a volume that is mounted at `directory`, durably. Blocking.
pub fn extract(volume: &VolumeId, archive: PipeReader, directory: &Path) -> Result<(), Error> {
    let mut command = Command::new("tar");
    command.args(OPTIONS).args(["--extract", "--preserve-permissions", "--directory"]).arg(directory);
    check(volume, command.stdin(archive).output())?;
    check(volume, Command::new("sync").arg("--file-system").arg(directory).output())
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
