//! Waits until this node is ready: the ring is operational, the node is quorate, and its replica is in sync.

use std::time::Duration;

use quorate_client::unavailable;
use quorate_client::{Event, Watch};
use quorate_daemon::client::deadline;
use quorate_proto::{
    config::v1::get_status_response::State,
    membership::v1::{self as membership, RingState},
    quorum::v1::QuorumStatus,
};
use quorate_types::Reason;
use tokio::time::{Instant, sleep_until, timeout_at};
use tonic::Code;

use super::{online, progress::Progress};
use crate::{
    Timeouts,
    checks::Checks,
    daemons::Daemons,
    error::{Error, Result},
};

/// From this round trip on, a ring forms so slowly that latency is the likely cause of a timeout.
const SLOW: Duration = Duration::from_millis(200);
/// Timeout of the query for the links.
const QUERY: Duration = Duration::from_secs(2);
/// Round trips that the entry into a ring takes on a slow link.
const ENTRY_ROUND_TRIPS: u32 = 35;
/// The most that they add to the timeout, so that it stays below the CLI's two minutes.
const EXTENSION_MAX: Duration = Duration::from_secs(70);

/// Waits until this node is ready, and reports each stage to `progress`.
///
/// # Errors
/// DEADLINE_EXCEEDED with `RING_TIMEOUT`, `QUORUM_TIMEOUT` or `SYNC_TIMEOUT`, and the state at that time.
pub async fn wait(daemons: &Daemons, timeouts: &Timeouts, progress: Option<&Progress>) -> Result<()> {
    let timed_out = |reason, state| Err(Error::new(Code::DeadlineExceeded, reason, state));
    let start = Instant::now();
    report(progress, "waiting for the ring").await;
    if let Err(limit) = within(start, timeouts.ring, links(daemons), ring(daemons)).await {
        return timed_out(Reason::RingTimeout, ring_state(daemons, limit).await);
    }
    report(progress, "waiting for quorum").await;
    let quorate = wait_for_quorum_state(daemons, |quorum| quorum.quorate);
    if let Err(limit) = within(start, timeouts.ring, links(daemons), quorate).await {
        return timed_out(Reason::QuorumTimeout, quorum_state(daemons, limit).await);
    }
    report(progress, "waiting for the config store to synchronize").await;
    if !in_sync(daemons, timeouts.sync, timeouts.pause).await {
        return timed_out(Reason::SyncTimeout, store_state(daemons, timeouts.sync).await);
    }
    Ok(())
}

/// Runs `work` until `limit` after `start`, plus the [`extension`] for the `links` at that time. The error is the whole limit.
async fn within(
    start: Instant,
    limit: Duration,
    links: impl Future<Output = Option<Vec<membership::Link>>>,
    work: impl Future<Output = ()>,
) -> Result<(), Duration> {
    let expiry = async {
        sleep_until(start + limit).await;
        let limit = limit + extension(&links.await.unwrap_or_default());
        sleep_until(start + limit).await;
        limit
    };
    tokio::select! {
        biased;
        () = work => Ok(()),
        limit = expiry => Err(limit),
    }
}

/// The time that the slowest link adds to the entry into a ring. Waiting does not help a link that is down.
fn extension(links: &[membership::Link]) -> Duration {
    let connected = links.iter().filter(|link| link.connected);
    let slowest = connected.filter_map(|link| Duration::try_from(link.latency?).ok()).max();
    slowest.unwrap_or_default().saturating_mul(ENTRY_ROUND_TRIPS).min(EXTENSION_MAX)
}

async fn links(daemons: &Daemons) -> Option<Vec<membership::Link>> {
    let response = daemons.membership().list_links(deadline(membership::ListLinksRequest {}, QUERY)).await;
    Some(response.ok()?.into_inner().links)
}

/// Reports a step, if a client follows the operation.
pub(super) async fn report(progress: Option<&Progress>, step: &str) {
    if let Some(progress) = progress {
        progress.step(step).await;
    }
}

async fn ring(daemons: &Daemons) {
    let mut watch = Watch::configurations(daemons.channel("membershipd"));
    loop {
        if matches!(watch.next().await, Event::Message(_))
            && daemons.ring_status().await.is_ok_and(|ring| is_operational(&ring))
        {
            return;
        }
    }
}

fn is_operational(ring: &membership::GetStatusResponse) -> bool {
    ring.state() == RingState::Operational && ring.synchronised && ring.node_id != 0
}

/// Watches quorumd until its status satisfies `wanted`.
pub(super) async fn wait_for_quorum_state(daemons: &Daemons, wanted: impl Fn(&QuorumStatus) -> bool) {
    let mut watch = Watch::quorum(daemons.channel("quorumd"));
    while !matches!(watch.next().await, Event::Message(quorum) if wanted(&quorum)) {}
}

/// Polls, because configd has no stream of its state. The limit runs from the last progress of a learner, whose store may be large.
async fn in_sync(daemons: &Daemons, limit: Duration, pause: Duration) -> bool {
    let (mut end, mut fetched) = (Instant::now() + limit, 0);
    while Instant::now() < end {
        if let Ok(Ok(store)) = timeout_at(end, daemons.store_status()).await {
            if store.state() == State::Synchronised {
                return true;
            }
            if let Some(progress) = store.catch_up.filter(|progress| progress.entries > fetched) {
                (end, fetched) = (Instant::now() + limit, progress.entries);
            }
        }
        tokio::time::sleep(pause).await;
    }
    false
}

/// Checks that membershipd, quorumd and configd respond.
pub async fn check_daemons(daemons: &Daemons, checks: &mut Checks) {
    let (ring, votes, store) =
        tokio::join!(daemons.ring_status(), daemons.quorum_status(), daemons.store_status());
    for (daemon, answer) in [("membershipd", ring.err()), ("quorumd", votes.err()), ("configd", store.err())]
    {
        if let Some(error) = answer {
            let why = unavailable::message(daemons.root(), daemon, error.message());
            checks.fail(Reason::DaemonUnavailable, daemon, why);
        }
    }
}

async fn ring_state(daemons: &Daemons, limit: Duration) -> String {
    let now = match daemons.ring_status().await {
        Ok(ring) => {
            let state = ring.state().as_str_name().trim_start_matches("RING_STATE_").to_lowercase();
            format!("it is in state {state} with members {:?}", ring.members)
        }
        Err(error) => format!("membershipd: {}", error.message()),
    };
    let cause = network_fault(daemons).await.unwrap_or_default();
    format!("the ring did not form within {} s; {now}{cause}", limit.as_secs())
}

/// A clause to append to a timeout, if the members' packets arrive, but too late or too rarely.
async fn network_fault(daemons: &Daemons) -> Option<String> {
    let (ring, votes) = (daemons.ring_status().await.ok()?, daemons.quorum_status().await.ok()?);
    let links = links(daemons).await?;
    let round_trips = votes.nodes.iter().filter_map(|node| {
        let own = links.iter().filter(|link| link.node_id == node.node_id);
        let measured = own.filter_map(|link| Duration::try_from(link.latency?).ok());
        Some((measured.filter(|time| !time.is_zero()).min()?, &node.name))
    });
    let is_quarantined =
        votes.nodes.iter().any(|node| node.node_id == ring.node_id && ring.quarantined.contains(&node.name));
    let slowest = round_trips.max();
    let measured = slowest
        .map(|(time, name)| format!(" (the round trip to node '{name}' takes {} ms)", time.as_millis()));
    let measured = measured.unwrap_or_default();
    if slowest.is_some_and(|(time, _)| time >= SLOW) {
        return Some(format!(
            "; the network's latency is too high{measured}. Use a faster or less busy link; 'pvecm netcheck' measures it"
        ));
    }
    is_quarantined.then(|| {
        format!(
            "; the members keep this node in quarantine because of latency or packet loss{measured}; measure the link with \
             'pvecm netcheck', and check this node's load"
        )
    })
}

/// A ring with only this node usually means that the network blocks its packets.
async fn quorum_state(daemons: &Daemons, limit: Duration) -> String {
    let votes = match daemons.quorum_status().await {
        Ok(votes) => votes,
        Err(error) => {
            return format!("no quorum within {} s; quorumd: {}", limit.as_secs(), error.message());
        }
    };
    let numbers = format!(
        "no quorum within {} s: {} of {} expected votes are present, {} are needed",
        limit.as_secs(),
        votes.total_votes,
        votes.expected_votes,
        votes.quorum
    );
    if let Some(cause) = network_fault(daemons).await {
        return numbers + &cause;
    }
    let members = online(&votes);
    if members.len() < 2 && votes.nodes.len() > 1 {
        let others: Vec<String> = votes
            .nodes
            .iter()
            .filter(|node| node.node_id != votes.node_id)
            .map(|node| format!("{} ({})", node.name, node.address))
            .collect();
        return format!(
            "{numbers}; this node's ring has no other member: no packets arrive from {}. Check that UDP \
             port 5405 is open in both directions",
            others.join(", ")
        );
    }
    format!("{numbers}; {}", votes.reason)
}

async fn store_state(daemons: &Daemons, limit: Duration) -> String {
    let now = match daemons.store_status().await {
        Ok(store) => {
            let state = store.state().as_str_name().trim_start_matches("STATE_").to_lowercase();
            format!("it is {state} at version {}: {}", store.version, store.reason)
        }
        Err(error) => format!("configd: {}", error.message()),
    };
    let cause = network_fault(daemons).await.unwrap_or_default();
    format!("the config store did not synchronize within {} s; {now}{cause}", limit.as_secs())
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    fn link(connected: bool, round_trip_ms: u64) -> membership::Link {
        let latency = Duration::from_millis(round_trip_ms).try_into().ok();
        membership::Link { connected, latency, ..membership::Link::default() }
    }

    #[test]
    fn the_slowest_connected_link_extends_the_wait_up_to_a_limit() {
        assert_eq!(extension(&[]), Duration::ZERO);
        assert_eq!(extension(&[link(true, 1), link(true, 1000), link(false, 1500)]), Duration::from_secs(35));
        assert_eq!(extension(&[link(true, 3000)]), EXTENSION_MAX);
    }

    #[tokio::test]
    async fn the_wait_expires_after_the_extended_limit() {
        let (start, limit) = (Instant::now(), Duration::from_millis(5));
        let expired = within(start, limit, ready(Some(vec![link(true, 1)])), pending()).await;
        assert_eq!(expired, Err(Duration::from_millis(40)));
        assert!(start.elapsed() >= Duration::from_millis(40));
        assert_eq!(within(start, limit, ready(None), ready(())).await, Ok(()));
    }
}
