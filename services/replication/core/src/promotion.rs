//! The rule by which HA moves a replicated guest to its replica.
//!
//! The rule is only as good as the record that it reads. With a QDevice, successive quorums need not share a node, so a
//! lone node could hold an outdated `current`. The config store already closes that gap: such a node has the vote, but
//! cannot commit (rule 10 in `docs/internals/replication.md`). A promotion is a commit, so it needs no test of its own.
//! This module only excludes the configurations in which the store itself can fork.

use crate::{Error, Record, State, eligibility::Ineligible};

/// The rule by which a partition gets quorum.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QuorumRule {
    /// The nodes' own votes, also with `last_man_standing` or `auto_tie_breaker`.
    Majority,
    /// A QDevice with the algorithm `ffsplit`, which revokes its vote before it grants it again.
    FfSplit,
    /// A QDevice with the algorithm `lms`, which can grant its vote to an outdated node if the server stalls.
    Lms,
    /// `two_node`, under which both sides of a split write.
    TwoNode,
}

/// The properties of the cluster that decide whether the config store has one history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cluster {
    /// From corosync.conf.
    pub rule: QuorumRule,
    /// No node runs release 0.2.0 or an earlier one.
    pub is_upgraded: bool,
    /// The quorum rests on `pvecm expected` or on a local corosync.conf.
    pub is_overridden: bool,
}

impl Cluster {
    /// The reason for which this cluster cannot protect any guest. An override is temporary, and is none.
    pub(crate) fn obstacle(self) -> Option<Ineligible> {
        match self.rule {
            QuorumRule::TwoNode => Some(Ineligible::TwoNode),
            QuorumRule::Lms => Some(Ineligible::Lms),
            QuorumRule::Majority | QuorumRule::FfSplit => {
                (!self.is_upgraded).then_some(Ineligible::OldRelease)
            }
        }
    }
}

/// The record for a transaction that moves the guest to `target` without copying its disks: a takeover, or the relocation
/// of a stopped guest. That transaction must replace the version that was read, so it and a commit of `stale` exclude each other.
///
/// Only the roles change. HA cannot see the target's stamp, so the former primary stays current until the target has checked
/// its copy and commits `stale` for its start. If that copy is lost, or the target fails first, the guest can move back.
///
/// # Errors
/// If the target may lack an acknowledged write, or its disk has failed.
pub fn promote(record: &Record, target: &str, cluster: Cluster) -> Result<Record, Error> {
    // The configuration may have changed since the job was created.
    if let Some(obstacle) = cluster.obstacle() {
        return Err(obstacle.into());
    }
    if target != record.replica {
        return Err(Error::NotReplica { node: target.to_owned(), replica: record.replica.clone() });
    }
    if record.state != State::Current {
        return Err(Error::NotCurrent { state: record.state, primary: record.primary.clone() });
    }
    // A start on the failed disk would declare the intact copy stale.
    if record.unprotected.is_some() {
        return Err(Error::ReplicaFailed { primary: record.primary.clone() });
    }
    if cluster.is_overridden {
        return Err(Error::Overridden { primary: record.primary.clone() });
    }
    Ok(record.swapped())
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEALTHY: Cluster = Cluster { rule: QuorumRule::FfSplit, is_upgraded: true, is_overridden: false };

    #[test]
    fn only_a_current_replica_is_promoted() {
        let stale = Record::new("hp1", "hp2", 0, 0);
        for record in [stale.clone(), stale.syncing()] {
            let expected = Error::NotCurrent { state: record.state, primary: "hp1".into() };
            assert_eq!(promote(&record, "hp2", HEALTHY), Err(expected));
        }
        let current = stale.syncing().current();
        for target in ["hp1", "hp3"] {
            assert!(matches!(promote(&current, target, HEALTHY), Err(Error::NotReplica { .. })));
        }
        let failed = Error::ReplicaFailed { primary: "hp2".into() };
        assert_eq!(promote(&current.handed_over(0), "hp1", HEALTHY), Err(failed));
        let expected = Record { primary: "hp2".into(), replica: "hp1".into(), ..current.successor() };
        assert_eq!(promote(&current, "hp2", HEALTHY), Ok(expected));
    }

    #[test]
    fn nothing_is_promoted_where_the_store_can_fork() {
        let current = Record::new("hp1", "hp2", 0, 0).syncing().current();
        for (cluster, expected) in [
            (Cluster { rule: QuorumRule::TwoNode, ..HEALTHY }, Ineligible::TwoNode.into()),
            (Cluster { rule: QuorumRule::Lms, ..HEALTHY }, Ineligible::Lms.into()),
            (Cluster { is_upgraded: false, ..HEALTHY }, Ineligible::OldRelease.into()),
            (Cluster { is_overridden: true, ..HEALTHY }, Error::Overridden { primary: "hp1".into() }),
        ] {
            assert_eq!(promote(&current, "hp2", cluster), Err(expected));
        }
    }
}
