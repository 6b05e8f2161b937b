//! Waits for the outcome of a write of corosync.conf, which the nodes can still roll back after it is committed.

use std::time::Duration;

use quorate_daemon::status;
use quorate_proto::config::v1::{ConfRollback, GetStatusRequest, GetStatusResponse};
use quorate_types::Reason;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::Code;

use crate::{client::Client, error::Error, output::warn};

/// The nodes watch the ring for 10 s, or for four failure detection times if that is longer; after a restart, twice.
const PATIENCE: Duration = Duration::from_secs(150);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

// The flag of commands that can replace corosync.conf. A doc comment would replace their help.
#[derive(Debug, clap::Args)]
pub(super) struct WaitArgs {
    /// For corosync.conf: return once it is stored, without waiting for a possible rollback
    #[arg(long)]
    no_wait: bool,
}

/// A write of corosync.conf in progress.
pub(super) struct Outcome {
    /// The rollback of an earlier change.
    earlier: Option<ConfRollback>,
    /// `--timeout` covers the write and the wait together.
    end: Instant,
}

impl Outcome {
    /// To be called before the write. `None` if there will be nothing to wait for.
    pub(super) async fn expect(args: &WaitArgs, client: &Client, path: &str) -> Option<Self> {
        let is_conf = path.trim_matches('/') == "corosync.conf";
        if args.no_wait || !is_conf {
            return None;
        }
        let end = Instant::now() + client.timeout_or(PATIENCE);
        // If this fails, so does the write, which reports it.
        let status = client.config().get_status(client.request(GetStatusRequest {})).await.ok()?;
        Some(Self { earlier: status.into_inner().conf_state?.rollback, end })
    }

    /// Returns once the file is active, or is known to be stuck.
    ///
    /// # Errors
    /// `CONF_ROLLED_BACK`.
    pub(super) async fn wait(outcome: Option<Self>, client: &Client) -> Result<(), Error> {
        let Some(Self { earlier, end }) = outcome else { return Ok(()) };
        let mut written = None;
        while Instant::now() < end {
            let Ok(Ok(GetStatusResponse { version, conf_state: Some(state), configuration_notes, .. })) =
                timeout_at(end, store_status(client)).await
            else {
                break;
            };
            let is_new = |it: &ConfRollback| it.config_version > 0 && Some(it) != earlier.as_ref();
            if let Some(rollback) = state.rollback.filter(is_new) {
                return Err(status::plain(Code::Aborted, Reason::ConfRolledBack, rollback.description).into());
            }
            if state.store_version >= *written.get_or_insert(version) && !state.changing {
                // Members that are only slower than this node are no news.
                let is_news = |note: &&String| {
                    ["waits for", "not applied", "no majority"].iter().any(|it| note.contains(it))
                };
                configuration_notes.iter().filter(is_news).for_each(warn);
                return Ok(());
            }
            sleep(POLL_INTERVAL).await;
        }
        warn("corosync.conf is stored, but may still be rolled back; see 'pvecm status' and 'pvecm log'");
        Ok(())
    }
}

async fn store_status(client: &Client) -> Result<GetStatusResponse, tonic::Status> {
    let request = client.with_new_deadline().request(GetStatusRequest {});
    Ok(client.config().get_status(request).await?.into_inner())
}
