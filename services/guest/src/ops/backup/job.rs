//! The frame around the backups of a job on this node: its hook phases and its log lines.
//!
//! Monitors such as Checkmk match the capitalized lines here and in `run.rs`, so their wording is that of vzdump.

use std::sync::Arc;

use guestd_registry::task::ProgressSink;
use quorate_daemon::telemetry::chain;
use quorate_proto::guest::v1::Archive;
use quorate_types::Vmid;

use super::{archives::destination, hook::Hook, plan::Plan, run, stream::Outlet};
use crate::{
    error::{Error, RegistryError},
    guests::{Guests, Task},
};

/// The part of a job that one recorded task runs.
pub(crate) struct Job {
    pub(crate) guests: Arc<Guests>,
    pub(crate) plan: Plan,
    /// Receives the archive instead of a file.
    pub(crate) outlet: Option<Outlet>,
    pub(crate) progress: ProgressSink,
    /// The guests, until the first log line has named them. A request that is rejected before that leaves no task.
    unannounced: Option<Vec<Vmid>>,
}

/// Whether a backup failed before the guest was locked or touched, and may succeed later or on another node.
pub(crate) fn is_blocked(error: &Error) -> bool {
    matches!(
        error,
        Error::Registry(RegistryError::Locked { .. })
            | Error::Registry(RegistryError::TaskRunning(_))
            | Error::Registry(RegistryError::OnOtherNode { .. })
            | Error::Registry(RegistryError::GuestUnknown(_))
    )
}

/// The local time, for a log line.
pub(super) fn local_time() -> String {
    jiff::ZonedDateTime::now().strftime("%Y-%m-%d %H:%M:%S").to_string()
}

impl Job {
    pub(crate) fn new(guests: &Arc<Guests>, plan: Plan, vmids: Vec<Vmid>, progress: ProgressSink) -> Self {
        let unannounced = Some(vmids).filter(|vmids| !vmids.is_empty());
        Self { guests: guests.clone(), plan, outlet: None, progress: progress.with_levels(), unannounced }
    }

    /// Writes the first lines of the log, once.
    pub(crate) fn announce(&mut self) {
        let Some(vmids) = self.unannounced.take() else { return };
        let (plan, vmids) = (&self.plan, Vec::from_iter(vmids.iter().map(Vmid::to_string)).join(" "));
        let target = match plan.storage() {
            _ if self.outlet.is_some() => "--stdout 1".to_owned(),
            Some(storage) => format!("--storage {storage}"),
            None => format!("--dumpdir {}", plan.request.directory),
        };
        let (mode, node) = (plan.mode(), &self.guests.node);
        self.progress
            .log(format!("starting new backup job: vzdump {vmids} --mode {mode} {target} --node {node}"));
        for remark in plan.remarks.iter().cloned().chain(plan.ignored(self.outlet.is_some())) {
            self.progress.log(remark);
        }
        plan.warnings.iter().for_each(|warning| self.progress.warn(warning));
    }

    /// The hook, before the storage is accessed.
    pub(super) fn hook(&self) -> Hook {
        let mut hook = Hook::new(&self.guests, &self.plan, self.progress.clone());
        match self.plan.storage() {
            _ if self.outlet.is_some() => {}
            Some(storage) => hook.set("STOREID", storage),
            None => hook.set("DUMPDIR", &self.plan.request.directory),
        }
        hook
    }

    /// The hook with the directory, unless that is unavailable: the script may be about to mount it.
    async fn located_hook(&self) -> Hook {
        let mut hook = self.hook();
        if self.plan.script().is_some()
            && self.outlet.is_none()
            && let Ok(destination) = destination(&self.guests, &self.plan).await
        {
            hook.set("DUMPDIR", destination.directory);
        }
        hook
    }

    /// Runs the hook's first phases. After an error, the job is over.
    pub(crate) async fn start(&mut self) -> Result<(), Error> {
        if self.plan.script().is_none() {
            return Ok(());
        }
        self.announce();
        let started = async {
            self.hook().run("job-init").await?;
            self.located_hook().await.run("job-start").await
        };
        let Err(error) = started.await else { return Ok(()) };
        self.abort().await;
        self.progress.record_error(&format!("Backup job failed - {}", chain(&error)));
        Err(error)
    }

    /// Ends a started job, even one with failed backups.
    pub(crate) async fn end(&self) -> Result<(), Error> {
        if quorate_task::cancellation().is_cancelled() {
            self.abort().await;
            return Ok(());
        }
        self.located_hook().await.run("job-end").await
    }

    /// Ends a started job before its last guest.
    pub(crate) async fn abort(&self) {
        self.located_hook().await.run_cleanup("job-abort").await;
    }

    /// Backs up one guest.
    pub(crate) async fn backup(&mut self, vmid: Vmid) -> Result<Archive, Error> {
        let mut task = Task::begin(&self.guests, vmid, self.progress.clone())?;
        Box::pin(run::backup(self, &mut task, vmid)).await
    }

    /// Logs a guest's failure, unless the log is still empty.
    pub(crate) fn log_failure(&self, vmid: Vmid, error: &Error) -> String {
        let line = format!("Backup of VM {vmid} failed - {}", chain(error));
        if self.unannounced.is_none() {
            self.progress.record_error(&line);
            self.progress.record(&format!("Failed at {}", local_time()));
        }
        line
    }

    /// Combines the results of the backups and of [`Self::end`], and writes the last line of the log, unless that is still empty.
    /// The caller does not get the line, as its job may have more tasks.
    pub(crate) fn conclude<T>(
        &self,
        backups: Result<T, Error>,
        ended: Result<(), Error>,
    ) -> Result<T, Error> {
        if let (Err(_), Err(error)) = (&backups, &ended) {
            self.progress.warn(&chain(error));
        }
        let result = backups.and_then(|archives| ended.map(|()| archives));
        if self.unannounced.is_none() {
            let outcome = if result.is_ok() { "successfully" } else { "with errors" };
            self.progress.record(&format!("Backup job finished {outcome}"));
        }
        result
    }
}
