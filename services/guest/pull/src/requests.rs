//! Turns the requests to pull guests and to give them back into jobs.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use futures_util::future::join_all;
use guestd_registry::Read;
use pull_core::{Goal, Phase};
use quorate_daemon::{status, telemetry::chain};
use quorate_proto::guest::v1::{self as api, TaskEvent};
use quorate_types::{Reason, Vmid};
use tonic::{Code, Status};

use crate::{
    Error, Pulls, Result, Volumes, configs,
    driver::Job,
    node_check,
    platform::Platform,
    record::{self, Record, Stored, new_token},
    source::{Guest, Options, Shutdown},
    ssh::{Ssh, printable},
    transfer,
};

/// The default of `PullShutdown.timeout_seconds`.
const SHUTDOWN_SECONDS: u32 = 180;
/// The most guests in a request.
const GUESTS_MAX: usize = 1000;

/// Receives the events of each guest.
pub(crate) type Events = Arc<dyn Fn(Vmid, TaskEvent) + Send + Sync>;

/// What a request means for one guest.
enum Plan {
    Continue(Box<Stored>),
    Begin(Box<Guest>),
}

impl Pulls {
    /// `PullGuests`. All guests are recorded before the first is copied, so that a restart resumes them all.
    pub(crate) async fn pull(
        &self,
        request: api::PullGuestsRequest,
        events: Events,
    ) -> Result<Vec<api::PulledGuest>, Status> {
        let (source, names) = (request.source.unwrap_or_default(), request.guests);
        let ssh = Ssh::new(&source)?;
        check_names(&names)?;
        let template = Record {
            phase: Phase::Copying,
            node: self.registry.node.clone(),
            id: String::new(),
            address: source.address,
            ssh_config: source.ssh_config,
            platform: Platform::Proxmox,
            guest: String::new(),
            options: options(request.options, request.target_vmid, &names)?,
            shutdown: shutdown(request.shutdown),
            bytes_per_second: request.bytes_per_second,
            volumes: Volumes::default(),
            switch: None,
        };
        let jobs = self.admit(&ssh, &names, template).await?;
        self.run_all(names, jobs, events).await
    }

    /// `UndoPull`.
    pub(crate) async fn undo(
        &self,
        request: api::UndoPullRequest,
        events: Events,
    ) -> Result<Vec<api::PulledGuest>, Status> {
        let (ssh, names) = (Ssh::new(&request.source.unwrap_or_default())?, request.guests);
        check_names(&names)?;
        let (records, mut jobs) = (record::all(&self.registry).await?, Vec::new());
        for name in &names {
            let message =
                format!("guest '{}' was not pulled from {}, or was given back", printable(name), ssh.host());
            let stored =
                find(&records, &ssh, name).ok_or(Error::Rejected { reason: Reason::PullUnknown, message })?;
            self.check_node(stored).await?;
            jobs.push(Job {
                shutdown: Some(shutdown(request.shutdown)),
                ..Job::new(stored.vmid, Goal::Undo)
            });
        }
        for job in jobs.iter().filter(|job| self.guest_turns.of(job.vmid).try_lock().is_err()) {
            // It fails if the pull has just ended.
            let _ = self.registry.tasks.cancel(job.vmid);
        }
        self.run_all(names, jobs, events).await
    }

    /// Checks all guests, and then gives each new one its placeholder and its record.
    async fn admit(&self, ssh: &Ssh, names: &[String], mut template: Record) -> Result<Vec<Job>> {
        let _admission = self.admission.lock().await;
        let records = record::all(&self.registry).await?;
        if names.iter().any(|name| find(&records, ssh, name).is_none()) {
            template.platform = Platform::detect(ssh).await?;
        }
        let (mut plans, mut obstacles) = (Vec::new(), Vec::new());
        for name in names {
            match self.plan(&records, ssh, name, &template).await {
                Ok(plan) => plans.push(plan),
                Err(error @ Error::Rejected { .. }) => {
                    obstacles.push(format!("{}: {error}", printable(name)))
                }
                Err(error) => return Err(error),
            }
        }
        if !obstacles.is_empty() {
            return Err(Error::blocked(format!(
                "nothing was changed; cannot pull {}",
                obstacles.join("; nor ")
            )));
        }
        let mut jobs = Vec::new();
        for (name, plan) in names.iter().zip(plans) {
            let job = match plan {
                Plan::Continue(stored) => self.update(*stored, &template).await,
                Plan::Begin(guest) => {
                    self.begin(*guest, Record { guest: name.clone(), ..template.clone() }).await
                }
            };
            jobs.push(job.map_err(|error| match jobs.is_empty() {
                true => error,
                false => Error::blocked(format!(
                    "cannot pull {}: {}; repeat the command for the guests before it, or add '--undo'",
                    printable(name),
                    chain(&error)
                )),
            })?);
        }
        Ok(jobs)
    }

    async fn plan(&self, records: &[Stored], ssh: &Ssh, name: &str, template: &Record) -> Result<Plan> {
        if let Some(stored) = find(records, ssh, name) {
            self.check_node(stored).await?;
            let (vmid, old, new) = (stored.vmid, &stored.record.options, &template.options);
            return match stored.record.phase {
                Phase::Undoing | Phase::Discarding => {
                    Err(Error::blocked("its undo is incomplete; repeat that first"))
                }
                Phase::Done if self.registry.find_config(vmid, Read::Latest).await?.is_none() => {
                    Err(Error::blocked(format!(
                        "it has arrived as guest {vmid}, which was then destroyed; '--undo' restores the original"
                    )))
                }
                _ if new.vmid.is_some_and(|number| number != vmid.get())
                    || new.storage.is_some() && new.storage != old.storage =>
                {
                    Err(Error::blocked("its pull has begun with another VMID or storage; '--undo' ends that"))
                }
                _ => Ok(Plan::Continue(Box::new(stored.clone()))),
            };
        }
        let source = template.platform.source(ssh.clone());
        let guest = source.describe(&self.registry, name, &template.options).await?;
        let is_same = |stored: &&Stored| {
            let (record, copies) = (&stored.record, &stored.record.volumes.copies);
            record.ssh().is_ok_and(|other| other.host() == ssh.host())
                && record.phase != Phase::Done
                && guest.disks.iter().any(|disk| copies.values().any(|copy| copy.location == disk.location))
        };
        if let Some(Stored { record, .. }) = records.iter().find(is_same) {
            return Err(Error::blocked(format!("it is being pulled as '{}'", printable(&record.guest))));
        }
        if let Some(vmid) = template.options.vmid.map(Vmid::try_from).transpose()?.or(guest.vmid) {
            let is_recorded =
                records.iter().any(|stored| stored.vmid == vmid && stored.record.phase != Phase::Done);
            if is_recorded || self.registry.placement(vmid).await?.is_some() {
                return Err(Error::blocked(taken(vmid)));
            }
        }
        let obstacles = node_check::obstacles(guest.kind, &guest.config).await;
        if !obstacles.is_empty() {
            return Err(Error::blocked(printable(&obstacles.join("; "))));
        }
        Ok(Plan::Begin(Box::new(guest)))
    }

    async fn begin(&self, guest: Guest, template: Record) -> Result<Job> {
        let (id, records) = (new_token(), record::all(&self.registry).await?);
        let describe = |vmid: Vmid, volumes: Volumes| {
            let record = Record { id: id.clone(), volumes, ..template.clone() };
            // The record of a destroyed guest is replaced. Any other makes the commit fail.
            let former =
                records.iter().find(|stored| stored.vmid == vmid && stored.record.phase == Phase::Done);
            (
                configs::placeholder(&record, &guest),
                record.write(vmid, former.map_or(0, |stored| stored.version)),
            )
        };
        self.registry.store.ensure_dir(record::DIRECTORY).await?;
        let requested = template.options.vmid.or(guest.vmid.map(Vmid::get)).unwrap_or(0);
        let vmid = self.host.reserve(requested, &guest, &describe).await?;
        let mut job = Job { notes: guest.notes, ..Job::new(vmid, Goal::Pull) };
        if let Some(stored) = record::load(&self.registry, vmid).await? {
            job.hashes = transfer::hashes_of_new(&self.registry, &stored.record).await?;
        }
        Ok(job)
    }

    /// Gives a paused pull the settings of the new request.
    async fn update(&self, Stored { vmid, version, record }: Stored, template: &Record) -> Result<Job> {
        if record.phase == Phase::Paused {
            let Record { ssh_config, shutdown, bytes_per_second, options, .. } = template.clone();
            let options =
                Options { bridges: options.bridges, trust: options.trust, ..record.options.clone() };
            let record = Record { ssh_config, options, shutdown, bytes_per_second, ..record };
            self.registry.store.transact(record.write(vmid, version)).await?;
        }
        Ok(Job::new(vmid, Goal::Pull))
    }

    /// Only one node may execute the steps of a pull: the one with the guest, or else the one that has begun it.
    async fn check_node(&self, Stored { vmid, record, .. }: &Stored) -> Result<()> {
        let node = match (record.phase, self.registry.placement(*vmid).await?) {
            (Phase::Done, Some(placement)) => placement.node,
            (Phase::Done, None) => return Ok(()),
            _ => record.node.clone(),
        };
        match node == self.registry.node {
            true => Ok(()),
            false => Err(Error::blocked(format!("guest {vmid} is on node '{node}'; add '--at {node}'"))),
        }
    }

    async fn run_all(
        &self,
        names: Vec<String>,
        jobs: Vec<Job>,
        events: Events,
    ) -> Result<Vec<api::PulledGuest>, Status> {
        let user = &quorate_task::user();
        let runs = names.into_iter().zip(jobs).map(|(guest, job)| {
            let (vmid, events) = (job.vmid, events.clone());
            let job = Job { send: Arc::new(move |event| events(vmid, event)), ..job };
            let pulled = move |downtime: Duration| api::PulledGuest {
                guest,
                vmid: vmid.get(),
                downtime_ms: downtime.as_millis() as u64,
            };
            async move { self.drive(job, user).await.map(pulled) }
        });
        let (mut pulled, mut failures) = (Vec::new(), Vec::new());
        for result in join_all(Vec::from_iter(runs)).await {
            match result {
                Ok(guest) => pulled.push(guest),
                Err(status) => failures.push(status),
            }
        }
        match &failures[..] {
            [] => Ok(pulled),
            [first, ..] if pulled.len() + failures.len() == 1 || self.shutdown.is_cancelled() => {
                Err(first.clone())
            }
            _ => {
                let causes = Vec::from_iter(failures.iter().map(Status::message)).join("; ");
                let message = format!(
                    "{} of {} guests failed: {causes}",
                    failures.len(),
                    failures.len() + pulled.len()
                );
                Err(status::plain(Code::Aborted, Reason::PullFailed, message))
            }
        }
    }
}

pub(crate) fn find<'a>(records: &'a [Stored], ssh: &Ssh, name: &str) -> Option<&'a Stored> {
    let is_from_host = |record: &Record| record.ssh().is_ok_and(|other| other.host() == ssh.host());
    records.iter().find(|stored| stored.record.guest == name && is_from_host(&stored.record))
}

pub(crate) fn check_names(names: &[String]) -> Result<()> {
    let is_valid = |name: &String| (1..=255).contains(&name.len()) && !name.contains(char::is_control);
    if !(1..=GUESTS_MAX).contains(&names.len()) || BTreeSet::from_iter(names).len() != names.len() {
        return Err(Error::invalid("guests", format!("expected 1 to {GUESTS_MAX} different guests")));
    }
    match names.iter().all(is_valid) {
        true => Ok(()),
        false => Err(Error::invalid("guests", "expected names of 1 to 255 bytes without control characters")),
    }
}

fn shutdown(requested: Option<api::PullShutdown>) -> Shutdown {
    let api::PullShutdown { timeout_seconds, force_stop } = requested.unwrap_or_default();
    Shutdown {
        timeout_seconds: if timeout_seconds == 0 { SHUTDOWN_SECONDS } else { timeout_seconds },
        force_stop,
    }
}

/// The options of a request for these guests.
pub(crate) fn options(
    chosen: Option<api::PullOptions>,
    target_vmid: u32,
    names: &[String],
) -> Result<Options> {
    if target_vmid != 0 && names.len() != 1 {
        return Err(Error::invalid("target_vmid", "it needs a single guest"));
    }
    let chosen = chosen.unwrap_or_default();
    Ok(Options {
        storage: Some(chosen.storage).filter(|storage| !storage.is_empty()),
        bridges: chosen.bridges.into_iter().collect(),
        trust: chosen.trust,
        vmid: Some(target_vmid).filter(|vmid| *vmid != 0),
    })
}

/// The obstacle of a VMID that is in use.
pub(crate) fn taken(vmid: Vmid) -> String {
    format!("VMID {vmid} is taken here; choose another with '--target-vmid'")
}
