//! The files of a subvolume as a tar stream, with the host's IDs.

use std::{
    io::{PipeReader, PipeWriter},
    path::Path,
    process::Command,
};

use quorate_formats::guest::VolumeId;
use quorate_program::{NO_DEADLINE, Output, Program};

use crate::Error;

const OPTIONS: [&str; 6] =
    ["--file=-", "--numeric-owner", "--sparse", "--acls", "--xattrs", "--xattrs-include=*"];

/// The limit of tar's messages. On a full volume, it prints one for each file.
const MESSAGES_MIB: u64 = 256;

/// Archives the files of a subvolume, which is mounted at `directory` and does not change.
pub async fn pack(volume: &VolumeId, directory: &Path, archive: PipeWriter) -> Result<(), Error> {
    let tar = tar(directory).args(["--create", "--one-file-system", "--warning=no-file-ignored"]);
    check(volume, tar.args(["--anchored", "--exclude=./.zfs", "."]).stdout_to(archive).output().await)
}

/// Extracts the output of [`pack`] into a volume that is mounted at `directory`, durably. Blocking.
pub fn extract(volume: &VolumeId, archive: PipeReader, directory: &Path) -> Result<(), Error> {
    let mut tar = tar(directory).args(["--extract", "--preserve-permissions"]);
    tar.command().stdin(archive);
    check(volume, tar.output_blocking())?;
    let sync = Program::new("sync", "coreutils").arg("--file-system").arg(directory);
    check(volume, sync.deadline(NO_DEADLINE).output_blocking())
}

/// The locale is kept, because tar encodes file names by it.
fn tar(directory: &Path) -> Program {
    let tar = Program::in_callers_locale(Command::new("tar")).deadline(NO_DEADLINE).output_mib(MESSAGES_MIB);
    tar.args(OPTIONS).arg("--directory").arg(directory)
}

fn check(volume: &VolumeId, output: Result<Output, quorate_program::Error>) -> Result<(), Error> {
    let cause = match output {
        Ok(output) if output.status.success() => return Ok(()),
        Ok(output) => output.stderr.lines().next().map_or_else(|| output.message(), str::to_owned),
        Err(error) => error.to_string(),
    };
    Err(Error::VolumeFailed { volume: volume.to_string(), reason: format!("cannot copy its files: {cause}") })
}
