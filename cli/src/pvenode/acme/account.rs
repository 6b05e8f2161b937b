//! `pvenode acme account`.

use std::time::Duration;

use quorate_formats::acme::DEFAULT_ACCOUNT;
use quorate_proto::cluster::v1::{self as api, acme_service_client::AcmeServiceClient};
use serde_json::{Value, json};

use super::{as_task, follow};
use crate::{
    ask::ask,
    client::Client,
    error::Error,
    output::{Output, columns, printable, warn},
};

/// Outlasts clusterd's timeout for the server, whose error has the cause.
const DIRECTORY_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Subcommand)]
pub(in crate::pvenode) enum Action {
    /// List the accounts.
    List,
    /// Show an account.
    Info {
        /// Name of the account
        #[arg(default_value = DEFAULT_ACCOUNT)]
        name: String,
    },
    /// Register an account.
    Register(Register),
    /// Change the contacts of an account.
    Update {
        /// Name of the account
        #[arg(default_value = DEFAULT_ACCOUNT)]
        name: String,
        /// Email addresses, separated by commas
        #[arg(long, value_delimiter = ',')]
        contact: Vec<String>,
    },
    /// Deactivate an account permanently, and delete it.
    Deactivate {
        /// Name of the account
        #[arg(default_value = DEFAULT_ACCOUNT)]
        name: String,
        /// Delete it even if it cannot be deactivated
        #[arg(long)]
        force: bool,
    },
}

#[derive(Debug, clap::Args)]
pub(in crate::pvenode) struct Register {
    /// Name of the account; nodes use 'default' unless they name another
    name: String,
    /// Email addresses
    #[arg(required = true, value_delimiter = ',')]
    contact: Vec<String>,
    /// Directory of the ACME server; by default Let's Encrypt
    #[arg(long, value_name = "URL")]
    directory: Option<String>,
    /// Accept the terms of service without a prompt
    #[arg(long)]
    accept_tos: bool,
    /// Key ID of an external account binding
    #[arg(long, value_name = "ID")]
    eab_kid: Option<String>,
    /// Its HMAC key, in base64
    #[arg(long, value_name = "KEY", env = "QUORATE_EAB_HMAC_KEY", hide_env_values = true)]
    eab_hmac_key: Option<String>,
}

impl Register {
    async fn request(self, client: &Client) -> Result<api::RegisterAcmeAccountRequest, Error> {
        let directory = self.directory.unwrap_or_default();
        let query = api::GetAcmeDirectoryRequest { directory: directory.clone() };
        let query = client.slow_request(query, DIRECTORY_TIMEOUT);
        let metadata = AcmeServiceClient::new(client.channel()).get_acme_directory(query).await;
        let mut terms = metadata?.into_inner().terms_of_service;
        if !terms.is_empty() && !self.accept_tos {
            match ask(&format!("Terms of service: {}\nAccept them? [y/N] ", printable(&terms))) {
                Ok(answer) if ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()) => {}
                Ok(_) => return Err(Error::NotConfirmed),
                // Without a terminal, clusterd's error names the terms and the option.
                Err(_) => terms.clear(),
            }
        }
        Ok(api::RegisterAcmeAccountRequest {
            name: self.name,
            contacts: self.contact,
            directory,
            accepted_terms: terms,
            eab_key_id: self.eab_kid.unwrap_or_default(),
            eab_hmac_key: self.eab_hmac_key.unwrap_or_default(),
        })
    }
}

impl Action {
    pub(super) async fn run(self, client: &Client, out: &mut Output<'_>) -> Result<(), Error> {
        let mut service = AcmeServiceClient::new(client.channel());
        match self {
            Self::Register(register) => {
                let request = as_task(client, register.request(client).await?);
                follow(client, service.register_acme_account(request).await, out).await
            }
            Self::Update { name, contact } => {
                let request = as_task(client, api::UpdateAcmeAccountRequest { name, contacts: contact });
                follow(client, service.update_acme_account(request).await, out).await
            }
            Self::Deactivate { name, force } => {
                let request = as_task(client, api::DeactivateAcmeAccountRequest { name, force });
                follow(client, service.deactivate_acme_account(request).await, out).await
            }
            Self::List => {
                let accounts = list(client, String::new()).await?;
                let names = || accounts.iter().map(|it| it.name.clone() + "\n").collect();
                out.answer(&accounts.iter().map(document).collect::<Value>(), names)
            }
            Self::Info { name } => {
                let account = list(client, name).await?.pop().unwrap_or_default();
                let contacts = account.contacts.join(", ");
                let rows = [
                    ("Directory:", &account.directory),
                    ("Account:", &account.location),
                    ("Terms of service:", &account.terms_of_service),
                    ("Contacts:", &contacts),
                    ("Status:", &account.status),
                ];
                let rows = rows.map(|(label, value)| vec![label.to_owned(), printable(value).into_owned()]);
                out.answer(&document(&account), || columns(&rows))
            }
        }
    }
}

async fn list(client: &Client, name: String) -> Result<Vec<api::AcmeAccount>, Error> {
    let request = client.request(api::ListAcmeAccountsRequest { name });
    let response = AcmeServiceClient::new(client.channel()).list_acme_accounts(request).await;
    let accounts = response?.into_inner().accounts;
    accounts.iter().filter(|it| !it.problem.is_empty()).for_each(|it| warn(&it.problem));
    Ok(accounts)
}

fn document(account: &api::AcmeAccount) -> Value {
    json!({
        "name": account.name,
        "directory": account.directory,
        "location": account.location,
        "tos": account.terms_of_service,
        "account": { "status": account.status, "contact": account.contacts },
        "problem": account.problem,
    })
}
