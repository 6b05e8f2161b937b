//! `qm cloudinit`, and the keys of `qm set` whose values come from a file or the terminal.

use std::{fmt::Write as _, io::Read as _, path::PathBuf};

use quorate_formats::guest::cloud_init::{PASSWORD, encode_ssh_keys};
use quorate_proto::guest::v1::{self as api, ConfigEntry};
use serde_json::{Value, json};

use crate::{
    client::Client,
    error::Error,
    output::{Output, printable},
};

/// The most bytes of SSH keys. Encoded, they must fit into a configuration.
const SSH_KEYS_MAX: u64 = 256 << 10;

/// Inspect or regenerate the cloud-init data of a VM.
#[derive(Debug, clap::Subcommand)]
#[command(after_long_help = "\
Examples:
  qm set 100 --ide2 local:cloudinit --ciuser admin --sshkeys ~/.ssh/id_ed25519.pub --ipconfig0 ip=dhcp
  qm cloudinit dump 100 user
  qm cloudinit pending 100")]
pub(crate) enum Command {
    /// Print a file as the next start or update would generate it, or the snippet that replaces it.
    Dump {
        /// VM ID
        vmid: u32,
        /// The file
        #[arg(value_name = "TYPE")]
        kind: Kind,
    },
    /// List the cloud-init keys: 'cur' is on the drive, 'new' and 'del' wait for a start or an update.
    Pending {
        /// VM ID
        vmid: u32,
    },
    /// Regenerate the drive now. A running VM sees a changed CD, which cloud-init reads at its next boot.
    Update {
        /// VM ID
        vmid: u32,
    },
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub(crate) enum Kind {
    User,
    Network,
    Meta,
    Vendor,
}

pub(super) async fn cloudinit(command: &Command, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    match *command {
        Command::Dump { vmid, kind } => {
            let request = client.storage_request(api::DumpCloudInitRequest { vmid });
            let data = client.guests().dump_cloud_init(request).await?.into_inner();
            let file = match kind {
                Kind::User => data.user_data,
                Kind::Network => data.network_data,
                Kind::Meta => data.meta_data,
                Kind::Vendor => data.vendor_data,
            };
            match out.is_json() {
                true => out.answer(&json!({ "data": String::from_utf8_lossy(&file) }), String::new),
                false => out.file(&file),
            }
        }
        Command::Pending { vmid } => {
            let request = client.request(api::ListCloudInitKeysRequest { vmid });
            let keys = client.guests().list_cloud_init_keys(request).await?.into_inner().keys;
            let document: Vec<Value> = keys
                .iter()
                .map(|one| json!({ "key": one.key, "current": one.current, "next": one.next, "changed": one.changed }))
                .collect();
            out.answer(&document, || pending(&keys))
        }
        Command::Update { vmid } => {
            let request = client.storage_request(api::UpdateCloudInitRequest { vmid });
            client.guests().update_cloud_init(request).await?;
            out.done()
        }
    }
}

fn pending(keys: &[api::CloudInitKey]) -> String {
    let mut text = String::new();
    for api::CloudInitKey { key, current, next, changed } in keys {
        let old = current.as_ref().map(|value| (if next.is_some() { "cur" } else { "del" }, value));
        let new = next.as_ref().filter(|_| *changed).map(|value| ("new", value));
        for (state, value) in old.into_iter().chain(new) {
            let _ = writeln!(text, "{state} {key}: {}", printable(value));
        }
    }
    text
}

/// Replaces the file name in `sshkeys` with the file's keys, and prompts for an empty `cipassword`.
pub(super) fn read_inputs(entries: &mut [ConfigEntry]) -> Result<(), Error> {
    for ConfigEntry { key, value } in entries {
        if key == "sshkeys" {
            let (path, mut file) = (PathBuf::from(value.as_str()), String::new());
            let read = std::fs::File::open(&path)
                .and_then(|opened| opened.take(SSH_KEYS_MAX + 1).read_to_string(&mut file));
            if read.map_err(Error::unreadable(path))? as u64 > SSH_KEYS_MAX {
                return Err(Error::invalid(format!("--sshkeys: {value} is larger than 256 KiB")));
            }
            *value = encode_ssh_keys(&file);
        } else if key == PASSWORD && value.is_empty() {
            let ask = |prompt: &str| {
                rpassword::prompt_password(prompt).map_err(|error| {
                    Error::invalid(format!("--cipassword requires a value or a terminal: {error}"))
                })
            };
            *value = ask("Password: ")?;
            if ask("Repeat it: ")? != *value {
                return Err(Error::invalid("--cipassword: the passwords differ"));
            }
        }
    }
    Ok(())
}
