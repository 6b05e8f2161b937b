//! The quorum status from quorumd: whether this replica may write, and how many disks a write needs.

use quorate_client::{Event, Watch};
use quorate_daemon::client::DaemonChannel;
use quorate_proto::quorum::v1::QuorumStatus;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;

/// Forwards every quorum status to the driver until shutdown, and `None` while quorumd is unreachable.
pub(crate) async fn keep_watching(
    channel: DaemonChannel,
    inputs: mpsc::Sender<Option<QuorumStatus>>,
    shutdown: CancellationToken,
) {
    let mut watch = Watch::quorum(channel);
    let forward = async {
        loop {
            let status = match watch.next().await {
                Event::Connected => continue,
                Event::Message(status) => Some(status),
                Event::Disconnected(error) => {
                    let status = error.status();
                    tracing::debug!(code = ?status.code(), message = status.message(), "cannot watch the quorum status");
                    None
                }
            };
            if inputs.send(status).await.is_err() {
                return;
            }
        }
    };
    shutdown.run_until_cancelled(forward).await;
}
