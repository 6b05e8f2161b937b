//! Verifies a server's certificate against those that the administrator trusts.

use std::sync::Arc;

use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, Error, RootCertStore,
    SignatureScheme, WantsVerifier,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature},
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject as _},
    server::ParsedCertificate,
};

/// Accepts a certificate that a trusted CA has issued, or that is trusted itself.
///
/// rustls rejects a server whose own certificate is marked as a CA, although `openssl req -x509` creates such a one by default.
#[derive(Debug)]
pub struct Trust {
    certificates: Vec<CertificateDer<'static>>,
    roots: RootCertStore,
    algorithms: WebPkiSupportedAlgorithms,
}

impl Trust {
    /// A verifier for these certificates. It skips those that cannot be parsed.
    #[must_use]
    pub fn new(
        certificates: Vec<CertificateDer<'static>>,
        algorithms: WebPkiSupportedAlgorithms,
    ) -> Arc<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(certificates.iter().cloned());
        Arc::new(Self { certificates, roots, algorithms })
    }

    /// A verifier for the certificates of a PEM file.
    ///
    /// # Errors
    /// [`crate::Error::Roots`].
    pub fn of_pem(pem: &[u8]) -> Result<Arc<Self>, crate::Error> {
        let certificates = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>();
        let algorithms = builder().crypto_provider().signature_verification_algorithms;
        Ok(Self::new(certificates.map_err(|_| crate::Error::Roots)?, algorithms))
    }

    /// The settings of a client that trusts the host's certificates and the `extra` ones. The trust store is read each time, so
    /// that a new CA needs no restart.
    pub async fn client_config(extra: &[CertificateDer<'static>]) -> ClientConfig {
        let of_host = tokio::task::spawn_blocking(|| rustls_native_certs::load_native_certs().certs).await;
        let (roots, builder) = ([&of_host.unwrap_or_default(), extra].concat(), builder());
        let trust = Self::new(roots, builder.crypto_provider().signature_verification_algorithms);
        builder.dangerous().with_custom_certificate_verifier(trust).with_no_client_auth()
    }
}

/// This also installs the default provider, which reqwest needs to accept any certificate.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but it is the one provider of this project"
)]
fn builder() -> ConfigBuilder<ClientConfig, WantsVerifier> {
    ClientConfig::builder()
}

impl ServerCertVerifier for Trust {
    fn verify_server_cert(
        &self,
        server: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let (parsed, all) = (ParsedCertificate::try_from(server)?, self.algorithms.all);
        match verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, all) {
            // The period of validity is checked before the mark of a CA, and has errors of its own.
            Err(Error::InvalidCertificate(CertificateError::Other(_)))
                if self.certificates.contains(server) => {}
            // The remedy for a self-signed certificate is to trust it, which the error about its mark would hide.
            Err(Error::InvalidCertificate(CertificateError::Other(cause)))
                if format!("{cause:?}").contains("CaUsedAsEndEntity") =>
            {
                return Err(CertificateError::UnknownIssuer.into());
            }
            result => result?,
        }
        verify_server_name(&parsed, name).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        server: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, server, signed, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        server: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, server, signed, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair, date_time_ymd};

    use super::*;

    fn self_signed(last_year: i32) -> CertificateDer<'static> {
        let mut params = CertificateParams::new(["a.invalid".to_owned()]).unwrap();
        (params.is_ca, params.not_after) =
            (IsCa::Ca(BasicConstraints::Unconstrained), date_time_ymd(last_year, 1, 1));
        params.self_signed(&KeyPair::generate().unwrap()).unwrap().into()
    }

    #[test]
    fn a_server_with_a_cas_certificate_is_accepted_only_if_that_is_trusted_valid_and_for_its_name() {
        let (valid, expired) = (self_signed(4000), self_signed(2000));
        #[expect(deprecated, reason = "it is the one provider of this project")]
        let algorithms = rustls::crypto::ring::default_provider().signature_verification_algorithms;
        let trust = Trust::new(vec![valid.clone(), expired.clone()], algorithms);
        let accepts = |server: &CertificateDer<'_>, name: &str| {
            trust.verify_server_cert(server, &[], &name.try_into().unwrap(), &[], UnixTime::now()).is_ok()
        };
        assert!(accepts(&valid, "a.invalid"));
        assert!(!accepts(&valid, "b.invalid") && !accepts(&expired, "a.invalid"));
        let name = "a.invalid".try_into().unwrap();
        let unknown = trust.verify_server_cert(&self_signed(4000), &[], &name, &[], UnixTime::now());
        assert_eq!(unknown.err(), Some(CertificateError::UnknownIssuer.into()));
    }
}
