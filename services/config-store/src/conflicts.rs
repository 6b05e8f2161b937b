//! Lists, restores and dismisses this node's conflict copies.

use std::time::{Duration, Instant};

use config_store_core::{Operation, RestoreStep, Transaction, UndoneChanges};
use quorate_proto::config::v1::{Conflict, RestoreConflictRequest, RestoreConflictResponse, UndoneChange};

use crate::{
    commit::{Committer, WriteContext},
    error::Error,
    grpc::fresh_id,
    handle::ReplicaHandle,
    view::View,
};

/// Timeout of each transaction.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct Conflicts {
    pub(crate) replica: ReplicaHandle,
    pub(crate) view: View,
    pub(crate) committer: Committer,
}

impl Conflicts {
    pub(crate) async fn list(&self) -> Result<Vec<Conflict>, Error> {
        let mut listed = Vec::new();
        for copy in self.replica.conflicts().await? {
            let undone = match self.read(copy.number).await {
                Err(Error::NoConflict { .. }) => continue,
                undone => undone?,
            };
            let resolved = undone.is_resolved(&self.view.tree());
            listed.push(Conflict { id: undone.id(), undone_files: undone.count() as u64, resolved, ..copy });
        }
        Ok(listed)
    }

    pub(crate) async fn restore(
        &self,
        request: RestoreConflictRequest,
        caller: &str,
    ) -> Result<RestoreConflictResponse, Error> {
        let undone = self.read(request.number).await?;
        if !request.dry_run {
            self.committer.barrier(Instant::now() + TIMEOUT).await?;
        }
        let tree = self.view.tree().clone();
        let plan = undone.restore(&tree, request.overwrite);
        let is_complete = plan.steps.iter().all(|step| step.obstacle.is_none());
        let applied = !request.dry_run && (is_complete || request.partial);
        if applied {
            for transaction in plan.transactions {
                self.commit(transaction, caller).await?;
            }
            if is_complete {
                self.resolve(&undone, caller).await?;
            }
            tracing::info!(number = request.number, is_complete, caller, "conflict copy restored");
        }
        let change = |step: RestoreStep| UndoneChange {
            path: step.path.to_string(),
            deletion: step.is_deletion,
            obstacle: step.obstacle.unwrap_or_default(),
        };
        Ok(RestoreConflictResponse { changes: plan.steps.into_iter().map(change).collect(), applied })
    }

    pub(crate) async fn dismiss(&self, number: u64, caller: &str) -> Result<(), Error> {
        self.resolve(&self.read(number).await?, caller).await?;
        tracing::info!(number, caller, "conflict copy dismissed");
        Ok(())
    }

    async fn resolve(&self, undone: &UndoneChanges, caller: &str) -> Result<(), Error> {
        let resolution = undone.resolution(&self.view.tree());
        self.commit(resolution, caller).await
    }

    async fn commit(&self, transaction: Transaction, caller: &str) -> Result<(), Error> {
        let context = WriteContext { id: fresh_id(), deadline: Instant::now() + TIMEOUT, caller };
        self.committer.transact(Operation::Transaction(transaction), context, None).await.map(drop)
    }

    async fn read(&self, number: u64) -> Result<UndoneChanges, Error> {
        let items = self.replica.whole_conflict(number).await?;
        if items.is_empty() { Err(Error::NoConflict { number }) } else { Ok(UndoneChanges::of(&items)) }
    }
}
