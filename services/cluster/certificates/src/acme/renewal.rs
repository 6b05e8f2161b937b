//! Renews the certificates from earlier orders. Failures are kept in a local file, so that a restart does not reset the backoff.

use std::{path::PathBuf, time::Duration};

use clusterd_base::{NodeAccess, error::Result, files};
use quorate_client::Event;
use quorate_pki::custom::Slot;
use quorate_state::Format;
use quorate_task::{ROOT, Spec};
use tokio::time::timeout;
use tonic::Status;

use super::{
    Acme, name, now, order, plan,
    record::{self, SlotState},
    schedule::Failures,
    state_dir, to_json,
};
use crate::custom::Author;

/// Seconds between checks while a due renewal waits for quorum, the floating address or a domain.
const BLOCKED: u64 = 10;
/// The most seconds between checks, which bounds the effect of a change of the clock.
const IDLE: u64 = 3600;

impl Acme {
    /// Renews certificates until the shutdown.
    pub async fn run(self) {
        tokio::join!(self.maintain(Slot::Node), self.maintain(Slot::Floating));
    }

    async fn maintain(&self, slot: Slot) {
        let node = &self.node;
        let mut changes = node.store.watch([record::path(node, slot)]);
        // The failures are also kept in memory, so that the backoff holds on a full disk.
        let mut failures = stored_failures(node, slot);
        while !node.shutdown.is_cancelled() {
            // The findings report what cannot be read.
            let wait = self.renew_if_due(slot, &mut failures).await.unwrap_or(BLOCKED);
            let changed = async {
                while !matches!(changes.next().await, Event::Message(it) if it.resync || !it.changes.is_empty())
                {
                }
            };
            node.shutdown.run_until_cancelled(timeout(Duration::from_secs(wait.min(IDLE)), changed)).await;
        }
    }

    /// Renews the certificate if it is due, and returns the seconds until the next check.
    async fn renew_if_due(&self, slot: Slot, failures: &mut Failures) -> Result<u64> {
        let (node, _guard) = (&self.node, self.lock.lock().await);
        let state = SlotState::read(node, slot).await?;
        let Some(lifetime) = state.lifetime() else { return Ok(IDLE) };
        if failures.fingerprint != state.record.fingerprint {
            *failures = Failures { fingerprint: state.record.fingerprint.clone(), ..Failures::default() };
        }
        let wait = lifetime.wait(failures, now());
        if wait > 0 {
            return Ok(wait);
        }
        let config = plan::config(node, slot, &state.record).await?;
        if config.domains.is_empty() || !self.is_responsible(slot) || !node.store.is_writable().await {
            return Ok(BLOCKED);
        }
        let task = self.recorder.begin(Spec::new("acmerenew", name(slot)), ROOT).await;
        task.log("the certificate is due for renewal");
        let result =
            task.scope(order::run(node, &state, &config, Author::Renewal)).await.map_err(Status::from);
        task.finish(result.as_ref().copied()).await;
        if let Some(error) = result.err().filter(|_| !node.shutdown.is_cancelled()) {
            tracing::warn!(reason = error.message(), "cannot renew the ACME certificate");
            failures.count = failures.count.saturating_add(1);
            (failures.last, failures.cause) = (now(), error.message().to_owned());
            Format::V1.check_file(&path(node, slot))?;
            files::replace(&path(node, slot), to_json(failures).as_bytes(), 0o600)?;
        }
        Ok(1)
    }
}

fn path(node: &NodeAccess, slot: Slot) -> PathBuf {
    state_dir(node).join(format!("{}.json", name(slot)))
}

/// The last failures on this node, which may concern an earlier certificate. An unreadable file only resets the backoff.
pub(super) fn stored_failures(node: &NodeAccess, slot: Slot) -> Failures {
    let path = path(node, slot);
    Format::V1.parse(path.display(), &std::fs::read(&path).unwrap_or_default()).unwrap_or_default()
}
