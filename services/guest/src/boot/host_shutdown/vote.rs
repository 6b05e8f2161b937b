//! Delays the end of a host shutdown while the HA guests of other nodes depend on this node's vote.
//!
//! A UPS reaches the hosts seconds apart, and an idle host is off at once. A node needs quorum to take the long lease under
//! which its guests shut down, and to release their leases afterwards. Each had announces its shutdown before guestd runs this
//! check, so of two nodes that leave together at least one counts the other as gone.

use std::time::{Duration, Instant};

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
use crate::{
    error::Error,
    registry::{Guests, members::is_member},
};

/// How long to wait for a node with HA guests to begin its own shutdown.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns when the vote is no longer needed, or the wait has timed out.
pub(super) async fn keep(guests: &Guests, manager: &ServiceManager) {
    let (began, mut logged) = (Instant::now(), None);
    loop {
        manager.needs_time(2 * MARGIN);
        let Ok(Some((node, limit))) = dependent(guests).await else { return };
        if began.elapsed() >= limit {
            tracing::warn!(node, "leaving, although the node's HA guests depend on this node's vote");
            return;
        }
        if logged.as_ref() != Some(&node) {
            let message = format!("keeping quorum for the HA guests of node '{node}'");
            tracing::info!("{message}");
            manager.status(&message);
            logged = Some(node);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// A member that runs HA guests and has no quorum without the leaving nodes, and the time that it gets.
async fn dependent(guests: &Guests) -> Result<Option<(String, Duration)>, Error> {
    let votes = guests.quorum_status().await?;
    let leases = guests.store.names(lease::DIRECTORY).await?;
    let (mut leaving, mut busy) = (vec![guests.node.as_str()], Vec::new());
    for node in &votes.nodes {
        if !is_member(node) || node.name == guests.node {
            continue;
        }
        let file = guests.store.get(&status::agent_path(&node.name)).await?;
        let Some(agent) = file.and_then(|file| status::parse::<AgentStatus>(&file.text())) else { continue };
        let is_leaving = agent.leaving || matches!(agent.mode, Mode::Shutdown | Mode::Reboot);
        let runs_guests = agent.guarded.iter().any(|sid| leases.contains(&sid.vmid().to_string()));
        if is_leaving {
            leaving.push(&node.name);
        }
        if agent.state == AgentState::Active && runs_guests {
            busy.push((node.name.clone(), if is_leaving { RESTART } else { ANNOUNCE_TIMEOUT }));
        }
    }
    busy.retain(|(node, _)| {
        let others: Vec<&str> = leaving.iter().copied().filter(|other| other != node).collect();
        quorum::loss_without(&votes, &others).is_some()
    });
    Ok(busy.into_iter().max_by_key(|(_, limit)| *limit))
}
