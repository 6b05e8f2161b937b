//! Restores lost guests through guestd. No request has `force`, so guestd's reservation of the VMID is what keeps a guest from being
//! restored twice or overwritten, even by two recoveries at once.

use std::time::{Duration, Instant};

use clusterd_base::NodeAccess;
use quorate_client::Transaction;
use quorate_config_backup::paths::IMPORT_HOLD;
use quorate_daemon::client::{DEADLINE, DaemonChannel, deadline};
use quorate_formats::{
    guest::creation::{self, Creation},
    paths::guest_config,
};
use quorate_proto::{
    cluster::v1::RecoveryOutcome as Outcome,
    guest::v1::{
        CancelTaskRequest, ConfigEntry, RestoreContainerRequest, RestoreRequest, TaskEvent,
        backup_service_client::BackupServiceClient, container_service_client::ContainerServiceClient,
        task_event::Event,
    },
};
use quorate_types::{GuestKind, Reason};
use tonic::{Code, Streaming};

use super::{
    super::hold::Hold,
    lost::{self, Lost, Occupant},
    placement::Place,
};
use crate::{
    error::{Error, Result},
    procedure::{Context, Store},
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the node of an unfinished restore may fail to respond.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// How long an unfinished restore of an earlier attempt is waited for.
const WAIT_MAX: Duration = Duration::from_secs(24 * 3600);
/// How often a restore is requested while guestd restarts, or while that of an earlier attempt has yet to reserve the VMID.
const ATTEMPTS: usize = 30;

/// The restores of one recovery.
pub(super) struct Restorer<'a> {
    pub(super) node: &'a NodeAccess,
    pub(super) store: &'a Store,
    pub(super) context: &'a Context,
}

impl Restorer<'_> {
    /// Returns what has the guest's VMID. If nothing has, the guest's record is written, with which a restore continues that guest.
    pub(super) async fn claim(&self, guest: &Lost) -> Result<Occupant> {
        let (path, client) = (creation::path(guest.vmid), &self.node.store);
        // A new guest's commit changes this record, so the write below cannot replace that of a guest that appears meanwhile.
        let record = self.store.read(&path).await?;
        if let Some(found) = client.guest(guest.vmid.get()).await? {
            let kind = if found.r#type == "qemu" { GuestKind::Vm } else { GuestKind::Container };
            let Some(config) = client.get(&guest_config(&found.node, kind, guest.vmid)).await? else {
                return Ok(Occupant::Unfinished(found.node));
            };
            let record = client.get(&path).await?;
            let record = record.as_ref().map(|file| &file.content[..]);
            return Ok(guest.occupant(Some((found.node.as_str(), &config.content[..])), record));
        }
        let is_written = guest.is_in(record.as_ref().map(|file| &file.content[..]));
        if let Some(saved) = guest.record.clone().filter(|_| !is_written) {
            client.ensure_dir(creation::DIRECTORY).await?;
            let mut transaction = Transaction::default();
            let saved = Creation { allocated: Vec::new(), ..saved };
            transaction.put(path, saved.encode(), Some(record.map_or(0, |file| file.version)));
            self.store.transact(transaction).await?;
        }
        Ok(Occupant::Nothing)
    }

    /// Restores the guests of one node, one after the other, and records what became of each.
    pub(super) async fn restore_all(&self, guests: Vec<(&mut Lost, Place)>) {
        for (guest, place) in guests {
            if self.context.is_cancelled() {
                return;
            }
            let vmid = guest.vmid;
            self.context.step(format!("restoring guest {vmid} on node '{}'", place.node));
            match self.restore(guest, &place).await {
                Ok(node) => {
                    if node == place.node && !place.obstacle.is_empty() {
                        guest.report.detail = format!("it may not start there: {}", place.obstacle);
                    }
                    self.context.step(format!("restored guest {vmid} on node '{node}'"));
                    guest.arrive(Outcome::Restored, node);
                }
                Err(error) => {
                    self.context.warn(format!("guest {vmid} is not restored: {}", error.message()));
                    guest.fail(error.message().to_owned());
                }
            }
        }
    }

    /// Returns the node that has the guest. A restore outlives its caller, so after an error only the config store knows.
    async fn restore(&self, guest: &Lost, place: &Place) -> Result<String> {
        let (mut failure, mut attempts) = (None::<Error>, 0);
        loop {
            match self.settle(guest).await? {
                Occupant::Same(node) => return Ok(node),
                Occupant::Other(node) => {
                    return Err(Error::precondition(Reason::GuestExists, lost::in_use(&node)));
                }
                Occupant::Nothing | Occupant::Unfinished(_) => {}
            }
            if let Some(error) = failure.take() {
                let may_pass =
                    error.is_transient() || error.is(Reason::TaskRunning) || error.is(Reason::GuestExists);
                if !may_pass || attempts == ATTEMPTS {
                    return Err(error);
                }
                tokio::time::sleep(POLL_INTERVAL).await;
                continue;
            }
            attempts += 1;
            match self.request(guest, place).await {
                Ok(()) => return Ok(place.node.clone()),
                Err(error) => failure = Some(error),
            }
        }
    }

    /// Waits until the guest's VMID is no longer reserved.
    async fn settle(&self, guest: &Lost) -> Result<Occupant> {
        let (began, mut responded, mut is_noted) = (Instant::now(), Instant::now(), false);
        loop {
            self.context.check_not_cancelled()?;
            let node = match self.claim(guest).await? {
                Occupant::Unfinished(node) => node,
                occupant => return Ok(occupant),
            };
            if !std::mem::replace(&mut is_noted, true) {
                self.context
                    .note(format!("waiting for the unfinished guest {} on node '{node}'", guest.vmid));
            }
            if self.node.guests_of(&node, DEADLINE).await.is_some() {
                responded = Instant::now();
            }
            if responded.elapsed() > SILENCE_MAX || began.elapsed() > WAIT_MAX {
                let message =
                    format!("node '{node}' has reserved its VMID, and does not finish; check guestd there");
                return Err(Error::precondition(Reason::GuestLocked, message));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Runs one restore. It does not trust the backup with access to the host, because the devices and paths that the guest had
    /// may be other ones on the new hosts.
    async fn request(&self, guest: &Lost, place: &Place) -> Result<()> {
        let hold = self.store.read(IMPORT_HOLD).await?.map(|file| Hold::parse(&file.content)).transpose()?;
        let (vmid, archive, storage) = (guest.vmid.get(), guest.report.backup.clone(), place.storage.clone());
        let mut entries = Vec::new();
        if hold.is_some_and(|hold| hold.has_onboot(vmid)) {
            entries.push(ConfigEntry { key: "onboot".to_owned(), value: "0".to_owned() });
        }
        let guestd = self.node.channel_to(&place.node, "guestd").await?;
        if guest.kind == GuestKind::Vm {
            let request =
                RestoreRequest { vmid, archive, storage, entries, keep_identity: true, ..Default::default() };
            let events = BackupServiceClient::new(guestd.clone()).restore(request).await?.into_inner();
            self.follow(guestd, vmid, events, |response| (response.event, response.vmid)).await
        } else {
            let request = RestoreContainerRequest {
                vmid,
                archive,
                storage,
                entries,
                keep_identity: true,
                ..Default::default()
            };
            let events =
                ContainerServiceClient::new(guestd.clone()).restore_container(request).await?.into_inner();
            self.follow(guestd, vmid, events, |response| (response.event, response.vmid)).await
        }
    }

    /// Reports the log of a restore until its last message, which has the VMID, and passes a cancellation on.
    async fn follow<M>(
        &self,
        guestd: DaemonChannel,
        vmid: u32,
        mut responses: Streaming<M>,
        parts: fn(M) -> (Option<TaskEvent>, u32),
    ) -> Result<()> {
        loop {
            let response = tokio::select! {
                response = responses.message() => response?.map(parts),
                () = self.context.cancelled() => break,
            };
            match response {
                Some((_, 1..)) => return Ok(()),
                Some((Some(TaskEvent { event: Some(Event::Message(line)) }), _)) => {
                    let is_loss = line.contains("not restored") || line.contains("not in the archive");
                    let line = format!("guest {vmid}: {line}");
                    if is_loss { self.context.warn(line) } else { self.context.note(line) }
                }
                Some(_) => {}
                None => {
                    return Err(Error::new(Code::Unavailable, Reason::Incomplete, "its restore ended early"));
                }
            }
        }
        // The task may have just ended.
        let _ = BackupServiceClient::new(guestd)
            .cancel_task(deadline(CancelTaskRequest { vmid }, DEADLINE))
            .await;
        Err(Error::cancelled())
    }
}
