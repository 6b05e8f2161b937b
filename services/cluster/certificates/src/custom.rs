//! Validates, stores and deletes custom certificates. A chain and its key always change in one transaction.

use clusterd_base::{
    NodeAccess,
    checks::NOTHING_CHANGED,
    error::{Context as _, Error, Result},
    procedure::Store,
    read_cache,
};
use quorate_client::Transaction;
use quorate_formats::paths::CERTIFICATE_RENEWAL;
use quorate_pki::{
    ca::{self, CertificateFacts},
    custom::{Custom, CustomError, Slot, parse_chain, parse_key},
};
use quorate_proto::cluster::v1::{Certificate, CertificateUpload, certificate::Kind};
use quorate_types::Reason;
use rustls_pki_types::PrivateKeyDer;
use tonic::Code;

use super::describe::describe;

/// Largest chain, and largest key, in bytes.
const SIZE_MAX: usize = 64 << 10;

/// The origin of a certificate.
#[derive(Debug, Clone)]
pub(crate) enum Author {
    /// A request of this caller.
    User(String),
    /// An unattended renewal.
    Renewal,
}

/// The stored certificate, usable or not.
pub(crate) async fn installed(node: &NodeAccess, slot: Slot) -> Result<Option<Certificate>> {
    let [chain_path, _] = slot.paths(node.name.as_str());
    if read_cache::status().is_some() && read_cache::get(&node.store, &chain_path).await?.is_none() {
        return Ok(None);
    }
    let read = async || slot.read(&node.store, node.name.as_str()).await;
    let inspect = |[chain, key]: [String; 2]| inspect(node, slot, &chain, &key);
    match read().await?.map(inspect) {
        // A replacement between the reads of the two files looks like a foreign key.
        Some(found) if !found.problem.is_empty() => Ok(read().await?.map(inspect)),
        found => Ok(found),
    }
}

fn inspect(node: &NodeAccess, slot: Slot, chain: &str, key: &str) -> Certificate {
    let kind = if slot == Slot::Node { Kind::Custom } else { Kind::Floating };
    let first = parse_chain(chain).map(|chain| chain[0].to_vec()).unwrap_or_default();
    let described = describe(kind, &slot.paths(node.name.as_str())[0], &first);
    match Custom::parse(chain, key) {
        Ok(_) => described,
        Err(error) => Certificate { problem: error.to_string(), ..described },
    }
}

/// Validates a certificate, and stores it in one transaction `with` further operations. The gateways follow the files.
pub(crate) async fn install(
    node: &NodeAccess,
    slot: Slot,
    upload: &CertificateUpload,
    author: Author,
    mut with: Transaction,
) -> Result<Certificate> {
    let [chain_path, key_path] = slot.paths(node.name.as_str());
    let what = format!("cannot store {chain_path}");
    let old_chain = node.store.get(&chain_path).await.context(&what)?;
    let old_key = node.store.get(&key_path).await.context(&what)?;
    let (old_key, key_version) = old_key.map(|file| (file.text(), file.version)).unwrap_or_default();
    let (custom, [chain, key]) = parse(upload, &old_key).context(&what)?;
    let described = inspect(node, slot, &chain, &key);
    if !described.problem.is_empty() {
        return Err(invalid("certificates", &described.problem).context(&what));
    }
    if slot == Slot::Floating {
        check_floating(node, &custom.facts).await.context(&what)?;
    }
    if old_chain.is_some() && !upload.force {
        let message = format!("{chain_path} exists already; to replace it, use --force");
        return Err(Error::new(Code::AlreadyExists, Reason::CertificateExists, message));
    }
    node.store.ensure_dir(key_path.rsplit_once('/').unwrap_or_default().0).await.context(&what)?;
    with.put(&chain_path, chain, Some(old_chain.map_or(0, |file| file.version)));
    with.put(key_path, key, Some(key_version));
    let user = match &author {
        Author::User(user) => user.as_str(),
        Author::Renewal => {
            node.store.ensure_dir("priv/quorate").await.context(&what)?;
            // The config store does not count a transaction that writes this file as a user's change.
            with.put(CERTIFICATE_RENEWAL, described.fingerprint.clone(), None);
            "root@pam"
        }
    };
    Store::from(node.store.clone()).as_user(user).transact(with).await.context(&what)?;
    node.log(user, &format!("certificate {chain_path} installed: {}", described.fingerprint)).await;
    Ok(described)
}

/// Returns the chain and the key encoded again, so that a key in the chain's text never reaches the public file.
fn parse(upload: &CertificateUpload, stored_key: &str) -> Result<(Custom, [String; 2])> {
    for (field, text) in [("certificates", &upload.certificates), ("key", &upload.key)] {
        if text.len() > SIZE_MAX {
            return Err(invalid(field, &format!("'{field}' is larger than {} KiB", SIZE_MAX >> 10)));
        }
    }
    let key = match upload.key.as_str() {
        "" if upload.certificates.contains("PRIVATE KEY-----") => upload.certificates.as_str(),
        "" => stored_key,
        given => given,
    };
    let rejected = |error: CustomError| {
        invalid(if error == CustomError::Chain { "certificates" } else { "key" }, &error.to_string())
    };
    let custom = Custom::parse(&upload.certificates, key).map_err(rejected)?;
    if custom.certified.cert.iter().any(|der| CertificateFacts::from_der(der).is_err()) {
        return Err(rejected(CustomError::Chain));
    }
    let chain = custom.certified.cert.iter().map(|der| ca::to_pem("CERTIFICATE", der)).collect();
    let key = parse_key(key).map_err(rejected)?;
    let label = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    Ok((custom, [chain, ca::to_pem(label, key.secret_der())]))
}

async fn check_floating(node: &NodeAccess, facts: &CertificateFacts) -> Result<()> {
    let Some(setting) = clusterd_base::floating_address(node).await? else {
        return Err(invalid(
            "certificates",
            "there is no floating address; see 'pvecm floating-address set'",
        ));
    };
    let names = [setting.dns_names.clone(), setting.ips().iter().map(ToString::to_string).collect()].concat();
    if names.iter().any(|name| facts.covers(name)) {
        return Ok(());
    }
    Err(invalid("certificates", &format!("it covers no name of the floating address ({})", names.join(", "))))
}

fn invalid(field: &str, why: &str) -> Error {
    Error::new(Code::InvalidArgument, Reason::CertificateInvalid, format!("{why}; {NOTHING_CHANGED}"))
        .with("field", field)
}

/// Deletes a certificate and its key in one transaction `with` further operations, and returns whether either existed.
pub(crate) async fn remove(node: &NodeAccess, slot: Slot, user: &str, mut with: Transaction) -> Result<bool> {
    let (store, paths) = (Store::from(node.store.clone()).as_user(user), slot.paths(node.name.as_str()));
    let (what, mut existed) = (format!("cannot delete {}", paths[0]), false);
    for path in &paths {
        if let Some(file) = store.read(path).await.context(&what)? {
            with.delete(path, Some(file.version));
            existed = true;
        }
    }
    if !with.is_empty() {
        store.transact(with).await.context(&what)?;
    }
    if existed {
        node.log(user, &format!("certificate {} deleted", paths[0])).await;
    }
    Ok(existed)
}
