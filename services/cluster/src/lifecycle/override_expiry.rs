//! Keeps the default expiry of an override from stopping HA guests, which need quorum. An explicit lifetime is left alone.
//!
//! The node that sets an override records a default expiry locally, since the config store may be down. The other members
//! learn it from the audit file, so that they remove it also if that node is gone.

use std::{fs, path::PathBuf, sync::Arc, time::Duration};

use quorate_daemon::client::deadline;
use quorate_formats::ha::resources::{self, RequestedState, Resources};
use quorate_proto::quorum::v1::{QuorumStatus, SetExpectedRequest};

use super::expected_votes::{self, AUDIT_FILE};
use crate::{LocalNode, daemons::WRITE, error::Result, files};

/// Interval between attempts while the HA resources do not change.
const INTERVAL: Duration = Duration::from_secs(10);
/// Each member computes the expiry on its own clock, from a lifetime in whole seconds.
const MARGIN_SECONDS: u64 = 10;
/// Follows a default expiry in the audit file, where other nodes parse it.
const DEFAULT_SUFFIX: &str = " (Unix seconds) unless HA guests depend on it";
const LIFTED: &str = "the override of the expected votes no longer expires, because HA guests depend on it";

/// Holds the expiry, in Unix seconds, of an override that was set on this node without a lifetime.
fn marker(node: &LocalNode) -> PathBuf {
    node.root.run_dir().join("override-default-expiry")
}

fn expiry(status: &QuorumStatus) -> Option<i64> {
    Some(status.expected_override.as_ref()?.expires?.seconds)
}

/// A default expiry, as the logs state it.
pub(super) fn describe_default(seconds: i64) -> String {
    format!("until {seconds}{DEFAULT_SUFFIX}")
}

/// The expiry of the last override in the audit file, if it is the default and has not been removed.
fn audited_default(audit: &str) -> Option<i64> {
    let last =
        audit.lines().rfind(|line| line.contains(" expected votes set to ") || line.ends_with(LIFTED))?;
    last.rsplit_once(DEFAULT_SUFFIX)?.0.rsplit(' ').next()?.parse().ok()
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
pub async fn lift_until_shutdown(node: Arc<LocalNode>) {
    let mut changes = node.store.watch([resources::PATH]);
    while node.shutdown.run_until_cancelled(tokio::time::timeout(INTERVAL, changes.next())).await.is_some() {
        if let Some(Err(error)) = node.shutdown.run_until_cancelled(lift(&node)).await {
            tracing::warn!(reason = error.message(), "cannot check the expiry of the override; will retry");
        }
    }
}

async fn lift(node: &LocalNode) -> Result<()> {
    if !node.daemons.quorum_status().await.is_ok_and(|status| expiry(&status).is_some()) {
        return Ok(());
    }
    // Repeating an override is consent to write without the absent nodes. A writable store has that already.
    if !has_ha_guests(node).await? || !node.store.is_writable().await {
        return Ok(());
    }
    let local = fs::read_to_string(marker(node)).ok().and_then(|text| text.parse::<i64>().ok());
    let audited = node.store.get(AUDIT_FILE).await?.and_then(|file| audited_default(&file.text()));
    let is_default = |seconds: i64| {
        local.into_iter().chain(audited).any(|default| seconds.abs_diff(default) <= MARGIN_SECONDS)
    };
    let status = node.daemons.quorum_status().await?;
    if !status.quorate {
        return Ok(());
    }
    if expiry(&status).is_some_and(is_default) {
        let request = SetExpectedRequest { expected_votes: status.expected_votes, lifetime: None };
        node.daemons.quorum().set_expected(deadline(request, WRITE)).await?;
        node.log("root", LIFTED).await;
        expected_votes::audit(node, LIFTED).await;
    }
    files::remove(&marker(node))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_override_in_the_audit_file_can_have_a_default_expiry() {
        let entry =
            |until: &str| format!("100 expected votes set to 2 on 'hp1' by root, {until}; missing: hp3\n");
        let default = entry(&describe_default(1900));
        assert_eq!(audited_default(&default), Some(1900));
        assert_eq!(audited_default(&format!("{default}101 another entry\n")), Some(1900));
        for later in [entry("until 1901 (Unix seconds)"), format!("101 {LIFTED}\n")] {
            assert_eq!(audited_default(&format!("{default}{later}")), None, "{later}");
        }
    }
}
