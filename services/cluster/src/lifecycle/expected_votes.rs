//! Overrides the expected votes (`pvecm expected`) and records that in the cluster log and an audit file.
//!
//! quorumd validates and applies the override. It may be what makes this node quorate, so the audit entry is written
//! afterwards, as soon as the store is writable.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use quorate_daemon::client::deadline;
use quorate_pki::probe::{self, Evidence, Witness};
use quorate_proto::{
    gateway::v1::{OverrideVotesRequest, OverrideVotesResponse},
    quorum::v1::{QuorumStatus, SetExpectedRequest, quorum_device::Vote, quorum_node::State},
};
use quorate_types::Reason;
use tokio::time::{sleep, timeout};
use tonic::Code;

use super::override_expiry;
use crate::{
    LocalNode,
    checks::NOTHING_CHANGED,
    daemons::WRITE,
    error::{Context as _, Error, Result},
};

/// Default lifetime of an override without HA guests: long enough to remove or restore nodes.
pub const LIFETIME_DEFAULT: Duration = Duration::from_secs(30 * 60);
/// Audit file of overrides, one per line.
pub const AUDIT_FILE: &str = "priv/quorate/overrides.log";
/// Lines retained in the audit file.
const AUDIT_LINES_MAX: usize = 200;
/// Time for quorumd to connect to the QNetd server and get its decision. It must be well below the CLI's default deadline of 10 s.
const VOTE_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval of queries to quorumd after that time.
const LATE_VOTE_INTERVAL: Duration = Duration::from_secs(1);

/// Overrides the expected votes on behalf of `caller`.
///
/// # Errors
/// INVALID_ARGUMENT, reason `TOO_FEW_EXPECTED_VOTES` and others of quorumd; FAILED_PRECONDITION, reason `NO_RING` or
/// `NODE_ANSWERS`.
pub async fn set(
    node: &Arc<LocalNode>,
    caller: &str,
    request: &OverrideVotesRequest,
) -> Result<OverrideVotesResponse> {
    let votes = request.expected_votes;
    let what = format!("cannot set the expected votes to {votes}");
    let lifetime = match request.lifetime {
        Some(given) => Duration::try_from(given).unwrap_or_default(),
        // If configd does not respond now, the expiry is removed later.
        None if override_expiry::has_ha_guests(node).await.unwrap_or(false) => Duration::ZERO,
        None => LIFETIME_DEFAULT,
    };
    let before = node.daemons.quorum_status().await.context(&what)?;
    if !only_shortens(&before, votes, lifetime, SystemTime::now()) {
        require_no_rival(node, &what, &before).await?;
    }
    if request.validate_only {
        return dry_run(&what, votes, lifetime, &before);
    }
    let lifetime = prost_types::Duration::try_from(lifetime).ok();
    let message = SetExpectedRequest { expected_votes: votes, lifetime };
    let answer = node.daemons.quorum().set_expected(deadline(message, WRITE)).await;
    let after = answer.context(&what)?.into_inner().status.unwrap_or_default();
    if let Err(error) = override_expiry::record(node, &after, request.lifetime.is_none()) {
        tracing::warn!(
            reason = error.message(),
            "cannot record the override; it expires even if HA guests are added"
        );
    }
    let after = with_device_vote(node, after).await;
    let missing = missing(&before);
    let note = note(node, caller, request, &missing, &after);
    node.log(caller, &note).await;
    if after.quorate {
        audit_or_warn(node, &note).await;
    } else if awaits_device(&after) {
        let late = audit_with_quorum(node.clone(), since(&after), note);
        node.tasks.spawn(node.shutdown.clone().run_until_cancelled_owned(late));
    }
    Ok(response(&after, expires(&after), missing))
}

/// Whether the request only brings the end of the active override forward, which is the way out if both sides have quorum.
fn only_shortens(status: &QuorumStatus, votes: u32, lifetime: Duration, now: SystemTime) -> bool {
    let Some(active) = status.expected_override else { return false };
    let end = active.expires.and_then(|end| SystemTime::try_from(end).ok());
    let left = end.map_or(Duration::MAX, |end| end.duration_since(now).unwrap_or_default());
    active.expected_votes == votes && !lifetime.is_zero() && lifetime <= left
}

/// Rejects the override if a missing node answers and may have quorum.
async fn require_no_rival(node: &LocalNode, what: &str, status: &QuorumStatus) -> Result<()> {
    let rival = probe::find(&node.store, &node.root, &missing(status), Evidence::Quorate).await;
    let Some(Witness { node: name, address }) = rival else { return Ok(()) };
    let message = format!(
        "{what}: node '{name}' answers at {address} and may have quorum, so guests could run twice; {NOTHING_CHANGED}; \
         work on that node and repair the ring's network, or power off all missing nodes"
    );
    Err(Error::precondition(Reason::NodeAnswers, message).with_all([("node", name)]))
}

/// Writes the audit entry if the override that began at `began` still applies when the node gains quorum.
async fn audit_with_quorum(node: Arc<LocalNode>, began: Option<prost_types::Timestamp>, note: String) {
    loop {
        match node.daemons.quorum_status().await {
            Ok(status) if since(&status) != began => return,
            Ok(status) if status.quorate => return audit_or_warn(&node, &note).await,
            _ => sleep(LATE_VOTE_INTERVAL).await,
        }
    }
}

pub(super) async fn audit_or_warn(node: &LocalNode, note: &str) {
    if !audit(node, note).await {
        tracing::warn!(path = AUDIT_FILE, "cannot write the override to the audit file");
    }
}

fn since(status: &QuorumStatus) -> Option<prost_types::Timestamp> {
    status.expected_override?.since
}

/// The status once the QNetd server has decided. A node in standby connects to it only after the override.
async fn with_device_vote(node: &LocalNode, mut status: QuorumStatus) -> QuorumStatus {
    let decided = async {
        while awaits_device(&status) {
            sleep(node.timeouts.pause).await;
            if let Ok(next) = node.daemons.quorum_status().await {
                status = next;
            }
        }
    };
    let _ = timeout(VOTE_TIMEOUT, decided).await;
    status
}

/// Whether the QDevice's vote is outstanding, and would give quorum.
fn awaits_device(status: &QuorumStatus) -> bool {
    let outstanding =
        status.device.iter().filter(|it| matches!(it.vote(), Vote::Unreachable | Vote::Undecided));
    let votes: u32 = outstanding.map(|device| device.votes).sum();
    !status.quorate && votes > 0 && status.total_votes.saturating_add(votes) >= status.quorum
}

fn expires(status: &QuorumStatus) -> Option<prost_types::Timestamp> {
    status.expected_override?.expires
}

fn response(
    status: &QuorumStatus,
    expires: Option<prost_types::Timestamp>,
    missing: Vec<String>,
) -> OverrideVotesResponse {
    OverrideVotesResponse {
        expected_votes: status.expected_votes,
        total_votes: status.total_votes,
        quorum: status.quorum,
        quorate: status.quorate,
        expires,
        missing,
    }
}

/// Dry run, by the rules of `corosync-quorumtool -e`.
fn dry_run(what: &str, votes: u32, lifetime: Duration, now: &QuorumStatus) -> Result<OverrideVotesResponse> {
    let present = now.total_votes;
    let quorum = votes.max(present) / 2 + 1;
    let rejected = |code, reason, why: String| {
        let metadata = [("expected_votes", votes), ("present_votes", present)];
        Err(Error::new(code, reason, format!("{what}: {why}; {NOTHING_CHANGED}")).with_all(metadata))
    };
    if !now.ring_present {
        let why = format!("the number of votes present is unknown: {}", now.reason);
        return rejected(Code::FailedPrecondition, Reason::NoRing, why);
    }
    if votes < present.max(1) {
        let why = format!("that is less than the {present} votes present; specify {present} or more");
        return rejected(Code::InvalidArgument, Reason::TooFewExpectedVotes, why);
    }
    if now.quorate && quorum > present {
        let why =
            format!("the quorum would be {quorum}, more than the {present} votes present; specify fewer");
        return rejected(Code::InvalidArgument, Reason::TooManyExpectedVotes, why);
    }
    let after = QuorumStatus {
        expected_votes: votes,
        total_votes: present,
        quorum,
        quorate: present >= quorum,
        ..QuorumStatus::default()
    };
    let expires = (!lifetime.is_zero()).then(|| SystemTime::now().checked_add(lifetime)).flatten();
    Ok(response(&after, expires.map(Into::into), missing(now)))
}

/// Names of the configured nodes that are offline.
fn missing(status: &QuorumStatus) -> Vec<String> {
    let missing = status.nodes.iter().filter(|node| node.state() != State::Member && !node.name.is_empty());
    missing.map(|node| node.name.clone()).collect()
}

fn note(
    node: &LocalNode,
    caller: &str,
    request: &OverrideVotesRequest,
    missing: &[String],
    after: &QuorumStatus,
) -> String {
    let votes = request.expected_votes;
    let until = match expires(after) {
        Some(end) if request.lifetime.is_none() => override_expiry::describe_default(end.seconds),
        Some(end) => format!("until {} (Unix seconds)", end.seconds),
        None => "until the next restart".to_owned(),
    };
    let missing = if missing.is_empty() { "none".to_owned() } else { missing.join(", ") };
    format!("expected votes set to {votes} on '{}' by {caller}, {until}; missing: {missing}", node.name)
}

/// Appends to the audit file once the store is writable. Returns `false` on a timeout.
pub(super) async fn audit(node: &LocalNode, note: &str) -> bool {
    let written = async {
        loop {
            let writable = node.daemons.store_status().await.is_ok_and(|store| store.reason.is_empty());
            if writable && add(node, note).await.is_ok() {
                return;
            }
            sleep(node.timeouts.pause).await;
        }
    };
    timeout(node.timeouts.confirm, written).await.is_ok()
}

async fn add(node: &LocalNode, note: &str) -> Result<()> {
    let present = node.store.get(AUDIT_FILE).await?;
    let (text, version) = present.map_or((String::new(), 0), |file| (file.text(), file.version));
    let line = format!("{} {note}", quorate_daemon::clock::now());
    let lines: Vec<&str> = text.lines().chain([line.as_str()]).collect();
    let kept = &lines[lines.len().saturating_sub(AUDIT_LINES_MAX)..];
    node.store.put(AUDIT_FILE, kept.join("\n") + "\n", Some(version)).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use quorate_proto::quorum::v1::{ExpectedOverride, QuorumNode};

    use super::*;

    fn status(total_votes: u32, quorate: bool) -> QuorumStatus {
        let node = |name: &str, state: State| QuorumNode {
            name: name.into(),
            state: state.into(),
            ..QuorumNode::default()
        };
        let nodes = vec![node("n1", State::Member), node("n2", State::Dead)];
        QuorumStatus { total_votes, quorate, ring_present: true, nodes, ..QuorumStatus::default() }
    }

    #[test]
    fn only_an_earlier_end_of_the_same_override_is_not_checked() {
        let (now, seconds) = (SystemTime::UNIX_EPOCH, Duration::from_secs);
        let until = |end: Option<u64>| {
            let expires = end.map(|end| (now + seconds(end)).into());
            let active = ExpectedOverride { expected_votes: 1, expires, ..ExpectedOverride::default() };
            QuorumStatus { expected_override: Some(active), ..status(1, true) }
        };
        assert!(only_shortens(&until(None), 1, seconds(1), now));
        assert!(only_shortens(&until(Some(60)), 1, seconds(1), now));
        assert!(!only_shortens(&until(Some(60)), 1, seconds(61), now));
        assert!(!only_shortens(&until(Some(60)), 1, Duration::ZERO, now));
        assert!(!only_shortens(&until(None), 2, seconds(1), now));
        assert!(!only_shortens(&status(1, false), 1, seconds(1), now));
    }

    #[test]
    fn a_dry_run_judges_as_quorumd_does() {
        let dry_run = |votes, status: &QuorumStatus| dry_run("x", votes, Duration::from_secs(60), status);
        let reason = |result: Result<_>| result.err().unwrap().reason().unwrap();
        let blocked = status(1, false);
        let answer = dry_run(1, &blocked).unwrap();
        assert_eq!((answer.quorate, answer.quorum, answer.missing), (true, 1, vec!["n2".to_owned()]));
        assert!(answer.expires.is_some());
        assert_eq!(reason(dry_run(1, &status(2, true))), Reason::TooFewExpectedVotes);
        assert_eq!(reason(dry_run(4, &status(2, true))), Reason::TooManyExpectedVotes);
        assert!(!dry_run(4, &status(2, false)).unwrap().quorate, "it is not quorate before, either");
        assert_eq!(reason(dry_run(1, &QuorumStatus::default())), Reason::NoRing);
    }
}
