//! The config store: transactions whose outcome can be unknown or late, and the quorum that they need.
//!
//! Each node has its own replica. With a majority, a third node that never fails completes every quorum. With a QDevice,
//! successive quorums need not share a node, and only the store's rule 10 keeps an outdated node from committing.

use std::rc::Rc;

use replication_core::{Record, promotion::QuorumRule};

use crate::{
    checker::Violation,
    faults::Kind,
    mutations::Mutation,
    snapshots::Section,
    world::{NAMES, World},
};

#[derive(Debug, Clone)]
pub(crate) struct Files {
    /// Counts the commits.
    pub(crate) version: u64,
    pub(crate) record: Rc<Record>,
    /// The holder of the guest lease.
    pub(crate) lease: Option<usize>,
    /// The tick of each node's last renewal of its HA lease.
    pub(crate) renewed: [u32; 2],
    /// The migration that may still commit.
    pub(crate) migration: Option<u64>,
    /// The last one that has.
    pub(crate) migrated: Option<u64>,
    /// The snapshots in the guest's configuration, by name.
    pub(crate) snapshots: [Option<Section>; 2],
}

impl Files {
    /// The node that has the guest's config.
    pub(crate) fn owner(&self) -> usize {
        usize::from(self.record.primary == NAMES[1])
    }
}

/// A compare-and-swap of the record, with the other edits that it is part of.
#[derive(Debug, Clone)]
pub(crate) struct Transaction {
    pub(crate) expected: u64,
    pub(crate) record: Rc<Record>,
    pub(crate) purpose: Purpose,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Purpose {
    Record,
    /// Requires that the owner has not renewed its lease since this tick.
    Takeover {
        renewed: u32,
    },
    Migration(u64),
    /// Requires that the guest is not being migrated, and does not run on the replica's node.
    Retarget,
}

#[derive(Debug, Clone)]
pub(crate) struct Store {
    pub(crate) rule: QuorumRule,
    /// The result of the latest commit on any node. The checker and the third node see it.
    pub(crate) latest: Files,
    pub(crate) replicas: [Files; 2],
    pub(crate) is_writable: [bool; 2],
    /// Transactions that have timed out, each with the tick of its arrival.
    pub(crate) delayed: Vec<(u32, Transaction)>,
    /// The node has been in sync, and has had the QDevice's vote ever since.
    is_witness: [bool; 2],
    /// The node was the only member of the last epoch that it knows.
    was_alone: [bool; 2],
}

impl Store {
    pub(crate) fn new(rule: QuorumRule, record: Record) -> Self {
        let record = Rc::new(record);
        let latest = Files {
            version: 0,
            record,
            lease: None,
            renewed: [0; 2],
            migration: None,
            migrated: None,
            snapshots: [None; 2],
        };
        Self {
            rule,
            replicas: [latest.clone(), latest.clone()],
            latest,
            is_writable: [true; 2],
            delayed: Vec::new(),
            is_witness: [true; 2],
            was_alone: [false; 2],
        }
    }

    /// A linearizable read.
    pub(crate) fn read(&self, node: usize) -> Option<&Files> {
        self.is_writable[node].then(|| &self.replicas[node])
    }

    /// Commits an edit at once, on a node that is writable.
    pub(crate) fn edit(&mut self, node: usize, edit: impl FnOnce(&mut Files)) {
        assert!(self.is_writable[node]);
        let files = &mut self.replicas[node];
        edit(files);
        files.version += 1;
        self.latest = files.clone();
        if self.is_writable[1 - node] {
            self.replicas[1 - node] = self.latest.clone();
        }
    }
}

impl World {
    pub(crate) fn update_quorum(&mut self) {
        let is_online = [0, 1].map(|node| !self.has(Kind::PowerLoss, node) && !self.has(Kind::Isolate, node));
        let is_split = [0, 1].map(|node| self.has(Kind::SplitRing, node));
        let sees_server = [0, 1].map(|node| is_online[node] && !self.has(Kind::LoseQnetd, node));
        let trusts_vote = self.is(Mutation::TrustVote);
        let store = &mut self.store;
        let before = store.is_writable;
        if store.rule == QuorumRule::Majority {
            store.is_writable = [0, 1].map(|node| is_online[node] && !is_split[node]);
            for node in (0..2).filter(|node| store.is_writable[*node] && !before[*node]) {
                store.replicas[node] = store.latest.clone();
            }
        } else if is_online == [true; 2] && is_split == [false; 2] {
            if before != [true; 2] {
                store.replicas = [store.latest.clone(), store.latest.clone()];
            }
            (store.is_writable, store.is_witness, store.was_alone) = ([true; 2], sees_server, [false; 2]);
        } else {
            // A node that could not use the vote does not request it. On a tie, the side that caused the split loses.
            let may_continue = |node: usize| store.is_witness[node] || store.was_alone[node] || trusts_vote;
            let candidates = (0..2).filter(|node| sees_server[*node] && may_continue(*node));
            let winner = candidates.max_by_key(|node| (before[*node], !is_split[*node]));
            store.is_writable = [winner == Some(0), winner == Some(1)];
            store.is_witness = store.is_writable;
            if let Some(winner) = winner {
                store.was_alone[winner] = true;
                let is_latest = store.replicas[winner].record == store.latest.record;
                self.checker.require(is_latest, Violation::OutdatedRecord);
            }
        }
    }

    /// Sends a transaction, and returns whether it was acknowledged.
    pub(crate) fn transact(&mut self, node: usize, transaction: Transaction) -> bool {
        if !self.store.is_writable[node] {
            return false;
        }
        if let Some(end) = self.end_of(Kind::DelayCommits, node) {
            let arrival = (end + self.rng.below(12) as u32).saturating_sub(4);
            self.store.delayed.push((arrival, transaction));
            return false;
        }
        self.apply(node, &transaction) && !self.has(Kind::LoseResponses, node)
    }

    /// A delayed transaction outlives its sender, as the uncommitted tail of another replica does.
    pub(crate) fn deliver_delayed(&mut self) -> bool {
        let due = self.store.delayed.iter().position(|(arrival, _)| *arrival <= self.tick);
        let (Some(index), Some(node)) = (due, (0..2).find(|node| self.store.is_writable[*node])) else {
            return false;
        };
        let (_, transaction) = self.store.delayed.remove(index);
        self.apply(node, &transaction)
    }

    fn apply(&mut self, node: usize, transaction: &Transaction) -> bool {
        let files = &self.store.replicas[node];
        let is_unchanged = files.record.sequence == transaction.expected;
        let was_partial = files.record.is_partial;
        let is_valid = match transaction.purpose {
            Purpose::Record => is_unchanged,
            Purpose::Takeover { renewed } => {
                let is_fenced = files.renewed[files.owner()] == renewed;
                is_fenced && (is_unchanged || self.is(Mutation::TakeOverUnchecked))
            }
            Purpose::Migration(id) => is_unchanged && files.migration == Some(id),
            Purpose::Retarget => {
                is_unchanged && self.migration.is_none() && self.nodes[1 - files.owner()].qemu.is_none()
            }
        };
        if is_valid {
            self.check_commit(&transaction.record);
            self.store.edit(node, |files| {
                let owner = files.owner();
                files.record = transaction.record.clone();
                match transaction.purpose {
                    Purpose::Record | Purpose::Retarget => {}
                    Purpose::Takeover { .. } => files.lease = files.lease.filter(|holder| *holder != owner),
                    Purpose::Migration(id) => (files.lease, files.migrated) = (Some(files.owner()), Some(id)),
                }
                if files.owner() != owner {
                    files.migration = None;
                }
            });
            if matches!(transaction.purpose, Purpose::Retarget) {
                self.replace_node(1 - self.store.latest.owner(), was_partial);
            }
        }
        is_valid
    }
}
