//! Streams the steps of a join to its caller.

use quorate_proto::gateway::v1::JoinClusterResponse;
use tokio::sync::mpsc;

use crate::error::Result;

/// The sending half of the `JoinCluster` stream. The join continues if the caller disconnects.
#[derive(Clone)]
pub struct Progress(mpsc::Sender<Result<JoinClusterResponse>>);

impl Progress {
    /// Sends the steps to this channel.
    #[must_use]
    pub fn new(to: mpsc::Sender<Result<JoinClusterResponse>>) -> Self {
        Self(to)
    }

    /// Logs and sends a step.
    pub async fn step(&self, message: impl Into<String>) {
        let message = message.into();
        tracing::info!(message, "join");
        let _ = self.0.send(Ok(JoinClusterResponse { message, ..JoinClusterResponse::default() })).await;
    }

    /// Sends the final message.
    pub async fn end(self, result: Result<JoinClusterResponse>) {
        if let Err(error) = &result {
            tracing::error!(reason = error.message(), "join failed");
        }
        let _ = self.0.send(result).await;
    }
}
