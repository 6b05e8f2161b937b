//! Writes the end of an override of the expected votes to the cluster log, on every node that had it.

use std::time::{Duration, SystemTime};

use quorate_client::{Event, Watch};
use quorate_proto::quorum::v1::{ExpectedOverride, QuorumStatus, quorum_node::State};

use crate::LocalNode;

/// Members learn the lifetime in whole seconds, so the first of them ends the override a little early.
const EXPIRY_MARGIN: Duration = Duration::from_secs(2);

/// Watches quorumd until the shutdown.
pub async fn log_until_shutdown(node: &LocalNode) {
    let mut watch = Watch::quorum(node.daemons.channel("quorumd"));
    let follow = async {
        let (mut active, mut has_restarted) = (None, false);
        loop {
            match watch.next().await {
                Event::Connected => {}
                Event::Disconnected(_) => has_restarted = true,
                Event::Message(status) => {
                    let before = std::mem::replace(&mut active, status.expected_override);
                    if let Some(ended) = before.filter(|_| active.is_none()) {
                        node.log("root", &describe(&ended, &status, has_restarted, SystemTime::now())).await;
                    }
                    has_restarted = false;
                }
            }
        }
    };
    node.shutdown.run_until_cancelled(follow).await;
}

fn describe(ended: &ExpectedOverride, status: &QuorumStatus, has_restarted: bool, now: SystemTime) -> String {
    let expires = ended.expires.and_then(|time| SystemTime::try_from(time).ok());
    let why = if has_restarted {
        "quorumd restarted"
    } else if expires.is_some_and(|expires| expires <= now + EXPIRY_MARGIN) {
        "it expired"
    } else if status.nodes.iter().all(|node| node.state() == State::Member) {
        "no node is missing any more"
    } else {
        "the expected votes were changed"
    };
    format!("the override of the expected votes to {} has ended: {why}", ended.expected_votes)
}

#[cfg(test)]
mod tests {
    use quorate_proto::quorum::v1::QuorumNode;

    use super::*;

    #[test]
    fn each_end_has_its_cause() {
        let now = SystemTime::now();
        let why = |expires: Option<SystemTime>, state: State, has_restarted| {
            let ended = ExpectedOverride { expected_votes: 1, since: None, expires: expires.map(Into::into) };
            let nodes = vec![QuorumNode { state: state.into(), ..QuorumNode::default() }];
            let text =
                describe(&ended, &QuorumStatus { nodes, ..QuorumStatus::default() }, has_restarted, now);
            text.split_once(": ").unwrap().1.to_owned()
        };
        assert_eq!(why(None, State::Unseen, true), "quorumd restarted");
        assert_eq!(why(Some(now), State::Dead, false), "it expired");
        assert_eq!(why(Some(now + 100 * EXPIRY_MARGIN), State::Member, false), "no node is missing any more");
        assert_eq!(why(None, State::Dead, false), "the expected votes were changed");
    }
}
