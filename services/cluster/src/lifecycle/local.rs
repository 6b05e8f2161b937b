//! Writes this node's own membership files, and reloads the daemons that read them.

use std::time::SystemTime;

use clusterd_base::retry;
use quorate_daemon::{client::deadline, status};
use quorate_proto::{config, membership, quorum};
use tonic::{Code, Status};

use crate::{
    LocalNode, Timeouts,
    daemons::RELOAD,
    error::{Context as _, Result},
    files,
};

const AUTHKEY_MODE: u32 = 0o400;

impl LocalNode {
    /// Writes the local corosync.conf.
    ///
    /// # Errors
    /// `FILE_NOT_WRITTEN`.
    pub fn write_conf(&self, text: &str) -> Result<()> {
        let written = files::replace(&self.root.corosync_conf(), text.as_bytes(), files::PUBLIC);
        self.conf_changed.notify_one();
        written
    }

    /// Writes the ring key.
    ///
    /// # Errors
    /// `FILE_NOT_WRITTEN`.
    pub fn write_authkey(&self, key: &[u8]) -> Result<()> {
        files::replace(&self.root.authkey(), key, AUTHKEY_MODE)
    }

    /// Removes the local corosync.conf and returns whether it existed.
    ///
    /// # Errors
    /// `FILE_NOT_WRITTEN`.
    pub fn remove_conf(&self) -> Result<bool> {
        let path = self.root.corosync_conf();
        let existed = files::read(&path)?.is_some();
        files::remove(&path)?;
        self.conf_changed.notify_one();
        Ok(existed)
    }

    /// Replaces the cluster's certificate with a self-signed one.
    ///
    /// # Errors
    /// `IDENTITY_NOT_CHANGED`.
    pub fn reset_identity(&self) -> Result<()> {
        Ok(self.identity.leave_cluster(&self.subject(), SystemTime::now())?)
    }

    /// Reloads configd. With `discard` it starts with an empty store; the result is the path of the archived one.
    ///
    /// # Errors
    /// The error of configd.
    pub async fn reload_config(&self, discard: bool) -> Result<String> {
        let response = retry_while_down(&self.timeouts, || {
            let mut configd = self.daemons.config();
            let request = deadline(config::v1::ReloadRequest { discard_tree: discard }, RELOAD);
            async move { configd.reload(request).await }
        });
        Ok(response.await.context("cannot reload configd")?.into_inner().backup_path)
    }

    /// Reloads membershipd and quorumd.
    ///
    /// # Errors
    /// The error of either.
    pub async fn reload_ring(&self) -> Result<()> {
        let response = retry_while_down(&self.timeouts, || {
            let mut membershipd = self.daemons.membership();
            async move { membershipd.reload(deadline(membership::v1::ReloadRequest {}, RELOAD)).await }
        });
        response.await.context("cannot reload membershipd")?;
        let response = retry_while_down(&self.timeouts, || {
            let mut quorumd = self.daemons.quorum();
            async move { quorumd.reload(deadline(quorum::v1::ReloadRequest {}, RELOAD)).await }
        });
        response.await.map(drop).context("cannot reload quorumd")
    }

    /// Leaves the ring gracefully, which spares the other nodes a token timeout. Best effort.
    pub async fn leave_ring(&self) {
        let request = deadline(membership::v1::LeaveRequest {}, RELOAD);
        if let Err(status) = self.daemons.membership().leave(request).await {
            tracing::warn!(code = ?status.code(), message = status.message(), "cannot leave the ring gracefully");
        }
    }
}

/// Retries a reload while its daemon is restarting. The new process may have read the old or the new corosync.conf, so only
/// its response proves which. A reload is idempotent.
async fn retry_while_down<T, F>(timeouts: &Timeouts, call: impl Fn() -> F) -> Result<T, Status>
where
    F: Future<Output = Result<T, Status>>,
{
    retry::within(timeouts.restart, timeouts.pause, is_transport_error, call).await
}

/// A daemon's own errors carry a reason; those of the connection do not.
fn is_transport_error(status: &Status) -> bool {
    matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled)
        && status::reason(status).is_none()
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::ready, time::Duration};

    use super::*;

    #[tokio::test]
    async fn a_reload_is_retried_while_the_daemon_is_down_but_not_when_it_rejects() {
        let timeouts = Timeouts { pause: Duration::from_millis(1), ..Timeouts::default() };
        let tries = Cell::new(0);
        let down_twice = || {
            tries.set(tries.get() + 1);
            ready(if tries.get() < 3 { Err(Status::unavailable("connection refused")) } else { Ok(()) })
        };

        assert!(retry_while_down(&timeouts, down_twice).await.is_ok());
        assert_eq!(tries.replace(0), 3);

        let rejects = || {
            tries.set(tries.get() + 1);
            ready(Err::<(), _>(Status::failed_precondition("not now")))
        };
        assert!(retry_while_down(&timeouts, rejects).await.is_err());
        assert_eq!(tries.get(), 1);
    }
}
