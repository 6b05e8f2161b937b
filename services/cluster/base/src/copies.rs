//! The precondition of every change of members, links or the ring key: the online members use the config store's corosync.conf.
//!
//! A member with a newer local file would ignore the change. configd makes the copies equal by itself where it can, so the
//! check waits for that first.

use std::time::Duration;

use corosync_conf::ClusterConf;
use quorate_client::ConfigStore;
use quorate_daemon::Root;
use quorate_proto::config::v1::ConfDifference;
use quorate_types::Reason;
use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::{
    COROSYNC_CONF,
    checks::NOTHING_CHANGED,
    error::{Context as _, Error, Result},
    files,
};

/// Time for configd to notice an edit of a local file and distribute it.
const PATIENCE: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Fails while an online voting member other than `except` has another corosync.conf than the config store. Call it after the
/// check for quorum.
///
/// # Errors
/// FAILED_PRECONDITION with `CONF_DIFFERS`; a config store error.
pub async fn require_same<'a>(
    store: &ConfigStore,
    root: impl Into<Option<&'a Root>>,
    what: &str,
    except: Option<&str>,
) -> Result<()> {
    let root: Option<&Root> = root.into();
    let end = Instant::now() + PATIENCE;
    loop {
        let Some(file) = store.get(COROSYNC_CONF).await.context(what)? else { return Ok(()) };
        // An invalid file is the caller's to report.
        let Some(version) = config_version(&file.content) else { return Ok(()) };
        let state = store.status().await.context(what)?.conf_state;
        let mut differences = state.map(|state| state.differences).unwrap_or_default();
        differences.retain(|difference| Some(difference.node.as_str()) != except);
        if differences.is_empty() {
            differences.extend(root.and_then(|root| unnoticed_edit(root, version)));
        }
        if differences.is_empty() {
            return Ok(());
        }
        if Instant::now() >= end {
            return Err(differ(what, version, &differences));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Waits for `applied`, unless the change that was committed as `config_version` is rolled back.
///
/// # Errors
/// ABORTED with `CONF_ROLLED_BACK`; a config store error if the outcome stays unknown.
pub async fn unless_rolled_back(
    store: &ConfigStore,
    what: &str,
    config_version: u64,
    applied: impl Future<Output = ()>,
) -> Result<()> {
    let rolled_back = async {
        while !require_not_rolled_back(store, what, config_version)
            .await
            .is_err_and(|error| is_rollback(&error))
        {
            sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        () = applied => {}
        () = rolled_back => {}
    }
    let end = Instant::now() + PATIENCE;
    let outcome = loop {
        match require_not_rolled_back(store, what, config_version).await {
            Err(error) if !is_rollback(&error) && Instant::now() >= end => return Err(error),
            Err(error) if !is_rollback(&error) => sleep(POLL_INTERVAL).await,
            outcome => break outcome,
        }
    };
    // The caller's next step must see the restored file, which follows the announcement.
    let end = Instant::now() + PATIENCE;
    while outcome.is_err() && Instant::now() < end && stored_version(store).await == Some(config_version) {
        sleep(POLL_INTERVAL).await;
    }
    outcome
}

/// Waits for the end of the trial of `config_version`, in which the loss of any member rolls it back. `limit` covers all trials.
///
/// # Errors
/// As [`unless_rolled_back`], and if the trial outlasts `limit`.
pub async fn wait_for_trial(
    store: &ConfigStore,
    what: &str,
    config_version: u64,
    limit: Duration,
) -> Result<()> {
    let (end, mut is_on_trial) = (Instant::now() + limit, true);
    let ended = async {
        loop {
            is_on_trial =
                store.status().await.map_or(true, |status| status.conf_state.is_some_and(|it| it.changing));
            if !is_on_trial || Instant::now() >= end {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    };
    unless_rolled_back(store, what, config_version, ended).await?;
    if is_on_trial {
        let message =
            format!("{what}: its trial has not ended, so it can still be rolled back; check 'pvecm status'");
        return Err(Error::new(Code::DeadlineExceeded, Reason::RingTimeout, message));
    }
    Ok(())
}

fn is_rollback(error: &Error) -> bool {
    error.is(Reason::ConfRolledBack)
}

async fn stored_version(store: &ConfigStore) -> Option<u64> {
    config_version(&store.get(COROSYNC_CONF).await.ok()??.content)
}

async fn require_not_rolled_back(store: &ConfigStore, what: &str, config_version: u64) -> Result<()> {
    let rollback = store.status().await.context(what)?.conf_state.and_then(|state| state.rollback);
    match rollback.filter(|rollback| rollback.config_version == config_version) {
        Some(it) => {
            Err(Error::new(Code::Aborted, Reason::ConfRolledBack, format!("{what}: {}", it.description)))
        }
        None => Ok(()),
    }
}

fn config_version(content: &[u8]) -> Option<u64> {
    Some(ClusterConf::parse(&String::from_utf8_lossy(content)).ok()?.totem.config_version)
}

/// configd looks at the local file only once a second.
fn unnoticed_edit(root: &Root, stored: u64) -> Option<ConfDifference> {
    let local = config_version(&files::read(&root.corosync_conf()).ok()??).filter(|local| *local > stored)?;
    let description = format!("config_version {local}, the cluster's is {stored}");
    Some(ConfDifference { node: "this node".to_owned(), config_version: local, description })
}

fn differ(what: &str, stored: u64, differences: &[ConfDifference]) -> Error {
    let next = differences.iter().map(|it| it.config_version).fold(stored, u64::max).saturating_add(1);
    let each: Vec<String> =
        differences.iter().map(|it| format!("{} ({})", it.node, it.description)).collect();
    let message = format!(
        "{what}: the local corosync.conf differs from the cluster's on {}; {NOTHING_CHANGED}. Fix any cause named here, set \
         config_version to {next} in the copy that is right (/etc/pve/corosync.conf, or /etc/corosync/corosync.conf on that \
         node), and retry",
        each.join(", ")
    );
    Error::precondition(Reason::ConfDiffers, message).with("next_config_version", next)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_remedy_names_a_version_above_all_copies() {
        let at = |node: &str, config_version| ConfDifference {
            node: node.to_owned(),
            config_version,
            description: "why".to_owned(),
        };
        let error = differ("cannot remove node 'n3'", 4, &[at("n1", 10), at("n2", 3)]);
        assert!(error.message().contains("on n1 (why), n2 (why)"), "{error}");
        assert_eq!(error.metadata("next_config_version").as_deref(), Some("11"));
    }

    #[tokio::test]
    async fn a_failed_status_request_neither_shows_nor_rules_out_a_rollback() {
        let directory = tempfile::tempdir().unwrap();
        let without_configd = ConfigStore::local(&Root::new(directory.path()));
        let error =
            require_not_rolled_back(&without_configd, "cannot remove node 'n3'", 4).await.unwrap_err();
        assert!(!is_rollback(&error), "{error}");
    }
}
