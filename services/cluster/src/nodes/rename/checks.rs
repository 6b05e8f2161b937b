//! The preconditions of a rename.

use corosync_conf::ClusterConf;
use quorate_formats::{
    guest::lease::{self, Lease},
    ha::resources::{self, Resources},
};
use quorate_proto::{
    config::v1::EntryKind,
    quorum::v1::{QuorumStatus, quorum_node::State},
};
use quorate_types::Reason;

use crate::{
    LocalNode,
    checks::Checks,
    copies, corosync,
    error::{Context as _, Result},
    lifecycle::{join::journal::JoinJournal, journal::Journal as _, readiness, separate::ha},
};

/// Checks that this node can get the name `new`, and returns warnings. `marked` is the old name in the marker of `new`.
pub(super) async fn run(node: &LocalNode, new: &str, marked: Option<&str>) -> Result<Vec<String>> {
    let old = node.name.as_str();
    let what = format!("cannot rename node '{old}' to '{new}'");
    let (mut checks, mut warnings) = (Checks::default(), Vec::new());
    node.require_address(&what)?;
    readiness::check_daemons(&node.daemons, &mut checks).await;
    if JoinJournal::read(&node.root)?.is_some() {
        checks.fail(Reason::JoinUnderWay, old, "its join is not complete; retry when it is");
    }
    std::mem::take(&mut checks).finish(&what)?;
    if node.local_conf().is_some() {
        let conf = corosync::read(node, &what).await?.conf;
        let votes = node.require_quorum(&what).await?;
        copies::require_same(&node.store, &node.root, &what, None).await?;
        if conf
            .nodes
            .iter()
            .any(|other| other.name != node.name && other.name.as_str().eq_ignore_ascii_case(new))
        {
            checks.fail(Reason::NodeNameTaken, new, format!("the cluster already has a node '{new}'"));
        }
        survives_restart(node, (&conf, &votes), &mut checks, &mut warnings).await.context(&what)?;
    }
    let entries = node.store.list_recursive(&format!("nodes/{new}")).await.context(&what)?;
    if checks.passed() && marked != Some(old) && entries.iter().any(|entry| entry.kind() == EntryKind::File) {
        let why = format!("nodes/{new} already contains files; move or delete them, or choose another name");
        checks.fail(Reason::NodeNameTaken, new, why);
    }
    no_guest_runs(node, old, &mut checks).await.context(&what)?;
    let managed = ha::guests(node, &mut checks).await.context(&what)?;
    if let Some(first) = managed.first() {
        let why = format!(
            "it has HA guests: {}; migrate them, or remove them from HA ('ha-manager remove {first}')",
            managed.join(", ")
        );
        checks.fail(Reason::HaGuests, managed.len(), why);
    }
    checks.finish(&what).map(|()| warnings)
}

/// Checks that quorum returns after this node's restart, and that no HA guest depends on it meanwhile.
async fn survives_restart(
    node: &LocalNode,
    (conf, votes): (&ClusterConf, &QuorumStatus),
    checks: &mut Checks,
    warnings: &mut Vec<String>,
) -> Result<()> {
    let own = conf.node_named(node.name.as_str()).map_or(0, |own| own.votes);
    let remaining = votes.total_votes.saturating_sub(own);
    let has_offline_nodes = votes.nodes.iter().any(|known| known.state() != State::Member);
    // A node that starts learns the lowered expected votes, and the end of wait_for_all, only from a quorate member.
    let needs_memory = votes.expected_override.is_some()
        || has_offline_nodes
            && (votes.total_votes <= conf.expected_votes() / 2
                || votes.flags.iter().any(|flag| flag == "WaitForAll"));
    if remaining >= votes.quorum && votes.expected_override.is_none() {
        return Ok(());
    }
    if needs_memory {
        let why = "the rename restarts this node's daemons, and quorum would not return afterwards; bring the offline \
                   nodes back or remove them first";
        checks.fail(Reason::QuorumWouldBeLost, &node.name, why);
    } else if conf.nodes.len() > 1 {
        let file = node.store.get(resources::PATH).await?;
        if file.is_some_and(|file| Resources::parse(&file.text()).is_ok_and(|it| !it.all().is_empty())) {
            let why = "the cluster would have no quorum while this node restarts, which can stop its HA guests; bring \
                       offline nodes back, or remove the guests from HA";
            checks.fail(Reason::QuorumWouldBeLost, &node.name, why);
        }
        warnings.push("the cluster has no quorum for a few seconds, while this node restarts".to_owned());
    }
    Ok(())
}

/// Checks that the node `name` holds no guest's lease. A running guest could not keep its lease under another name.
pub(super) async fn no_guest_runs(node: &LocalNode, name: &str, checks: &mut Checks) -> Result<()> {
    let mut running = Vec::new();
    for vmid in node.store.names(lease::DIRECTORY).await? {
        let file = node.store.get(&format!("{}/{vmid}", lease::DIRECTORY)).await?;
        if file.is_some_and(|file| Lease::parse(&file.content).is_ok_and(|lease| lease.node == name)) {
            running.push(vmid);
        }
    }
    if !running.is_empty() {
        let why = format!("guests run on the node: {}; shut them down or migrate them", running.join(", "));
        checks.fail(Reason::GuestRunning, running.len(), why);
    }
    Ok(())
}
