//! Checks whether this node is still a member (`VerifyMembership`).
//!
//! A node that was removed while offline starts with its old configuration and must ask its peers. It persists a denial,
//! because the peers may be unreachable later.

use std::{path::Path, time::Duration};

use corosync_conf::{ClusterConf, Node};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use quorate_daemon::{client::deadline, telemetry::chain};
use quorate_pki::{
    ca::{self, CertificateFacts},
    fingerprint::Fingerprint,
    paths, peer,
};
use quorate_proto::gateway::v1::{
    GetClusterRequest, VerifyMembershipResponse, cluster_service_client::ClusterServiceClient,
};
use quorate_state::Format;
use quorate_types::Reason;
use serde::{Deserialize, Serialize};
use tonic::Code;

use super::STATE_DIR;
use crate::{LocalNode, error::Error, files};

/// Timeout for the peers' responses.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The last denial, in [`STATE_DIR`].
const FILE: &str = "denied.json";

/// A peer's statement that this node is not a member.
#[derive(Debug, Serialize, Deserialize)]
struct Denial {
    /// Name of the peer.
    by: String,
    /// The peer's `totem.config_version`.
    config_version: u64,
    /// SHA-256 of the certificate that this node had.
    certificate: String,
}

impl Denial {
    /// A denial expires by itself: create, join and separate replace the certificate, and a member reaches the version.
    fn holds(&self, certificate: &str, config_version: u64) -> bool {
        self.certificate == certificate && self.config_version > config_version
    }

    /// An unreadable file is ignored, and the peers are asked again.
    fn read(path: &Path) -> Option<Self> {
        Format::V1.parse(path.display(), &files::read(path).ok().flatten()?).ok()
    }

    fn store(&self, path: &Path) {
        if let Err(error) = files::replace_state(path, self, files::PUBLIC) {
            tracing::error!(error = chain(&error), "cannot record that this node was removed");
        }
    }
}

/// Returns the peer that denies, or has denied, this node's membership.
///
/// # Errors
/// If a peer responds, but this node has no certificate with which to ask it.
pub async fn verify(node: &LocalNode) -> Result<VerifyMembershipResponse, Error> {
    let certificate = Fingerprint::of(&node.identity.current().chain[0]).to_string();
    let Some(conf) = node.cluster_conf().await else { return Ok(VerifyMembershipResponse::default()) };
    let version = conf.totem.config_version;
    // A node that was removed while online already has the version that omits it.
    let is_listed = conf.node_named(node.name.as_str()).is_some();
    let as_member = if is_listed { version } else { version.saturating_sub(1) };
    let path = node.root.state_dir(STATE_DIR).join(FILE);
    // The self-signed certificate that replaces a lost one is no new membership.
    let is_lost = node.identity.current().ca().is_none() && super::maintenance::is_member(node).await;
    let holds =
        |denial: &Denial| denial.holds(if is_lost { &denial.certificate } else { &certificate }, as_member);
    let stored = Denial::read(&path);
    // The denial of an earlier membership would apply again if the key were lost.
    if node.identity.current().ca().is_some()
        && stored.as_ref().is_some_and(|denial| denial.certificate != certificate)
        && let Err(error) = files::remove(&path)
    {
        tracing::warn!(error = chain(&error), "cannot delete the record of an earlier removal");
    }
    if let Some(denial) = stored.filter(holds) {
        return Ok(VerifyMembershipResponse { denied_by: denial.by });
    }
    let denied = if is_listed { ask_all(node, &conf).await? } else { Some((node.name.to_string(), version)) };
    let Some((by, config_version)) = denied else { return Ok(VerifyMembershipResponse::default()) };
    tracing::warn!(by, "this node was removed from the cluster; run 'pvecm separate' or reinstall it");
    let denial = Denial { by, config_version, certificate };
    denial.store(&path);
    Ok(VerifyMembershipResponse { denied_by: denial.by })
}

/// The first denying peer and its version. An acceptance proves nothing: it may come from another removed node.
async fn ask_all(node: &LocalNode, conf: &ClusterConf) -> Result<Option<(String, u64)>, Error> {
    let others = conf.nodes.iter().filter(|other| other.name != node.name);
    let mut asked: FuturesUnordered<_> =
        others.map(|other| ask(node, other, conf.totem.config_version)).collect();
    let mut result = Ok(None);
    let collect = async {
        while let Some(response) = asked.next().await {
            match response {
                Ok(None) => {}
                Err(_) => result = response,
                Ok(Some(_)) => {
                    result = response;
                    break;
                }
            }
        }
    };
    _ = tokio::time::timeout(TIMEOUT, collect).await;
    result
}

async fn ask(node: &LocalNode, other: &Node, own_version: u64) -> Result<Option<(String, u64)>, Error> {
    let name = other.name.as_str();
    let Ok(channel) = node.connect(other).await else {
        if is_locked_out(node, other).await != Some(true) {
            return Ok(None);
        }
        let message = format!(
            "this node has no certificate of the CA that '{name}' uses; a member gets one when it rejoins the ring, and a \
             removed node needs 'pvecm separate'"
        );
        return Err(Error::without_reason(Code::FailedPrecondition, message));
    };
    let answer =
        ClusterServiceClient::new(channel).get_cluster(deadline(GetClusterRequest {}, TIMEOUT)).await;
    let version = answer.err().and_then(|status| denying_version(&status.into(), own_version));
    Ok(version.map(|version| (name.to_owned(), version)))
}

/// Whether a peer outside of this node's ring has replaced the CA, or still has it while this node has lost its key.
/// The peer is not authenticated, so this is never recorded, and ends no connection to a QNetd server.
async fn is_locked_out(node: &LocalNode, other: &Node) -> Option<bool> {
    let link = other.addresses.values().next().map(String::as_str);
    let address = peer::member_address(node.gateway_of(other.name.as_str()).await, link)?;
    let theirs = peer::presented_ca(&address, TIMEOUT).await?;
    let created = |der: &[u8]| CertificateFacts::from_der(der).ok().map(|facts| facts.not_before);
    let trusted = node.identity.current().ca().cloned();
    let ours = match trusted {
        Some(ours) if created(&ours) >= created(&theirs) => return Some(false),
        Some(ours) => Some(ours),
        None => {
            let stored = node.store.get(paths::CA_CERTIFICATE).await.ok().flatten();
            stored.and_then(|file| ca::certificates(&file.text()).ok()?.into_iter().next())
        }
    };
    let is_in_ring =
        node.daemons.quorum_status().await.is_ok_and(|votes| super::online(&votes).contains(&other.id.get()));
    Some(!is_in_ring && ours.is_none_or(|ours| ca::cluster_id(&ours) == ca::cluster_id(&theirs)))
}

/// The peer's `config_version`, if the error is a denial. It must be newer than ours: a lagging peer knows neither new
/// members nor renewed certificates.
pub(crate) fn denying_version(error: &Error, own_version: u64) -> Option<u64> {
    let version: u64 = error.metadata("config_version")?.parse().ok()?;
    let denies = error.is(Reason::NodeRemoved) || error.is(Reason::CertificateSuperseded);
    (denies && version > own_version).then_some(version)
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn only_a_node_with_a_newer_configuration_can_deny() {
        let error = |reason| Error::new(Code::PermissionDenied, reason, "no").with("config_version", 7);
        for reason in [Reason::NodeRemoved, Reason::CertificateSuperseded] {
            assert_eq!([6, 7, 8].map(|own| denying_version(&error(reason), own)), [Some(7), None, None]);
        }
        assert_eq!(denying_version(&error(Reason::CertificateUnusable), 6), None);
    }

    #[test]
    fn a_denial_is_kept_until_there_is_another_certificate_or_its_version() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE);
        Denial { by: "n1".into(), config_version: 7, certificate: "old".into() }.store(&path);
        let denial = Denial::read(&path).unwrap();
        assert!(denial.holds("old", 6));
        assert!(!denial.holds("new", 1));
        assert!(!denial.holds("old", 7));
    }

    #[test]
    fn a_denial_of_a_newer_release_is_not_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE);
        let newer = r#"{"format_version":2,"by":"n1","config_version":7,"certificate":"old"}"#;
        std::fs::write(&path, newer).unwrap();
        assert!(Denial::read(&path).is_none());
        Denial { by: "n2".into(), config_version: 8, certificate: "old".into() }.store(&path);
        assert_eq!(std::fs::read_to_string(&path).unwrap(), newer);
    }
}
