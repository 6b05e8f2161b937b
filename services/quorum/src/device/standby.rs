//! Keeps a node away from the QNetd server while its ring could not write with the vote.
//!
//! Such a node may have been removed. On the server, its old node list would block the members' vote. See
//! `services/quorum/README.md`, "Standby".

use std::{collections::BTreeSet, time::Duration};

use quorate_daemon::{
    Root,
    client::{DEADLINE, daemon_channel, deadline},
};
use quorate_proto::config::v1::{GetStatusRequest, config_service_client::ConfigServiceClient};
use quorate_types::NodeId;
use quorum_core::Status;
use tokio::{sync::watch, task::AbortHandle};

use super::connection::{ConnectionError, VERIFY_EVERY, must_be_member};
use crate::config::Cluster;

/// The interval of queries to configd, and of retries at clusterd.
const QUERY_EVERY: Duration = Duration::from_millis(500);

/// The responses of the other daemons.
#[derive(Debug, Clone, Default)]
pub(super) struct Findings {
    /// `None` until configd has responded.
    pub(super) last_writers: Option<BTreeSet<NodeId>>,
    /// A member's report that this node was removed.
    removal: Option<String>,
}

impl Findings {
    /// Why this node does not connect, and the remedy.
    pub(super) fn explain(&self, cluster: &Cluster, awaited: &[NodeId], status: &Status) -> String {
        if let Some(removal) = &self.removal {
            return removal.clone();
        }
        if self.last_writers.is_none() {
            return "the QNetd server is not contacted until configd responds".to_owned();
        }
        let names = awaited.iter().filter_map(|id| cluster.conf.node(*id)).map(|node| node.name.as_str());
        let names = Vec::from_iter(names).join(", ");
        // An override that includes the device's votes gives no quorum while the server votes for another partition.
        let with_device = status.total_votes.saturating_add(status.device.map_or(0, |device| device.votes));
        let own = format!("'pvecm expected {}'", status.total_votes.max(1));
        let command = if with_device >= status.quorum {
            format!("'pvecm expected {with_device}', or {own} if the server is down too")
        } else {
            own
        };
        format!(
            "the QNetd server is not contacted, because acknowledged writes may exist only on {names}; start or \
             reconnect those nodes, or make sure that they are off and run {command}"
        )
    }
}

/// Polls configd and clusterd until it is dropped.
#[derive(Debug)]
pub(super) struct Poller {
    findings: watch::Receiver<Findings>,
    task: AbortHandle,
}

impl Drop for Poller {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Poller {
    pub(super) fn start(root: Root) -> Self {
        let (sender, findings) = watch::channel(Findings::default());
        let task = tokio::spawn(async move {
            tokio::join!(poll_last_writers(&root, &sender), poll_removal(&root, &sender));
        });
        Self { findings, task: task.abort_handle() }
    }

    pub(super) fn findings(&self) -> Findings {
        self.findings.borrow().clone()
    }

    /// Returns when the findings have changed.
    pub(super) async fn changed(&mut self) {
        if self.findings.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

async fn poll_last_writers(root: &Root, findings: &watch::Sender<Findings>) {
    let mut configd = ConfigServiceClient::new(daemon_channel(root, "configd"));
    loop {
        if let Ok(status) = configd.get_status(deadline(GetStatusRequest {}, DEADLINE)).await {
            let ids = status.into_inner().last_writers;
            let writers = Some(ids.into_iter().filter_map(|id| NodeId::new(id).ok()).collect());
            findings
                .send_if_modified(|it| std::mem::replace(&mut it.last_writers, writers) != it.last_writers);
        }
        tokio::time::sleep(QUERY_EVERY).await;
    }
}

/// A node that has learned of its removal stays away from the server even after an override.
async fn poll_removal(root: &Root, findings: &watch::Sender<Findings>) {
    loop {
        match must_be_member(root).await {
            Ok(()) => tokio::time::sleep(VERIFY_EVERY).await,
            Err(removal @ ConnectionError::Removed { .. }) => {
                tracing::warn!(reason = %removal, "no connection to the quorum device");
                return findings.send_modify(|it| it.removal = Some(removal.to_string()));
            }
            Err(_) => tokio::time::sleep(QUERY_EVERY).await,
        }
    }
}
