//! Whether this node is still a member. One that was removed while it was off starts with its old configuration, and cannot
//! know by itself. Once told, it remembers: later the members may be silent.

use std::{path::Path, time::Duration};

use corosync_conf::{ClusterConf, Node};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use quorate_daemon::{client::deadline, status, telemetry::chain};
use quorate_proto::gateway::v1::{
    GetClusterRequest, VerifyMembershipResponse, cluster_service_client::ClusterServiceClient,
};
use quorate_state::Format;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::ThisNode;
use crate::{files, fingerprint::Fingerprint, member, remote, roster::Roster};

/// How long the others have.
const ANSWER: Duration = Duration::from_secs(2);
/// The last denial, in gatewayd's state.
const FILE: &str = "denied.json";

/// The word of a node that this one is no member.
#[derive(Debug, Serialize, Deserialize)]
struct Denial {
    /// Who said so.
    by: String,
    /// `totem.config_version` by which it did.
    config_version: u64,
    /// SHA-256 of the certificate that this node had.
    certificate: String,
}

impl Denial {
    /// Nobody has to take it back: join, create and separate bring another certificate, and a member catches up with the version.
    fn holds(&self, certificate: &str, config_version: u64) -> bool {
        self.certificate == certificate && self.config_version > config_version
    }

    /// One that cannot be read is none: the others are asked again.
    fn read(path: &Path) -> Option<Self> {
        Format::V1.parse(path.display(), &files::read(path).ok().flatten()?).ok()
    }

    fn store(&self, path: &Path) {
        if let Err(error) = Format::V1.check_file(path) {
            return tracing::error!(%error, "this node cannot remember that it was removed");
        }
        let text = serde_json::to_vec(&Format::V1.marked(self)).expect("texts and numbers can be written");
        if let Err(error) = files::replace(path, &text, files::PUBLIC) {
            tracing::error!(error = chain(&error), "this node cannot remember that it was removed");
        }
    }
}

/// Tells who denies that this node is a member, or has done so before.
pub async fn verify(node: &ThisNode, roster: &Roster) -> VerifyMembershipResponse {
    let certificate = Fingerprint::of(&node.identity.current().chain[0]).to_string();
    let Some(conf) = roster.conf().await else { return VerifyMembershipResponse::default() };
    let version = conf.totem.config_version;
    // A node that was removed while it ran has the version without it, in which it has never been a member.
    let is_listed = conf.node_named(node.name.as_str()).is_some();
    let as_member = if is_listed { version } else { version.saturating_sub(1) };
    let path = node.root.state_dir(crate::NAME).join(FILE);
    if let Some(denial) = Denial::read(&path).filter(|denial| denial.holds(&certificate, as_member)) {
        return VerifyMembershipResponse { denied_by: denial.by };
    }
    let denied = if is_listed { ask_all(node, &conf).await } else { Some((node.name.to_string(), version)) };
    let Some((by, config_version)) = denied else { return VerifyMembershipResponse::default() };
    tracing::warn!(by, "this node was removed from the cluster: separate it, or install it anew");
    let denial = Denial { by, config_version, certificate };
    denial.store(&path);
    VerifyMembershipResponse { denied_by: denial.by }
}

/// Name and version of the first node that says no. A yes is worth nothing: another one that was removed would say it.
async fn ask_all(node: &ThisNode, conf: &ClusterConf) -> Option<(String, u64)> {
    let others = conf.nodes.iter().filter(|other| other.name != node.name);
    let mut asked: FuturesUnordered<_> =
        others.map(|other| ask(node, other, conf.totem.config_version)).collect();
    let denied = async {
        while let Some(denied) = asked.next().await {
            if denied.is_some() {
                return denied;
            }
        }
        None
    };
    tokio::time::timeout(ANSWER, denied).await.unwrap_or_default()
}

async fn ask(node: &ThisNode, other: &Node, own_version: u64) -> Option<(String, u64)> {
    let name = other.name.as_str();
    let address = other.addresses.values().next().map(|address| member::with_port(address));
    let channel = remote::connect(node, name, address).await.ok()?;
    let answer = ClusterServiceClient::new(channel).get_cluster(deadline(GetClusterRequest {}, ANSWER)).await;
    Some((name.to_owned(), denying_version(&answer.err()?, own_version)?))
}

/// The version by which a refusal denies membership. Only a newer one can: a node that is behind knows neither who has joined
/// nor new certificates.
fn denying_version(refusal: &Status, own_version: u64) -> Option<u64> {
    let reason = status::reason(refusal)?;
    let version: u64 = reason.metadata.get("config_version")?.parse().ok()?;
    let denies = matches!(reason.reason.as_str(), "NODE_REMOVED" | "CERTIFICATE_SUPERSEDED");
    (denies && version > own_version).then_some(version)
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    #[test]
    fn only_a_node_with_a_newer_configuration_can_deny() {
        let refusal = |reason| status::error(Code::PermissionDenied, reason, "no", [("config_version", 7)]);
        for reason in ["NODE_REMOVED", "CERTIFICATE_SUPERSEDED"] {
            assert_eq!([6, 7, 8].map(|own| denying_version(&refusal(reason), own)), [Some(7), None, None]);
        }
        assert_eq!(denying_version(&refusal("CERTIFICATE_UNUSABLE"), 6), None);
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
