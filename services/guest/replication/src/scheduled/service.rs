//! ScheduledReplicaService and ReplicaMigrationService.

use std::time::Duration;

use guestd_registry::ResponseStream;
use quorate_proto::guest::v1::{
    self as api, list_replica_snapshots_response::Dataset, receive_replica_response::Response as Received,
    replica_migration_service_server::ReplicaMigrationService,
    scheduled_replica_service_server::ScheduledReplicaService,
};
use quorate_types::Vmid;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};
use tracing::Instrument as _;

use super::{
    migration,
    receive::{self, Permit},
    report::Report,
    target::to_api,
    turn::Turn,
};
use crate::{Error, Result, Service, peer};

/// The interval of a migration's progress reports.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

/// Awaits `work`, which is interrupted if the caller goes away. It is not dropped: it may have to thaw the guest.
async fn while_called<T, M>(turn: &Turn, responses: &mpsc::Sender<M>, work: impl Future<Output = T>) -> T {
    let mut work = std::pin::pin!(work);
    tokio::select! {
        output = &mut work => return output,
        () = responses.closed() => turn.cancel.cancel(),
    }
    work.await
}

#[quorate_service_macro::service]
impl ScheduledReplicaService for Service {
    async fn list_replica_snapshots(
        &self,
        request: Request<api::ListReplicaSnapshotsRequest>,
    ) -> Result<Response<api::ListReplicaSnapshotsResponse>, Status> {
        let caller = peer::caller(&request)?;
        let volumes = receive::list(&self.0.registry, &caller, request.into_inner()).await?;
        let datasets = volumes.into_iter().map(|volume| Dataset {
            volume_id: volume.id,
            snapshots: volume.snapshots.into_iter().map(to_api).collect(),
            written_bytes: volume.written_bytes,
            guid: volume.guid,
        });
        Ok(Response::new(api::ListReplicaSnapshotsResponse { datasets: datasets.collect() }))
    }

    type ReceiveReplicaStream = ResponseStream<api::ReceiveReplicaResponse>;

    async fn receive_replica(
        &self,
        request: Request<api::ReceiveReplicaRequest>,
    ) -> Result<Response<Self::ReceiveReplicaStream>, Status> {
        let (replication, caller) = (self.0.clone(), peer::caller(&request)?);
        let request = request.into_inner();
        // There is room for both messages.
        let (responses, stream) = mpsc::channel(2);
        let serve = async move {
            let respond = |response: Result<Received>| {
                let message =
                    response.map(|response| api::ReceiveReplicaResponse { response: Some(response) });
                let _ = responses.try_send(message.map_err(Status::from));
            };
            let received = async {
                let permit =
                    Permit::obtain(&replication, (request.vmid, &caller), request.purpose.clone(), true)
                        .await?;
                let work = receive::receive(&replication, &permit, request, |ready| respond(Ok(ready)));
                while_called(&permit.turn, &responses, work).await
            };
            respond(received.await.map(Received::ReceivedBytes));
        };
        tokio::spawn(serve.in_current_span());
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }

    async fn prune_replica(
        &self,
        request: Request<api::PruneReplicaRequest>,
    ) -> Result<Response<api::PruneReplicaResponse>, Status> {
        self.serve_peer(request, async |it, node, body| receive::prune(&it, &node, body).await).await
    }

    async fn delete_replica_volumes(
        &self,
        request: Request<api::DeleteReplicaVolumesRequest>,
    ) -> Result<Response<api::DeleteReplicaVolumesResponse>, Status> {
        self.serve_peer(request, async |it, node, body| receive::delete(&it, &node, body).await).await
    }
}

#[quorate_service_macro::service]
impl ReplicaMigrationService for Service {
    type SendVolumesStream = ResponseStream<api::SendVolumesResponse>;

    async fn send_volumes(
        &self,
        request: Request<api::SendVolumesRequest>,
    ) -> Result<Response<Self::SendVolumesStream>, Status> {
        let (replication, request) = (self.0.clone(), request.into_inner());
        let vmid = Vmid::try_from(request.vmid).map_err(Error::from)?;
        let (responses, stream) = mpsc::channel(16);
        let serve = async move {
            let (report, mut reported) = (Report::default(), 0);
            let mut sent = Box::pin(async {
                let turn = migration::begin_sending(&replication, vmid, &request).await?;
                while_called(&turn, &responses, migration::send(&replication, &turn, &request, &report)).await
            });
            let result = loop {
                let result = tokio::time::timeout(REPORT_INTERVAL, &mut sent).await;
                let messages = report.messages_after(reported);
                reported += messages.len();
                for message in messages.into_iter().chain([String::new()]) {
                    let progress = Some(report.progress());
                    let response = api::SendVolumesResponse { message, progress, complete: false };
                    // A slow reader must not delay the transfer, which may have frozen the guest.
                    let _ = responses.try_send(Ok(response));
                }
                if let Ok(result) = result {
                    break result;
                }
            };
            let last = result.map(|()| api::SendVolumesResponse { complete: true, ..Default::default() });
            let _ = responses.send(last.map_err(Status::from)).await;
        };
        tokio::spawn(serve.in_current_span());
        Ok(Response::new(Box::pin(ReceiverStream::new(stream))))
    }
}
