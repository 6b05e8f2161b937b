//! `ProcedureService`: lists, watches and cancels procedures.

use quorate_daemon::caller;
use quorate_proto::cluster::v1::{
    CancelProcedureRequest, CancelProcedureResponse, GetProcedureRequest, GetProcedureResponse,
    ListProceduresRequest, ListProceduresResponse, Procedure, WatchProcedureRequest, WatchProcedureResponse,
    procedure_service_server::ProcedureService, watch_procedure_response::Update,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::{Context, Runner, journal::Record, runner::not_found};
use crate::error::Result;

/// Messages buffered per watcher. A slow watcher delays only itself.
const WATCH_BUFFER: usize = 16;

type Watcher = mpsc::Sender<Result<WatchProcedureResponse, Status>>;

/// The gRPC service of a [`Runner`].
#[derive(Debug, Clone)]
pub struct Procedures(pub Runner);

impl Procedures {
    fn find<T>(&self, request: &Request<T>, id: &str) -> Result<Context> {
        Some(self.0.find(id)?).filter(|context| is_visible(request, context)).ok_or_else(|| not_found(id))
    }
}

fn is_visible<T>(request: &Request<T>, context: &Context) -> bool {
    caller::sees_private(request) || !context.record().root_only
}

#[quorate_service_macro::service]
impl ProcedureService for Procedures {
    type WatchProcedureStream = ReceiverStream<Result<WatchProcedureResponse, Status>>;

    async fn list_procedures(
        &self,
        request: Request<ListProceduresRequest>,
    ) -> Result<Response<ListProceduresResponse>, Status> {
        let running_only = request.get_ref().running_only;
        let is_listed =
            |context: &Context| is_visible(&request, context) && (!running_only || context.is_running());
        let summary = |context: Context| Procedure { result: None, ..context.record().to_api() };
        let procedures = self.0.all().into_iter().filter(is_listed).map(summary).collect();
        Ok(Response::new(ListProceduresResponse { procedures }))
    }

    async fn get_procedure(
        &self,
        request: Request<GetProcedureRequest>,
    ) -> Result<Response<GetProcedureResponse>, Status> {
        let procedure = self.find(&request, &request.get_ref().id)?.record().to_api();
        Ok(Response::new(GetProcedureResponse { procedure: Some(procedure) }))
    }

    async fn watch_procedure(
        &self,
        request: Request<WatchProcedureRequest>,
    ) -> Result<Response<Self::WatchProcedureStream>, Status> {
        let context = self.find(&request, &request.get_ref().id)?;
        let (runner, after) = (self.0.clone(), request.get_ref().after_sequence);
        let (watcher, stream) = mpsc::channel(WATCH_BUFFER);
        tokio::spawn(async move {
            tokio::select! {
                () = forward(&runner, &context, after, &watcher) => {}
                () = watcher.closed() => {}
            }
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }

    async fn cancel_procedure(
        &self,
        request: Request<CancelProcedureRequest>,
    ) -> Result<Response<CancelProcedureResponse>, Status> {
        let context = self.find(&request, &request.get_ref().id)?;
        self.0.cancel(&context).await?;
        Ok(Response::new(CancelProcedureResponse {}))
    }
}

async fn forward(runner: &Runner, context: &Context, mut after: u64, watcher: &Watcher) {
    let mut changes = context.subscribe();
    loop {
        let updates = updates_after(&changes.borrow_and_update(), &mut after);
        for update in updates {
            let is_last = matches!(update, Update::Finished(_));
            if watcher.send(Ok(WatchProcedureResponse { update: Some(update) })).await.is_err() || is_last {
                return;
            }
        }
        if let Err(error) = runner.changed(context.id(), &mut changes).await {
            let _ = watcher.send(Err(error.into())).await;
            return;
        }
    }
}

/// The messages that a watcher has not received yet; advances `after` past them.
fn updates_after(record: &Record, after: &mut u64) -> Vec<Update> {
    let first = record.events.partition_point(|event| event.sequence <= *after);
    *after = record.events.back().map_or(0, |last| last.sequence).max(*after);
    let events = record.events.range(first..).map(|event| Update::Event(event.to_api()));
    events.chain(record.end.is_some().then(|| Update::Finished(record.to_api()))).collect()
}
