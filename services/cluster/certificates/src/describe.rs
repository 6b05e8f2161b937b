//! The public fields of a certificate, as the API returns them.

use std::time::{Duration, SystemTime};

use quorate_pki::{
    ca::{self, CertificateFacts},
    fingerprint::Fingerprint,
};
use quorate_proto::cluster::v1::{Certificate, certificate::Kind};
use x509_parser::{
    objects::{oid_registry, oid2abbrev, oid2sn},
    prelude::{FromDer as _, X509Certificate, X509Name},
};

/// By how much an issuer's clock may be ahead.
const CLOCK_SKEW: Duration = Duration::from_secs(600);

/// Describes a certificate in DER, which is stored at `path`.
pub(super) fn describe(kind: Kind, path: &str, der: &[u8]) -> Certificate {
    let (kind, filename) = (i32::from(kind), path.rsplit('/').next().unwrap_or(path).to_owned());
    let (Ok((_, parsed)), Ok(facts)) = (X509Certificate::from_der(der), CertificateFacts::from_der(der))
    else {
        return Certificate {
            kind,
            filename,
            problem: "it cannot be parsed".into(),
            ..Certificate::default()
        };
    };
    let now = SystemTime::now();
    let is_for_servers = parsed
        .extended_key_usage()
        .ok()
        .flatten()
        .is_none_or(|usage| usage.value.any || usage.value.server_auth);
    let problem = if facts.not_after < now {
        format!("it expired on {}", parsed.validity().not_after)
    } else if facts.not_before > now + CLOCK_SKEW {
        format!("it is not valid before {}", parsed.validity().not_before)
    } else if !is_for_servers {
        "its extended key usage lacks serverAuth".to_owned()
    } else {
        String::new()
    };
    let key = parsed.public_key();
    let algorithm = &key.algorithm.algorithm;
    Certificate {
        kind,
        filename,
        fingerprint: Fingerprint::of(der).to_string(),
        subject: one_line(parsed.subject()),
        issuer: one_line(parsed.issuer()),
        not_before: Some(facts.not_before.into()),
        not_after: Some(facts.not_after.into()),
        names: facts.alternative_names,
        public_key_type: oid2sn(algorithm, oid_registry())
            .map_or_else(|_| algorithm.to_id_string(), str::to_owned),
        public_key_bits: key.parsed().map_or(0, |key| u32::try_from(key.key_size()).unwrap_or(0)),
        pem: ca::to_pem("CERTIFICATE", der),
        problem,
    }
}

/// The form of OpenSSL's `X509_NAME_oneline`, as in Proxmox VE's API.
fn one_line(name: &X509Name<'_>) -> String {
    let parts = name.iter_attributes().map(|attribute| {
        let oid = attribute.attr_type();
        let key = oid2abbrev(oid, oid_registry()).map_or_else(|_| oid.to_id_string(), str::to_owned);
        format!("/{key}={}", String::from_utf8_lossy(attribute.as_slice()))
    });
    parts.collect::<Vec<_>>().concat()
}
