//! Finds the guests of a drain that migrationd would reject for causes that the planner does not know, such as a local ISO image.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{StreamExt as _, stream};
use placement_core::{Cluster, Move};
use quorate_daemon::{
    Root,
    client::{DaemonChannel, daemon_channel, deadline},
};
use quorate_proto::migration::v1::{CheckRequest, migration_service_client::MigrationServiceClient};
use tokio::time::{Instant, timeout_at};

use super::calls::migrate_request;

/// The time for all checks of one drain.
const TIME_LIMIT: Duration = Duration::from_secs(10);
/// Guests that are checked at a time.
const CONCURRENCY: usize = 4;

/// The guests that no target accepts, each with the obstacles of its planned move.
pub(super) type Immovable = BTreeMap<u32, String>;

/// Whether migrationd's checks apply to a move, and are free of side effects. HA relocates a container without migrationd, and
/// release 0.1, which reports no resources, locks the guest for a check.
pub(super) fn applies(model: &Cluster, planned: &Move) -> bool {
    model.guests.get(&planned.vmid).is_some_and(|guest| !(guest.is_ha && guest.needs.is_container))
        && model.nodes.get(&planned.from).is_some_and(|node| node.memory.is_some())
}

pub(crate) struct Preflight(MigrationServiceClient<DaemonChannel>);

impl Preflight {
    pub(crate) fn new(root: &Root) -> Self {
        Self(MigrationServiceClient::new(daemon_channel(root, "migrationd")))
    }

    /// Checks the moves. Also returns how many were not checked in time; their migrations run the same checks.
    pub(super) async fn immovable(&self, moves: Vec<Move>) -> (Immovable, usize) {
        let (end, mut unchecked, mut found) = (Instant::now() + TIME_LIMIT, moves.len(), Immovable::new());
        let client = self.0.clone();
        let mut results = stream::iter(moves)
            .map(move |planned| check(client.clone(), planned))
            .buffer_unordered(CONCURRENCY);
        while let Ok(Some(result)) = timeout_at(end, results.next()).await {
            unchecked -= 1;
            found.extend(result);
        }
        (found, unchecked)
    }
}

/// `None` unless every possible target is rejected for good. The mover waits for a lock, and retries after other errors.
async fn check(mut client: MigrationServiceClient<DaemonChannel>, planned: Move) -> Option<(u32, String)> {
    let targets: Vec<String> = planned.explanation.candidates().map(str::to_owned).collect();
    let mut first = None;
    for target in targets {
        let request = CheckRequest { migrate: Some(migrate_request(planned.vmid, target.clone(), true)) };
        let response = client.check(deadline(request, TIME_LIMIT)).await.ok()?.into_inner();
        if response.temporary || response.obstacles.is_empty() {
            return None;
        }
        first.get_or_insert_with(|| format!("{target}: {}", response.obstacles.join("; ")));
    }
    first.map(|reason| (planned.vmid, reason))
}
