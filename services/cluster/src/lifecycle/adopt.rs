//! Turns a ring that runs from local corosync.conf files, such as a former corosync ring, into a managed cluster.
//!
//! The first node writes corosync.conf and a CA to the config store in one transaction; each node then signs its own
//! certificate. The ring is not restarted and every step is idempotent, so there is no rollback.

use std::time::SystemTime;

use quorate_client::Transaction;
use quorate_daemon::client::deadline;
use quorate_pki::{
    ca::ClusterCa,
    paths::{self, CA_CERTIFICATE, CA_KEY},
};
use quorate_proto::{
    gateway::v1::AdoptRingResponse,
    membership::v1::{ListMembersRequest, Member},
};
use quorate_types::Reason;

use super::{
    create, join::journal::JoinJournal, maintenance, readiness, separate::journal::SeparationJournal,
};
use crate::{
    LocalNode,
    checks::Checks,
    corosync::{self, COROSYNC_CONF},
    daemons::READ,
    error::{Context as _, Result},
    lifecycle::journal::Journal as _,
};

const WHAT: &str = "cannot adopt the ring";

/// Makes this node a full member of the cluster whose ring it runs in.
///
/// # Errors
/// FAILED_PRECONDITION with `NOT_IN_CLUSTER`, `NOT_QUORATE` or a failed check; a config store error.
pub async fn adopt(node: &LocalNode, caller: &str) -> Result<AdoptRingResponse> {
    // Checked before taking the lock, which a resumed join or separation holds.
    check_nothing_pending(node)?;
    let _busy = node.begin(WHAT).await?;
    node.require_address(WHAT)?;
    let local = node.local_conf().ok_or_else(|| corosync::not_in_cluster(&node.root, WHAT))?;
    node.require_quorum(WHAT).await?;
    let shared = node.store.get(COROSYNC_CONF).await.context(WHAT)?;
    let needs_ca = node.identity.current().ca().is_none()
        && node.store.get(CA_CERTIFICATE).await.context(WHAT)?.is_none();
    if shared.is_none() || needs_ca {
        let (text, version) = shared.map_or((local, 0), |file| (file.text(), file.version));
        share(node, corosync::CurrentConf::parse(WHAT, &text, version)?, needs_ca).await?;
    }
    let conf = corosync::read(node, WHAT).await?.conf;
    create::make_directories(node, node.name.as_str()).await.context(WHAT)?;
    let certificate = maintenance::renew(node).await.context(WHAT)?;
    maintenance::publish(node, certificate).await.context(WHAT)?;
    node.log(caller, &format!("node '{}' has adopted the ring", node.name)).await;
    let mut remaining = Vec::new();
    for other in &conf.nodes {
        if node.store.get(&paths::gateway(other.name.as_str())).await.context(WHAT)?.is_none() {
            remaining.push(other.name.to_string());
        }
    }
    Ok(AdoptRingResponse { cluster_name: conf.totem.cluster_name, remaining, warnings: Vec::new() })
}

/// An interrupted join or separation also leaves a ring without full membership, but must not be adopted.
pub(super) fn check_nothing_pending(node: &LocalNode) -> Result<()> {
    let mut checks = Checks::default();
    if JoinJournal::read(&node.root)?.is_some() {
        let why = "a join is in progress on this node; wait until it completes or is rolled back";
        checks.fail(Reason::JoinUnderWay, &node.name, why);
    }
    if SeparationJournal::read(&node.root)?.is_some() {
        let why = "the separation of this node is incomplete; run 'pvecm separate' to complete it";
        checks.fail(Reason::SeparatedInPart, &node.name, why);
    }
    checks.finish(WHAT)
}

/// Writes corosync.conf to the config store unless another node does so first. The version is incremented, so that the file
/// replaces the local copy on every node.
async fn share(node: &LocalNode, mut current: corosync::CurrentConf, needs_ca: bool) -> Result<()> {
    let members = node.daemons.membership().list_members(deadline(ListMembersRequest {}, READ)).await;
    let members = members.context(format!("{WHAT}: membershipd is not responding"))?;
    check(&members.into_inner().members, current.conf.totem.config_version).finish(WHAT)?;
    readiness::wait(&node.daemons, &node.timeouts, None).await.context(WHAT)?;
    let mut with = Transaction::default();
    if needs_ca {
        let ca = ClusterCa::create(&current.conf.totem.cluster_name, SystemTime::now());
        let ca = ca.context(WHAT)?;
        node.store.create_dir_all("priv").await.context(WHAT)?;
        with.put(CA_KEY, ca.key_pem(), Some(0));
        with.put(CA_CERTIFICATE, ca.certificate_pem().to_owned(), Some(0));
    }
    if corosync::commit(node, WHAT, &mut current, with).await?.is_some() || !needs_ca {
        return Ok(());
    }
    // The write conflicted. That is fine if another node created a complete CA.
    let read = async |path| node.store.get(path).await.context(WHAT);
    let mut checks = Checks::default();
    if read(CA_KEY).await?.is_some() && read(CA_CERTIFICATE).await?.is_none() {
        let why = format!(
            "the config store has {CA_KEY} but no {CA_CERTIFICATE}; add the certificate or remove the key"
        );
        checks.fail(Reason::CaIncomplete, CA_KEY, why);
    }
    checks.finish(WHAT)
}

/// After adoption corosync.conf is distributed through the config store, so every node must be able to follow it.
fn check(members: &[Member], config_version: u64) -> Checks {
    let mut checks = Checks::default();
    for Member { name, online, feature_level, config_version: theirs, .. } in members {
        if !online {
            let why = format!(
                "node '{name}' is not in the ring; start it, or remove it from the nodelist on every node"
            );
            checks.fail(Reason::NodeOffline, name, why);
        } else if *feature_level == 0 {
            let why = format!("node '{name}' runs corosync; switch it to Quorate first");
            checks.fail(Reason::NodeRunsCorosync, name, why);
        } else if *theirs > config_version {
            let why = format!(
                "node '{name}' has config_version {theirs}, this node only {config_version}; run 'pvecm adopt' on that node first"
            );
            checks.fail(Reason::ConfigurationOutdated, name, why);
        }
    }
    checks
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_node_must_be_there_run_quorate_and_have_no_newer_file() {
        let good = Member { online: true, feature_level: 1, config_version: 7, ..Member::default() };
        let reason = |member: Member| {
            let error = check(&[good.clone(), member], 7).finish(WHAT).err()?;
            error.reason()
        };

        assert_eq!(reason(Member { config_version: 6, ..good.clone() }), None);
        assert_eq!(
            reason(Member { config_version: 8, ..good.clone() }).unwrap(),
            Reason::ConfigurationOutdated
        );
        assert_eq!(reason(Member { feature_level: 0, ..good.clone() }).unwrap(), Reason::NodeRunsCorosync);
        assert_eq!(reason(Member::default()).unwrap(), Reason::NodeOffline);
    }
}
