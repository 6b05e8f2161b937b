//! Accounts: the files `priv/acme/NAME`, in the JSON layout of Proxmox VE, and their life cycle at the server.

use clusterd_base::{
    NodeAccess,
    error::{Error, Result},
};
use data_encoding::BASE64URL_NOPAD;
use instant_acme::{Account, ExternalAccountKey, Key, NewAccount};
use quorate_client::{File, Transaction};
use quorate_formats::{
    acme::{DEFAULT_ACCOUNT, ID_FORM, is_id},
    settings::excerpt,
    syntax::text::BOM,
};
use quorate_proto::cluster::v1 as api;
use quorate_state::Format;
use quorate_task::{log, warn};
use quorate_types::Reason;
use rustls_pki_types::{PrivatePkcs8KeyDer, pem::PemObject as _};
use serde::{Deserialize, Serialize};
use tonic::Code;

use super::{
    error::of_server,
    store, to_json,
    transport::{self, Transport},
    unusable,
};

pub(super) const DIRECTORY: &str = "priv/acme";
const CONTACTS_MAX: usize = 16;

/// An account's file. It has no `Debug`, because it holds the key.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct AccountFile {
    #[serde(skip)]
    name: String,
    directory: String,
    location: String,
    tos: Option<String>,
    /// The private key in PEM.
    key: String,
    #[serde(default)]
    account: Registration,
}

/// The account object of RFC 8555, section 7.1.2.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Registration {
    status: String,
    contact: Vec<String>,
}

impl AccountFile {
    /// Reads an account that can sign requests.
    pub(super) async fn usable(node: &NodeAccess, name: &str) -> Result<Self> {
        let account = Self::parse(name, &read(node, name).await?.text())?;
        account.key()?;
        Ok(account)
    }

    fn parse(name: &str, text: &str) -> Result<Self> {
        match Format::V1.parse::<Self>(path(name)?, text.trim_start_matches(BOM).as_bytes()) {
            Ok(file) if transport::is_https(&file.directory) => Ok(Self { name: name.to_owned(), ..file }),
            Ok(_) => Err(must_replace(name, "its directory is not an https:// URL")),
            Err(quorate_state::Error::Newer(newer)) => Err(newer.into()),
            // The parser's message could quote the key.
            Err(_) => {
                Err(must_replace(name, "its file is not a JSON object with directory, location and key"))
            }
        }
    }

    fn key(&self) -> Result<PrivatePkcs8KeyDer<'static>> {
        let key = PrivatePkcs8KeyDer::from_pem_slice(self.key.as_bytes()).ok();
        key.filter(|key| Key::from_pkcs8_der(key.clone_key()).is_ok()).ok_or_else(|| {
            must_replace(
                &self.name,
                "its key is not an ECDSA P-256 key in PKCS #8 (Proxmox VE creates RSA keys)",
            )
        })
    }

    pub(super) async fn connect(&self, node: &NodeAccess) -> Result<Account> {
        let (key, builder) = (self.key()?, Transport::new(node).await?.account_builder());
        builder.from_parts(self.location.clone(), key, self.directory.clone()).await.map_err(of_server)
    }
}

fn must_replace(name: &str, cause: &str) -> Error {
    unusable(format!(
        "ACME account '{name}' cannot be used: {cause}; run 'pvenode acme account deactivate {name} --force', and register it again"
    ))
}

pub(super) fn or_default(name: &str) -> &str {
    if name.is_empty() { DEFAULT_ACCOUNT } else { name }
}

fn path(name: &str) -> Result<String> {
    let invalid = || Error::invalid_field("name", format!("invalid account name; expected {ID_FORM}"));
    is_id(name).then(|| format!("{DIRECTORY}/{name}")).ok_or_else(invalid)
}

async fn read(node: &NodeAccess, name: &str) -> Result<File> {
    node.store.get(&path(name)?).await?.ok_or_else(|| {
        let message =
            format!("ACME account '{name}' does not exist; run 'pvenode acme account register {name} EMAIL'");
        Error::new(Code::NotFound, Reason::NotFound, message)
    })
}

/// Email addresses as `mailto:` URLs.
fn contacts(addresses: &[String]) -> Result<Vec<String>> {
    if !(1..=CONTACTS_MAX).contains(&addresses.len()) {
        return Err(Error::invalid_field(
            "contacts",
            format!("expected 1 to {CONTACTS_MAX} email addresses"),
        ));
    }
    let is_part = |part: &str| {
        (1..=253).contains(&part.len())
            && part.bytes().all(|it| it.is_ascii_graphic() && !b"@,?<>".contains(&it))
    };
    let url = |address: &String| match address.trim().trim_start_matches("mailto:").split_once('@') {
        Some((user, host)) if is_part(user) && is_part(host) => Ok(format!("mailto:{user}@{host}")),
        _ => Err(Error::invalid_field("contacts", format!("'{}' is not an email address", excerpt(address)))),
    };
    addresses.iter().map(url).collect()
}

fn binding(request: &api::RegisterAcmeAccountRequest) -> Result<Option<ExternalAccountKey>> {
    let key = request.eab_hmac_key.trim().trim_end_matches('=').replace('+', "-").replace('/', "_");
    match (request.eab_key_id.as_str(), BASE64URL_NOPAD.decode(key.as_bytes()).as_deref()) {
        ("", Ok([])) => Ok(None),
        ("", _) => Err(Error::invalid_field("eab_key_id", "required with an HMAC key")),
        (_, Ok([]) | Err(_)) => Err(Error::invalid_field("eab_hmac_key", "expected a key in base64")),
        (id, Ok(key)) => Ok(Some(ExternalAccountKey::new(id.to_owned(), key))),
    }
}

fn pem(key: &PrivatePkcs8KeyDer<'_>) -> String {
    quorate_pki::ca::to_pem("PRIVATE KEY", key.secret_pkcs8_der())
}

/// The named account, or all if the name is empty.
pub(super) async fn list(node: &NodeAccess, only: &str) -> Result<Vec<api::AcmeAccount>> {
    let mut names = vec![only.to_owned()];
    if only.is_empty() {
        names = node.store.names(DIRECTORY).await?;
        // Proxmox VE keeps deactivated accounts under this prefix.
        names.retain(|name| is_id(name) && !name.starts_with("_deactivated_"));
    }
    let mut accounts = Vec::new();
    for name in names {
        let parsed = AccountFile::parse(&name, &read(node, &name).await?.text());
        let problem = parsed.as_ref().map_err(Error::clone).and_then(AccountFile::key).err();
        let AccountFile { directory, location, tos, account, .. } = parsed.unwrap_or_default();
        accounts.push(api::AcmeAccount {
            name,
            directory,
            location,
            contacts: account.contact,
            terms_of_service: tos.unwrap_or_default(),
            status: account.status,
            problem: problem.map(|error| error.to_string()).unwrap_or_default(),
        });
    }
    Ok(accounts)
}

pub(super) async fn register(node: &NodeAccess, request: &api::RegisterAcmeAccountRequest) -> Result<()> {
    let name = or_default(&request.name);
    let (path, contact, binding) = (path(name)?, contacts(&request.contacts)?, binding(request)?);
    let directory = transport::directory(&node.root, &request.directory)?.to_owned();
    if node.store.get_linearizable(&path).await?.is_some() {
        let message = format!("ACME account '{name}' already exists; choose another name, or deactivate it");
        return Err(Error::new(Code::AlreadyExists, Reason::AlreadyExists, message));
    }
    let transport = Transport::new(node).await?;
    let tos = Some(transport.metadata(&directory).await?.terms_of_service).filter(|url| !url.is_empty());
    if let Some(url) = tos.as_ref().filter(|url| **url != request.accepted_terms) {
        let message = format!(
            "the terms of service at {} need consent; read them, and retry with --accept-tos, or with their URL in the API",
            quorate_task::log_line(url)
        );
        return Err(Error::precondition(Reason::AcmeTermsNotAccepted, message));
    }
    log(format!("registering account '{name}' at {directory}"));
    let urls: Vec<&str> = contact.iter().map(String::as_str).collect();
    let new =
        NewAccount { contact: &urls, terms_of_service_agreed: tos.is_some(), only_return_existing: false };
    let (account, credentials) = transport
        .account_builder()
        .create(&new, directory.clone(), binding.as_ref())
        .await
        .map_err(of_server)?;
    let file = AccountFile {
        name: name.to_owned(),
        directory,
        location: account.id().to_owned(),
        tos,
        key: pem(credentials.private_key()),
        account: Registration { status: "valid".to_owned(), contact },
    };
    node.store.ensure_dir(DIRECTORY).await?;
    store(node).put(&path, to_json(&file), 0).await
}

pub(super) async fn update(node: &NodeAccess, name: &str, addresses: &[String]) -> Result<()> {
    let stored = read_for_change(node, name).await?;
    let mut file = AccountFile::parse(name, &stored.text())?;
    if !addresses.is_empty() {
        file.account.contact = contacts(addresses)?;
    }
    let urls: Vec<&str> = file.account.contact.iter().map(String::as_str).collect();
    file.connect(node).await?.update_contacts(&urls).await.map_err(of_server)?;
    store(node).put(&path(name)?, to_json(&file), stored.version).await
}

pub(super) async fn deactivate(node: &NodeAccess, name: &str, force: bool) -> Result<()> {
    let stored = read_for_change(node, name).await?;
    let at_server = async {
        AccountFile::parse(name, &stored.text())?.connect(node).await?.deactivate().await.map_err(of_server)
    };
    match at_server.await {
        Ok(()) => {}
        Err(error) if force && error.is(Reason::AcmeConfigInvalid) => {
            warn("the account's file is unusable, so the account stays active at its server");
        }
        Err(error) if !error.is(Reason::AcmeFailed) => return Err(error),
        Err(error) if force => warn(format!("the account was not deactivated: {error}")),
        Err(error) => return Err(error.outcome("--force deletes the account regardless")),
    }
    let mut transaction = Transaction::default();
    transaction.delete(path(name)?, Some(stored.version));
    store(node).transact(transaction).await.map(drop)
}

/// Reads an account for a change. This fails without quorum, before anything has changed at the server.
async fn read_for_change(node: &NodeAccess, name: &str) -> Result<File> {
    node.store.get_linearizable(&path(name)?).await?;
    read(node, name).await
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};

    use super::*;

    const V1: &str = include_str!("../../tests/data/acme-account-v1.json");

    #[test]
    fn version_1_is_usable_with_a_p256_key_only() {
        let mut file = AccountFile::parse("a", &format!("{BOM}{V1}\r\n")).unwrap();
        assert_eq!(to_json(&file), V1);
        assert!(file.key().unwrap_err().message().contains("deactivate a --force"));
        file.key = pem(&Key::generate_pkcs8().unwrap().1);
        assert!(file.key().is_ok());
        assert!(
            AccountFile::parse("a", r#"{"format_version":2}"#)
                .is_err_and(|it| it.is(Reason::StateFormatNewer))
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn no_error_quotes_a_damaged_file(at in 0..V1.len(), text in "[ -~]{0,4}") {
            let key = AccountFile::parse("a", &[&V1[..at], &text, &V1[at + 1..]].concat()).and_then(|it| it.key());
            prop_assert!(!key.unwrap_err().message().contains("secret"));
        }
    }
}
