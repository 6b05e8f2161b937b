//! Logs validation errors of a datacenter.cfg that was written on this node. A write through the mount cannot return a warning.

use config_store_core::Touch;
use quorate_formats::{datacenter, paths::DATACENTER_CFG};
use quorate_types::NodeId;
use tokio::sync::broadcast::{Receiver, error::RecvError};

use super::{LogEvent, Status};
use crate::view::Notice;

/// Maximum number of errors logged for one write. `pvecm doctor` lists all.
const LOGGED_MAX: usize = 4;

/// Waits until a file of that name is written or moved into place, and returns its inode.
pub(super) async fn written(notices: &mut Receiver<Notice>) -> u64 {
    let is_written = |touch: &&Touch| {
        let is_named = touch.after.as_ref().is_some_and(|place| place.name.as_ref() == DATACENTER_CFG);
        is_named && (touch.content || touch.before != touch.after)
    };
    loop {
        match notices.recv().await {
            Ok(Notice::Touched(touches)) => {
                if let Some(touch) = touches.iter().rfind(is_written) {
                    return touch.inode;
                }
            }
            Ok(_) | Err(RecvError::Lagged(_)) => {}
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}

impl Status {
    /// Logs the file's validation errors, if it is the cluster's and this node wrote it.
    pub(super) fn log_datacenter_errors(&self, own: Option<NodeId>, inode: u64) {
        let content = self.0.view.tree().lookup(DATACENTER_CFG).and_then(|entry| {
            let is_ours = entry.head().inode == inode && entry.head().writer == own.map_or(0, NodeId::get);
            is_ours.then(|| entry.content().clone())
        });
        let Some(content) = content else { return };
        for error in datacenter::mistakes(&content).into_iter().take(LOGGED_MAX) {
            tracing::warn!(%error, "datacenter.cfg was written with a validation error");
            self.log_event(&LogEvent::DatacenterInvalid { error });
        }
    }
}
