//! Finds the guests of a drain that migrationd would reject for causes that the planner does not know, such as a local ISO image.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures_util::{StreamExt as _, stream};
use placement_core::{Cluster, Move, Obstacle, Outcome, Planner, Verdict};
use quorate_daemon::{
    Root,
    client::{DaemonChannel, daemon_channel, deadline},
};
use quorate_proto::migration::v1::{CheckRequest, migration_service_client::MigrationServiceClient};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use super::calls::migrate_request;

/// The time for all checks of one drain.
const TIME_LIMIT: Duration = Duration::from_secs(10);
/// Guests that are checked at a time.
const CONCURRENCY: usize = 4;

/// The guests that no target accepts, each with the obstacles of its planned move.
pub(super) type Immovable = BTreeMap<u32, String>;

/// Whether migrationd's checks apply to a move. HA relocates a container on shared storage without
/// migrationd, and a node that reports no resources has no guestd to ask.
pub(super) fn applies(model: &Cluster, planned: &Move) -> bool {
    let is_ha_container =
        model.guests.get(&planned.vmid).is_none_or(|guest| guest.is_ha && guest.needs.is_container);
    (!is_ha_container || model.has_local_volumes(planned.vmid))
        && model.nodes.get(&planned.from).is_some_and(|node| node.memory.is_some())
}

/// Each guest of a plan that a positive affinity rule binds, with the first guest of its set.
pub(super) fn sets(model: &Cluster, moves: &[Move]) -> BTreeMap<u32, u32> {
    let (planner, mut sets) = (Planner::new(model), BTreeMap::new());
    let moving: BTreeSet<u32> = moves.iter().map(|planned| planned.vmid).collect();
    for vmid in &moving {
        if !sets.contains_key(vmid) {
            let partners = planner.partners(*vmid).into_iter().filter(|partner| moving.contains(partner));
            sets.extend(partners.flat_map(|partner| [(*vmid, *vmid), (partner, *vmid)]));
        }
    }
    sets
}

/// Adds the guests that must stay with an immovable one.
pub(super) fn add_partners(found: &mut Immovable, sets: &BTreeMap<u32, u32>) {
    let causes: BTreeMap<u32, u32> =
        found.keys().filter_map(|vmid| Some((*sets.get(vmid)?, *vmid))).collect();
    for (vmid, cause) in sets.iter().filter_map(|(vmid, set)| Some((*vmid, causes.get(set)?))) {
        found
            .entry(vmid)
            .or_insert_with(|| format!("a rule keeps it with guest {cause}, which cannot migrate"));
    }
}

pub(crate) struct Preflight(MigrationServiceClient<DaemonChannel>);

impl Preflight {
    pub(crate) fn new(root: &Root) -> Self {
        Self(MigrationServiceClient::new(daemon_channel(root, "migrationd")))
    }

    /// Checks the moves. Also returns how many got no answer in time; their migrations run the same checks.
    pub(super) async fn immovable(&self, moves: Vec<Move>) -> (Immovable, usize) {
        let (end, mut unchecked, mut found) = (Instant::now() + TIME_LIMIT, moves.len(), Immovable::new());
        let client = self.0.clone();
        let mut results = stream::iter(moves)
            .map(move |planned| check(client.clone(), planned))
            .buffer_unordered(CONCURRENCY);
        while let Ok(Some(result)) = timeout_at(end, results.next()).await {
            match result {
                Ok(immovable) => found.extend(immovable),
                // The mover waits for a lock or a running migration.
                Err(status) if status.code() == Code::FailedPrecondition => {}
                Err(status) => {
                    tracing::warn!(reason = status.message(), "cannot check a migration of the drain");
                    continue;
                }
            }
            unchecked -= 1;
        }
        (found, unchecked)
    }
}

/// `None` unless every possible target is rejected for good.
async fn check(
    mut client: MigrationServiceClient<DaemonChannel>,
    planned: Move,
) -> Result<Option<(u32, String)>, Status> {
    // A node that the plan fills may have room after all, if another guest cannot migrate.
    let is_possible = |verdict: &&Verdict| match &verdict.outcome {
        Outcome::Rejected(obstacles) => obstacles.iter().all(|it| matches!(it, Obstacle::Memory { .. })),
        Outcome::Chosen(_) | Outcome::Outranked(_) => true,
    };
    let targets: Vec<String> =
        planned.explanation.nodes.iter().filter(is_possible).map(|it| it.node.clone()).collect();
    let mut first = None;
    for target in targets {
        let request = CheckRequest { migrate: Some(migrate_request(planned.vmid, target.clone(), true)) };
        let response = client.check(deadline(request, TIME_LIMIT)).await?.into_inner();
        if response.temporary || response.obstacles.is_empty() {
            return Ok(None);
        }
        first.get_or_insert_with(|| format!("{target}: {}", response.obstacles.join("; ")));
    }
    Ok(first.map(|reason| (planned.vmid, reason)))
}

#[cfg(test)]
mod tests {
    use placement_core::{Explanation, Preference};

    use super::*;

    #[tokio::test]
    async fn without_migrationd_a_move_counts_as_unchecked() {
        let directory = tempfile::tempdir().unwrap();
        let nodes = vec![Verdict { node: "b".to_owned(), outcome: Outcome::Chosen(Preference::OnlyFit) }];
        let explanation = Explanation { vmid: 100, chosen: Some("b".to_owned()), nodes };
        let planned =
            Move { vmid: 100, from: "a".to_owned(), to: "b".to_owned(), explanation, is_one_way: false };
        let preflight = Preflight::new(&Root::new(directory.path()));
        assert_eq!(preflight.immovable(vec![planned]).await, (Immovable::new(), 1));
    }

    #[test]
    fn a_positive_set_stays_as_a_whole() {
        let mut found = Immovable::from([(101, "no ISO".to_owned()), (300, "no ISO".to_owned())]);
        add_partners(&mut found, &[(100, 100), (101, 100), (200, 200), (201, 200)].into());
        assert_eq!(found.keys().copied().collect::<Vec<_>>(), [100, 101, 300]);
        assert!(found[&100].contains("guest 101") && found[&101] == "no ISO", "{found:?}");
    }
}
