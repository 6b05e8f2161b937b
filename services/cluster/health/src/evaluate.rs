//! Derives findings from the collected facts. No I/O.

use std::{collections::BTreeMap, time::Duration};

use clusterd_base::error::Error;
use quorate_daemon::findings::{error, info, warning};
use quorate_pki::validity::ValidityFault;
use quorate_proto::gateway::v1::{Finding, LinkFacts, NodeFacts};
use quorate_types::Reason;

use super::{
    check::under,
    facts::{CONF, DISK, LINKS, VOLUMES},
    policies,
};

/// The check that compares the nodes.
pub(super) const COMPARISON: &str = "comparison";

/// Tolerated clock skew in seconds.
const SKEW_MAX: f64 = 1.0;
/// The round-trip times from which a link is a note, and a warning.
const LATENCY_NOTE: Duration = Duration::from_millis(2);
const LATENCY_WARNING: Duration = Duration::from_millis(10);
/// Up to this round-trip time, a node keeps its guests with the default token timeout and HA lease, also if the delay is sudden.
const LATENCY_SLOW: Duration = Duration::from_millis(130);
/// Tolerated fsync latency.
pub(super) const SYNC_MAX: Duration = Duration::from_millis(100);
/// Recommended free space in bytes: four times what a join needs.
const FREE_MIN: u64 = 256 << 20;

/// The result of examining one node.
#[derive(Debug, Clone)]
pub(super) struct NodeReport {
    /// Its name in corosync.conf.
    pub(super) name: String,
    /// Its ID in corosync.conf; `None` for a standalone node.
    pub(super) id: Option<u32>,
    /// Its link addresses in corosync.conf.
    pub(super) addresses: Vec<String>,
    /// Whether the examining node has a ring without it.
    pub(super) is_absent: bool,
    /// Its response.
    pub(super) answer: Result<NodeResponse, NodeFailure>,
}

impl NodeReport {
    /// Its facts, if it has responded.
    pub(super) fn facts(&self) -> Option<&NodeFacts> {
        Some(&self.answer.as_ref().ok()?.facts)
    }
}

/// Why a node was not examined.
#[derive(Debug, Clone)]
pub(super) enum NodeFailure {
    /// Its gateway did not respond, or rejected the call.
    Unreachable(String),
    /// One of the two nodes rejects the dates of the other's certificate.
    Validity(ValidityFault),
    /// Its gateway responded, but its clusterd did not.
    ClusterdDown(String),
}

/// A node's response.
#[derive(Debug, Clone)]
pub(super) struct NodeResponse {
    /// The facts that it reported.
    pub(super) facts: NodeFacts,
    /// Its clock relative to the local one; `None` for the local node.
    pub(super) clock: Option<Clock>,
}

/// A clock offset, in seconds.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clock {
    /// Positive if the remote clock is ahead.
    pub(super) ahead: f64,
    /// Uncertainty of the measurement.
    pub(super) error: f64,
}

/// The findings of each node, followed by the differences between nodes.
pub(super) fn evaluate(reports: &[NodeReport]) -> Vec<Finding> {
    let mut found = Vec::new();
    let heard: Vec<&NodeFacts> = reports.iter().filter_map(NodeReport::facts).collect();
    let lost = lost_nodes(reports, &heard);
    for node in reports {
        match &node.answer {
            Ok(answer) => of_node(node, answer, &lost, &mut found),
            Err(NodeFailure::Unreachable(why)) => {
                let (ring, check) = match node.id.is_some_and(|id| lost.contains(&id)) {
                    true => ("it is not in the ring, and ", "its network works"),
                    false => ("", "TCP 8006 is open between the nodes"),
                };
                let reason = format!("{ring}its gateway did not respond: {why}");
                let remedy = format!(
                    "check that the node is running and that {check}; 'pvecm doctor' on it names its own faults"
                );
                found.push(finding(Reason::NodeUnreachable, &node.name, reason, &remedy));
            }
            Err(NodeFailure::Validity(fault)) => {
                let (reason, remedy) = match fault {
                    ValidityFault::OwnExpired | ValidityFault::PeerExpired => (
                        Reason::CertificateExpires,
                        "if the clocks are right, run 'pvecm updatecerts' on the node whose certificate has expired",
                    ),
                    _ => (
                        Reason::ClockSkew,
                        "set the clock that is wrong, and run a time service (chrony) on all nodes",
                    ),
                };
                found.push(finding(reason, &node.name, format!("it was not examined: {fault}"), remedy));
            }
            Err(NodeFailure::ClusterdDown(why)) => {
                let reason = format!("clusterd is not serving, so the node was not examined: {why}");
                found.push(not_serving(&node.name, clusterd_base::NAME, reason));
            }
        }
    }
    found.extend(under(COMPARISON, between(&heard)));
    let firewalls =
        reports.iter().filter_map(|node| Some((node.name.as_str(), node.facts()?.firewall.as_ref()?)));
    found.extend(policies::of_firewalls(&firewalls.collect::<Vec<_>>()));
    found
}

/// The IDs of the nodes that respond neither at their gateway nor on any link. Their links are no fault of the other nodes.
fn lost_nodes(reports: &[NodeReport], heard: &[&NodeFacts]) -> Vec<u32> {
    let is_cut_off = |id: &u32| {
        let mut links =
            heard.iter().flat_map(|facts| &facts.links).filter(|link| link.node_id == *id).peekable();
        links.peek().is_some() && links.all(|link| !link.connected)
    };
    let silent = reports.iter().filter(|node| matches!(node.answer, Err(NodeFailure::Unreachable(_))));
    // The other nodes' facts may be older than the loss.
    silent.filter_map(|node| node.id.filter(|id| node.is_absent || is_cut_off(id))).collect()
}

/// The paths of the checks without a result: a node did not respond, or did not scan all volumes.
pub(super) fn skipped(reports: &[NodeReport]) -> Vec<String> {
    let mut paths = Vec::new();
    for silent in reports.iter().filter(|node| node.answer.is_err()) {
        paths.extend([format!("nodes/{}/", silent.name), format!("{COMPARISON}/")]);
        let id = silent.id.unwrap_or_default();
        paths.extend(reports.iter().map(|node| format!("nodes/{}/{LINKS}/{id}/", node.name)));
    }
    for node in reports {
        let facts = node.facts();
        if facts.is_none_or(|facts| facts.firewall.is_none()) {
            paths.push("settings/firewall/".to_owned());
        }
        let scan = facts.and_then(|facts| facts.volumes.as_ref());
        if scan.is_some_and(|scan| !scan.problems.is_empty()) {
            paths.push(format!("nodes/{}/{VOLUMES}/", node.name));
        }
    }
    paths
}

/// A note if several nodes depend on one link.
pub(super) fn redundancy(reports: &[NodeReport]) -> Option<Finding> {
    let reason = "the ring has one link, so one failed cable or switch can cut off nodes";
    let remedy = "unless the link is a bond over two switches, add a second network with 'pvecm link add'";
    (reports.len() > 1 && reports.iter().any(|node| node.addresses.len() == 1))
        .then(|| info(Reason::RingNotRedundant, "", "", reason, remedy))
}

/// An error of a node or, without one, of the cluster as a whole.
#[must_use]
pub fn finding(id: Reason, node: &str, reason: String, remedy: &str) -> Finding {
    error(id, node, "", reason, remedy)
}

/// A finding from an error whose message ends with the remedy.
#[must_use]
pub fn of_error(id: Reason, error: &Error) -> Finding {
    let (cause, remedy) = error.message().rsplit_once("; ").unwrap_or((error.message(), ""));
    finding(id, "", cause.to_owned(), remedy)
}

/// Joins the first `max` items for a finding's text, and counts the others.
#[must_use]
pub fn some_of(items: impl ExactSizeIterator<Item = impl ToString>, max: usize) -> String {
    let more = items.len().saturating_sub(max);
    let named = items.take(max).map(|item| item.to_string());
    Vec::from_iter(named.chain((more > 0).then(|| format!("and {more} more")))).join(", ")
}

/// An object for one of several faults that only their text distinguishes. A mute then cannot pass to another fault.
pub(super) fn part_of(object: &str, text: &str) -> String {
    format!("{object}#{:.8}", super::facts::digest(text))
}

/// Marks a finding as the result of a check on its node.
pub(super) fn from_check(check: &str, finding: Finding) -> Finding {
    Finding { check: format!("nodes/{}/{check}/", finding.node), ..finding }
}

fn not_serving(node: &str, daemon: &str, reason: String) -> Finding {
    let remedy = format!(
        "see its log in the journal or in var/log/quorate; if it has stopped, run 'systemctl start quorate-{daemon}'"
    );
    error(Reason::DaemonNotServing, node, &format!("daemon:{daemon}"), reason, &remedy)
}

fn of_node(node: &NodeReport, answer: &NodeResponse, lost: &[u32], found: &mut Vec<Finding>) {
    let facts = &answer.facts;
    for daemon in facts.daemons.iter().filter(|daemon| !daemon.serving) {
        // membershipd and quorumd have nothing to serve on a standalone node.
        if node.id.is_none()
            && facts.local_conf.is_empty()
            && daemon.reason.ends_with("not part of a cluster")
        {
            continue;
        }
        let reason = format!("{} is not serving: {}", daemon.name, daemon.reason);
        found.push(from_check("daemons", not_serving(&node.name, &daemon.name, reason)));
    }
    let mut add = |id: Reason, reason: String, way_out: &str| {
        let check = match id {
            Reason::AddressDiffers | Reason::ConfNotUsable | Reason::ConfDiffers => CONF,
            Reason::DiskFull => DISK,
            _ => "facts",
        };
        found.push(from_check(check, finding(id, &node.name, reason, way_out)));
    };
    if !node.addresses.is_empty() && !facts.quorate {
        add(
            Reason::NotQuorate,
            "it has no quorum and is read-only".to_owned(),
            "bring the missing nodes back; 'pvecm status -o json' lists them under 'missing'",
        );
    }
    if let Some(clock) = answer.clock.filter(|clock| clock.ahead.abs() - clock.error > SKEW_MAX) {
        let reason = format!("its clock is {:.1} s ahead of the local node's", clock.ahead);
        add(Reason::ClockSkew, reason, "run a time service (chrony) on all nodes");
    }
    if facts.name != node.name {
        let reason =
            format!("its node name is '{}', but corosync.conf lists it as '{}'", facts.name, node.name);
        add(
            Reason::NameDiffers,
            reason,
            "restore the previous host name, or set 'name' in etc/quorate/node.toml",
        );
    }
    if !facts.missing_addresses.is_empty() {
        let missing = facts.missing_addresses.join(" and ");
        add(
            Reason::AddressDiffers,
            format!("corosync.conf lists it with {missing}, which none of its interfaces has"),
            "assign the address to an interface; if the node has moved, run 'pvecm readdress NEW_ADDRESS' on it",
        );
    } else if !facts.conf_problem.is_empty() {
        add(
            Reason::ConfNotUsable,
            facts.conf_problem.clone(),
            "correct corosync.conf, or provide what it requires on this node",
        );
    }
    if !facts.cluster_conf.is_empty() && facts.local_conf != facts.cluster_conf {
        let mut reason = "etc/corosync/corosync.conf differs from the cluster's corosync.conf".to_owned();
        if !facts.conf_difference.is_empty() {
            reason = format!("{reason}: {}", facts.conf_difference);
        }
        add(
            Reason::ConfDiffers,
            reason,
            "give the copy that is right the highest config_version; it then replaces all others",
        );
    }
    of_host(facts, &mut add);
    found.extend(of_links(&node.name, facts, lost));
    let connected = facts.links.iter().filter(|link| link.connected && !lost.contains(&link.node_id));
    found.extend(connected.filter_map(|link| of_latency(&node.name, link)));
}

/// The finding of a slow link, judged by its recent minimum. Until it has one, its average counts, although that includes the
/// scheduling delays of a busy host.
fn of_latency(node: &str, link: &LinkFacts) -> Option<Finding> {
    let latency = Duration::try_from(link.latency_recent_min.or(link.latency)?).ok()?;
    if latency < LATENCY_NOTE {
        return None;
    }
    let (id, number, peer) = (Reason::LatencyHigh, link.link, link.node_id);
    let object = format!("link:{number}/{peer}");
    let reason = format!(
        "link {number} to node {peer} has a round trip of {:.1} ms, limit 2 ms",
        latency.as_secs_f64() * 1e3
    );
    let found = if latency > LATENCY_SLOW {
        let remedy = "a sudden or further rise can exclude a node and fence its HA guests; use a faster link, or raise 'ha: lease=' \
                      in datacenter.cfg; above 1.8 s, or without fast detection, also set 'totem.token' in corosync.conf to over \
                      twice the round trip";
        error(id, node, &object, reason, remedy)
    } else {
        let graded = if latency < LATENCY_WARNING { info } else { warning };
        graded(id, node, &object, reason, "use a dedicated cluster network; 'pvecm netcheck' measures it")
    };
    Some(from_check(&format!("{LINKS}/{peer}"), found))
}

fn of_host(facts: &NodeFacts, add: &mut impl FnMut(Reason, String, &str)) {
    if let Some(free) = facts.free_bytes.filter(|free| *free < FREE_MIN) {
        let reason = format!(
            "var/lib/quorate has {} MiB free, at least {} MiB are recommended",
            free >> 20,
            FREE_MIN >> 20
        );
        add(Reason::DiskFull, reason, "free up disk space");
    }
    match facts.sync_time.and_then(|time| Duration::try_from(time).ok()) {
        None => add(
            Reason::DiskFailed,
            "a test write to its disk failed".to_owned(),
            "free up disk space, repair a read-only file system, or replace the disk",
        ),
        Some(time) if time > SYNC_MAX => {
            let reason = format!(
                "a write with fsync takes {} ms, limit {} ms",
                time.as_millis(),
                SYNC_MAX.as_millis()
            );
            add(Reason::DiskSlow, reason, "move var/lib/quorate to a faster disk, or reduce the disk's load");
        }
        Some(_) => {}
    }
}

/// The links that are down, and those whose MTU depends on the peer.
fn of_links(node: &str, facts: &NodeFacts, lost: &[u32]) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut mtus: BTreeMap<u32, Vec<u32>> = BTreeMap::new();
    for link in facts.links.iter().filter(|link| !lost.contains(&link.node_id)) {
        let (number, peer) = (link.link, link.node_id);
        if !link.connected {
            let reason = format!("link {number} to node {peer} is down");
            let remedy = "check cable, switch, address and firewall (UDP 5405)";
            let down = error(Reason::LinkDown, node, &format!("link:{number}/{peer}"), reason, remedy);
            found.push(from_check(&format!("{LINKS}/{peer}"), down));
        } else if link.mtu > 0 {
            mtus.entry(link.link).or_default().push(link.mtu);
        }
    }
    for (link, mtus) in mtus {
        if let (Some(least), Some(most)) = (mtus.iter().min(), mtus.iter().max())
            && least != most
        {
            let reason = format!("the MTU of link {link} is {least} to {most} bytes, depending on the peer");
            let remedy = "set the same MTU on all NICs and switch ports of the link";
            let differs = error(Reason::MtuDiffers, node, &format!("link:{link}"), reason, remedy);
            found.push(from_check(LINKS, differs));
        }
    }
    found
}

/// Differences between nodes.
fn between(nodes: &[&NodeFacts]) -> Vec<Finding> {
    let mut found = Vec::new();
    let versions = groups(nodes.iter().map(|node| (node.version.as_str(), node.name.as_str())));
    if versions.len() > 1 {
        let way_out = "upgrade the nodes to the same version, one at a time";
        found.push(finding(Reason::VersionDiffers, "", listed("versions", &versions), way_out));
    }
    let confs = nodes.iter().filter(|node| !node.local_conf.is_empty());
    let confs = groups(confs.map(|node| (node.local_conf.as_str(), node.name.as_str())));
    if confs.len() > 1 {
        let way_out =
            "give the copy that is right the highest config_version; without quorum, copy it to all nodes";
        let reason = listed("local corosync.conf, by the first digits of SHA-256:", &confs);
        found.push(finding(Reason::ConfDiffersBetweenNodes, "", reason, way_out));
    }
    let trees = nodes.iter().filter(|node| node.tree_synchronised);
    for (version, sums) in groups(trees.map(|node| (node.tree_version, (&*node.tree_checksum, &*node.name))))
    {
        let sums = groups(sums.into_iter());
        if sums.len() > 1 {
            let reason = listed(&format!("checksums of the config store at version {version}"), &sums);
            let way_out =
                "stop the node whose checksum differs, delete its var/lib/quorate/configd, and start it";
            found.push(finding(Reason::TreeDiffers, "", reason, way_out));
        }
    }
    found
}

/// Collects the values of each key.
pub(super) fn groups<K: Ord, V>(of: impl Iterator<Item = (K, V)>) -> BTreeMap<K, Vec<V>> {
    let mut groups: BTreeMap<K, Vec<V>> = BTreeMap::new();
    of.for_each(|(value, name)| groups.entry(value).or_default().push(name));
    groups
}

fn listed(what: &str, groups: &BTreeMap<&str, Vec<&str>>) -> String {
    let short = |value: &str| value.chars().take(12).collect::<String>();
    let each = groups.iter().map(|(value, names)| format!("{} ({})", short(value), names.join(", ")));
    format!("{what} {}", each.collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use quorate_proto::gateway::v1::{DaemonState, Severity};

    use super::*;

    fn healthy(name: &str) -> NodeReport {
        let facts = NodeFacts {
            name: name.to_owned(),
            version: "1.0.0".to_owned(),
            address: "10.0.0.1".to_owned(),
            local_conf: "aa".to_owned(),
            cluster_conf: "aa".to_owned(),
            tree_synchronised: true,
            tree_version: 7,
            tree_checksum: "cc".to_owned(),
            free_bytes: Some(FREE_MIN),
            sync_time: Duration::from_millis(1).try_into().ok(),
            quorate: true,
            ..NodeFacts::default()
        };
        let addresses = vec!["10.0.0.1".to_owned()];
        NodeReport {
            name: name.to_owned(),
            id: name[1..].parse().ok(),
            addresses,
            is_absent: false,
            answer: Ok(NodeResponse { facts, clock: None }),
        }
    }

    fn ids(reports: &[NodeReport]) -> Vec<String> {
        evaluate(reports).into_iter().map(|finding| finding.id).collect()
    }

    /// The findings after a change of the second of two nodes.
    fn after(change: impl FnOnce(&mut NodeResponse)) -> Vec<String> {
        let mut nodes = [healthy("n1"), healthy("n2")];
        change(nodes[1].answer.as_mut().unwrap());
        ids(&nodes)
    }

    #[test]
    fn nothing_is_wrong_with_nodes_in_order() {
        assert_eq!(after(|_| {}), [""; 0]);
    }

    #[test]
    fn a_ring_may_have_a_network_of_its_own() {
        assert_eq!(after(|node| node.facts.address = "192.168.30.2".into()), [""; 0]);
    }

    #[test]
    fn each_fault_has_its_finding_and_no_other() {
        let link = |connected, milliseconds, mtu| LinkFacts {
            node_id: 1,
            connected,
            latency: Duration::from_millis(milliseconds).try_into().ok(),
            mtu,
            ..LinkFacts::default()
        };
        assert_eq!(after(|node| node.facts.version = "2".into()), ["VERSION_DIFFERS"]);
        assert_eq!(after(|node| node.facts.name = "x".into()), ["NAME_DIFFERS"]);
        assert_eq!(after(|node| node.facts.missing_addresses = vec!["10.1.0.9".into()]), ["ADDRESS_DIFFERS"]);
        assert_eq!(after(|node| node.facts.conf_problem = "no key".into()), ["CONF_NOT_USABLE"]);
        assert_eq!(after(|node| node.facts.quorate = false), ["NOT_QUORATE"]);
        assert_eq!(after(|node| node.facts.free_bytes = Some(FREE_MIN - 1)), ["DISK_FULL"]);
        assert_eq!(after(|node| node.facts.sync_time = None), ["DISK_FAILED"]);
        assert_eq!(
            after(|node| node.facts.sync_time = Duration::from_secs(1).try_into().ok()),
            ["DISK_SLOW"]
        );
        assert_eq!(after(|node| node.facts.tree_checksum = "dd".into()), ["TREE_DIFFERS"]);
        assert_eq!(after(|node| node.facts.links = vec![link(false, 0, 0)]), ["LINK_DOWN"]);
        assert_eq!(after(|node| node.facts.links = vec![link(true, 2, 1500)]), ["LATENCY_HIGH"]);
        let mixed = vec![link(true, 1, 1500), link(true, 1, 9000)];
        assert_eq!(after(|node| node.facts.links = mixed), ["MTU_DIFFERS"]);
        let down = DaemonState { name: "configd".into(), serving: false, reason: "full".into() };
        assert_eq!(after(|node| node.facts.daemons = vec![down]), ["DAEMON_NOT_SERVING"]);
        let conf = after(|node| node.facts.local_conf = "bb".into());
        assert_eq!(conf, ["CONF_DIFFERS", "CONF_DIFFERS_BETWEEN_NODES"]);
    }

    #[test]
    fn the_remedy_for_a_slow_link_names_the_token_and_the_lease() {
        let names_settings = |milliseconds| {
            let latency = Duration::from_millis(milliseconds).try_into().ok();
            let link = LinkFacts { node_id: 2, connected: true, latency, ..LinkFacts::default() };
            let mut nodes = [healthy("n1")];
            nodes[0].answer.as_mut().unwrap().facts.links = vec![link];
            let found = evaluate(&nodes);
            found[0].way_out.contains("'totem.token'") && found[0].way_out.contains("'ha: lease='")
        };
        assert_eq!([130, 131].map(names_settings), [false, true]);
    }

    #[test]
    fn a_lost_node_is_one_finding_and_a_link_to_a_running_node_is_another() {
        let found = |connected: [bool; 2]| {
            let mut nodes = [healthy("n1"), healthy("n2"), healthy("n3")];
            for (node, connected) in nodes.iter_mut().zip(connected) {
                let link = LinkFacts { node_id: 3, connected, ..LinkFacts::default() };
                node.answer.as_mut().unwrap().facts.links = vec![link];
            }
            nodes[2].answer = Err(NodeFailure::Unreachable("timeout".to_owned()));
            let found = evaluate(&nodes).into_iter();
            found.map(|finding| format!("{} {}", finding.id, finding.node)).collect::<Vec<_>>()
        };
        assert_eq!(found([false, false]), ["NODE_UNREACHABLE n3"]);
        assert_eq!(found([true, false]), ["LINK_DOWN n2", "NODE_UNREACHABLE n3"]);
    }

    #[test]
    fn one_link_between_several_nodes_is_a_note() {
        let mut nodes = [healthy("n1"), healthy("n2")];
        assert!(redundancy(&nodes).is_some() && redundancy(&nodes[..1]).is_none());
        nodes.iter_mut().for_each(|node| node.addresses.push("10.0.1.1".into()));
        assert_eq!(redundancy(&nodes), None);
    }

    #[test]
    fn a_clock_is_wrong_when_it_is_so_beyond_the_error_of_the_measurement() {
        let clock = |ahead, error| after(|node| node.clock = Some(Clock { ahead, error }));
        assert_eq!(clock(-1.6, 0.5), ["CLOCK_SKEW"]);
        assert_eq!(clock(1.4, 0.5), [""; 0]);
    }

    #[test]
    fn trees_of_different_versions_are_not_compared_and_a_silent_node_is_named() {
        assert_eq!(
            after(|node| (node.facts.tree_version, node.facts.tree_checksum) = (8, "dd".into())),
            [""; 0]
        );
        let mut nodes = [healthy("n1"), healthy("n2")];
        nodes[1].answer = Err(NodeFailure::Unreachable("connection refused".to_owned()));
        let found = evaluate(&nodes);
        assert_eq!((found.len(), found[0].node.as_str()), (1, "n2"));
        assert!(!found[0].way_out.is_empty() && found[0].reason.contains("connection refused"));
        assert!(!found[0].way_out.contains("delnode"), "the cause is unknown");
        nodes[1].answer = Err(NodeFailure::Validity(ValidityFault::RejectedByPeer));
        assert_eq!(ids(&nodes), ["CLOCK_SKEW"]);
        nodes[1].answer = Err(NodeFailure::ClusterdDown("connection refused".to_owned()));
        assert_eq!(ids(&nodes), ["DAEMON_NOT_SERVING"]);
    }

    #[test]
    fn a_link_is_graded_by_its_recent_minimum_whatever_its_average() {
        let time = |milliseconds| Duration::from_millis(milliseconds).try_into().ok();
        let severities = [1, 2, 10, 131].map(|recent| {
            let link =
                LinkFacts { latency: time(50), latency_recent_min: time(recent), ..LinkFacts::default() };
            of_latency("n1", &link).map(|found| found.severity())
        });
        assert_eq!(severities, [None, Some(Severity::Info), Some(Severity::Warning), Some(Severity::Error)]);
    }
}
