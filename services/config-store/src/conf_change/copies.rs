//! Applies the decision of [`winner`] while configd runs: a newer local file goes into the config store, and a local file that
//! has lost is replaced.

use std::time::Instant;

use config_store_core::{
    OVERRIDING_CALLER,
    conf_change::{ConfInput, LocalCopy, Objection, Winner, winner},
};
use quorate_daemon::telemetry::chain;

use super::{RETRY_INTERVAL, RING_TIMEOUT_MIN, Task, WRITE_TIMEOUT};
use crate::{
    conf_guard::is_being_renamed_to,
    error::Error,
    local_conf::{ConfFile, LocalFile, StoredConf, Unusable},
    status::LogEvent,
};

/// The writer of a local file, in the history of the store's copy, unless the file overrides the quorum.
const CALLER: &str = "configd:local-file";

impl Task {
    /// Reads the local file, which an operator may have edited. Returns whether it is unchanged since the previous call: a
    /// file that is still being written must not be acted on.
    pub(super) async fn read_local_file(&mut self) -> bool {
        let local = LocalFile::reread(&self.parts.root, self.local.valid());
        let active = match &local {
            LocalFile::Missing => None,
            LocalFile::Valid(file) if !self.is_unloaded_edit(file).await => Some(ConfFile::clone(file)),
            _ => self.active.clone(),
        };
        let is_stable = local.text() == self.local.text();
        if !is_stable {
            (self.retry, self.obstacle) = (Instant::now(), None);
        }
        let is_unloaded = |(running, active): (&ConfFile, &ConfFile)| {
            active.id.version <= running.id.version
                && active.conf.totem.cluster_name == running.conf.totem.cluster_name
        };
        if !self.running.as_ref().zip(active.as_ref()).is_some_and(is_unloaded) {
            self.running.clone_from(&active);
        }
        self.local = local;
        self.set_active(active);
        is_stable
    }

    /// An edit that the ring has not loaded is a proposal: it takes the same path as a write to the store, including the
    /// validation by all members and the rollback.
    async fn is_unloaded_edit(&self, file: &ConfFile) -> bool {
        if self.active.as_ref().is_none_or(|active| active.id.version >= file.id.version) {
            return false;
        }
        let ring = self.parts.readers.ring().await;
        ring.is_some_and(|ring| ring.node_id != 0 && ring.config_version < file.id.version)
    }

    fn set_active(&mut self, active: Option<ConfFile>) {
        let me = active.as_ref().and_then(|file| file.conf.node_named(self.parts.name.as_str()));
        self.change.set_node(me.map(|node| node.id));
        let id = active.as_ref().map(|file| file.id);
        self.active = active;
        if id != self.change.local() || id.is_some() && self.change.waits_for().is_none() {
            self.feed(ConfInput::Local(id));
        }
    }

    fn local_copy(&self) -> Option<LocalCopy> {
        let mut local = self.local.to_copy()?;
        if let LocalCopy::Valid(local) = &mut local {
            let tree = self.parts.view.tree();
            local.nodes.iter_mut().for_each(|node| node.is_new_name = is_being_renamed_to(&tree, &node.name));
        }
        Some(local)
    }

    /// The store's copy and the winner; `None` unless both copies exist.
    pub(super) fn compare(&self) -> Option<(StoredConf, Winner)> {
        let stored = StoredConf::reread(&self.parts.view.tree(), self.local.valid())?;
        // The usual case, which is polled, needs no copies of the node lists.
        if self.local.valid().is_some_and(|local| local.id == stored.file.id) {
            return Some((stored, Winner::Same));
        }
        let local = self.local_copy()?;
        let winner = winner(self.parts.name.as_str(), &local, &stored.file.to_copy(), self.change.members());
        Some((stored, winner))
    }

    /// Takes the next step towards equal copies.
    pub(super) async fn reconcile(&mut self) {
        let is_quorate = self.parts.status.is_quorate();
        if is_quorate {
            self.last_quorate = Instant::now();
        }
        if Instant::now() < self.retry {
            return;
        }
        let Some((stored, winner)) = self.compare() else { return };
        let local = self.local.valid().cloned();
        // The replica offers its copy only once that is known to be the cluster's.
        let is_offered = self.offered.as_ref().is_some_and(|offered| offered.id == stored.file.id);
        let is_idle = self.change.waits_for().is_none();
        // A crash can leave a file in the store that a member has rejected. Once active here, it could not be rolled
        // back.
        let was_rejected =
            self.rollback.as_ref().is_some_and(|it| it.config_version == stored.file.id.version);
        // The node missed the activation, and the others may no longer be reachable with its old file.
        let is_stranded = !is_quorate
            && !was_rejected
            && self.last_quorate.elapsed() >= RING_TIMEOUT_MIN
            && stored.gives_votes_to(&self.parts.name);
        let is_rolling_back = |file: &ConfFile| {
            self.replacement.as_ref().is_some_and(|replacement| replacement.file.id == file.id)
        };
        let done = match (winner, local) {
            (Winner::Store, _) if is_idle && (is_offered || is_stranded) => self.install(&stored).await,
            (_, Some(local)) if is_rolling_back(&local) => return,
            // Without quorum the store may be outdated. A node that is online is never dropped: it could be quorate too.
            (
                Winner::Local | Winner::Overruled(Objection::AddsNode(_) | Objection::OmitsNode(_)),
                Some(local),
            ) if !is_quorate => self.load(&local).await,
            (Winner::Local, Some(local)) if is_offered => {
                self.retry = Instant::now() + RETRY_INTERVAL;
                return self.publish(&local, &stored).await;
            }
            (Winner::Overruled(why), Some(local)) if is_offered && is_idle => {
                self.overrule(&local, &stored, &why).await
            }
            _ => return,
        };
        if let Err(error) = done {
            self.blocked(chain(&error));
        }
    }

    fn blocked(&mut self, why: String) {
        if self.obstacle.as_ref() != Some(&why) {
            tracing::error!(error = why, "the local corosync.conf and the cluster's still differ");
        }
        (self.retry, self.obstacle) = (Instant::now() + RETRY_INTERVAL, Some(why));
    }

    /// Makes the daemons load a newer local file while the store is read-only, because that file may restore the
    /// quorum.
    async fn load(&mut self, local: &ConfFile) -> Result<(), Unusable> {
        let ring = self.parts.readers.ring().await;
        if ring.is_none_or(|ring| ring.config_version >= local.id.version) {
            return Ok(());
        }
        self.check(local).await?;
        tracing::warn!(config_version = local.id.version, "no quorum: loading the newer local corosync.conf");
        self.parts.readers.reload(&self.parts.shutdown).await;
        self.retry = Instant::now() + RETRY_INTERVAL;
        Ok(())
    }

    async fn publish(&mut self, local: &ConfFile, stored: &StoredConf) {
        let Some(LocalCopy::Valid(copy)) = self.local_copy() else { return };
        let before = stored.file.to_copy();
        let dropped = before.beyond(&copy).map(|node| node.name.clone()).collect();
        let has_other_rule = local.conf.quorum != stored.file.conf.quorum;
        let is_override = copy.overrides(&before, self.change.members(), has_other_rule);
        let caller = if is_override { OVERRIDING_CALLER } else { CALLER };
        match self.write(local, stored.version, caller).await {
            Ok(()) => {
                tracing::info!(
                    config_version = local.id.version,
                    "wrote the local corosync.conf to the store"
                );
                self.parts
                    .status
                    .log_event(&LogEvent::LocalConfPublished { version: local.id.version, dropped });
            }
            Err(error @ (Error::ConfRejected(_) | Error::ConfNotRunnable(_))) => self.blocked(chain(&error)),
            // Typically, another member has just written the same file.
            Err(error) => {
                tracing::info!(error = chain(&error), "the local corosync.conf is not in the store yet")
            }
        }
    }

    async fn overrule(
        &mut self,
        local: &ConfFile,
        stored: &StoredConf,
        why: &Objection,
    ) -> Result<(), Unusable> {
        // A replica that has only just regained quorum may not know the newest members yet.
        let is_current = self.parts.committer.barrier(Instant::now() + WRITE_TIMEOUT).await.is_ok()
            && self.compare().is_some_and(|(now, _)| now.version == stored.version);
        if !is_current {
            return Ok(());
        }
        self.check(&stored.file).await?;
        self.replace_local_file(stored, &why.to_string()).await?;
        tracing::error!(config_version = local.id.version, reason = %why, "rolled back the local corosync.conf");
        Ok(())
    }

    /// Replaces an older local file without waiting for other members.
    async fn install(&mut self, stored: &StoredConf) -> Result<(), Unusable> {
        self.check(&stored.file).await?;
        let reason =
            if self.local.valid().is_some() { "its config_version is lower" } else { "it is invalid" };
        self.replace_local_file(stored, reason).await
    }

    async fn replace_local_file(&mut self, stored: &StoredConf, reason: &str) -> Result<(), Unusable> {
        // During the checks the node may have left its cluster, or the file may have been edited again.
        if LocalFile::read(&self.parts.root).text() != self.local.text() {
            return Ok(());
        }
        stored.prepare(&self.parts.root)?;
        self.activate_staged(&stored.file, reason)?;
        self.parts.readers.reload(&self.parts.shutdown).await;
        Ok(())
    }

    /// Activates the prepared `file`. If that discards an operator's edit, the edit is kept and reported with `reason`.
    pub(super) fn activate_staged(&mut self, file: &ConfFile, reason: &str) -> Result<(), Unusable> {
        let replaced = LocalFile::read(&self.parts.root);
        let kept = replaced.keep_if_edited(&self.parts.root, self.running.as_ref(), file)?;
        ConfFile::activate_staged(&self.parts.root)?;
        tracing::info!(config_version = file.id.version, "replaced the local corosync.conf");
        if let Some(kept) = kept {
            let (node, reason) = (self.parts.name.to_string(), reason.to_owned());
            let note = LogEvent::LocalConfReplaced { node, by: file.id.version, reason, kept };
            self.parts.status.log_event(&note);
            self.record_rollback(0, file.id.version, &note);
        }
        (self.local, self.obstacle) = (LocalFile::Valid(Box::new(file.clone())), None);
        self.running = Some(file.clone());
        self.set_active(Some(file.clone()));
        Ok(())
    }
}
