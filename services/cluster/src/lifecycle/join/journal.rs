//! The journal of a join, from which clusterd resumes after a crash.
//!
//! It is written before the local corosync.conf, and removed after the promotion or the rollback.

use std::time::Duration;

use quorate_types::Reason;
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use crate::{LocalNode, lifecycle::journal::Journal};

/// Bounds of the retry backoff. Retries never stop: until one succeeds the node has no votes, and the cluster may lack
/// quorum for a long time.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// A join in progress.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinJournal {
    /// The member that admitted this node, as `host:port`.
    pub member: String,
    /// Fallback addresses of other members.
    #[serde(default)]
    pub others: Vec<String>,
    /// Fingerprint of the cluster's CA.
    pub ca: String,
    /// The votes to request.
    pub votes: u32,
    /// Whether configd has archived the previous store.
    pub tree_set_aside: bool,
}

impl Journal for JoinJournal {
    const FILE: &str = "joining.json";
    const DAMAGED: Reason = Reason::JoinNoteDamaged;
}

/// Resumes an interrupted join, retrying until it completes or `shutdown`.
pub async fn resume(node: &LocalNode, shutdown: CancellationToken) {
    let mut journal = match JoinJournal::read(&node.root) {
        Ok(None) => return,
        Ok(Some(journal)) => journal,
        Err(error) => {
            tracing::error!(reason = error.message(), "cannot resume the interrupted join");
            return;
        }
    };
    if node.local_conf().is_none() {
        // Nothing was applied here. The cluster lists this node without votes until it joins again.
        tracing::warn!(
            member = journal.member,
            "a join was interrupted before it began on this node; join again"
        );
        if let Err(error) = JoinJournal::remove(&node.root) {
            tracing::error!(reason = error.message(), "cannot remove the join journal");
        }
        return;
    }
    let mut pause = PAUSE_MIN;
    loop {
        let Ok(_busy) = node.begin("cannot resume the join").await else { return };
        tracing::info!(member = journal.member, "resuming an interrupted join");
        let completed = tokio::select! {
            completed = super::apply::complete(node, &mut journal, "cannot complete the join", None) => completed,
            () = shutdown.cancelled() => return,
        };
        match completed {
            Ok(()) => {
                tracing::info!("the interrupted join is complete");
                crate::lifecycle::share_ssh_keys(node, "root@pam").await;
                return;
            }
            Err(error) => {
                tracing::warn!(reason = error.message(), ?pause, "retrying the join");
                quorate_task::log(format!("{}; retrying", error.message()));
            }
        }
        drop(_busy);
        tokio::select! {
            () = tokio::time::sleep(pause) => pause = (pause * 2).min(PAUSE_MAX),
            () = shutdown.cancelled() => return,
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_daemon::Root;

    use super::*;
    use crate::files;

    #[test]
    fn a_note_is_there_until_it_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let note = JoinJournal {
            member: "10.0.0.1:8006".into(),
            others: vec!["10.0.0.2:8006".into()],
            ca: "AB".into(),
            votes: 1,
            tree_set_aside: true,
        };

        assert_eq!(JoinJournal::read(&root).unwrap(), None);
        note.write(&root).unwrap();
        assert_eq!(JoinJournal::read(&root).unwrap(), Some(note));
        JoinJournal::remove(&root).unwrap();
        assert_eq!(JoinJournal::read(&root).unwrap(), None);
    }

    #[test]
    fn unknown_fields_are_ignored_and_a_newer_format_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let path = JoinJournal::path(&root);
        files::replace(
            &path,
            br#"{"member":"a:1","ca":"AB","votes":1,"tree_set_aside":true,"later":1}"#,
            files::PRIVATE,
        )
        .unwrap();
        JoinJournal::read(&root).unwrap().unwrap().write(&root).unwrap();
        assert!(!std::fs::read_to_string(&path).unwrap().contains("format_version"));

        std::fs::write(&path, r#"{"format_version":2}"#).unwrap();
        let rejected = JoinJournal::read(&root).unwrap_err();
        assert!(
            rejected.is(Reason::StateFormatNewer) && rejected.message().contains(JoinJournal::FILE),
            "{rejected}"
        );
    }
}
