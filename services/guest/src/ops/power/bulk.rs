//! `StartAll` and `StopAll`: the guests of this node, in the order of their `startup` settings.

use std::{sync::Arc, time::Duration};

use futures_util::{StreamExt as _, future::join_all, stream};
use guestd_registry::task::ProgressSink;
use quorate_daemon::{status, telemetry::chain};
use quorate_formats::{
    datacenter::DatacenterConfig,
    guest::{
        VmConfig,
        startup::{self, Startup, Step},
    },
    paths::DATACENTER_CFG,
};
use quorate_proto::guest::v1::{StartAllRequest, StopAllRequest};
use quorate_types::{Reason, Vmid};
use tokio_util::sync::CancellationToken;
use tonic::Code;

use super::{
    start::{self, StartOptions},
    stop,
};
use crate::{
    admit::Caller,
    error::{Error, RegistryError},
    guests::Guests,
};

/// A guest's `startup` setting. An invalid one draws a warning elsewhere, and must not prevent a start or a shutdown.
pub(crate) fn startup_of(config: &VmConfig) -> Startup {
    Startup::parse(config.get("startup").unwrap_or_default()).unwrap_or_default()
}

/// Reads `datacenter.cfg`.
pub(crate) async fn datacenter(guests: &Guests) -> Result<DatacenterConfig, Error> {
    let file = guests.store.get(DATACENTER_CFG).await?;
    Ok(file.map(|file| DatacenterConfig::parse(&file.text())).unwrap_or_default())
}

/// Runs up to `workers` starts at once, beginning with the first. None is abandoned, whatever the others return.
pub(crate) async fn together<F: Future>(workers: u32, starts: Vec<F>) -> Vec<F::Output> {
    stream::iter(starts).buffer_unordered(workers.max(1) as usize).collect().await
}

/// One run over many guests.
pub(crate) struct Bulk {
    guests: Arc<Guests>,
    progress: ProgressSink,
    cancelled: CancellationToken,
    failed: Vec<Vmid>,
}

impl Bulk {
    /// A run that takes no further step after `cancelled`.
    pub(crate) fn new(guests: Arc<Guests>, progress: ProgressSink, cancelled: CancellationToken) -> Self {
        Self { guests, progress, cancelled, failed: Vec::new() }
    }

    /// Starts the guests, those of one `order` in parallel.
    pub(crate) async fn start(mut self, request: &StartAllRequest) -> Result<(), Error> {
        let is_wanted =
            |config: &VmConfig| !config.flag("template") && (request.force || config.flag("onboot"));
        let options = datacenter(&self.guests).await?;
        let mut workers =
            if request.max_workers == 0 { options.parallel_starts() } else { request.max_workers };
        // Concurrent starts count each other's memory, so the check could reject all of them although some fit.
        if options.requires_failover_capacity() {
            self.progress
                .log("guests start one after another, because datacenter.cfg requires failover capacity");
            workers = 1;
        }
        let steps = startup::plan(self.select(&request.vmids, false, is_wanted).await?);
        let mut delay = Duration::ZERO;
        for group in startup::groups(&steps) {
            self.cancelled.run_until_cancelled(tokio::time::sleep(std::mem::take(&mut delay))).await;
            let starts: Vec<_> = group.iter().map(|step| self.start_one(*step)).collect();
            let outcomes = together(workers, starts).await;
            for outcome in outcomes {
                match outcome {
                    Ok(then_wait) => delay = delay.max(then_wait),
                    Err(vmid) => self.failed.push(vmid),
                }
            }
            self.check_cancelled()?;
        }
        self.finish("started")
    }

    /// Returns the delay that the guest asks for if it was started, or its VMID if it has failed.
    async fn start_one(&self, Step { vmid, then_wait, .. }: Step) -> Result<Duration, Vmid> {
        if self.cancelled.is_cancelled() {
            return Ok(Duration::ZERO);
        }
        self.progress.log(format!("starting guest {vmid}"));
        match Box::pin(start::start(&self.guests, vmid, StartOptions::default())).await {
            Ok(()) => Ok(then_wait),
            Err(Error::Registry(RegistryError::Running(_))) => Ok(Duration::ZERO),
            Err(error) => {
                self.log_failure(vmid, &error);
                Err(vmid)
            }
        }
    }

    /// Shuts the guests down, those of one `order` in parallel.
    pub(crate) async fn stop(mut self, request: &StopAllRequest) -> Result<(), Error> {
        let mut queued = self.guests.own_vmids().await?;
        queued.retain(|vmid| request.vmids.is_empty() || request.vmids.contains(&vmid.get()));
        queued.retain(|vmid| {
            let is_restarting = self.guests.tasks.should_run(*vmid);
            self.guests.tasks.note_stop(*vmid);
            self.guests.outages.end(*vmid);
            self.guests.onboot.queue.cancel(*vmid) || is_restarting
        });
        // An automatic start that is under way holds the lock until its guest runs.
        for vmid in queued {
            drop(self.cancelled.run_until_cancelled(self.guests.lock_guest(vmid)).await);
        }
        let mut left = self.select(&request.vmids, true, |_| true).await?;
        for (_, startup) in left.iter_mut().filter(|_| request.timeout_ms != 0) {
            startup.down.get_or_insert(Duration::from_millis(request.timeout_ms));
        }
        while !left.is_empty() {
            self.check_cancelled()?;
            let first = startup::first_down(&left);
            left.retain(|(vmid, _)| first.iter().all(|(taken, _)| taken != vmid));
            let (guests, progress) = (&self.guests, &self.progress);
            let shut_down = |(vmid, timeout): (Vmid, Duration)| async move {
                progress.log(format!("shutting down guest {vmid}"));
                (vmid, stop::shut_down(guests, vmid, timeout, request.force_stop, Caller::USER).await)
            };
            let all = join_all(first.into_iter().map(shut_down).collect::<Vec<_>>());
            let outcomes = self.cancelled.run_until_cancelled(all).await;
            self.check_cancelled()?;
            for (vmid, outcome) in outcomes.into_iter().flatten() {
                match outcome {
                    Ok(true) => self.progress.log(format!("guest {vmid} timed out and was stopped forcibly")),
                    Ok(false) => {}
                    Err(error) => self.fail(vmid, &error),
                }
            }
        }
        self.finish("stopped")
    }

    /// The running or the stopped guests among `only`, or among all if that is empty.
    async fn select(
        &mut self,
        only: &[u32],
        running: bool,
        is_wanted: impl Fn(&VmConfig) -> bool,
    ) -> Result<Vec<(Vmid, Startup)>, Error> {
        let (only, mut selected) = (only.iter().collect::<std::collections::BTreeSet<_>>(), Vec::new());
        for vmid in self.guests.own_vmids().await? {
            if !only.is_empty() && !only.contains(&vmid.get()) || self.guests.is_running(vmid) != running {
                continue;
            }
            match self.guests.load_config(vmid).await {
                Ok(loaded) if !is_wanted(&loaded.config) => {}
                Ok(_) if self.guests.fencing.state_of(vmid).await?.is_managed => {
                    self.progress.log(format!("skipping guest {vmid}, which is managed by HA"));
                }
                Ok(loaded) => selected.push((vmid, startup_of(&loaded.config))),
                Err(error) => self.fail(vmid, &error.into()),
            }
        }
        Ok(selected)
    }

    fn log_failure(&self, vmid: Vmid, error: &Error) {
        self.progress.log(format!("guest {vmid} failed: {}", chain(error)));
    }

    fn fail(&mut self, vmid: Vmid, error: &Error) {
        self.log_failure(vmid, error);
        self.failed.push(vmid);
    }

    fn check_cancelled(&self) -> Result<(), Error> {
        if !self.cancelled.is_cancelled() {
            return Ok(());
        }
        let message = "the task was cancelled; no further guest is started or shut down";
        Err(status::error(
            Code::Aborted,
            Reason::TaskCancelled,
            message,
            [("node", self.guests.node.clone())],
        )
        .into())
    }

    fn finish(mut self, verb: &str) -> Result<(), Error> {
        self.failed.sort_unstable();
        if self.failed.is_empty() {
            return Ok(());
        }
        let vmids = self.failed.iter().map(Vmid::to_string).collect::<Vec<_>>().join(", ");
        let message = format!("these guests could not be {verb}: {vmids}; the task log has the causes");
        Err(status::error(Code::FailedPrecondition, Reason::GuestsFailed, message, [("vmids", vmids)]).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{FakeStore, guests};

    #[tokio::test]
    async fn stopall_cancels_the_restart_of_the_guests_that_it_selects() {
        let configd = FakeStore::default();
        let (_root, guests) = guests("hp1", &configd);
        let vmids = [100, 101].map(|vmid| Vmid::try_from(vmid).unwrap());
        for vmid in vmids {
            configd.put(&guests.vm_config_path(vmid), "lock: backup\n");
            guests.tasks.request_restart(vmid).unwrap();
        }
        let bulk = Bulk::new(guests.clone(), ProgressSink::new(|_| ()), CancellationToken::new());
        bulk.stop(&StopAllRequest { vmids: vec![100], ..StopAllRequest::default() }).await.unwrap();
        assert_eq!(vmids.map(|vmid| guests.tasks.should_run(vmid)), [false, true]);
    }
}
