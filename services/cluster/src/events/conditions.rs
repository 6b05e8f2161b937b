//! Runs the planner. The boards travel through the status store, which needs no quorum and keeps the values of absent nodes.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use clusterd_health::Monitor;
use events_core::{Board, Boards, Observation, Planner, State, TICK};
use futures_util::future::join_all;
use quorate_client::{Event, Watch};
use quorate_daemon::{client::deadline, tick};
use quorate_proto::config::v1::{FetchRequest, PublishRequest};
use quorate_state::Format;
use tokio::sync::watch;

use super::{
    observe::{Sources, observe},
    stored::{Stored, encode},
};
use crate::LocalNode;

/// The key of a node's board in the status store.
const KEY: &str = "quorate-events";
const TIMEOUT: Duration = Duration::from_secs(2);
/// The interval of the check that a restart of configd has not lost the board.
const VERIFY_INTERVAL: Duration = Duration::from_secs(20);

pub(super) async fn run(node: &LocalNode, monitor: &Monitor) {
    let mut stored = Stored::<State>::open(node, "conditions.json");
    let mut planner = Planner::new(node.name.as_str(), stored.value.clone().unwrap_or_default());
    let (started, snapshots) = (Instant::now(), monitor.subscribe());
    let (reported, votes) = watch::channel(None);
    let follow_votes = async {
        let mut quorum = Watch::quorum(node.daemons.channel("quorumd"));
        loop {
            reported.send_replace(match quorum.next().await {
                Event::Message(status) => Some(status),
                Event::Connected | Event::Disconnected(_) => None,
            });
        }
    };
    let steps = async {
        let (mut published, mut verified) = (None, started);
        // The sources of the last step, if that left nothing to do.
        let mut settled = None;
        let mut others = Others::default();
        loop {
            let snapshot = snapshots.borrow().clone();
            let votes = votes.borrow().clone();
            let sources = Sources::read(node, snapshot.as_deref().filter(|_| planner.is_idle()), votes).await;
            if sources.is_some() && sources == settled {
                tick(TICK).await;
                continue;
            }
            let seen = observe(node, snapshot.as_deref(), started, &planner).await;
            if planner.is_idle() {
                others = Others::default();
            } else {
                others.refresh(node, &seen).await;
            }
            // The planner advances only once its messages are queued, so a shutdown in between publishes none as sent.
            let mut next = planner.clone();
            for message in next.step(&seen, &others.boards) {
                super::send(node, message).await;
            }
            planner = next;
            if verified.elapsed() >= VERIFY_INTERVAL {
                (published, verified) = (fetch(node, "").await, Instant::now());
            }
            let board = planner.board();
            if published.as_ref() != Some(&board) {
                published = publish(node, &board).await.then_some(board);
            }
            stored.set(planner.state()).await;
            settled = sources.filter(|_| seen.ha.is_some() && published.is_some());
            tick(TICK).await;
        }
    };
    tokio::select! {
        () = steps => {}
        () = follow_votes => {}
        () = node.shutdown.cancelled() => {}
    }
    let mut board = planner.board();
    board.stopped = true;
    publish(node, &board).await;
}

async fn publish(node: &LocalNode, board: &Board) -> bool {
    let request = PublishRequest { key: KEY.to_owned(), value: encode(board).into() };
    node.store.status_client().publish(deadline(request, TIMEOUT)).await.is_ok()
}

async fn fetch(node: &LocalNode, name: &str) -> Option<Board> {
    let request = FetchRequest { key: KEY.to_owned(), node: name.to_owned() };
    let response = node.store.status_client().fetch(deadline(request, TIMEOUT)).await.ok()?;
    Format::V1.parse(KEY, &response.into_inner().value).ok()
}

/// The boards of the other nodes.
#[derive(Default)]
struct Others {
    boards: Boards,
    /// The counter of each board, from before its fetch.
    counts: BTreeMap<String, (u64, u64)>,
    /// The counter of the status store's membership. A node's counters start over if it is removed and joins again.
    membership: Option<(u64, u64)>,
}

impl Others {
    /// Fetches the boards that have changed, or have no counter.
    async fn refresh(&mut self, node: &LocalNode, seen: &Observation) {
        let counters = tokio::time::timeout(TIMEOUT, node.store.counters()).await.unwrap_or_default();
        let names: Vec<String> =
            seen.nodes.keys().filter(|name| *name != node.name.as_str()).cloned().collect();
        let counts =
            names.iter().filter_map(|name| Some((name.clone(), counters.of_key(name, KEY)?))).collect();
        self.expire(counters.get("clinfo"), counts);
        let names: Vec<String> = names.into_iter().filter(|name| !self.boards.contains_key(name)).collect();
        let fetches: Vec<_> = names.iter().map(|name| fetch(node, name)).collect();
        let boards = join_all(fetches).await;
        self.boards.extend(names.into_iter().zip(boards).filter_map(|(name, board)| Some((name, board?))));
    }

    fn expire(&mut self, membership: Option<(u64, u64)>, counts: BTreeMap<String, (u64, u64)>) {
        self.boards.retain(|name, _| {
            membership == self.membership
                && counts.get(name).is_some_and(|count| self.counts.get(name) == Some(count))
        });
        (self.membership, self.counts) = (membership, counts);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_board_is_kept_only_while_its_counter_and_the_membership_are_unchanged() {
        let counts = |second| BTreeMap::from([("a".to_owned(), (1, 0)), ("b".to_owned(), (1, second))]);
        let boards = ["a", "b", "c"].map(|name| (name.to_owned(), Board::default())).into();
        let mut others = Others { boards, counts: counts(0), membership: Some((1, 0)) };
        others.expire(Some((1, 0)), counts(1));
        assert_eq!(others.boards.keys().collect::<Vec<_>>(), ["a"]);
        others.expire(Some((1, 1)), counts(1));
        assert!(others.boards.is_empty());
    }
}
