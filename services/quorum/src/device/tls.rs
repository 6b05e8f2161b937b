//! TLS with the server: its certificates are those of `corosync-qnetd-certutil`.
//!
//! The server has a CA of its own, which signs its server's certificate (common name `Qnetd Server`, no names of
//! hosts) and one certificate per cluster (common name: the cluster's). So a server is trusted when the CA signed
//! its certificate and the common name is the server's: the certificate of another cluster is not enough.

use std::{
    io,
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
    sync::Arc,
};

use quorate_daemon::Root;
use quorate_pki::tls::{Presented, ServerCheck, verifying};
use rustls::{
    CertificateError, OtherError, RootCertStore, client::verify_server_cert_signed_by_trust_anchor,
    server::ParsedCertificate,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _};
use tokio_rustls::TlsConnector;
use x509_parser::prelude::{FromDer as _, X509Certificate};

/// Common name of a QNetd server's certificate. Source: corosync-qdevice(8), `net_nss_qnetd_cn`.
const SERVER: &str = "Qnetd Server";

/// Why TLS cannot start.
#[derive(Debug, thiserror::Error)]
pub(super) enum TlsError {
    /// A file is not there, or not readable.
    #[error("{}: `pvecm qdevice setup` creates it", path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A file holds something else.
    #[error("{} does not contain two certificates and a key: run `pvecm qdevice setup` again", path.display())]
    Content { path: PathBuf },
    /// Key and certificate do not work.
    #[error("the certificates of the quorum device cannot be used")]
    Use(#[source] rustls::Error),
}

/// Not the server.
#[derive(Debug, thiserror::Error)]
#[error("its certificate is for '{0}', not for '{SERVER}'")]
struct OtherName(String);

/// Names play no part; the protocol wants one.
pub(super) fn server_name() -> ServerName<'static> {
    ServerName::from(IpAddr::from(Ipv4Addr::UNSPECIFIED))
}

/// Builds a TLS connector from the certificates currently on disk.
pub(super) async fn connector(root: &Root) -> Result<TlsConnector, TlsError> {
    let path = root.qdevice_credentials();
    let bundle =
        tokio::fs::read(&path).await.map_err(|source| TlsError::Read { path: path.clone(), source })?;
    let certificates: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&bundle).collect();
    let (Ok::<[CertificateDer<'static>; 2], _>([ca, certificate]), Ok(key)) =
        (certificates.unwrap_or_default().try_into(), PrivateKeyDer::from_pem_slice(&bundle))
    else {
        return Err(TlsError::Content { path });
    };
    let mut roots = RootCertStore::empty();
    roots.add(ca).map_err(TlsError::Use)?;
    let builder = verifying(QnetdVerifier { roots }).map_err(TlsError::Use)?;
    let config = builder.with_client_auth_cert(vec![certificate], key).map_err(TlsError::Use)?;
    Ok(TlsConnector::from(Arc::new(config)))
}

/// Accepts the server that the server's CA certifies as such.
#[derive(Debug)]
struct QnetdVerifier {
    roots: RootCertStore,
}

fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let name = parsed.subject().iter_common_name().next()?.as_str().ok()?;
    Some(name.to_owned())
}

impl ServerCheck for QnetdVerifier {
    fn check(&self, presented: &Presented<'_>) -> Result<(), rustls::Error> {
        let Presented { end_entity, intermediates, now, algorithms } = *presented;
        let parsed = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, algorithms.all)?;
        match common_name(end_entity) {
            Some(name) if name == SERVER => Ok(()),
            other => {
                let other = OtherName(other.unwrap_or_default());
                Err(CertificateError::Other(OtherError(Arc::new(other))).into())
            }
        }
    }
}
