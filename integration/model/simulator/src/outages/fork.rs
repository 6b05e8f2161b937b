//! Two sides write, under an override or `two_node`, and meet again in any order. The script knows which side must win.

use std::time::Duration;

use config_store_core::{ConfigPath, Expect, Operation};
use quorate_types::NodeId;

use super::{BOUND, Story};
use crate::{
    fault::{Daemon, Fault},
    rng::Rng,
    setup::{Override, Setup},
    simulation::Options,
};

/// A directory of automatic writes.
const AUTOMATIC: &str = "migrations";

/// The acknowledged writes of one side.
#[derive(Debug)]
struct Side {
    files: Vec<ConfigPath>,
    has_user_changes: bool,
}

pub(super) fn run(options: Options, mut rng: Rng) -> Story {
    let count = *rng.pick(&[2, 3, 3, 5]);
    let mut setup = Setup { overridden: Some(Override::Split), store_clients: true, ..Setup::created(count) };
    setup.quorum.two_node = count == 2;
    let mut story = Story::formed(setup, options, rng);
    let nodes = story.shuffled();
    let (few, many) = nodes.split_at(nodes.len() / 2);
    story.commit(nodes[0], Operation::Mkdir { path: AUTOMATIC.parse().expect("a valid path") });
    story.expect_writable(&nodes, "the cluster forms");

    story.set_connected(few, many, false);
    story.cluster.run_for(Duration::from_secs(4));
    let is_overridden = count > 2 || story.toss();
    // A reboot raises the ring sequence. With `two_node`, the node would then wait for the other.
    for side in [few, many] {
        if count > 2 && story.toss() {
            story.each(side, Fault::Crash);
            story.each(side, Fault::Boot);
            story.cluster.run_for(Duration::from_secs(6));
        }
    }
    if is_overridden {
        story.cluster.set_expected(few[0], few.len() as u32);
        story.cluster.run_for(Duration::from_secs(1));
    }
    let (ours, theirs) = (story.work(few), story.work(many));

    let powered_off = *story.rng.pick(&[&[][..], few, many, &nodes]);
    story.each(powered_off, Fault::Crash);
    story.set_connected(few, many, true);
    let slow = *story.rng.pick(&[&[][..], &[], few, many]);
    story.each(slow, |node| Fault::Pause(node, Daemon::Config));
    for node in story.shuffled() {
        story.cluster.fault(Fault::Boot(node));
        story.wait(&[0, 1, 5]);
    }
    story.each(slow, |node| Fault::Resume(node, Daemon::Config));
    story.expect_writable(&nodes, "P21 two histories merge");

    let (kept_ours, kept_theirs) = (story.has_all(&ours), story.has_all(&theirs));
    let (holds, property) = match (ours.has_user_changes, theirs.has_user_changes) {
        (true, false) => (kept_ours, "P21 the only side with users' changes wins"),
        (false, true) => (kept_theirs, "P21 the only side with users' changes wins"),
        _ if is_overridden => (kept_ours, "P21 the side under an override wins"),
        _ => (kept_ours || kept_theirs, "P21 one side wins"),
    };
    story.require(holds, property, format!("{few:?} wrote {ours:?}, and {many:?} wrote {theirs:?}"));
    story
}

impl Story {
    fn work(&mut self, nodes: &[NodeId]) -> Side {
        self.expect_writable(nodes, "a quorate side is writable");
        let (by_users, automatic) = (*self.rng.pick(&[0, 0, 1, 3]), self.rng.index(4));
        let mut prefixes =
            [vec!["user-".to_owned(); by_users], vec![format!("{AUTOMATIC}/"); automatic]].concat();
        self.rng.shuffle(&mut prefixes);
        let mut files = Vec::new();
        for prefix in prefixes {
            let path: ConfigPath = format!("{prefix}{}", self.requests).parse().expect("a valid path");
            self.commit(
                nodes[0],
                Operation::Put { path: path.clone(), expect: Expect::Any, content: "x".into() },
            );
            files.push(path);
        }
        Side { files, has_user_changes: by_users > 0 }
    }

    fn commit(&mut self, node: NodeId, operation: Operation) {
        self.requests += 1;
        let ticket = self.cluster.submit(node, self.requests, Some(operation), BOUND, None);
        while self.cluster.violation().is_none() {
            self.cluster.run_for(Duration::from_millis(5));
            if let Some(reply) = self.cluster.take_reply(ticket) {
                return self.require(
                    reply.is_ok(),
                    "a quorate side is writable",
                    format!("node {node}: {reply:?}"),
                );
            }
        }
    }

    /// Whether readers at all nodes come to see all files of a side.
    fn has_all(&mut self, side: &Side) -> bool {
        self.cluster.run_for(Duration::from_secs(1));
        let mut trees = self.nodes.iter().map(|node| self.cluster.view(*node));
        trees.all(|tree| tree.is_some_and(|tree| side.files.iter().all(|path| tree.get(path).is_some())))
    }
}
