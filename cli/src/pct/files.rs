//! `pct push` and `pull`. The container's own `sh` and `cat` open its file, so no path or link reaches further than its root user.

use std::{
    fs::{self, File, OpenOptions, Permissions},
    io::{self, Write as _},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use quorate_program::Program;
use quorate_proto::guest::v1::AttachRequest;

use super::attach;
use crate::{client::Client, error::Error, output::printable};

/// Writes standard input to `$1`, with the owner `$2` and the mode `$3`.
const PUSH_SCRIPT: &str = r#"umask 077 && cat >"$1" && chown -- "$2" "$1" && chmod -- "$3" "$1""#;
/// The most bytes of a container's error output that are kept.
const MESSAGE_MAX: usize = 1024;

/// Copy a file into a running container.
#[derive(Debug, clap::Args)]
pub(crate) struct PushArgs {
    /// Container ID
    vmid: u32,
    /// File on this host
    file: PathBuf,
    /// Path in the container
    destination: String,
    #[command(flatten)]
    attributes: Attributes,
}

/// Copy a file out of a running container.
#[derive(Debug, clap::Args)]
pub(crate) struct PullArgs {
    /// Container ID
    vmid: u32,
    /// File in the container
    path: String,
    /// Path on this host
    destination: PathBuf,
    #[command(flatten)]
    attributes: Attributes,
}

#[derive(Debug, clap::Args)]
struct Attributes {
    /// Owner of the copy, as a name or ID at the destination [default: root; for pull, the caller]
    #[arg(long)]
    user: Option<String>,
    /// Group of the copy, as a name or ID at the destination [default: root; for pull, the caller's]
    #[arg(long)]
    group: Option<String>,
    /// Permissions of the copy, in octal
    #[arg(long, default_value = "644", value_parser = mode)]
    perms: u32,
}

fn mode(text: &str) -> Result<u32, &'static str> {
    u32::from_str_radix(text, 8)
        .ok()
        .filter(|mode| *mode <= 0o7777)
        .ok_or("expected an octal mode, such as 640")
}

/// Runs a command in a container. If it fails, returns its error output.
async fn run(
    client: &Client,
    (vmid, command): (u32, &[&str]),
    input: (impl io::Read + Send + 'static, &str),
    mut output: impl FnMut(&[u8]) -> Result<(), Error>,
) -> Result<Option<String>, Error> {
    let command = command.iter().map(|word| (*word).to_owned()).collect();
    let mut message: Vec<u8> = Vec::new();
    let collect = |stdout: &[u8], stderr: &[u8]| {
        message.extend(stderr.iter().take(MESSAGE_MAX - message.len()));
        output(stdout)
    };
    let status =
        attach::run(client, AttachRequest { vmid, command, ..AttachRequest::default() }, input, collect)
            .await?;
    let message = String::from_utf8_lossy(&message);
    Ok((status != 0).then(|| format!("{} (exit status {status})", printable(message.trim()))))
}

pub(super) async fn push(args: PushArgs, client: &Client) -> Result<(), Error> {
    let PushArgs { vmid, file, destination, attributes: Attributes { user, group, perms } } = args;
    let from = file.display().to_string();
    let opened = File::open(&file).and_then(|opened| match opened.metadata()?.is_dir() {
        true => Err(io::ErrorKind::IsADirectory.into()),
        false => Ok(opened),
    });
    let input = opened.map_err(Error::unreadable(file))?;
    let owner = format!("{}:{}", user.as_deref().unwrap_or("0"), group.as_deref().unwrap_or("0"));
    let command = ["sh", "-c", PUSH_SCRIPT, "sh", &destination, &owner, &format!("{perms:o}")];
    match run(client, (vmid, &command), (input, &from), |_| Ok(())).await? {
        None => Ok(()),
        Some(reason) => {
            Err(Error::Transfer { from, to: format!("{destination} in container {vmid}"), reason })
        }
    }
}

pub(super) async fn pull(args: PullArgs, client: &Client) -> Result<(), Error> {
    let PullArgs { vmid, path, destination, attributes } = args;
    let failed = |reason: String| Error::Transfer {
        from: format!("{path} in container {vmid}"),
        to: destination.display().to_string(),
        reason,
    };
    if fs::metadata(&destination).is_ok_and(|present| !present.is_file()) {
        return Err(failed(
            "the destination is not a regular file; 'pct exec ID -- cat PATH' prints a file".to_owned(),
        ));
    }
    // The destination is replaced only by a complete copy.
    let partial = destination.with_added_extension(format!("{:08x}.part", rand::random::<u32>()));
    let opened = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&partial);
    let mut file = opened.map_err(|error| failed(error.to_string()))?;
    let write = |bytes: &[u8]| file.write_all(bytes).map_err(|error| failed(error.to_string()));
    let copied = match run(client, (vmid, &["cat", "--", &path]), (io::empty(), ""), write).await {
        Ok(None) => publish(&partial, &destination, &attributes).map_err(|error| failed(error.to_string())),
        Ok(Some(reason)) => Err(failed(reason)),
        Err(error) => Err(error),
    };
    if copied.is_err() {
        let _ = fs::remove_file(&partial);
    }
    copied
}

fn publish(
    partial: &Path,
    destination: &Path,
    Attributes { user, group, perms }: &Attributes,
) -> io::Result<()> {
    let owner = user.clone().unwrap_or_default()
        + &group.as_ref().map(|group| format!(":{group}")).unwrap_or_default();
    if !owner.is_empty() {
        Program::new("chown", "coreutils")
            .args(["--", &owner])
            .arg(partial)
            .run_blocking()
            .map_err(io::Error::other)?;
    }
    fs::set_permissions(partial, Permissions::from_mode(*perms))?;
    fs::rename(partial, destination)
}
