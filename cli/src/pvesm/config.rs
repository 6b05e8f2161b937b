//! `pvesm add`, `set`, `remove` and `config`.

use std::collections::BTreeMap;

use clap::{Arg, ArgMatches, Command};
use quorate_daemon::client::DaemonChannel;
use quorate_formats::{
    settings::{self, STORAGE, Support, Values},
    storage::restic::ACCESS_SECRET,
};
use quorate_proto::guest::v1::{
    AddStorageRequest, ConfigEntry, GetStorageConfigRequest, RemoveStorageRequest, StorageDefinition,
    UpdateStorageRequest, storage_config_service_client::StorageConfigServiceClient,
};
use serde::Serialize;

use crate::{
    client::Client,
    error::Error,
    output::{Output, printable, warn_all},
};

const PASSWORD: &str = "password";
const KEYRING: &str = "keyring";
/// The options that name a file with a secret, each with the key of that secret.
const SECRET_FILES: [(&str, &str); 2] = [("password-file", PASSWORD), ("access-secret-file", ACCESS_SECRET)];

/// Define a storage.
///
/// It is activated on this node at once, and not added if that fails. With --disable, or --nodes without this node, it is not tried.
#[derive(Debug, clap::Args)]
pub(super) struct AddArgs {
    /// Storage type: dir, nfs, cifs, lvm, lvmthin, zfspool, rbd or restic
    #[arg(value_name = "TYPE")]
    kind: String,
    /// Storage ID
    storage: String,
    #[command(flatten)]
    settings: Settings,
}

/// Change the settings of a storage. Those that locate its data, such as path or pool, are fixed.
#[derive(Debug, clap::Args)]
pub(super) struct SetArgs {
    /// Storage ID
    storage: String,
    /// Settings to remove
    #[arg(long, value_name = "KEY,...", value_delimiter = ',')]
    delete: Vec<String>,
    /// Fail unless storage.cfg has this digest, as printed by 'pvesm config -o json'
    #[arg(long, value_name = "SHA1", default_value = "", hide_default_value = true)]
    digest: String,
    #[command(flatten)]
    settings: Settings,
}

/// Remove the definition of a storage and its secrets. Its data stays.
#[derive(Debug, clap::Args)]
pub(super) struct RemoveArgs {
    /// Storage ID
    storage: String,
}

/// One option for each key of `storage.cfg`, from the support table, and for the secrets.
#[derive(Debug)]
struct Settings(Vec<ConfigEntry>);

/// The definitions, as `-o json` prints them.
#[derive(Debug, Serialize)]
struct Definitions {
    digest: String,
    storages: Vec<Definition>,
}

#[derive(Debug, Serialize)]
struct Definition {
    name: String,
    r#type: String,
    settings: BTreeMap<String, String>,
}

/// Each key of the table, with its first row.
fn keys() -> BTreeMap<&'static str, &'static settings::Row> {
    let keys = STORAGE.keys.rows.iter().rev().flat_map(|row| row.patterns().map(move |(key, _)| (key, row)));
    keys.filter(|(key, _)| *key != KEYRING).collect()
}

impl clap::Args for Settings {
    fn augment_args(command: Command) -> Command {
        let option = |key: &'static str| Arg::new(key).long(key).value_name("VALUE").help_heading("Settings");
        let of_table = keys().into_iter().map(|(key, row)| {
            let help = if key == "bwlimit" {
                "bandwidth limits in KiB/s, such as migration=10240"
            } else {
                row.note
            };
            let option = option(key).help(help).hide(row.support != Support::Implemented);
            match row.values {
                Values::Boolean | Values::True | Values::False => {
                    option.value_name("0|1").num_args(0..=1).default_missing_value("1")
                }
                _ => option,
            }
        });
        let file = |index: usize| option(SECRET_FILES[index].0).value_name("FILE");
        let password = option(PASSWORD).num_args(0..=1).default_missing_value("");
        command
            .args(of_table)
            .arg(password.help("cifs, restic: the password; without a value, it is read from the terminal"))
            .arg(file(0).conflicts_with(PASSWORD).help("cifs, restic: a file with the password"))
            .arg(
                file(1).help(
                    "restic: a file with the password of the REST server's user, or the secret key for S3",
                ),
            )
            .arg(option(KEYRING).value_name("FILE").help("rbd: a file with the user's keyring"))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

impl clap::FromArgMatches for Settings {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let given = |key: &str| {
            Some(ConfigEntry { key: key.to_owned(), value: matches.get_one::<String>(key)?.clone() })
        };
        let secrets = [PASSWORD, KEYRING].into_iter().chain(SECRET_FILES.map(|(option, _)| option));
        Ok(Self(keys().into_keys().chain(secrets).filter_map(given).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Settings {
    /// The settings, with the secrets read from their files and a missing password from the terminal.
    fn resolve(mut self) -> Result<Vec<ConfigEntry>, Error> {
        for ConfigEntry { key, value } in &mut self.0 {
            if key == KEYRING {
                *value = std::fs::read_to_string(&*value).map_err(Error::unreadable(value.clone()))?;
            } else if let Some((_, secret)) = SECRET_FILES.iter().find(|(option, _)| key == option) {
                *value = crate::ask::secret_file(key, std::path::Path::new(value.as_str()))?;
                *key = (*secret).to_owned();
            } else if key == PASSWORD && value.is_empty() {
                *value = rpassword::prompt_password("Password: ").map_err(|error| {
                    Error::invalid(format!("--password requires a value or a terminal: {error}"))
                })?;
            }
        }
        Ok(self.0)
    }
}

fn service(client: &Client) -> StorageConfigServiceClient<DaemonChannel> {
    StorageConfigServiceClient::new(client.channel())
}

pub(super) async fn show(client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let response = service(client).get_storage_config(client.request(GetStorageConfigRequest {})).await;
    let response = response?.into_inner();
    let storages = response.storages.into_iter().map(|storage| Definition {
        name: storage.name,
        r#type: storage.r#type,
        settings: storage.entries.into_iter().map(|entry| (entry.key, entry.value)).collect(),
    });
    let definitions = Definitions { digest: response.digest, storages: storages.collect() };
    let section = |storage: &Definition| {
        let lines = storage
            .settings
            .iter()
            .map(|(key, value)| format!("\t{} {}\n", printable(key), printable(value)));
        format!("{}: {}\n{}", printable(&storage.r#type), storage.name, lines.collect::<String>())
    };
    out.answer(&definitions, || definitions.storages.iter().map(section).collect::<Vec<_>>().join("\n"))
}

pub(super) async fn add(args: AddArgs, client: &Client) -> Result<(), Error> {
    let storage =
        StorageDefinition { name: args.storage, r#type: args.kind, entries: args.settings.resolve()? };
    let request = client.storage_request(AddStorageRequest { storage: Some(storage) });
    warn_all(&service(client).add_storage(request).await?.into_inner().warnings);
    Ok(())
}

pub(super) async fn set(args: SetArgs, client: &Client) -> Result<(), Error> {
    let SetArgs { storage: name, delete, digest, settings } = args;
    let request = client.request(UpdateStorageRequest { name, entries: settings.resolve()?, delete, digest });
    warn_all(&service(client).update_storage(request).await?.into_inner().warnings);
    Ok(())
}

pub(super) async fn remove(args: RemoveArgs, client: &Client) -> Result<(), Error> {
    let request = client.request(RemoveStorageRequest { name: args.storage });
    warn_all(&service(client).remove_storage(request).await?.into_inner().warnings);
    Ok(())
}
