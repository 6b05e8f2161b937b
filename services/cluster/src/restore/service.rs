//! The gRPC service `RestoreService`.

use std::{path::PathBuf, sync::Arc, time::Duration};

use bytes::Bytes;
use clusterd_base::blocking;
use futures_util::TryStreamExt as _;
use quorate_client::{ConfigStore, Transaction};
use quorate_config_backup::paths::IMPORT_HOLD;
use quorate_config_merge::Merged;
use quorate_daemon::caller;
use quorate_proto::{
    cluster::v1::{
        ActivateImportRequest, ActivateImportResponse, ApplyRestoreRequest, ApplyRestoreResponse,
        BackupFormat, PlanRestoreRequest, PlanRestoreResponse, RestoreChange, RestoreResult, RestoreSummary,
        plan_restore_request::Part, restore_service_server::RestoreService,
    },
    config::v1::get_status_response::State,
};
use quorate_types::Reason;
use tokio::{sync::Semaphore, time::timeout};
use tonic::{Code, Request, Response, Status, Streaming};

use super::{
    apply::{self, Restore},
    backup,
    hold::Hold,
    identity, merge,
    pending::Pending,
    plan::{Change, Plan, Selection},
    recovery, upload,
};
use crate::{
    error::{Error, Result},
    procedure::{Runner, Store},
};

/// Items per response. A conflict names up to two paths of 4 KiB, and clients accept messages of 4 MiB.
const PAGE_SIZE: usize = 400;
/// How long a call waits for another upload, and for a running restore.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);

/// Implements `RestoreService`.
#[derive(Debug, Clone)]
pub struct Service {
    store: ConfigStore,
    runner: Runner,
    spool: PathBuf,
    /// Admits one upload at a time, since each may take a large share of the memory.
    uploads: Arc<Semaphore>,
    pending: Pending<(Restore, Bytes)>,
}

impl Service {
    /// Creates the service. It owns the directory `spool`, and deletes the uploads that a crash has left there.
    #[must_use]
    pub fn new(store: ConfigStore, runner: Runner, spool: PathBuf) -> Self {
        upload::clear(&spool);
        Self { store, runner, spool, uploads: Arc::new(Semaphore::new(1)), pending: Pending::new() }
    }

    /// Resumes an interrupted restore.
    pub fn resume(&self) {
        self.runner.resume::<Restore>(&self.store);
    }

    /// Waits for a running restore: a plan made against a half-restored store could not be applied.
    async fn wait_until_idle(&self) -> Result<()> {
        for (id, _) in self.runner.running::<Restore>() {
            // The outcome belongs to the other caller.
            let _ = timeout(QUEUE_TIMEOUT, self.runner.wait::<RestoreResult>(&id)).await;
        }
        self.runner.check_unlocked(apply::LOCK)
    }
}

#[quorate_service_macro::service]
impl RestoreService for Service {
    type PlanRestoreStream = tokio_stream::Iter<std::vec::IntoIter<Result<PlanRestoreResponse, Status>>>;

    async fn plan_restore(
        &self,
        request: Request<Streaming<PlanRestoreRequest>>,
    ) -> Result<Response<Self::PlanRestoreStream>, Status> {
        let mut requests = request.into_inner();
        let Some(Part::Options(options)) = requests.message().await?.and_then(|request| request.part) else {
            return Err(Error::invalid_field("options", "the first message must contain the options").into());
        };
        let Ok(Ok(_permit)) = timeout(QUEUE_TIMEOUT, self.uploads.acquire()).await else {
            let message = "another backup is being uploaded to this node; retry when that has finished";
            return Err(Error::new(Code::ResourceExhausted, Reason::Overloaded, message).into());
        };
        let requests = requests.map_err(Error::from);
        let is_merge = options.format() == BackupFormat::FilesToMerge;
        if is_merge && options.prefix.is_some() {
            return Err(Error::invalid_field("options.prefix", "a merge takes no prefix").into());
        }
        let mut upload =
            upload::receive(options.format(), requests, upload::limit(&self.spool), &self.spool).await?;
        if !options.dry_run {
            self.wait_until_idle().await?;
        }
        // This call comes first because its error explains why configd is unreachable.
        let standalone = self.store.status().await?.state() == State::Standalone;
        let (header, current) = backup::snapshot(&self.store).await?;
        let prefix = options.prefix.map(|prefix| prefix.trim_end_matches('/').to_owned());
        let mut selection =
            Selection { prefix, corosync_conf: options.with_corosync_conf, standalone, also: Vec::new() };
        // An interrupted import may have brought the other cluster's identity along.
        let needs_hold = !identity::is_own(&upload, &header, &current) || current.contains_key(IMPORT_HOLD);
        let (plan, procedure, (hold, warnings), merged) = blocking(move || {
            let merged =
                if is_merge { merge::apply(&mut upload.snapshot, &current) } else { Merged::default() };
            let held = needs_hold
                .then(|| Hold::apply(&mut upload.snapshot, &current, &mut selection))
                .transpose()?;
            let plan = Plan::of(&upload.snapshot, &current, &selection);
            let is_applicable = !options.dry_run && plan.conflicts.is_empty() && !plan.changes.is_empty();
            let procedure = is_applicable.then(|| Restore::of(&plan, &current, standalone));
            Ok::<_, Error>((plan, procedure, held.unwrap_or_default(), merged))
        })
        .await??;
        let foreign = upload.cluster.filter(|cluster| *cluster != header.cluster);
        let warning =
            |cluster| format!("the backup is from cluster '{cluster}', but this is '{}'", header.cluster);
        let summary = RestoreSummary {
            plan_id: procedure
                .map(|(restore, input)| self.pending.insert((restore, input.clone()), input.len()))
                .unwrap_or_default(),
            unchanged: plan.unchanged as u64,
            only_in_store: plan.only_in_store as u64,
            warnings: foreign
                .map(warning)
                .into_iter()
                .chain(warnings)
                .chain(merged.warnings.clone())
                .collect(),
            held: hold.items(),
            supports_hold: true,
        };
        let pages = merge_pages(&merged).chain(pages(&plan, summary));
        Ok(Response::new(tokio_stream::iter(pages.map(Ok).collect::<Vec<_>>())))
    }

    async fn apply_restore(
        &self,
        request: Request<ApplyRestoreRequest>,
    ) -> Result<Response<ApplyRestoreResponse>, Status> {
        self.runner.check_unlocked(apply::LOCK)?;
        let (restore, operations) = self.pending.take(&request.get_ref().plan_id).ok_or_else(|| {
            let message = "the restore plan has expired or was already applied; upload the backup again";
            Error::new(Code::NotFound, Reason::RestorePlanUnknown, message)
        })?;
        let user = caller::of(&request);
        let procedure_id =
            self.runner.start_with_input(restore, self.store.clone(), user, operations).await?;
        Ok(Response::new(ApplyRestoreResponse { procedure_id }))
    }

    async fn activate_import(
        &self,
        request: Request<ActivateImportRequest>,
    ) -> Result<Response<ActivateImportResponse>, Status> {
        let store = Store::from(self.store.clone()).as_user(&caller::of(&request));
        let dry_run = request.get_ref().dry_run;
        if !dry_run {
            self.runner.check_unlocked(recovery::LOCK)?;
            self.wait_until_idle().await?;
            // A linearizable read brings this replica up to date.
            store.read(IMPORT_HOLD).await?;
        }
        let (_, current) = backup::snapshot(&self.store).await?;
        let (files, released) = Hold::of(&current)?.release(&current)?;
        if let Some(record) = current.get(IMPORT_HOLD).filter(|_| !dry_run) {
            for (path, text) in files {
                let mut transaction = Transaction::default();
                transaction.check(IMPORT_HOLD, record.version);
                transaction.put(&path, text, Some(current.get(&path).map_or(0, |file| file.version)));
                store.transact(transaction).await?;
            }
            // The record goes last, so that an interrupted activation can be repeated.
            let mut transaction = Transaction::default();
            transaction.delete(IMPORT_HOLD, Some(record.version));
            store.transact(transaction).await?;
        }
        Ok(Response::new(ActivateImportResponse { settings: released.items() }))
    }
}

fn merge_pages(merged: &Merged) -> impl Iterator<Item = PlanRestoreResponse> {
    let empty = PlanRestoreResponse::default;
    let added = merged.added.chunks(PAGE_SIZE);
    let added = added.map(move |page| PlanRestoreResponse { added: page.to_vec(), ..empty() });
    let left_out = merged.left_out.chunks(PAGE_SIZE);
    added.chain(left_out.map(move |page| PlanRestoreResponse { left_out: page.to_vec(), ..empty() }))
}

fn pages(plan: &Plan, summary: RestoreSummary) -> impl Iterator<Item = PlanRestoreResponse> {
    let empty = PlanRestoreResponse::default;
    let change = |change: &Change| RestoreChange {
        kind: change.kind.into(),
        path: change.path.clone(),
        size: change.content.len() as u64,
    };
    let changes = plan.changes.chunks(PAGE_SIZE);
    let changes = changes
        .map(move |page| PlanRestoreResponse { changes: page.iter().map(change).collect(), ..empty() });
    let skipped = plan.skipped.chunks(PAGE_SIZE);
    let skipped = skipped.map(move |page| PlanRestoreResponse { skipped: page.to_vec(), ..empty() });
    let conflicts = plan.conflicts.chunks(PAGE_SIZE);
    let conflicts = conflicts.map(move |page| PlanRestoreResponse { conflicts: page.to_vec(), ..empty() });
    changes.chain(skipped).chain(conflicts).chain([PlanRestoreResponse { summary: Some(summary), ..empty() }])
}
