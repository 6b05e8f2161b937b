//! The bytes of volumes, from this node's guestd to the target's: over the migration network, encrypted.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use hyper_util::rt::TokioIo;
use migration_core::Input;
use quorate_daemon::client::{DaemonChannel, traced};
use quorate_proto::{
    guest::v1::ReadVolumeRequest,
    migration::v1::{WriteVolumeRequest, migration_peer_service_client::MigrationPeerServiceClient},
};
use tokio::sync::mpsc;
use tokio_stream::{StreamExt as _, wrappers::ReceiverStream};
use tonic::{
    Status,
    transport::{Endpoint, Uri},
};

use crate::{
    Node,
    local::Local,
    tunnel::{VOLUMES, Way},
};

/// Parts of a volume that may be under way.
const PARTS_MAX: usize = 4;
/// Bytes of the largest part. Source: `WriteVolumeRequest`.
const PART: usize = 1 << 20;
/// Between two looks at the progress.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// Copies files, and tells how far it is.
pub(super) struct Copy<'a> {
    local: &'a Local,
    migration_id: &'a str,
    target: MigrationPeerServiceClient<DaemonChannel>,
    way: Way,
    inputs: mpsc::Sender<Input>,
    done: u64,
    total: u64,
    told: Option<Instant>,
}

impl<'a> Copy<'a> {
    /// `total`: bytes of all files, as far as they are known.
    pub(super) fn new(
        node: &'a Node,
        migration_id: &'a str,
        way: Way,
        inputs: mpsc::Sender<Input>,
        total: u64,
    ) -> Self {
        let target = client(way.clone());
        Self { local: &node.local, migration_id, target, way, inputs, done: 0, total, told: None }
    }

    /// Copies volumes to those of other names, one after the other.
    pub(super) async fn all(&mut self, volumes: &BTreeMap<String, String>) -> Result<(), Status> {
        for (from, to) in volumes {
            self.one(from, to).await?;
        }
        Ok(())
    }

    async fn one(&mut self, from: &str, to: &str) -> Result<(), Status> {
        let read = ReadVolumeRequest { volume_id: from.to_owned() };
        let mut parts = self.local.storage().read_volume(read).await?.into_inner();
        let (sender, stream) = mpsc::channel(PARTS_MAX);
        let mut target = self.target.clone();
        let written = async move { target.write_volume(ReceiverStream::new(stream)).await };
        let written = tokio::spawn(tracing::Instrument::in_current_span(written));
        let mut first = WriteVolumeRequest {
            migration_id: self.migration_id.to_owned(),
            volume_id: to.to_owned(),
            ..WriteVolumeRequest::default()
        };
        while let Some(part) = parts.next().await {
            // Dropping the sender without `complete` makes the target refuse the file.
            let mut part = part?;
            let mut offset = part.offset;
            loop {
                let data = part.data.split_to(part.data.len().min(self.way.throttle.part(PART)));
                let sent = data.len();
                let request = WriteVolumeRequest {
                    file_bytes: part.file_bytes,
                    offset,
                    data,
                    ..std::mem::take(&mut first)
                };
                if sender.send(request).await.is_err() {
                    // The target says why.
                    return finish(written).await;
                }
                offset += sent as u64;
                self.tell(sent);
                self.way.throttle.sent(sent).await;
                if part.data.is_empty() {
                    break;
                }
            }
        }
        let _ = sender.send(WriteVolumeRequest { complete: true, ..first }).await;
        drop(sender);
        let stored = Input::Copying { done: self.done, total: self.total.max(self.done), storing: true };
        let _ = self.inputs.send(stored).await;
        finish(written).await
    }

    fn tell(&mut self, sent: usize) {
        self.done += sent as u64;
        // Blocks that were allocated and hold no data are not sent; files may have grown since they were looked at.
        self.total = self.total.max(self.done);
        if self.told.is_none_or(|told| told.elapsed() >= LOOK_EVERY) {
            self.told = Some(Instant::now());
            let _ =
                self.inputs.try_send(Input::Copying { done: self.done, total: self.total, storing: false });
        }
    }
}

type Written = tokio::task::JoinHandle<
    Result<tonic::Response<quorate_proto::migration::v1::WriteVolumeResponse>, Status>,
>;

async fn finish(written: Written) -> Result<(), Status> {
    written.await.map_err(|error| Status::internal(error.to_string()))?.map(drop)
}

/// The target's migrationd, through the tunnel.
fn client(way: Way) -> MigrationPeerServiceClient<DaemonChannel> {
    let connect = tower::service_fn(move |_: Uri| {
        let way = way.clone();
        async move { way.secured(VOLUMES).await.map(TokioIo::new) }
    });
    let channel = Endpoint::from_static("http://target").connect_with_connector_lazy(connect);
    MigrationPeerServiceClient::new(traced(channel))
}
