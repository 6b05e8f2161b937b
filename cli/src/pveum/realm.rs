//! `pveum realm`. Its options are the rows of the settings table.

use std::{collections::HashMap, time::Duration};

use clap::{Arg, ArgMatches, Args, FromArgMatches, Subcommand, builder::BoolishValueParser};
use quorate_daemon::client::deadline;
use quorate_formats::settings::{DOMAINS, REALM_SYNC, Row, Support, Values};
use quorate_proto::access::v1::{
    self as api, realm_service_client::RealmServiceClient, ticket_service_client::TicketServiceClient,
};
use serde_json::json;

use super::{RESPONSE_MAX, items};
use crate::{
    client::Client,
    error::Error,
    output::{Output, warn_all},
    password,
};

/// Outlasts the gateway's deadlines for a realm's server, whose errors name the cause.
const TIMEOUT: Duration = Duration::from_secs(150);
const SECRETS: [&str; 2] = ["password", "client-key"];

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the realms whose users can log in
    List,
    /// Add an LDAP, Active Directory or OpenID Connect realm
    Add {
        /// Type of the realm
        #[arg(long, value_parser = ["ldap", "ad", "openid"])]
        r#type: String,
        #[command(flatten)]
        change: Change,
    },
    /// Change the settings of a realm
    Modify {
        #[command(flatten)]
        change: Change,
        /// Settings to remove, separated by commas
        #[arg(long)]
        delete: Vec<String>,
        /// Fail unless domains.cfg has this digest
        #[arg(long)]
        digest: Option<String>,
    },
    /// Delete a realm; its users stay, but cannot log in
    Delete {
        /// Name of the realm
        realm: String,
    },
    /// Copy the users and groups of a directory; a group gets the name NAME-REALM
    Sync {
        /// Name of the realm
        realm: String,
        /// Show the changes without making them
        #[arg(long)]
        dry_run: bool,
        #[command(flatten)]
        options: Options<true>,
    },
}

#[derive(Debug, Args)]
pub(super) struct Change {
    /// Name of the realm
    realm: String,
    /// Fail unless the realm's server can be used
    #[arg(long)]
    check_connection: bool,
    #[command(flatten)]
    options: Options<false>,
}

/// The given options of a realm, or of a synchronization.
#[derive(Debug)]
pub(super) struct Options<const OF_SYNC: bool>(HashMap<String, String>);

impl<const OF_SYNC: bool> Options<OF_SYNC> {
    fn rows() -> impl Iterator<Item = &'static Row> {
        let rows = if OF_SYNC { REALM_SYNC.rows } else { DOMAINS.keys.rows };
        rows.iter().filter(|row| row.support == Support::Implemented)
    }

    /// Reads the secrets that were given without a value.
    fn complete(mut self) -> Result<HashMap<String, String>, Error> {
        for (key, value) in &mut self.0 {
            if SECRETS.contains(&key.as_str()) && value.is_empty() {
                *value = password::read_new()?;
            }
        }
        Ok(self.0)
    }
}

fn argument(row: &Row) -> Arg {
    let mut help = row.note.to_owned();
    help.get_mut(..1).into_iter().for_each(str::make_ascii_uppercase);
    let argument = Arg::new(row.names).long(row.names).value_name("VALUE").help(&help);
    match row.values {
        Values::Boolean => argument
            .value_name("0|1")
            .value_parser(BoolishValueParser::new())
            .require_equals(true)
            .num_args(0..=1)
            .default_missing_value("1"),
        Values::Any if SECRETS.contains(&row.names) => argument
            .num_args(0..=1)
            .default_missing_value("")
            .help(format!("{help}; without a value it is prompted for or read from standard input")),
        Values::Any => argument,
        Values::Options { .. } => {
            argument.help("Defaults for 'pveum realm sync', such as scope=both,enable-new=0")
        }
        values => argument.help(format!("{help} [{values}]")),
    }
}

impl<const OF_SYNC: bool> Args for Options<OF_SYNC> {
    fn augment_args(command: clap::Command) -> clap::Command {
        command.args(Self::rows().map(argument))
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        Self::augment_args(command)
    }
}

impl<const OF_SYNC: bool> FromArgMatches for Options<OF_SYNC> {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let value = |row: &Row| match row.values {
            Values::Boolean => matches.get_one::<bool>(row.names).map(|flag| u8::from(*flag).to_string()),
            _ => matches.get_one::<String>(row.names).cloned(),
        };
        Ok(Self(Self::rows().filter_map(|row| Some((row.names.to_owned(), value(row)?))).collect()))
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|given| self.0.extend(given.0))
    }
}

pub(super) async fn run(command: Command, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
    let mut realms = RealmServiceClient::new(client.channel()).max_decoding_message_size(RESPONSE_MAX);
    let timeout = client.timeout_or(TIMEOUT);
    match command {
        Command::List => {
            let request = client.request(api::ListRealmsRequest {});
            let all =
                TicketServiceClient::new(client.channel()).list_realms(request).await?.into_inner().realms;
            let row = |realm: api::Realm| json!({ "realm": realm.id, "type": realm.r#type, "comment": realm.comment });
            out.list("realm type comment", all.into_iter().map(row))
        }
        Command::Add { r#type, change: Change { realm: id, check_connection, options } } => {
            let request =
                api::CreateRealmRequest { id, r#type, settings: options.complete()?, check_connection };
            realms.create_realm(deadline(request, timeout)).await?;
            Ok(())
        }
        Command::Modify { change: Change { realm: id, check_connection, options }, delete, digest } => {
            let (settings, delete, digest) =
                (options.complete()?, items(&delete), digest.unwrap_or_default());
            let request = api::UpdateRealmRequest { id, settings, delete, digest, check_connection };
            realms.update_realm(deadline(request, timeout)).await?;
            Ok(())
        }
        Command::Delete { realm: id } => {
            realms.delete_realm(client.request(api::DeleteRealmRequest { id })).await?;
            Ok(())
        }
        Command::Sync { realm: id, dry_run, options } => {
            let request = api::SyncRealmRequest { id, options: options.0, dry_run };
            let done = realms.sync_realm(deadline(request, timeout)).await?.into_inner();
            warn_all(&done.warnings);
            let summary = match (done.changes.is_empty(), dry_run) {
                (true, _) => "nothing to change\n",
                (false, true) => "dry run: nothing was changed\n",
                (false, false) => "",
            };
            let document = json!({ "changes": done.changes, "warnings": done.warnings, "upid": done.upid });
            out.answer(&document, || {
                done.changes.iter().flat_map(|line| [line.as_str(), "\n"]).chain([summary]).collect()
            })
        }
    }
}
