//! Keeps the default expiry of an override from stopping HA guests, which need quorum. An explicit lifetime is left alone.

use std::{fs, path::PathBuf, time::Duration};

use quorate_daemon::client::deadline;
use quorate_formats::ha::resources::{self, RequestedState, Resources};
use quorate_proto::quorum::v1::{QuorumStatus, SetExpectedRequest};

use crate::{LocalNode, daemons::WRITE, error::Result, files};

/// Interval between attempts while the HA resources do not change.
const INTERVAL: Duration = Duration::from_secs(10);
/// An override that another member repeats has its lifetime in whole seconds, which shifts the expiry.
const MARGIN_SECONDS: u64 = 10;

/// Holds the expiry, in Unix seconds, of an override that was set on this node without a lifetime.
fn marker(node: &LocalNode) -> PathBuf {
    node.root.run_dir().join("override-default-expiry")
}

fn expiry(status: &QuorumStatus) -> Option<i64> {
    Some(status.expected_override.as_ref()?.expires?.seconds)
}

/// Whether HA is to run a guest. With an invalid file, its last valid version applies, so that counts too.
pub(super) async fn has_ha_guests(node: &LocalNode) -> Result<bool> {
    let text = node.store.get(resources::PATH).await?.map(|file| file.text()).unwrap_or_default();
    let all = Resources::parse(&text).ok().map(|resources| resources.all());
    Ok(all.is_none_or(|all| all.values().any(|resource| resource.wanted == RequestedState::Started)))
}

/// Records whether the expiry of a new override is only the default.
pub(super) fn record(node: &LocalNode, status: &QuorumStatus, is_default: bool) -> Result<()> {
    match expiry(status).filter(|_| is_default) {
        Some(seconds) => files::replace(&marker(node), seconds.to_string().as_bytes(), files::PUBLIC),
        None => files::remove(&marker(node)),
    }
}

/// Removes the default expiry as soon as there is an HA guest, until shutdown.
pub async fn lift_until_shutdown(node: &LocalNode) {
    let mut changes = node.store.watch([resources::PATH]);
    while node.shutdown.run_until_cancelled(tokio::time::timeout(INTERVAL, changes.next())).await.is_some() {
        if let Some(Err(error)) = node.shutdown.run_until_cancelled(lift(node)).await {
            tracing::warn!(reason = error.message(), "cannot check the expiry of the override; will retry");
        }
    }
}

async fn lift(node: &LocalNode) -> Result<()> {
    let recorded = fs::read_to_string(marker(node)).ok().and_then(|text| text.parse::<i64>().ok());
    let Some(recorded) = recorded else { return Ok(()) };
    // Repeating an override is consent to write without the absent nodes. A writable store has that already.
    if !has_ha_guests(node).await? || !node.store.is_writable().await {
        return Ok(());
    }
    let status = node.daemons.quorum_status().await?;
    if !status.quorate {
        return Ok(());
    }
    if expiry(&status).is_some_and(|seconds| seconds.abs_diff(recorded) <= MARGIN_SECONDS) {
        let request = SetExpectedRequest { expected_votes: status.expected_votes, lifetime: None };
        node.daemons.quorum().set_expected(deadline(request, WRITE)).await?;
        let note = "the override of the expected votes no longer expires, because HA guests depend on it";
        node.log("root", note).await;
        super::expected_votes::audit(node, note).await;
    }
    files::remove(&marker(node))
}
