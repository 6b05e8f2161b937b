//! Delays the end of a host shutdown while the HA guests of other nodes depend on this node's vote.
//!
//! A UPS reaches the hosts seconds apart, and an idle host is off at once. A node needs quorum to take the long lease under
//! which its guests shut down, and to release their leases afterwards. Each had announces its shutdown before guestd runs this
//! check, so of two nodes that leave together at least one counts the other as gone.
//!
//! A node without a long lease, such as one of a minority under an override, needs quorum until its guests have stopped. Its had
//! limits that time, so the wait lasts for as long as it renews.

use std::time::{Duration, Instant};

use guestd_registry::members::is_member;
use quorate_client::quorum;
use quorate_daemon::ServiceManager;
use quorate_formats::{
    guest::lease,
    ha::{
        local_lease::RESTART,
        status::{self, AgentState, AgentStatus, Mode},
    },
};

use super::MARGIN;
use crate::{error::Error, guests::Guests};

/// How long to wait for a node with HA guests to begin its own shutdown.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a failing query is retried.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A member that runs HA guests and has no quorum without the leaving nodes.
#[derive(Debug, PartialEq, Eq)]
struct Dependent {
    node: String,
    /// The time that it gets.
    limit: Duration,
    /// The version of its last renewal, if each one restarts that time.
    renewal: Option<u64>,
}

impl Dependent {
    fn new(node: &str, agent: &AgentStatus, version: u64) -> Self {
        let is_leaving = is_leaving(agent);
        Self {
            node: node.to_owned(),
            limit: if is_leaving { RESTART } else { ANNOUNCE_TIMEOUT },
            renewal: (is_leaving && agent.lifetime() < RESTART).then_some(version),
        }
    }
}

/// The time for which the vote has been kept.
struct Wait {
    since: Instant,
    renewals: Vec<u64>,
}

impl Wait {
    fn is_over(&mut self, now: Instant, dependents: &[Dependent]) -> bool {
        let renewals: Vec<u64> = dependents.iter().filter_map(|it| it.renewal).collect();
        if !renewals.is_empty() && renewals != self.renewals {
            (self.since, self.renewals) = (now, renewals);
        }
        dependents.iter().all(|it| now >= self.since + it.limit)
    }
}

/// Returns when the vote is no longer needed, or the wait has timed out.
pub(super) async fn keep(guests: &Guests, manager: &ServiceManager) {
    let (mut wait, mut logged) = (Wait { since: Instant::now(), renewals: Vec::new() }, None);
    loop {
        manager.needs_time(2 * MARGIN);
        let dependents = retried(|| dependents(guests)).await;
        let Some(Dependent { node, .. }) = dependents.iter().max_by_key(|it| it.limit) else { return };
        if wait.is_over(Instant::now(), &dependents) {
            tracing::warn!(node, "leaving, although the node's HA guests depend on this node's vote");
            return;
        }
        if logged.as_ref() != Some(node) {
            let message = format!("keeping quorum for the HA guests of node '{node}'");
            tracing::info!("{message}");
            manager.status(&message);
            logged = Some(node.clone());
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Retries the query, since a failure does not show that the vote is no longer needed.
async fn retried<F: Future<Output = Result<Vec<Dependent>, Error>>>(
    mut query: impl FnMut() -> F,
) -> Vec<Dependent> {
    let mut failing_since = None;
    loop {
        match query().await {
            Ok(dependents) => return dependents,
            Err(error) if failing_since.get_or_insert_with(Instant::now).elapsed() >= QUERY_TIMEOUT => {
                tracing::warn!(%error, "leaving without knowing whether HA guests depend on this node's vote");
                return Vec::new();
            }
            Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    }
}

fn is_leaving(agent: &AgentStatus) -> bool {
    agent.leaving || matches!(agent.mode, Mode::Shutdown | Mode::Reboot)
}

async fn dependents(guests: &Guests) -> Result<Vec<Dependent>, Error> {
    let votes = guests.quorum_status().await?;
    let leases = guests.store.names(lease::DIRECTORY).await?;
    let (mut leaving, mut busy) = (vec![guests.node.as_str()], Vec::new());
    for node in &votes.nodes {
        if !is_member(node) || node.name == guests.node {
            continue;
        }
        let Some(file) = guests.store.get(&status::agent_path(&node.name)).await? else { continue };
        let Some(agent) = status::parse::<AgentStatus>(&file.text()) else { continue };
        let runs_guests = agent.guarded.iter().any(|sid| leases.contains(&sid.vmid().to_string()));
        if is_leaving(&agent) {
            leaving.push(&node.name);
        }
        if agent.state == AgentState::Active && runs_guests {
            busy.push(Dependent::new(&node.name, &agent, file.version));
        }
    }
    busy.retain(|Dependent { node, .. }| {
        let others: Vec<&str> = leaving.iter().copied().filter(|other| other != node).collect();
        quorum::loss_without(&votes, &others).is_some()
    });
    Ok(busy)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::error::RegistryError;

    #[tokio::test]
    async fn one_failed_query_does_not_end_the_wait() {
        let dependent = || Dependent::new("hp2", &AgentStatus::default(), 1);
        let mut results =
            [Err(RegistryError::Unavailable("timeout".to_owned()).into()), Ok(vec![dependent()])].into_iter();
        assert_eq!(retried(|| std::future::ready(results.next().unwrap())).await, [dependent()]);
    }

    #[test]
    fn a_leaving_node_without_a_long_lease_keeps_the_vote_while_it_renews() {
        for (case, mode, lifetime_ms, last_renewal, end) in [
            ("it does not shut down", Mode::Active, 10_000, 3600, 60),
            ("its lease covers the shutdown", Mode::Shutdown, 3_640_000, 3600, 600),
            ("a minority under an override", Mode::Shutdown, 10_000, 3600, 4200),
            ("its had has died", Mode::Shutdown, 10_000, 100, 700),
        ] {
            let (agent, since) =
                (AgentStatus { mode, lifetime_ms, ..AgentStatus::default() }, Instant::now());
            let mut wait = Wait { since, renewals: Vec::new() };
            let ended = (0..5000_u64).find(|second| {
                let dependent = Dependent::new("hp2", &agent, (*second).min(last_renewal));
                wait.is_over(since + Duration::from_secs(*second), &[dependent])
            });
            assert_eq!(ended, Some(end), "{case}");
        }
    }
}
