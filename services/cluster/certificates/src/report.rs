//! The findings about this node's certificates and the cluster CA.

use std::time::{Duration, SystemTime};

use clusterd_base::{NodeAccess, error::Result, read_cache};
use quorate_daemon::findings::{Finding, error, warning};
use quorate_proto::cluster::v1::{Certificate, certificate::Kind};
use quorate_types::Reason;

use super::{authority, fault::Fault, service::list};

const DAY: Duration = Duration::from_secs(24 * 3600);
const UPDATE: &str = "check the node's clock, and run 'pvecm updatecerts' on it";

/// Examines the certificates. `fault` yields why the node certificate must be reissued, which depends on the node's membership.
///
/// # Errors
/// A config store error.
pub async fn findings(
    node: &NodeAccess,
    fault: impl Future<Output = Result<Option<Fault>>>,
) -> Result<Vec<Finding>> {
    let mut certificates = list(node).await?;
    if let Some(own) = certificates.iter_mut().find(|it| it.kind() == Kind::Node && it.problem.is_empty()) {
        // With these two faults, the certificate is still usable.
        let fault = fault.await?.filter(|fault| !matches!(fault, Fault::Expiring | Fault::FullName));
        own.problem = fault.map(|fault| fault.to_string()).unwrap_or_default();
    }
    let mut found: Vec<_> =
        certificates.iter().filter_map(|it| evaluate(node.name.as_str(), it, SystemTime::now())).collect();
    // A replica without corosync.conf has not received the cluster's files yet.
    if node.identity.current().ca().is_some()
        && read_cache::get(&node.store, "corosync.conf").await?.is_some()
        && let Err(problem) = authority::load(node).await?
    {
        let reason = format!("no node can join or renew its certificate: {problem}");
        found.push(error(
            Reason::AuthorityUnusable,
            "",
            "certificate:pve-root-ca.pem",
            reason,
            problem.remedy(),
        ));
    }
    Ok(found)
}

fn evaluate(node: &str, certificate: &Certificate, now: SystemTime) -> Option<Finding> {
    let (node, title, remedy) = match certificate.kind() {
        Kind::Authority => ("", "the cluster CA", authority::REPLACE),
        Kind::Node | Kind::Unspecified => (node, "the node certificate", UPDATE),
        Kind::Custom => (
            node,
            "the custom certificate",
            "on that node, replace it with 'pvenode cert set CHAIN KEY --force' or through ACME, or run 'pvenode cert delete'",
        ),
        Kind::Floating => (
            "",
            "the floating address's certificate",
            "replace it with 'pvenode cert set CHAIN KEY --floating --force' or through ACME, or run 'pvenode cert delete --floating'",
        ),
    };
    let (expires, unusable, notice) = match certificate.kind() {
        Kind::Authority => (Reason::AuthorityExpires, Reason::AuthorityUnusable, 90 * DAY),
        // Renewals start 30 days before the expiry, so by then they have failed.
        _ => (Reason::CertificateExpires, Reason::CertificateInvalid, 14 * DAY),
    };
    let Certificate { filename, problem, not_before, not_after, .. } = certificate;
    let object = format!("certificate:{filename}");
    let [start, end] = [*not_before, *not_after].map(|time| SystemTime::try_from(time?).ok());
    if !problem.is_empty() {
        let id = if end.is_some_and(|end| end < now) { expires } else { unusable };
        // A CA that is not valid yet is no reason to replace it.
        let remedy = if id == Reason::AuthorityUnusable { "check the clocks of all nodes" } else { remedy };
        return Some(error(id, node, &object, format!("{title} {filename} is unusable: {problem}"), remedy));
    }
    let [left, lifetime] =
        [now, start?].map(|since| end.and_then(|end| end.duration_since(since).ok()).unwrap_or_default());
    // A short-lived certificate is renewed late, and is not reported throughout its life.
    let notice = notice.min(lifetime / 6).max(DAY);
    let when = match left.as_secs() / DAY.as_secs() {
        0 => "a day".to_owned(),
        days => format!("{} days", days + 1),
    };
    (left <= notice)
        .then(|| warning(expires, node, &object, format!("{title} {filename} expires within {when}"), remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_notice_depends_on_the_kind_and_the_lifetime() {
        let now = SystemTime::now();
        for (kind, age, left, expected) in [
            (Kind::Authority, 3000, 91, None),
            (Kind::Authority, 3000, 89, Some(Reason::AuthorityExpires)),
            (Kind::Node, 700, 15, None),
            (Kind::Node, 700, 13, Some(Reason::CertificateExpires)),
            (Kind::Floating, 77, 13, Some(Reason::CertificateExpires)),
            (Kind::Custom, 4, 2, None),
            (Kind::Custom, 0, 1, Some(Reason::CertificateExpires)),
        ] {
            let [not_before, not_after] = [now - DAY * age, now + DAY * left].map(|time| Some(time.into()));
            let certificate =
                Certificate { kind: kind.into(), not_before, not_after, ..Certificate::default() };
            let id = evaluate("n1", &certificate, now).map(|finding| finding.id);
            assert_eq!(id, expected.map(String::from), "{kind:?} with {left} days left");
        }
    }
}
