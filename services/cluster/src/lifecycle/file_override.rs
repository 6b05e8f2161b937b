//! Reports a local corosync.conf that has made a minority quorate, like an override of the expected votes.
//!
//! The ring starts from the local file before any other node can be asked, so this cannot be prevented. configd marks the file in
//! its history when it writes it to the config store.

use std::sync::Arc;

use corosync_conf::{ClusterConf, Node};
use futures_util::future::join_all;
use quorate_client::{ConfigStore, Event};
use tonic::Code;

use super::{expected_votes, online};
use crate::{LocalNode, corosync::COROSYNC_CONF};

/// The writer of such a file in the history.
const WRITER: &str = "configd:override";

/// The cluster's current corosync.conf, if a minority has imposed it.
pub struct FileOverride {
    config_version: u64,
    /// The nodes of the previous file that are not in the ring.
    missing: Vec<Node>,
}

impl FileOverride {
    /// `None` once the file has changed again, or no node is missing.
    ///
    /// # Errors
    /// If configd or quorumd is down.
    pub async fn current(node: &LocalNode) -> crate::error::Result<Option<Self>> {
        let versions = node.store.list_versions(COROSYNC_CONF, 0, 2).await?;
        let [newest, previous] = &versions[..] else { return Ok(None) };
        if newest.caller != WRITER {
            return Ok(None);
        }
        let confs = conf_at(node, newest.version).await?.zip(conf_at(node, previous.version).await?);
        let Some((newest, previous)) = confs else { return Ok(None) };
        let online = online(&node.daemons.quorum_status().await?);
        let (config_version, mut missing) = (newest.totem.config_version, previous.nodes);
        missing.retain(|member| !online.contains(&member.id.get()));
        Ok((!missing.is_empty()).then_some(Self { config_version, missing }))
    }

    /// A description for the logs and `pvecm doctor`.
    #[must_use]
    pub fn describe(&self) -> String {
        let missing: Vec<&str> = self.missing.iter().map(|member| member.name.as_str()).collect();
        format!(
            "a local corosync.conf (config_version {}) has overridden the quorum without a majority; missing: {}",
            self.config_version,
            missing.join(", ")
        )
    }

    /// A description of the split, if a missing node responds and accepts writes too.
    pub async fn split(&self, node: &LocalNode) -> Option<String> {
        let writable = join_all(self.missing.iter().map(|member| is_writable(node, member))).await;
        let others = self.missing.iter().zip(writable).filter(|(_, is_writable)| *is_writable);
        let names: Vec<&str> = others.map(|(member, _)| member.name.as_str()).collect();
        (!names.is_empty()).then(|| {
            format!(
                "the cluster is split: a second partition is quorate and accepts writes, with {}",
                names.join(", ")
            )
        })
    }
}

/// `None` if that version is a deletion, is invalid, or has left the history.
async fn conf_at(node: &LocalNode, version: u64) -> crate::error::Result<Option<ClusterConf>> {
    match node.store.get_version(COROSYNC_CONF, version).await {
        Err(error) if matches!(error.status().code(), Code::NotFound | Code::OutOfRange) => Ok(None),
        content => Ok(ClusterConf::parse(&String::from_utf8_lossy(&content?)).ok()),
    }
}

async fn is_writable(node: &LocalNode, member: &Node) -> bool {
    let Ok(channel) = node.connect(member).await else { return false };
    ConfigStore::new(channel).is_writable().await
}

/// Records each such override in the audit file and the cluster log, until the shutdown.
pub async fn log_until_shutdown(node: Arc<LocalNode>) {
    let mut watch = node.store.watch([COROSYNC_CONF]);
    let follow = async {
        loop {
            if !matches!(watch.next().await, Event::Disconnected(_)) {
                record(&node).await;
            }
        }
    };
    node.shutdown.run_until_cancelled(follow).await;
}

async fn record(node: &LocalNode) {
    let Ok(Some(found)) = FileOverride::current(node).await else { return };
    let note = found.describe();
    // Another member, or this one before a restart, may have recorded it.
    let audited = node.store.get(expected_votes::AUDIT_FILE).await.ok().flatten();
    if audited.is_some_and(|file| file.text().contains(&note)) {
        return;
    }
    node.log("root", &note).await;
    expected_votes::audit_or_warn(node, &note).await;
    if let Some(split) = found.split(node).await {
        tracing::error!(config_version = found.config_version, "{split}");
        node.log("root", &split).await;
    }
}
