//! Decides whether the node certificate must be reissued. Clients may have pinned it, so a valid one is kept.

use std::{
    net::IpAddr,
    time::{Duration, SystemTime},
};

use quorate_pki::{
    ca::{CA_MARGIN, CertificateFacts},
    host, tls,
};
use rustls_pki_types::CertificateDer;

/// A certificate is renewed when it has less validity left.
const RENEWAL: Duration = Duration::from_secs(30 * 24 * 3600);

/// Why the node certificate must be reissued.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// Another CA signed it, or it cannot be parsed.
    #[error("it was not issued by the cluster's current CA")]
    Issuer,
    /// Its validity has ended.
    #[error("it has expired")]
    Expired,
    /// Its validity has not begun.
    #[error("it is not valid yet")]
    NotYetValid,
    /// The node has been renamed.
    #[error("it was issued for another node name")]
    Name,
    /// The node's address has changed.
    #[error("it does not cover the node's address")]
    Address,
    /// The host's domain has changed.
    #[error("it does not cover the full host name")]
    FullName,
    /// Its validity ends soon, and a new one would last longer.
    #[error("it expires within 30 days")]
    Expiring,
}

/// The requirements on the node certificate.
pub struct Wanted<'a> {
    /// The node's name.
    pub name: &'a str,
    /// The node's address, which is the unspecified one while it is unknown.
    pub address: IpAddr,
    /// The host's names with their domains.
    pub full_names: Vec<String>,
    /// Whether a certificate without any full name, such as one of an earlier release, is reissued too.
    pub is_strict: bool,
    /// The time at which the certificate must be valid.
    pub now: SystemTime,
}

impl Wanted<'_> {
    /// The most serious fault of a certificate. `ca` is `None` on a standalone node.
    #[must_use]
    pub fn fault(&self, certificate: &CertificateDer<'_>, ca: Option<&CertificateDer<'_>>) -> Option<Fault> {
        let Ok(facts) = CertificateFacts::from_der(certificate) else { return Some(Fault::Issuer) };
        let is_full_name = |name: &String| host::is_full_name(self.name, name);
        let follows_host = self.is_strict || facts.alternative_names.iter().any(is_full_name);
        // Near the CA's own expiry, a renewal would gain nothing, and so would be repeated forever.
        let ca_facts = ca.and_then(|ca| CertificateFacts::from_der(ca).ok());
        let is_extensible = ca_facts.is_none_or(|ca| facts.not_after + CA_MARGIN < ca.not_after);
        let faults = [
            (Fault::Issuer, ca.is_some_and(|ca| !tls::is_issued_by(certificate, ca))),
            (Fault::Expired, facts.not_after < self.now),
            (Fault::NotYetValid, self.now < facts.not_before),
            (Fault::Name, facts.common_name != self.name || !facts.covers(self.name)),
            (Fault::Address, !self.address.is_unspecified() && !facts.covers(&self.address.to_string())),
            (Fault::FullName, follows_host && !self.full_names.iter().all(|name| facts.covers(name))),
            (Fault::Expiring, is_extensible && facts.not_after < self.now + RENEWAL),
        ];
        faults.into_iter().find_map(|(fault, applies)| applies.then_some(fault))
    }
}

#[cfg(test)]
mod tests {
    use quorate_pki::ca::{ClusterCa, NodeKey, Subject, certificates};

    use super::*;

    const DAY: Duration = Duration::from_secs(24 * 3600);

    /// The fault of a new certificate with these further names, from a CA of this age, after a change of the requirements.
    fn fault(ca_days: u32, names: &[&str], change: impl FnOnce(&mut Wanted<'_>)) -> Option<Fault> {
        let (now, address) = (SystemTime::now(), IpAddr::from([10, 0, 0, 1]));
        let ca = ClusterCa::create("demo", now - DAY * ca_days).unwrap();
        let subject = Subject { name: "n1".parse().unwrap(), addresses: vec![address] };
        let request = NodeKey::generate().unwrap().request(&subject.name).unwrap();
        let names: Vec<String> = names.iter().map(ToString::to_string).collect();
        let issued = ca.sign_with_names(&request, &subject, &names, now).unwrap();
        let chain = certificates(&(issued + ca.certificate_pem())).unwrap();
        let full_names = vec!["n1.example.org".to_owned()];
        let mut wanted = Wanted { name: "n1", address, full_names, is_strict: false, now };
        change(&mut wanted);
        wanted.fault(&chain[0], chain.get(1))
    }

    #[test]
    fn dates_and_names_are_checked() {
        assert_eq!(fault(9, &[], |it| it.now += DAY * 699), None);
        assert_eq!(fault(9, &[], |it| it.now += DAY * 701), Some(Fault::Expiring));
        assert_eq!(fault(9, &[], |it| it.now += DAY * 731), Some(Fault::Expired));
        assert_eq!(fault(9, &[], |it| it.now -= DAY * 2), Some(Fault::NotYetValid));
        assert_eq!(fault(9, &[], |it| it.name = "n2"), Some(Fault::Name));
        assert_eq!(fault(9, &[], |it| it.address = IpAddr::from([10, 0, 0, 2])), Some(Fault::Address));
        assert_eq!(fault(9, &["n1.old.org"], |_| ()), Some(Fault::FullName));
    }

    #[test]
    fn an_upgrade_or_a_lost_host_name_keeps_the_fingerprint() {
        assert_eq!(fault(9, &[], |_| ()), None);
        assert_eq!(fault(9, &[], |it| it.is_strict = true), Some(Fault::FullName));
        assert_eq!(fault(9, &["n1.example.org"], |it| it.full_names.clear()), None);
    }

    #[test]
    fn a_certificate_that_ends_with_its_ca_is_not_renewed_in_a_loop() {
        assert_eq!(fault(3650 - 20, &[], |_| ()), None);
    }
}
