//! A ring that runs from the nodes' own files, as one that was corosync's does, becomes a cluster like one that was created.
//!
//! The first node that is asked brings corosync.conf and a CA into the tree, in one transaction; each node then signs its own
//! certificate. The ring is not touched, and every step can be repeated: so nothing is ever taken back.

use std::time::SystemTime;

use quorate_daemon::client::deadline;
use quorate_proto::{
    gateway::v1::AdoptRingResponse,
    membership::v1::{ListMembersRequest, Member},
};
use tonic::Status;

use super::{ThisNode, conf, create, join, journal, ready, separate};
use crate::{
    batch::Batch,
    ca::ClusterCa,
    client::READ,
    refusal::{Checks, prefixed},
    roster,
    tree::{self, CA_CERTIFICATE, CA_KEY, COROSYNC_CONF},
    upkeep,
};

const WHAT: &str = "cannot adopt the ring";

/// Makes this node a full member of the cluster whose ring it is in.
///
/// # Errors
/// FAILED_PRECONDITION, reason `NOT_IN_CLUSTER`, `NOT_QUORATE`, or that of a failed check; what configd says.
pub async fn adopt(node: &ThisNode, caller: &str) -> Result<AdoptRingResponse, Status> {
    let failed = |status: Status| prefixed(WHAT, &status);
    // Before the lock, which whoever completes those needs.
    check_nothing_pending(node)?;
    let _busy = node.begin(WHAT)?;
    let local = roster::local_conf(&node.root).ok_or_else(|| conf::not_in_cluster(&node.root, WHAT))?;
    node.require_quorum(WHAT).await?;
    let shared = node.tree.read(COROSYNC_CONF).await.map_err(failed)?;
    let needs_ca = node.identity.current().ca().is_none()
        && node.tree.read(CA_CERTIFICATE).await.map_err(failed)?.is_none();
    if shared.is_none() || needs_ca {
        let (text, version) = shared.map_or((local, 0), |file| (file.text(), file.version));
        share(node, conf::Present::parse(WHAT, &text, version)?, needs_ca).await?;
    }
    let conf = conf::read(&node.tree, WHAT).await?.conf;
    create::make_guest_directories(node, node.name.as_str()).await.map_err(failed)?;
    let certificate = upkeep::renew(node).await.map_err(failed)?;
    upkeep::publish(node, certificate).await.map_err(failed)?;
    journal::note(node, caller, &format!("node '{}' has adopted the ring", node.name)).await;
    let mut remaining = Vec::new();
    for other in &conf.nodes {
        if node.tree.read(&tree::gateway_path(other.name.as_str())).await.map_err(failed)?.is_none() {
            remaining.push(other.name.to_string());
        }
    }
    Ok(AdoptRingResponse { cluster_name: conf.totem.cluster_name, remaining })
}

/// A join or a separation that was interrupted leaves a ring without a full member, too.
fn check_nothing_pending(node: &ThisNode) -> Result<(), Status> {
    let mut checks = Checks::default();
    if join::pending::Pending::read(&node.root)?.is_some() {
        let why = "this node is just joining; wait until that has ended, or is taken back";
        checks.fail("JOIN_UNDER_WAY", &node.name, why);
    }
    if separate::pending::Pending::read(&node.root)?.is_some() {
        let why = "this node is separated in part; complete that with 'pvecm separate'";
        checks.fail("SEPARATED_IN_PART", &node.name, why);
    }
    checks.finish(WHAT)
}

/// Makes a corosync.conf the cluster's, unless another node is first. With the next version, so that it replaces the files
/// of all nodes.
async fn share(node: &ThisNode, mut present: conf::Present, needs_ca: bool) -> Result<(), Status> {
    let members = node.daemons.membership().list_members(deadline(ListMembersRequest {}, READ)).await;
    let members =
        members.map_err(|status| prefixed(&format!("{WHAT}: membershipd does not answer"), &status))?;
    check(&members.into_inner().members, present.conf.totem.config_version).finish(WHAT)?;
    let waited = ready::wait(&node.daemons, &node.patience, None).await;
    waited.map_err(|late| create::not_ready(WHAT, &late))?;
    let mut with = Batch::default();
    if needs_ca {
        let ca = ClusterCa::create(&present.conf.totem.cluster_name, SystemTime::now());
        let ca = ca.map_err(|error| prefixed(WHAT, &create::certificate_failed(&error)))?;
        node.tree.make_directory("priv").await.map_err(|status| prefixed(WHAT, &status))?;
        with.put(CA_KEY, ca.key_pem(), Some(0));
        with.put(CA_CERTIFICATE, ca.certificate_pem().to_owned(), Some(0));
    }
    if conf::write(&node.tree, WHAT, &mut present, with).await?.is_some() || !needs_ca {
        return Ok(());
    }
    // Another node that was first has made a whole CA.
    let read = async |path| node.tree.read(path).await.map_err(|status| prefixed(WHAT, &status));
    let mut checks = Checks::default();
    if read(CA_KEY).await?.is_some() && read(CA_CERTIFICATE).await?.is_none() {
        let why = format!("the tree has {CA_KEY} but no {CA_CERTIFICATE}: put that there, or remove the key");
        checks.fail("CA_INCOMPLETE", CA_KEY, why);
    }
    checks.finish(WHAT)
}

/// From now on corosync.conf changes in the tree, and a node that does not follow the tree would be left behind.
fn check(members: &[Member], config_version: u64) -> Checks {
    let mut checks = Checks::default();
    for Member { name, online, feature_level, config_version: theirs, .. } in members {
        if !online {
            let why = format!("node '{name}' is not in the ring: start it, or take it out of every nodelist");
            checks.fail("NODE_OFFLINE", name, why);
        } else if *feature_level == 0 {
            let why = format!("node '{name}' runs corosync: move it over first");
            checks.fail("NODE_RUNS_COROSYNC", name, why);
        } else if *theirs > config_version {
            let why = format!(
                "node '{name}' has config_version {theirs}, this one only {config_version}: begin on that node"
            );
            checks.fail("CONFIGURATION_OUTDATED", name, why);
        }
    }
    checks
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{TestNode, World};

    #[tokio::test]
    async fn a_node_whose_join_was_interrupted_does_not_adopt() {
        let world = World::new();
        let node = TestNode::start(&world, "n1", true).await.node.clone();
        let (member, ca) = (String::new(), String::new());
        let pending = join::pending::Pending { member, others: vec![], ca, votes: 1, tree_set_aside: true };
        pending.write(&node.root).unwrap();

        let refusal = adopt(&node, "root").await.unwrap_err();

        assert_eq!(quorate_daemon::status::reason(&refusal).unwrap().reason, "JOIN_UNDER_WAY");
    }

    #[test]
    fn every_node_must_be_there_run_quorate_and_have_no_newer_file() {
        let good = Member { online: true, feature_level: 1, config_version: 7, ..Member::default() };
        let reason = |member: Member| {
            let refusal = check(&[good.clone(), member], 7).finish(WHAT).err()?;
            quorate_daemon::status::reason(&refusal).map(|refusal| refusal.reason)
        };

        assert_eq!(reason(Member { config_version: 6, ..good.clone() }), None);
        assert_eq!(reason(Member { config_version: 8, ..good.clone() }).unwrap(), "CONFIGURATION_OUTDATED");
        assert_eq!(reason(Member { feature_level: 0, ..good.clone() }).unwrap(), "NODE_RUNS_COROSYNC");
        assert_eq!(reason(Member::default()).unwrap(), "NODE_OFFLINE");
    }
}
