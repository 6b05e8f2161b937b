//! A note of a separation under way, so that a gateway that dies in the middle of it goes on.

use std::{path::PathBuf, time::Duration};

use quorate_daemon::{Root, status};
use quorate_state::Format;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::super::{ThisNode, local::file_failed, state_file};
use crate::files;

const FILE: &str = "separating.json";
/// First pause before it is tried again; doubles up to [`PAUSE_MAX`]. Without an end: half of a cluster is no state to stay in.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// That this node leaves its cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Pending {
    /// Name of the cluster; empty if its corosync.conf could not be read.
    pub cluster: String,
}

impl Pending {
    fn path(root: &Root) -> PathBuf {
        root.state_dir(crate::NAME).join(FILE)
    }

    /// Notes it.
    ///
    /// # Errors
    /// INTERNAL if the file cannot be written.
    pub fn write(&self, root: &Root) -> Result<(), Status> {
        // No version marker: the first release rejects unknown fields.
        let text = serde_json::to_vec(self).expect("a text can be written");
        files::replace(&Self::path(root), &text, files::PRIVATE).map_err(|error| file_failed(&error))
    }

    /// The separation under way; `None` if there is none.
    ///
    /// # Errors
    /// INTERNAL or DATA_LOSS if the file cannot be read; FAILED_PRECONDITION if it is from a newer release.
    pub fn read(root: &Root) -> Result<Option<Self>, Status> {
        let Some(text) = files::read(&Self::path(root)).map_err(|error| file_failed(&error))? else {
            return Ok(None);
        };
        Format::V1.check(Self::path(root).display(), &text).map_err(state_file::newer)?;
        serde_json::from_slice(&text).map(Some).map_err(|error| {
            let message = format!("{} cannot be read: {error}", Self::path(root).display());
            status::error(Code::DataLoss, "SEPARATION_NOTE_DAMAGED", message, [("", ""); 0])
        })
    }

    /// It is complete.
    ///
    /// # Errors
    /// INTERNAL if the file cannot be removed.
    pub fn remove(root: &Root) -> Result<(), Status> {
        files::remove(&Self::path(root)).map_err(|error| file_failed(&error))
    }
}

/// Goes on with a separation that the gateway's end interrupted, until it is complete or `shutdown`.
pub async fn resume(node: &ThisNode, shutdown: CancellationToken) {
    let mut pause = PAUSE_MIN;
    loop {
        match resume_once(node).await {
            Ok(()) => return,
            Err(status) => {
                tracing::warn!(
                    reason = status.message(),
                    ?pause,
                    "this node is separated in part; trying again"
                );
            }
        }
        tokio::select! {
            () = sleep(pause) => pause = (pause * 2).min(PAUSE_MAX),
            () = shutdown.cancelled() => return,
        }
    }
}

async fn resume_once(node: &ThisNode) -> Result<(), Status> {
    let _busy = node.begin("cannot go on with the separation")?;
    // Looked for each time: an operator may have completed it.
    let Some(pending) = Pending::read(&node.root)? else { return Ok(()) };
    tracing::info!(cluster = pending.cluster, "going on with an interrupted separation");
    super::carry_out(node).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_note_is_there_until_it_is_removed() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let note = Pending { cluster: "lab".into() };
        assert_eq!(Pending::read(&root).unwrap(), None);
        note.write(&root).unwrap();
        assert_eq!(Pending::read(&root).unwrap(), Some(note));
        Pending::remove(&root).unwrap();
        assert_eq!(Pending::read(&root).unwrap(), None);
    }

    #[test]
    fn unknown_fields_are_ignored_and_a_newer_format_is_rejected() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let path = Pending::path(&root);
        files::replace(&path, br#"{"cluster":"lab","later":1}"#, files::PRIVATE).unwrap();
        Pending::read(&root).unwrap().unwrap().write(&root).unwrap();
        assert!(!std::fs::read_to_string(&path).unwrap().contains("format_version"));

        std::fs::write(&path, r#"{"format_version":2}"#).unwrap();
        let rejected = Pending::read(&root).unwrap_err();
        assert_eq!(status::reason(&rejected).unwrap().reason, "STATE_FORMAT_NEWER");
        assert!(rejected.message().contains(FILE), "{rejected}");
    }
}
