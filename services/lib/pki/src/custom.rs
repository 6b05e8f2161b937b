//! Custom certificates, which an operator or ACME puts in the config store. clusterd validates them and gatewayd serves them.

use std::sync::Arc;

use quorate_client::ConfigStore;
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};

use crate::ca::{self, CertificateFacts};

/// The place of a custom certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Slot {
    /// One node serves it.
    Node,
    /// All nodes serve it, for the floating address.
    Floating,
}

impl Slot {
    /// The paths of the certificate chain and of the key.
    #[must_use]
    pub fn paths(self, node: &str) -> [String; 2] {
        match self {
            Self::Node => ["pem", "key"].map(|ending| format!("nodes/{node}/pveproxy-ssl.{ending}")),
            Self::Floating => ["floating-ssl.pem", "priv/floating-ssl.key"].map(str::to_owned),
        }
    }

    /// The texts of the chain and of the key, which is empty if it is missing. `None` without a chain.
    ///
    /// # Errors
    /// A config store error.
    pub async fn read(
        self,
        store: &ConfigStore,
        node: &str,
    ) -> Result<Option<[String; 2]>, quorate_client::Error> {
        let [chain, key] = self.paths(node);
        let Some(chain) = store.get(&chain).await? else { return Ok(None) };
        Ok(Some([chain.text(), store.get(&key).await?.map(|key| key.text()).unwrap_or_default()]))
    }
}

/// Why a chain and a key cannot be served. No message quotes the input, which may contain the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CustomError {
    /// The chain cannot be parsed.
    #[error("expected X.509 version 3 certificates in PEM")]
    Chain,
    /// There is no key.
    #[error("the private key is missing or is not in PEM")]
    NoKey,
    /// The key needs a passphrase.
    #[error("the private key is encrypted; decrypt it with 'openssl pkey'")]
    EncryptedKey,
    /// TLS cannot sign with the key.
    #[error(
        "unsupported private key: expected RSA with 2048, 3072 or 4096 bits, ECDSA P-256 or P-384, or Ed25519"
    )]
    KeyType,
    /// The key is that of another certificate.
    #[error("the private key does not match the first certificate, which must be the server's")]
    ForeignKey,
}

/// A chain with its matching key. Its dates are not checked.
#[derive(Debug, Clone)]
pub struct Custom {
    /// The chain and the key, for TLS.
    pub certified: Arc<CertifiedKey>,
    /// The fields of the first certificate.
    pub facts: CertificateFacts,
}

impl Custom {
    /// Parses both PEM texts. Other sections in them are skipped.
    ///
    /// # Errors
    /// [`CustomError`].
    pub fn parse(chain: &str, key: &str) -> Result<Self, CustomError> {
        let chain = parse_chain(chain)?;
        let facts = CertificateFacts::from_der(&chain[0]).map_err(|_| CustomError::Chain)?;
        match CertifiedKey::from_der(chain, parse_key(key)?, &crate::tls::provider()) {
            Ok(certified) => Ok(Self { certified: Arc::new(certified), facts }),
            Err(rustls::Error::InconsistentKeys(_)) => Err(CustomError::ForeignKey),
            Err(rustls::Error::InvalidCertificate(_)) => Err(CustomError::Chain),
            Err(_) => Err(CustomError::KeyType),
        }
    }
}

/// The certificates of a PEM text: at least one.
///
/// # Errors
/// [`CustomError::Chain`].
pub fn parse_chain(text: &str) -> Result<Vec<CertificateDer<'static>>, CustomError> {
    ca::certificates(&normalize(text)).map_err(|_| CustomError::Chain)
}

/// The first private key of a PEM text.
///
/// # Errors
/// [`CustomError::NoKey`] or [`CustomError::EncryptedKey`].
pub fn parse_key(text: &str) -> Result<PrivateKeyDer<'static>, CustomError> {
    PrivateKeyDer::from_pem_slice(normalize(text).as_bytes())
        .map_err(|_| if text.contains("ENCRYPTED") { CustomError::EncryptedKey } else { CustomError::NoKey })
}

/// Removes byte order marks and indentation, and separates files that were concatenated without a line break.
fn normalize(text: &str) -> String {
    let text = text.replace('\u{feff}', "").replace("----------BEGIN", "-----\n-----BEGIN");
    text.split(['\r', '\n'])
        .map(str::trim)
        .filter(|line| !line.is_empty())
        .flat_map(|line| [line, "\n"])
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::{prelude::*, test_runner::RngSeed};
    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    fn generate() -> (String, String) {
        let key = KeyPair::generate().unwrap();
        let params = CertificateParams::new(vec!["*.Example.org".to_owned()]).unwrap();
        (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
    }

    #[test]
    fn a_certificate_needs_its_own_key() {
        let ((chain, key), (_, another)) = (generate(), generate());
        let encrypted = key.replace("PRIVATE", "ENCRYPTED PRIVATE");
        for (wrong, error) in [
            (another.as_str(), CustomError::ForeignKey),
            (encrypted.as_str(), CustomError::EncryptedKey),
            (ca::to_pem("PRIVATE KEY", b"rubbish").as_str(), CustomError::KeyType),
            ("", CustomError::NoKey),
            ("no PEM", CustomError::NoKey),
        ] {
            assert_eq!(Custom::parse(&chain, wrong).unwrap_err(), error);
        }
        assert_eq!(Custom::parse("", &key).unwrap_err(), CustomError::Chain);
    }

    #[test]
    fn a_wildcard_covers_exactly_one_label() {
        let (chain, key) = generate();
        let facts = Custom::parse(&chain, &key).unwrap().facts;
        let names = ["a.example.org", "A.EXAMPLE.org.", "example.org", "a.b.example.org"];
        assert_eq!(names.map(|name| facts.covers(name)), [true, true, false, false]);
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn files_are_accepted_as_editors_save_them(bom in "\u{feff}?", end in "[ \t]{0,2}(\n|\r\n|\r){1,2}[ \t]{0,2}") {
            let (chain, key) = generate();
            let both = format!("{bom}{}{bom}{chain}", key.trim_end()).replace('\n', &end);
            prop_assert!(Custom::parse(&both, &both).is_ok());
        }

        #[test]
        fn a_truncated_chain_is_rejected(length in 0..400_usize, rest in ".{0,40}") {
            let (chain, key) = generate();
            let truncated = [&chain[..length], rest.as_str()].concat();
            prop_assert_eq!(Custom::parse(&truncated, &key).unwrap_err(), CustomError::Chain);
        }
    }
}
