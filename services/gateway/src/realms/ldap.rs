//! Connections to a directory, and logins by a simple bind. Runs in a worker. Referrals are not followed.
//!
//! Sources: RFC 4511, RFC 4513.

use std::{error::Error, path::Path, sync::Arc, time::Duration};

use ldap3::{Ldap, LdapConnAsync, LdapConnSettings, LdapError, Scope, SearchEntry, ldap_escape};
use rustls::ClientConfig;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};

use super::{Failure, Kind, Realm};

/// Time for one server to connect and respond to the first bind.
const SERVER_TIMEOUT: Duration = Duration::from_secs(4);
/// The attribute list that requests no attribute.
const NO_ATTRIBUTES: [&str; 1] = ["1.1"];
pub(super) const NO_BIND_PASSWORD: &str = "'bind_dn' has no password; set it with 'pveum realm modify'";

impl From<LdapError> for Failure {
    fn from(error: LdapError) -> Self {
        Self::unavailable(error)
    }
}

fn tls(realm: &Realm) -> Result<ClientConfig, Box<dyn Error>> {
    let found = match realm.get("capath").map(Path::new) {
        None => rustls_native_certs::load_native_certs(),
        Some(path) if path.is_dir() => rustls_native_certs::load_certs_from_paths(None, Some(path)),
        path => rustls_native_certs::load_certs_from_paths(path, None),
    };
    if found.certs.is_empty() {
        return Err("found no CA certificate; check 'capath'".into());
    }
    let builder = ClientConfig::builder_with_provider(quorate_pki::tls::provider().into());
    let builder = match realm.text("sslversion") {
        "tlsv1_3" => builder.with_protocol_versions(&[&rustls::version::TLS13])?,
        _ => builder.with_safe_default_protocol_versions()?,
    };
    let trust =
        quorate_http::Trust::new(found.certs, builder.crypto_provider().signature_verification_algorithms);
    let builder = builder.dangerous().with_custom_certificate_verifier(trust);
    let Some(path) = realm.get("cert") else { return Ok(builder.with_no_client_auth()) };
    let chain = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
    let key = PrivateKeyDer::from_pem_file(realm.text("certkey"))
        .map_err(|_| "cannot read a PEM key from 'certkey'")?;
    Ok(builder.with_client_auth_cert(chain.map_err(|_| "cannot read PEM certificates from 'cert'")?, key)?)
}

async fn open(realm: &Realm, server: &str) -> Result<Ldap, Failure> {
    let mode = realm.get("mode").unwrap_or(if realm.flag("secure", false) { "ldaps" } else { "ldap" });
    let mut settings = LdapConnSettings::new().set_starttls(mode == "ldap+starttls");
    if !realm.flag("verify", true) {
        settings = settings.set_no_tls_verify(true);
    } else if mode != "ldap" {
        settings = settings.set_config(Arc::new(tls(realm).map_err(Failure::unavailable)?));
    }
    let (scheme, port) = if mode == "ldaps" { ("ldaps", "636") } else { ("ldap", "389") };
    let host = if server.contains(':') { format!("[{server}]") } else { server.to_owned() };
    let url = format!("{scheme}://{host}:{}", realm.get("port").unwrap_or(port));
    let (connection, mut ldap) = LdapConnAsync::with_settings(settings, &url).await.map_err(|error| {
        let remedy = match &error {
            LdapError::LdapResult { .. } => {
                "; the server rejects StartTLS, so give it a certificate or set 'mode'"
            }
            _ if error.to_string().contains("UnknownIssuer") => {
                "; set 'capath' to its CA, or to its certificate if that is self-signed"
            }
            _ => "",
        };
        Failure::Unavailable(format!("{error}{remedy}"))
    })?;
    tokio::spawn(connection.drive());
    match (realm.get("bind_dn"), realm.get("password")) {
        (Some(name), Some(password)) => {
            let bound = ldap.simple_bind(name, password).await?.success();
            bound.map_err(|error| {
                Failure::Unavailable(format!("cannot bind; check 'bind_dn' and 'password': {error}"))
            })?;
        }
        (Some(_), None) => {
            return Err(Failure::unavailable(NO_BIND_PASSWORD));
        }
        // Any response shows that the server does not hang.
        (None, _) => drop(ldap.simple_bind("", "").await?),
    }
    Ok(ldap)
}

/// Binds to the first server that works, with the account for searches.
pub(super) async fn connect(realm: &Realm) -> Result<Ldap, Failure> {
    realm.check_login().map_err(Failure::Unavailable)?;
    let mut causes = Vec::new();
    for server in ["server1", "server2"].into_iter().filter_map(|key| realm.get(key)) {
        causes.push(match tokio::time::timeout(SERVER_TIMEOUT, open(realm, server)).await {
            Ok(Ok(ldap)) => return Ok(ldap),
            Ok(Err(cause)) => format!("{server}: {cause}"),
            Err(_) => format!("{server}: no response within {} s", SERVER_TIMEOUT.as_secs()),
        });
    }
    Err(Failure::Unavailable(causes.join("; ")))
}

/// Verifies a user's password.
pub(super) async fn verify(realm: &Realm, name: &str, password: &str) -> Result<(), Failure> {
    // A bind without a password is anonymous, and succeeds.
    if password.is_empty() {
        return Err(Failure::Rejected("the password is empty".to_owned()));
    }
    let mut realm = realm.clone();
    if realm.kind == Kind::Ad {
        // This login needs no search, so it must not depend on that account.
        realm.settings.remove("bind_dn");
    }
    let mut ldap = connect(&realm).await?;
    let account = match realm.kind {
        Kind::Ad if name.contains('@') => name.to_owned(),
        Kind::Ad => format!("{name}@{}", realm.text("domain")),
        _ => {
            let filter = format!("({}={})", realm.text("user_attr"), ldap_escape(name));
            let (found, _) = ldap
                .search(realm.text("base_dn"), Scope::Subtree, &filter, NO_ATTRIBUTES)
                .await?
                .success()?;
            let [entry] = <[_; 1]>::try_from(found)
                .map_err(|found| Failure::Rejected(format!("{} entries match {filter}", found.len())))?;
            SearchEntry::construct(entry).dn
        }
    };
    ldap.simple_bind(&account, password)
        .await?
        .success()
        .map(drop)
        .map_err(|error| Failure::Rejected(error.to_string()))
}
