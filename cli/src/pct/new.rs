//! `pct create`, `restore` and `clone`.

use std::time::Duration;

use quorate_formats::guest::container::{Mount, ROOTFS, initial_rootfs};
use quorate_proto::guest::v1::{self as api, ConfigEntry};
use serde_json::json;

use crate::{
    client::Client,
    error::Error,
    output::Output,
    qm::{
        config,
        entries::{self, Entries},
        shared::CONTAINER,
    },
};

/// Time for a template to be unpacked. On LVM, the new volumes are overwritten first.
const UNPACK: Duration = Duration::from_secs(24 * 3600);

/// Create a container from a template.
///
/// The root file system is a new volume, specified as --rootfs STORAGE:SIZE in GiB (default: 4 GiB on --storage).
/// The container is unprivileged unless --unprivileged 0 is given.
#[derive(Debug, clap::Args)]
#[command(after_long_help = crate::key_help::CONTAINER.clone() + "
Options besides the configuration keys:
  --storage STORAGE        Storage for volumes that name none (default: local)
  --password [PASSWORD]    Password of root; prompts if it is omitted
  --ssh-public-keys FILE   Public SSH keys of root, one per line
  --pool POOL              Add the container to this resource pool
  --start                  Start the container after creating it

Examples:
  pct create 101 local:vztmpl/debian-12-standard_12.7-1_amd64.tar.zst --hostname web1 --rootfs local:8 --password
  pct create 102 local:vztmpl/alpine-3.20.tar.gz --memory 128 --storage fast \\
    --net0 name=eth0,bridge=vmbr0,ip=10.0.0.5/24,gw=10.0.0.1 --onboot 1 --start")]
pub(crate) struct CreateArgs {
    /// Container ID: 100 to 999999999, unique in the cluster
    vmid: u32,
    /// OS template: STORAGE:vztmpl/NAME
    #[arg(value_name = "TEMPLATE")]
    template: String,
    /// Configuration options as --KEY VALUE; also --storage, --password, --ssh-public-keys and --start
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
    options: Vec<String>,
}

/// Restore a container from a vzdump archive, including one made by Proxmox VE. Ctrl-C cancels the restore.
///
/// Settings of the archive that give access to the host are reported and left out, unless --trust-archive is given.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Options besides the configuration keys:
  --storage STORAGE   Storage for all volumes (default: each volume's original storage, or local)
  --unique [0|1]      Generate new MAC addresses, or keep them [default: new ones if another guest has them]
  --force             Overwrite an existing stopped container on this node
  --trust-archive     Also restore bind mounts, devices, hookscript and lxc.* lines; only for root on a node
  --pool POOL         Add the container to this resource pool
  --start             Start the container after the restore

Examples:
  pct restore 101 local:backup/vzdump-lxc-101-2026_12_17-18_00_00.tar.zst --force
  pct restore 102 vzdump-lxc-101-2026_12_17-18_00_00.tar.zst --storage fast --rootfs 16 --unique
  ssh pve vzdump 101 --stdout | pct restore 101 -")]
pub(crate) struct RestoreArgs {
    /// ID of the restored container
    vmid: u32,
    /// Archive to restore: a file path, STORAGE:backup/NAME, or - for standard input
    archive: String,
    /// Settings that replace those of the archive, as --KEY VALUE; also --storage, --unique, --force and --start
    #[arg(trailing_var_arg = true, allow_hyphen_values = true, value_name = "OPTIONS")]
    options: Vec<String>,
}

/// Clone a container on its node. Ctrl-C cancels the clone.
///
/// The clone gets volumes of its own, new MAC addresses, SSH host keys and machine ID. A running container cannot write during the copy.
#[derive(Debug, clap::Args)]
pub(crate) struct CloneArgs {
    /// Container ID
    vmid: u32,
    /// ID of the clone, unique in the cluster
    newid: u32,
    /// Host name of the clone [default: that of the original]
    #[arg(long)]
    hostname: Option<String>,
    /// Description of the clone [default: that of the original]
    #[arg(long)]
    description: Option<String>,
    /// Target storage for all volumes [default: each volume's current storage]
    #[arg(long)]
    storage: Option<String>,
    /// Clone this snapshot instead of the current state
    #[arg(long, value_name = "NAME")]
    snapname: Option<String>,
    /// Add the clone to this resource pool
    #[arg(long, default_value = "", hide_default_value = true)]
    pool: String,
    /// 1 copies the volumes; 0 requires a linked clone [default: linked for a template on LVM-thin, ZFS or RBD]
    #[arg(long, value_name = "0|1", num_args = 0..=1, default_missing_value = "1")]
    #[arg(value_parser = crate::qm::clone::parse_full)]
    full: Option<api::CloneMode>,
}

/// Reads the `--KEY VALUE` options of a new container. Each of `optional` is an option that may come without a value, with the
/// value that it then has.
fn read(words: &[String], optional: &[(&str, &str)]) -> Result<Entries, Error> {
    let mut complete = Vec::new();
    for (index, word) in words.iter().enumerate() {
        let is_bare = words.get(index + 1).is_none_or(|next| next.starts_with("--"));
        let known =
            optional.iter().find(|(name, _)| word.starts_with('-') && word.trim_start_matches('-') == *name);
        complete.push(word.clone());
        complete.extend(known.filter(|_| is_bare).map(|(_, value)| (*value).to_owned()));
    }
    let mut options = entries::read(&complete)?.for_new_guest()?;
    let storage = options.set.iter().rfind(|entry| entry.key == "storage");
    let storage = storage.map_or("local", |entry| &entry.value).to_owned();
    for entry in options.set.iter_mut().filter(|entry| Mount::is_key(&entry.key)) {
        if entry.value.split(',').next().is_some_and(|size| size.parse::<f64>().is_ok()) {
            entry.value = format!("{storage}:{}", entry.value);
        }
    }
    Ok(options)
}

fn prompt_password() -> Result<String, Error> {
    let prompt = |text| rpassword::prompt_password(text).map_err(Error::unreadable("/dev/tty"));
    let password = prompt("Password of root: ")?;
    if password.is_empty() || prompt("Repeat the password: ")? != password {
        return Err(Error::invalid("the passwords are empty or differ"));
    }
    Ok(password)
}

pub(super) async fn create(args: CreateArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let mut options = read(&args.options, &[("password", "")])?;
    let password = match options.take("password") {
        Some(password) if password.is_empty() => prompt_password()?,
        given => given.unwrap_or_default(),
    };
    let read = |path: String| std::fs::read_to_string(&path).map_err(Error::unreadable(path));
    let ssh_public_keys = options.take("ssh-public-keys").map(read).transpose()?.unwrap_or_default();
    if let Some(storage) = options.take("storage") {
        // It comes first, so that an explicit --rootfs overrides it.
        options.set.insert(0, ConfigEntry { key: ROOTFS.to_owned(), value: initial_rootfs(&storage) });
    }
    let message = api::CreateRequest {
        template: args.template,
        credentials: Some(api::ContainerCredentials { password, ssh_public_keys }),
        ..options.into_create(CONTAINER, args.vmid)
    };
    config::send_create(message, UNPACK, client, out).await
}

pub(super) async fn restore(args: RestoreArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let mut options = read(&args.options, &[("force", "1"), ("trust-archive", "1"), ("unique", "1")])?;
    let trust_archive = options.take_flag("trust-archive")?;
    let request = api::RestoreRequest { trust_archive, ..options.into_restore(args.vmid, args.archive)? };
    crate::archive::restore(CONTAINER, request, client, out).await
}

pub(super) async fn clone(args: CloneArgs, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let (vmid, new_vmid) = (args.vmid, args.newid);
    let request = api::CloneContainerRequest {
        vmid,
        new_vmid,
        hostname: args.hostname.unwrap_or_default(),
        storage: args.storage.unwrap_or_default(),
        snapshot: args.snapname.unwrap_or_default(),
        description: args.description.unwrap_or_default(),
        pool: args.pool,
        mode: args.full.unwrap_or(api::CloneMode::Auto).into(),
        ..Default::default()
    };
    let mut responses = client.containers().clone_container(request).await?.into_inner();
    let read = |response: api::CloneContainerResponse| (response.event, (response.vmid != 0).then_some(()));
    // Until its first event, the clone may be queued behind another one, which Ctrl-C must not cancel.
    let has_begun: fn(&api::CloneContainerResponse) -> bool = |_| true;
    crate::archive::follow_with(client, vmid, &mut responses, Some(has_begun), read, out).await?;
    out.line(&json!({ "event": "cloned", "vmid": new_vmid }), || {
        format!("INFO: cloned container {vmid} to container {new_vmid}")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_size_alone_gets_the_storage_and_a_flag_needs_no_value() {
        let words = "--rootfs 8 --force --mp0 0.5,mp=/a --mp1 slow:1,mp=/b --storage fast --unique 0 --start";
        let words: Vec<String> = words.split(' ').map(str::to_owned).collect();
        let mut options = read(&words, &[("force", "1"), ("unique", "1")]).unwrap();
        assert!(
            options.take_flag("force").unwrap() && !options.take_flag("unique").unwrap() && options.start
        );
        assert_eq!(options.take("storage").unwrap(), "fast");
        let values: Vec<&str> = options.set.iter().map(|entry| entry.value.as_str()).collect();
        assert_eq!(values, ["fast:8", "fast:0.5,mp=/a", "slow:1,mp=/b"]);
    }
}
