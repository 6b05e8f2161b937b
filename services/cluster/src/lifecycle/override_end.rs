//! Writes the end of an override of the expected votes to the cluster log, on every node that had it.

use std::{
    collections::BTreeSet,
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use quorate_client::{Event, Watch};
use quorate_proto::quorum::v1::{ExpectedOverride, QuorumStatus, quorum_device::Vote, quorum_node::State};
use quorate_state::Format;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::{LocalNode, error::Result, files};

/// Exists in clusterd's state directory while an override is active, so that an end by a reboot is logged too.
const FILE: &str = "override.json";

/// Members learn the lifetime in whole seconds, so the first of them ends the override a little early.
const EXPIRY_MARGIN: Duration = Duration::from_secs(2);

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Active {
    expected_votes: u32,
}

/// Watches quorumd until the shutdown.
pub async fn log_until_shutdown(node: Arc<LocalNode>) {
    let mut watch = Watch::quorum(node.daemons.channel("quorumd"));
    let path = node.state_dir().join(FILE);
    let follow = async {
        let mut active = read(&path);
        let mut has_restarted = true;
        // All nodes that have been members under the active override.
        let mut participants = BTreeSet::new();
        loop {
            match watch.next().await {
                Event::Connected => {}
                Event::Disconnected(_) => has_restarted = true,
                Event::Message(status) => {
                    let before = std::mem::replace(&mut active, status.expected_override);
                    if let Some(ended) = before.filter(|_| active.is_none()) {
                        let message =
                            describe(&ended, &participants, &status, has_restarted, SystemTime::now());
                        // After a reboot configd, which has the log, may start later.
                        while node.daemons.store_status().await.is_err() {
                            sleep(node.timeouts.pause).await;
                        }
                        node.log("root", &message).await;
                    }
                    if before != active {
                        participants.clear();
                        if let Err(error) = write(&path, active) {
                            tracing::warn!(
                                reason = error.message(),
                                "cannot record the override of the expected votes"
                            );
                        }
                    }
                    participants.extend(super::online(&status));
                    has_restarted = false;
                }
            }
        }
    };
    node.shutdown.run_until_cancelled(follow).await;
}

fn read(path: &Path) -> Option<ExpectedOverride> {
    let Active { expected_votes } = Format::V1.parse(path.display(), &files::read(path).ok()??).ok()?;
    Some(ExpectedOverride { expected_votes, ..ExpectedOverride::default() })
}

fn write(path: &Path, active: Option<ExpectedOverride>) -> Result<()> {
    if let Some(ExpectedOverride { expected_votes, .. }) = active {
        return files::replace_state(path, &Active { expected_votes }, files::PUBLIC);
    }
    Format::V1.check_file(path)?;
    files::remove(path)
}

fn describe(
    ended: &ExpectedOverride,
    participants: &BTreeSet<u32>,
    status: &QuorumStatus,
    has_restarted: bool,
    now: SystemTime,
) -> String {
    let expires = ended.expires.and_then(|time| SystemTime::try_from(time).ok());
    let has_lost_member =
        status.nodes.iter().any(|it| it.state() != State::Member && participants.contains(&it.node_id));
    let has_vote = status.device.as_ref().is_some_and(|device| device.vote() == Vote::Granted);
    let why = if has_restarted {
        "quorumd restarted"
    } else if expires.is_some_and(|expires| expires <= now + EXPIRY_MARGIN) {
        "it expired"
    } else if status.nodes.iter().all(|node| node.state() == State::Member) {
        "no node is missing any more"
    } else if has_lost_member && has_vote {
        "a further node has left, and the QDevice votes for the remaining ones"
    } else {
        "the expected votes were changed"
    };
    format!("the override of the expected votes to {} has ended: {why}", ended.expected_votes)
}

#[cfg(test)]
mod tests {
    use quorate_proto::quorum::v1::{QuorumDevice, QuorumNode};

    use super::*;

    #[test]
    fn a_recorded_override_opens() {
        let recorded = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/data/override-v1.json");
        assert_eq!(read(&recorded).map(|it| it.expected_votes), Some(1));
    }

    #[test]
    fn each_end_has_its_cause() {
        let now = SystemTime::now();
        let why = |expires: Option<SystemTime>, state: State, has_restarted| {
            let ended = ExpectedOverride { expected_votes: 1, since: None, expires: expires.map(Into::into) };
            let nodes = vec![QuorumNode { state: state.into(), ..QuorumNode::default() }];
            let status = QuorumStatus { nodes, ..QuorumStatus::default() };
            let text = describe(&ended, &BTreeSet::new(), &status, has_restarted, now);
            text.split_once(": ").unwrap().1.to_owned()
        };
        assert_eq!(why(None, State::Unseen, true), "quorumd restarted");
        assert_eq!(why(Some(now), State::Dead, false), "it expired");
        assert_eq!(why(Some(now + 100 * EXPIRY_MARGIN), State::Member, false), "no node is missing any more");
        assert_eq!(why(None, State::Dead, false), "the expected votes were changed");
    }

    #[test]
    fn the_qdevice_is_the_cause_only_if_it_votes_after_the_loss_of_a_participant() {
        let ended = ExpectedOverride { expected_votes: 4, since: None, expires: None };
        for (participant, vote, cause) in [
            (2, Vote::Granted, "the QDevice votes for the remaining ones"),
            (1, Vote::Granted, "the expected votes were changed"),
            (2, Vote::Unreachable, "the expected votes were changed"),
        ] {
            let nodes = vec![QuorumNode { node_id: 2, state: State::Dead.into(), ..QuorumNode::default() }];
            let device = Some(QuorumDevice { vote: vote.into(), ..QuorumDevice::default() });
            let status = QuorumStatus { nodes, device, ..QuorumStatus::default() };
            let text = describe(&ended, &BTreeSet::from([participant]), &status, false, SystemTime::now());
            assert!(text.ends_with(cause), "{text}");
        }
    }
}
