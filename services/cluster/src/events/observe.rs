//! Collects the planner's input from the local daemons.

use std::{
    collections::BTreeMap,
    time::{Instant, SystemTime},
};

use clusterd_health::Snapshot;
use events_core::{Finding, FindingState, Guest, Ha, Observation, Planner, Presence};
use quorate_daemon::{clock, findings};
use quorate_formats::ha::status::{self, AgentStatus, ManagerStatus, NodeState, Service, State, StatusFile};
use quorate_proto::quorum::v1::{QuorumStatus, quorum_node};
use quorate_types::Reason;

use crate::LocalNode;

/// The findings that an absent node causes on the remaining nodes.
const FOLLOW_ABSENCE: &[Reason] =
    &[Reason::NotQuorate, Reason::FailoverCapacityLow, Reason::FloatingAddressNoStandby];
/// The further findings that the loss of quorum causes.
const FOLLOW_QUORUM_LOSS: &[Reason] = &[
    Reason::CheckFailed,
    Reason::FloatingAddressUnheld,
    Reason::DaemonNotServing,
    Reason::GuestSuspended,
    Reason::GuestDown,
    Reason::HaGuestBlocked,
];

/// The sources of an observation, unparsed and without the manager's heartbeat.
#[derive(PartialEq)]
pub(super) struct Sources {
    examined: SystemTime,
    votes: QuorumStatus,
    manager: String,
}

impl Sources {
    pub(super) async fn read(
        node: &LocalNode,
        snapshot: Option<&Snapshot>,
        votes: Option<QuorumStatus>,
    ) -> Option<Self> {
        let (examined, votes) = (snapshot?.examined, votes?);
        let text = node.store.get(status::MANAGER).await.ok()?.map(|file| file.text()).unwrap_or_default();
        let (head, tail) = text.split_once("\"timestamp\":").unwrap_or((&text, ""));
        let manager = [head, tail.trim_start().trim_start_matches(char::is_numeric)].concat();
        Some(Self { examined, votes, manager })
    }
}

/// Unless the planner may report a recovery, no HA guest counts as running, which saves reading each agent's status.
pub(super) async fn observe(
    node: &LocalNode,
    snapshot: Option<&Snapshot>,
    started: Instant,
    planner: &Planner,
) -> Observation {
    let (mut seen, mut absent_ids) = (Observation::default(), Vec::new());
    if !node.root.corosync_conf().exists() {
        seen.quorate = true;
    } else if let Some(votes) = node.daemons.quorum_status().await.ok().filter(|votes| votes.ring_present) {
        seen.quorate = votes.quorate;
        for member in votes.nodes {
            let presence = match member.state() {
                _ if member.name.is_empty() => continue,
                quorum_node::State::Member => Presence::Member,
                quorum_node::State::Unseen => Presence::Unseen,
                _ => Presence::Lost,
            };
            absent_ids.extend((presence != Presence::Member).then_some(member.node_id));
            seen.nodes.insert(member.name, presence);
        }
        if seen.quorate && node.store.is_writable().await {
            seen.ha = ha(node, planner, !absent_ids.is_empty()).await;
        }
    }
    seen.findings = snapshot.map(|snapshot| relevant(snapshot, &seen, &absent_ids));
    Observation { uptime: started.elapsed().as_secs(), time: clock::now(), ..seen }
}

fn relevant(snapshot: &Snapshot, seen: &Observation, absent_ids: &[u32]) -> Vec<Finding> {
    let has_lost_quorum = !seen.quorate && !seen.nodes.is_empty();
    let convert = |finding: &findings::Finding, is_verified: bool| {
        let state = match finding.severity() {
            findings::Severity::Info => return None,
            _ if finding.mute.is_some() => FindingState::Muted,
            _ if !is_verified => FindingState::Unverified,
            findings::Severity::Warning => FindingState::Warning,
            _ => FindingState::Error,
        };
        let is_among = |reasons: &[Reason]| reasons.iter().any(|reason| reason.is(&finding.id));
        // The object of a link is `link:NUMBER/NODEID`.
        let is_link_to_absent = Reason::LinkDown.is(&finding.id)
            && absent_ids.iter().any(|id| finding.object.ends_with(&format!("/{id}")));
        Some(Finding {
            id: finding.id.clone(),
            node: finding.node.clone(),
            object: finding.object.clone(),
            state,
            text: format!("{}\nRemedy: {}", finding.reason, finding.way_out),
            follows_absence: is_link_to_absent
                || is_among(FOLLOW_ABSENCE)
                || (has_lost_quorum && is_among(FOLLOW_QUORUM_LOSS)),
        })
    };
    let unverified = snapshot.unverified.iter().filter_map(|finding| convert(finding, false));
    unverified.chain(snapshot.findings.iter().filter_map(|finding| convert(finding, true))).collect()
}

/// A missing or invalid file is empty, as it is for HA.
async fn read<T: StatusFile + Default>(node: &LocalNode, path: &str) -> Option<T> {
    Some(node.store.get(path).await.ok()?.and_then(|file| status::parse(&file.text())).unwrap_or_default())
}

async fn ha(node: &LocalNode, planner: &Planner, is_any_absent: bool) -> Option<Ha> {
    let manager: ManagerStatus = read(node, status::MANAGER).await?;
    let is_any_out = is_any_absent || manager.node_status.values().any(|state| *state == NodeState::Fence);
    let with_results = !planner.is_idle() && (is_any_out || planner.follows_guests());
    let (mut ha, mut agents) = (Ha::default(), BTreeMap::new());
    for (name, state) in manager.node_status {
        if state == NodeState::Fence {
            ha.fenced.insert(name);
        } else if with_results {
            let agent: AgentStatus = read(node, &status::agent_path(&name)).await?;
            agents.insert(name, agent);
        }
    }
    for (sid, service) in manager.service_status {
        if !matches!(service.state, State::Stopped | State::RequestStop | State::Ignored) {
            let obstacle = obstacle(&service, agents.get(&service.node));
            ha.guests.insert(sid.to_string(), Guest { node: service.node, obstacle });
        }
    }
    Some(ha)
}

fn obstacle(service: &Service, agent: Option<&AgentStatus>) -> Option<String> {
    let result = agent.and_then(|agent| agent.results.get(&service.uid));
    let retry = agent.and_then(|agent| agent.waiting.get(&service.uid));
    let Service { node, reason, .. } = service;
    Some(match (service.state, result, retry) {
        (State::Started, Some(result), _) if result.exit_code == 0 => return None,
        (State::Started, Some(result), _) => format!("its start on {node} failed: {}", result.message),
        (State::Started, None, Some(cause)) => format!("its start on {node} is being retried: {cause}"),
        (State::Started, None, None) => format!("it is starting on {node}"),
        (state, ..) if reason.is_empty() => format!("its state on {node} is '{}'", state.word()),
        _ => reason.clone(),
    })
}
