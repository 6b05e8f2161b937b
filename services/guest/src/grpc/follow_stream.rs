//! The changes to a volume of a migrating container, as a stream.

use std::sync::Arc;

use quorate_daemon::status::invalid_field;
use quorate_formats::guest::VolumeId;
use quorate_proto::guest::v1::{FollowVolumeRequest, FollowVolumeResponse};
use quorate_types::Vmid;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};
use tracing::Instrument as _;

use super::{ResponseStream, Service};
use crate::{error::Error, guests::Guests};

/// The ranges that are read at a time, and that a slow reader may be behind.
const BATCH_RANGES: usize = 8;

type Sender = mpsc::Sender<Result<FollowVolumeResponse, Status>>;

/// Follows the volume until the caller goes away.
pub(super) async fn open(
    service: Service,
    mut requests: Streaming<FollowVolumeRequest>,
) -> Result<ResponseStream<FollowVolumeResponse>, Status> {
    let first = requests.message().await?;
    let first = first.ok_or_else(|| invalid_field("volume_id", "a volume ID is required"))?;
    let vmid = super::vmid(first.vmid)?;
    let volume: VolumeId = first.volume_id.parse().map_err(Error::from)?;
    let (sender, responses) = mpsc::channel(BATCH_RANGES);
    let work = async move {
        let served = tokio::select! {
            served = serve(&service.guests, vmid, volume, requests, &sender) => served,
            () = service.shutdown.cancelled() => Err(Status::unavailable("guestd is stopping; retry")),
            () = sender.closed() => return,
        };
        let last =
            served.map(|obstacle| FollowVolumeResponse { obstacle, ..FollowVolumeResponse::default() });
        let _ = sender.send(last).await;
    };
    tokio::spawn(work.in_current_span());
    Ok(Box::pin(ReceiverStream::new(responses)))
}

/// Sends a pass for each request. Returns why there can be no further one.
async fn serve(
    guests: &Arc<Guests>,
    vmid: Vmid,
    volume: VolumeId,
    mut requests: Streaming<FollowVolumeRequest>,
    sender: &Sender,
) -> Result<String, Status> {
    let mut follower = match guests.containers.follow(vmid, volume).await {
        Ok(follower) => follower,
        Err(obstacle) => return Ok(obstacle),
    };
    let end_of_pass =
        FollowVolumeResponse { file_bytes: follower.bytes(), ..FollowVolumeResponse::default() };
    loop {
        // The caller of this function notices a closed channel.
        let _ = sender.send(Ok(end_of_pass.clone())).await;
        let Some(request) = requests.message().await? else {
            return Ok("the requests have ended".to_owned());
        };
        let ready = if request.last { follower.check_released().await } else { follower.flush().await };
        ready.map_err(Error::from)?;
        let changes = match follower.changes().await {
            Ok(changes) => changes,
            Err(obstacle) => return Ok(obstacle),
        };
        for batch in changes.chunks(BATCH_RANGES) {
            for (offset, data) in follower.read(batch).await.map_err(Error::from)? {
                let change = FollowVolumeResponse { offset, data: data.into(), ..end_of_pass.clone() };
                let _ = sender.send(Ok(change)).await;
            }
        }
    }
}
