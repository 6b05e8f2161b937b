//! Diagnoses a connection between members that fails because a certificate is outside its validity period, which usually
//! means a wrong clock.
//!
//! In TLS 1.3 a client completes its handshake before the server checks the client's certificate. The server's alert arrives
//! with the first read, and HTTP/2 reports only a closed connection. This module repeats the handshake to see the alert.

use std::{
    io,
    sync::Arc,
    time::{Duration, SystemTime},
};

use rustls::{AlertDescription, CertificateError, ClientConfig};
use rustls_pki_types::ServerName;
use tokio::{io::AsyncReadExt as _, time::timeout};
use tokio_rustls::TlsConnector;

use crate::{identity::Identity, tls};

/// Time for the connection, the handshake and the alert. A server that accepts the certificate sends nothing.
const LIMIT: Duration = Duration::from_secs(1);

/// Which side rejects which certificate. The messages follow the name of the other node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ValidityFault {
    /// The peer rejects this node's certificate.
    #[error(
        "by its clock, this node's certificate has expired or is not valid yet; check the time on both nodes"
    )]
    RejectedByPeer,
    /// The same, and this node's clock agrees.
    #[error("this node's certificate has expired; run 'pvecm updatecerts' on this node")]
    OwnExpired,
    /// The peer's certificate lies in this node's future.
    #[error("by this node's clock, its certificate is not valid yet; check the time on both nodes")]
    PeerNotValidYet,
    /// The peer's certificate lies in this node's past.
    #[error(
        "by this node's clock, its certificate has expired; check the time on both nodes, and if it is right, run 'pvecm updatecerts' on that node"
    )]
    PeerExpired,
}

/// [`diagnose`] for the gateway of a member.
pub async fn diagnose_member(identity: &Identity, address: &str) -> Option<ValidityFault> {
    let config = tls::client_config(identity.ca_fingerprint()?, Some(identity)).ok()?;
    // The certificate is pinned, so the name is not verified.
    let fault = diagnose(address, ServerName::try_from("member").ok()?, config).await?;
    let has_expired = fault == ValidityFault::RejectedByPeer && identity.facts.not_after < SystemTime::now();
    Some(if has_expired { ValidityFault::OwnExpired } else { fault })
}

/// Connects to `address` after a call has failed. `None` if the validity of a certificate is not the cause.
pub async fn diagnose(
    address: &str,
    name: ServerName<'static>,
    config: Arc<ClientConfig>,
) -> Option<ValidityFault> {
    let attempt = async {
        let stream = quorate_daemon::scoped::connect(address).await?;
        TlsConnector::from(config).connect(name, stream).await?.read_u8().await
    };
    classify(&timeout(LIMIT, attempt).await.ok()?.err()?)
}

fn classify(error: &io::Error) -> Option<ValidityFault> {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    match error.get_ref()?.downcast_ref::<rustls::Error>()? {
        rustls::Error::AlertReceived(AlertDescription::CertificateExpired) => {
            Some(ValidityFault::RejectedByPeer)
        }
        rustls::Error::InvalidCertificate(NotValidYet | NotValidYetContext { .. }) => {
            Some(ValidityFault::PeerNotValidYet)
        }
        rustls::Error::InvalidCertificate(Expired | ExpiredContext { .. }) => {
            Some(ValidityFault::PeerExpired)
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;
    use crate::{
        ca::{ClusterCa, Subject},
        identity::IdentityStore,
    };

    const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

    /// The diagnosis of a client and a server whose certificates were issued at these times.
    async fn fault(client: SystemTime, server: SystemTime) -> Option<ValidityFault> {
        let ca = ClusterCa::create("demo", SystemTime::now() - 4 * YEAR).unwrap();
        let subject = Subject { name: "n1".parse().unwrap(), addresses: Vec::new() };
        let [client, server] = [client, server].map(|issued| {
            let directory = tempfile::tempdir().unwrap();
            let store = IdentityStore::open(directory.path().to_owned(), &subject, issued).unwrap();
            let request = store.current().key.request(&subject.name).unwrap();
            store.install(&ca.sign(&request, &subject, issued).unwrap(), ca.certificate_pem()).unwrap();
            store.current()
        });
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let serve = async {
            let (stream, _) = listener.accept().await.unwrap();
            drop(TlsAcceptor::from(tls::server_config(&server).unwrap()).accept(stream).await);
        };
        tokio::join!(diagnose_member(&client, &address), serve).0
    }

    #[tokio::test]
    async fn the_side_that_rejects_a_certificate_for_its_dates_is_identified() {
        let now = SystemTime::now();
        assert_eq!(fault(now + YEAR, now).await, Some(ValidityFault::RejectedByPeer));
        assert_eq!(fault(now, now + YEAR).await, Some(ValidityFault::PeerNotValidYet));
        assert_eq!(fault(now, now - 3 * YEAR).await, Some(ValidityFault::PeerExpired));
        assert_eq!(fault(now - 3 * YEAR, now).await, Some(ValidityFault::OwnExpired));
        assert_eq!(fault(now, now).await, None);
    }
}
