//! Offline copy of volumes from the local guestd to the target's, over an encrypted tunnel connection.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use hyper_util::rt::TokioIo;
use migration_core::Input;
use quorate_daemon::client::{DaemonChannel, traced};
use quorate_formats::guest::{VolumeId, volume::Format};
use quorate_proto::{
    guest::v1::ReadVolumeRequest,
    migration::v1::{WriteVolumeRequest, migration_peer_service_client::MigrationPeerServiceClient},
};
use tokio::sync::mpsc;
use tokio_stream::{StreamExt as _, wrappers::ReceiverStream};
use tonic::transport::{Endpoint, Uri};

use crate::{
    Node,
    error::Result,
    local::LocalClients,
    tunnel::{TunnelClient, VOLUMES},
};

/// Volume chunks buffered on the way to the target.
const CHUNKS_IN_FLIGHT: usize = 4;
/// Maximum chunk size in bytes. Source: `WriteVolumeRequest`.
const CHUNK_MAX: usize = 1 << 20;
/// Minimum interval between progress reports.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Copies volumes and reports progress.
pub(super) struct VolumeCopier<'a> {
    local: &'a LocalClients,
    target: MigrationPeerServiceClient<DaemonChannel>,
    tunnel_client: TunnelClient,
    inputs: mpsc::Sender<Input>,
    done: u64,
    total: u64,
    last_report: Option<Instant>,
}

impl<'a> VolumeCopier<'a> {
    /// `total` is the estimated size of all volumes in bytes.
    pub(super) fn new(
        node: &'a Node,
        tunnel_client: TunnelClient,
        inputs: mpsc::Sender<Input>,
        total: u64,
    ) -> Self {
        let target = client(tunnel_client.clone());
        Self { local: &node.local, target, tunnel_client, inputs, done: 0, total, last_report: None }
    }

    /// Copies each source volume to its target volume, sequentially.
    pub(super) async fn copy_all(&mut self, volumes: &BTreeMap<String, String>) -> Result<()> {
        for (from, to) in volumes {
            self.copy_volume(from, to).await?;
        }
        Ok(())
    }

    async fn copy_volume(&mut self, from: &str, to: &str) -> Result<()> {
        // Merging a linked clone with its base image takes a while, and is not a stall.
        let _ = self.inputs.send(self.progress(true)).await;
        let has_format =
            |volume: &str, format| volume.parse::<VolumeId>().is_ok_and(|id| id.format() == format);
        let read = ReadVolumeRequest {
            volume_id: from.to_owned(),
            standalone: true,
            raw: has_format(to, Format::Raw),
        };
        let mut chunks = self.local.storage().read_volume(read).await?.into_inner();
        let _ = self.inputs.send(self.progress(false)).await;
        let (sender, stream) = mpsc::channel(CHUNKS_IN_FLIGHT);
        let mut target = self.target.clone();
        let written = async move { target.write_volume(ReceiverStream::new(stream)).await.map(drop) };
        let written = tokio::spawn(tracing::Instrument::in_current_span(written));
        let mut first = WriteVolumeRequest {
            migration_id: self.tunnel_client.id.clone(),
            volume_id: to.to_owned(),
            archive: has_format(from, Format::Subvol),
            ..WriteVolumeRequest::default()
        };
        while let Some(chunk) = chunks.next().await {
            // Dropping the sender without `complete` makes the target reject the volume.
            let mut chunk = chunk?;
            let mut offset = chunk.offset;
            if chunk.data.is_empty() && offset > 0 {
                // guestd is skipping zeroes, which is not a stall.
                let _ = self.inputs.try_send(self.progress(true));
                continue;
            }
            loop {
                let data = chunk
                    .data
                    .split_to(chunk.data.len().min(self.tunnel_client.throttle.chunk_size(CHUNK_MAX)));
                let sent = data.len();
                let request = WriteVolumeRequest {
                    file_bytes: chunk.file_bytes,
                    offset,
                    data,
                    ..std::mem::take(&mut first)
                };
                if sender.send(request).await.is_err() {
                    // The RPC's result has the cause.
                    return Ok(written.await??);
                }
                offset += sent as u64;
                self.report_progress(sent);
                self.tunnel_client.throttle.consume(sent).await;
                if chunk.data.is_empty() {
                    break;
                }
            }
        }
        let _ = sender.send(WriteVolumeRequest { complete: true, ..first }).await;
        drop(sender);
        let _ = self.inputs.send(self.progress(true)).await;
        Ok(written.await??)
    }

    /// The bytes copied so far. While a storage is busy (`storing`), a lack of progress is not a stall.
    fn progress(&self, storing: bool) -> Input {
        Input::Copying { done: self.done, total: self.total, storing }
    }

    fn report_progress(&mut self, sent: usize) {
        self.done += sent as u64;
        // The total is an estimate: allocated zero blocks are skipped, and files may have grown.
        self.total = self.total.max(self.done);
        if self.last_report.is_none_or(|last_report| last_report.elapsed() >= POLL_INTERVAL) {
            self.last_report = Some(Instant::now());
            let _ = self.inputs.try_send(self.progress(false));
        }
    }
}

/// The target's migrationd, through the tunnel.
fn client(tunnel_client: TunnelClient) -> MigrationPeerServiceClient<DaemonChannel> {
    let connect = tower::service_fn(move |_: Uri| {
        let tunnel_client = tunnel_client.clone();
        async move { tunnel_client.connect_tls(VOLUMES).await.map(TokioIo::new) }
    });
    let channel = Endpoint::from_static("http://target").connect_with_connector_lazy(connect);
    MigrationPeerServiceClient::new(traced(channel))
}
