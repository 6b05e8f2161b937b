//! What the machine asks for, carried out in tasks of their own; each gives its answer back as an input.

use std::{
    fs,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use migration_core::{
    Channel, Failure, Input, Outcome, Owner, Ready, Resumed, Side, Sockets, State, Written,
    greeting::Protection, network::Kind, qmp::Command,
};
use quorate_daemon::client::deadline;
use quorate_proto::{
    guest::v1::{
        CommitRequest, EndMigrationRequest, GetOwnerRequest, GetOwnerResponse, MonitorRequest,
        ReleaseSourceRequest, ShutdownRequest, monitor_request::Command as Monitor,
    },
    migration::v1::{
        DiscardRequest, MigrationType, ResumeRequest, migrate_response::Event, receive_request::Begin,
        receive_response,
    },
};
use rustls_pki_types::ServerName;
use tokio::sync::{Mutex, mpsc};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::Status;

use super::{
    links::{Own, Peer},
    volumes::Copy,
};
use crate::{
    Node,
    begin::Begun,
    error::reason,
    local::{SLOW, WRITE},
    records::{self, Kept},
    throttle::Throttle,
    tls,
    told::Voice,
    tunnel::{self, Way},
};

/// Sockets in a guest's directory.
const MEMORY: &str = "mig-memory";
const DISKS: &str = "mig-disks";

/// The lines to both QEMUs.
#[derive(Default)]
struct Lines {
    own: Option<Own>,
    peer: Option<Peer>,
    way: Option<Way>,
}

/// Carries out one migration's outputs.
pub(super) struct Steps {
    shared: Arc<Shared>,
}

struct Shared {
    node: Arc<Node>,
    inputs: mpsc::Sender<Input>,
    voice: Voice,
    /// Writes wait for each other, and the end for all of them.
    record: Mutex<Kept>,
    writes: TaskTracker,
    begun: Option<Begun>,
    lines: std::sync::Mutex<Lines>,
    closed: CancellationToken,
    /// Since when a container was off, and for how long until it ran on the target.
    off: std::sync::Mutex<(Option<Instant>, Duration)>,
    /// Cancelled when files need not be copied any more.
    undone: CancellationToken,
    throttle: Throttle,
    id: String,
    vmid: u32,
    target: String,
    paused: bool,
    online: bool,
}

impl Steps {
    pub(super) fn new(
        node: Arc<Node>,
        inputs: mpsc::Sender<Input>,
        voice: Voice,
        kept: Kept,
        begun: Option<Begun>,
    ) -> Self {
        let record = &kept.record;
        let shared = Shared {
            id: record.id.clone(),
            vmid: record.vmid,
            target: record.target.clone(),
            paused: record.paused,
            online: record.online,
            throttle: Throttle::new(begun.as_ref().and_then(|begun| begun.plan.speed)),
            undone: CancellationToken::new(),
            record: Mutex::new(kept),
            writes: TaskTracker::new(),
            node,
            inputs,
            voice,
            begun,
            lines: std::sync::Mutex::default(),
            closed: CancellationToken::new(),
            off: std::sync::Mutex::default(),
        };
        Self { shared: Arc::new(shared) }
    }

    /// Runs a step; its answer goes to the machine.
    fn spawn<F: Future<Output = Input> + Send + 'static>(&self, step: impl FnOnce(Arc<Shared>) -> F) {
        let inputs = self.shared.inputs.clone();
        let work = step(self.shared.clone());
        let work = async move {
            let _ = inputs.send(work.await).await;
        };
        tokio::spawn(tracing::Instrument::instrument(work, tracing::Span::current()));
    }

    pub(super) fn prepare(&self) {
        self.spawn(|shared| async move {
            Input::Prepared(shared.prepare().await.map_err(|status| failure("PREPARE_FAILED", &status)))
        });
    }

    pub(super) fn copy(&self) {
        self.spawn(|shared| async move {
            Input::Copied(shared.copy().await.map_err(|status| failure("COPY_FAILED", &status)))
        });
    }

    pub(super) fn write(&self, state: State) {
        let token = self.shared.writes.token();
        self.spawn(move |shared| async move {
            let mut kept = shared.record.lock().await;
            kept.record.state = state;
            let written = kept.write(&shared.node.local).await;
            drop(token);
            Input::Wrote(state, written.map_err(|status| status.message().to_owned()))
        });
    }

    /// To the source's QEMU. Whoever undoes something without a line, such as after a restart, goes through its monitor.
    pub(super) fn to_source(&self, command: Command, undoing: bool) {
        let line = self.shared.lines().own.clone();
        match line {
            Some(line) if !line.is_broken() => line.command(command),
            _ if undoing => self.through_monitor(command),
            _ => {}
        }
    }

    fn through_monitor(&self, command: Command) {
        let shared = self.shared.clone();
        tokio::spawn(async move {
            let monitor = MonitorRequest { vmid: shared.vmid, command: Some(Monitor::Qmp(command.line())) };
            let answer = shared.node.local.guests().monitor(deadline(monitor, WRITE)).await;
            let side = Side::Source;
            let input = match answer.map(tonic::Response::into_inner) {
                Ok(answer) => {
                    let result = Ok(serde_json::from_str(&answer.output).unwrap_or_default());
                    Input::Reply { side, command, result }
                }
                Err(status) if reason(&status) == "GUEST_STOPPED" => {
                    Input::Lost { side, why: status.message().to_owned() }
                }
                Err(status) if reason(&status) == "MONITOR_REFUSED" => {
                    Input::Reply { side, command, result: Err(status.message().to_owned()) }
                }
                Err(status) => {
                    return tracing::info!(error = status.message(), "cannot talk to the guest's QEMU yet");
                }
            };
            let _ = shared.inputs.send(input).await;
        });
    }

    pub(super) fn to_target(&self, command: Command) {
        if let Some(line) = &self.shared.lines().peer {
            line.command(command);
        }
    }

    pub(super) fn close_tunnel(&self) {
        self.shared.closed.cancel();
    }

    /// The guest is stopped: nothing is held back any more.
    pub(super) fn lift_limit(&self) {
        self.shared.throttle.lift();
    }

    pub(super) fn commit(&self) {
        self.spawn(|shared| async move {
            let volumes = shared.record.lock().await.record.volumes.clone().into_iter().collect();
            let request = CommitRequest {
                vmid: shared.vmid,
                migration_id: shared.id.clone(),
                target: shared.target.clone(),
                volumes,
            };
            let done = shared.node.local.support().commit(deadline(request, WRITE)).await;
            Input::Commit(written(done.map(drop)))
        });
    }

    pub(super) fn void(&self) {
        self.spawn(|shared| async move {
            let request = EndMigrationRequest {
                vmid: shared.vmid,
                migration_id: shared.id.clone(),
                ..EndMigrationRequest::default()
            };
            let done = shared.node.local.support().end_migration(deadline(request, WRITE)).await;
            Input::Void(written(done.map(drop)))
        });
    }

    pub(super) fn ask_owner(&self) {
        self.spawn(|shared| async move {
            Input::Owner(shared.owner().await.map_err(|status| status.message().to_owned()))
        });
    }

    pub(super) fn stop_target(&self) {
        self.shared.undone.cancel();
        self.spawn(|shared| async move {
            let request = DiscardRequest { migration_id: shared.id.clone(), vmid: shared.vmid };
            let done = async {
                let mut peer = shared.node.peers.migration(&shared.target).await?;
                peer.discard(deadline(request, SLOW)).await
            };
            Input::TargetStopped(done.await.map(drop).map_err(|status| status.message().to_owned()))
        });
    }

    pub(super) fn resume_target(&self) {
        self.spawn(|shared| async move {
            let request = ResumeRequest {
                migration_id: shared.id.clone(),
                vmid: shared.vmid,
                stay_paused: shared.paused,
                // Who ran must run there, or it is told.
                offline: !shared.online && !shared.restarts(),
            };
            let done = async {
                let mut peer = shared.node.peers.migration(&shared.target).await?;
                peer.resume(deadline(request, WRITE)).await
            };
            Input::Resumed(match done.await.map(tonic::Response::into_inner) {
                Ok(answer) if answer.alive => {
                    shared.runs_there();
                    Resumed::Done
                }
                Ok(_) => Resumed::Gone,
                Err(status) => Resumed::Failed(status.message().to_owned()),
            })
        });
    }

    /// For how long a container was off that was restarted; zero for others.
    pub(super) fn was_off(&self) -> Duration {
        self.shared.off().1
    }

    pub(super) fn release_source(&self, with_disks: bool) {
        self.spawn(move |shared| async move {
            let free_volumes = match with_disks {
                true => shared.record.lock().await.record.free_volumes.clone(),
                false => Vec::new(),
            };
            let request = ReleaseSourceRequest {
                vmid: shared.vmid,
                migration_id: shared.id.clone(),
                nocheck: false,
                free_volumes,
            };
            let done = shared.node.local.support().release_source(deadline(request, SLOW)).await;
            Input::Released(match done {
                Ok(released) => Ok(released.into_inner().left_over),
                // The guest is back on this node: its process is not this migration's any more.
                Err(status) if reason(&status) == "MIGRATION_MISMATCH" => Ok(Vec::new()),
                Err(status) => Err(status.message().to_owned()),
            })
        });
    }

    /// Removes the sockets and the record; if that cannot be done now, what was left behind is taken up later and finds nothing to
    /// do.
    pub(super) async fn forget(&self, outcome: &Outcome) {
        self.shared.closed.cancel();
        // Steps that are still under way have a part in all of this: the lines are closed all the same.
        *self.shared.lines() = Lines::default();
        self.shared.writes.close();
        self.shared.writes.wait().await;
        if self.shared.online && matches!(outcome, Outcome::Stayed(_)) {
            // Of a daemon that was killed, too. As long as the record is there nobody else has sockets of these names.
            remove_sockets(
                &self.shared.node.peers.root().run_dir().join(format!("guests/{}", self.shared.vmid)),
            );
        }
        if let Err(status) = self.shared.record.lock().await.forget(&self.shared.node.local).await {
            tracing::warn!(error = status.message(), "the record stays behind");
        }
    }
}

impl Shared {
    fn lines(&self) -> std::sync::MutexGuard<'_, Lines> {
        self.lines.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    fn off(&self) -> std::sync::MutexGuard<'_, (Option<Instant>, Duration)> {
        self.off.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    fn runs_there(&self) {
        let mut off = self.off();
        if let Some(since) = off.0.take() {
            off.1 = since.elapsed();
        }
    }

    async fn owner(&self) -> Result<Owner, Status> {
        let ask = deadline(GetOwnerRequest { vmid: self.vmid }, WRITE);
        let owner = self.node.local.support().get_owner(ask).await?.into_inner();
        // Later than the owner: the commit has written both in one step.
        let is_committed = records::is_committed(&self.node.local, self.vmid, &self.id).await?;
        Ok(owner_of(&owner, is_committed, &self.node.name, &self.target, &self.id))
    }

    /// Whether it is a container that is to run when the migration is over.
    fn restarts(&self) -> bool {
        self.begun.as_ref().is_some_and(|begun| begun.shut_down.is_some())
    }

    async fn prepare(&self) -> Result<Ready, Status> {
        let Some(begun) = &self.begun else { return Err(Status::internal("a plan from before a restart")) };
        let begin = Begin {
            migration_id: self.id.clone(),
            vmid: self.vmid,
            source: self.node.name.clone(),
            config: begun.facts.config.clone(),
            machine: begun.facts.machine.clone(),
            online: self.online,
            volumes: begun.volumes.clone(),
            migration_network: begun.network.clone(),
            migration_type: match begun.kind {
                Kind::Secure => MigrationType::Secure.into(),
                Kind::Insecure => MigrationType::Insecure.into(),
            },
            paused: self.paused,
        };
        let (peer, ready) = Peer::open(&self.node, &self.target, begin, self.inputs.clone()).await?;
        self.lines().peer = Some(peer);
        self.record.lock().await.record.volumes = ready.volumes.clone().into_iter().collect();
        if !ready.endpoint.is_empty() {
            self.lines().way = Some(self.way(&ready)?);
            let how = if self.online { begun.kind.as_str() } else { Kind::Secure.as_str() };
            self.voice
                .tell(Event::Message(format!("data goes to {} at {}, {how}", self.target, ready.endpoint)));
        }
        if !self.online {
            if let Some(within) = begun.shut_down {
                // Last: until here everything could fail without the container noticing.
                let shut_down = self.undone.run_until_cancelled(self.shut_down(within)).await;
                shut_down.unwrap_or_else(|| Err(taken_back()))?;
            }
            return Ok(Ready::default());
        }
        let (own, attached) = Own::attach(&self.node, self.vmid, &self.id, self.inputs.clone()).await?;
        self.lines().own = Some(own);
        let is_lent = begun.kind == Kind::Insecure && !self.throttle.has_limit();
        // It saves both QEMUs a copy; under a limit that gains nothing.
        let multifd = !is_lent
            && !self.throttle.has_limit()
            && migration_core::host::takes_multifd(&begun.facts.machine);
        let sockets =
            Sockets { multifd, ..sockets(&attached.socket_directory, &ready.socket_directory, is_lent) };
        self.open_tunnel(&sockets, begun.kind)?;
        Ok(Ready { sockets, nodes: ready.block_nodes.into_iter().collect() })
    }

    fn no_tunnel(&self, why: &str) -> Status {
        Status::failed_precondition(format!("no tunnel to '{}': {why}", self.target))
    }

    fn way(&self, ready: &receive_response::Ready) -> Result<Way, Status> {
        let target = ServerName::try_from(self.target.clone());
        let target = target.map_err(|error| self.no_tunnel(&error.to_string()))?;
        let tls = tls::client(self.node.peers.root(), &[]);
        let tls = tls.map_err(|error| self.no_tunnel(&quorate_daemon::telemetry::chain(&error)))?;
        Ok(Way {
            id: self.id.clone(),
            secret: ready.secret.clone(),
            endpoint: ready.endpoint.clone(),
            target,
            tls,
            throttle: self.throttle.clone(),
        })
    }

    fn open_tunnel(&self, sockets: &Sockets, kind: Kind) -> Result<(), Status> {
        let way = self.lines().way.clone().ok_or_else(|| self.no_tunnel("the target has opened none"))?;
        let memory = if kind == Kind::Insecure { Protection::Plain } else { Protection::Tls };
        let purpose = if sockets.lent.is_some() { tunnel::LENT } else { "memory" };
        let channels = [
            (Channel::Memory, purpose, memory, &sockets.source_memory),
            // Disks hold more than memory does, and for longer: never in clear.
            (Channel::Disks, "disks", Protection::Tls, &sockets.source_disks),
        ];
        for (channel, name, protection, socket) in channels {
            let inputs = self.inputs.clone();
            let broken = move |why| drop(inputs.try_send(Input::Broken(channel, why)));
            let opened =
                tunnel::listen(way.clone(), name, protection, Path::new(socket), self.closed.clone(), broken);
            opened.map_err(|error| self.no_tunnel(&format!("{socket}: {error}")))?;
        }
        Ok(())
    }

    /// Copies the files of all disks that no process has open, one after the other.
    async fn copy(&self) -> Result<(), Status> {
        let mut volumes = self.record.lock().await.record.volumes.clone();
        if self.online {
            // QEMU copies what it has open.
            let facts = self.begun.iter().flat_map(|begun| &begun.facts.volumes);
            let open: Vec<&str> = facts
                .filter(|volume| !volume.block_node.is_empty())
                .map(|volume| &*volume.volume_id)
                .collect();
            volumes.retain(|volume, _| !open.contains(&volume.as_str()));
        }
        let way = self.lines().way.clone().ok_or_else(|| self.no_tunnel("the target has opened none"))?;
        let facts = self.begun.iter().flat_map(|begun| &begun.facts.volumes);
        let copied = facts.filter(|volume| volumes.contains_key(&volume.volume_id));
        let total = copied.map(|volume| volume.allocated_bytes).sum();
        let mut copy = Copy::new(&self.node, &self.id, way, self.inputs.clone(), total);
        let copied = self.undone.run_until_cancelled(copy.all(&volumes)).await;
        copied.unwrap_or_else(|| Err(taken_back()))
    }

    /// Shuts a container down; guestd starts it again where it lies when the migration is over.
    async fn shut_down(&self, within: Duration) -> Result<(), Status> {
        self.voice.tell(Event::Message("the container shuts down".to_owned()));
        self.off().0 = Some(Instant::now());
        let request = ShutdownRequest {
            vmid: self.vmid,
            timeout_ms: u64::try_from(within.as_millis()).unwrap_or(u64::MAX),
            force_stop: true,
            skip_lock: true,
            ..ShutdownRequest::default()
        };
        self.node.local.guests().shutdown(deadline(request, within + SLOW)).await.map(drop)
    }
}

fn taken_back() -> Status {
    Status::cancelled("the migration is taken back")
}

/// Who has the guest. Its configuration may have been moved by hand while its process runs here, also to the target: then the lease
/// is still this node's. And if it was started there from an older copy of its disks, then those here are the ones to keep.
fn owner_of(owner: &GetOwnerResponse, is_committed: bool, source: &str, target: &str, id: &str) -> Owner {
    if owner.node == source && owner.migration_id == id {
        Owner::Source
    } else if owner.node == source || owner.lease == source {
        Owner::SourceVoid
    } else if owner.node == target && is_committed {
        Owner::Target
    } else {
        Owner::Other
    }
}

/// Removes what QEMU was sent to in a guest's directory.
fn remove_sockets(directory: &Path) {
    for name in [MEMORY, DISKS] {
        let _ = fs::remove_file(directory.join(name));
    }
}

fn sockets(source: &str, target: &str, is_lent: bool) -> Sockets {
    Sockets {
        source_memory: format!("{source}/{MEMORY}"),
        source_disks: format!("{source}/{DISKS}"),
        target_memory: format!("{target}/{MEMORY}"),
        target_disks: format!("{target}/{DISKS}"),
        lent: is_lent.then(|| MEMORY.to_owned()),
        multifd: false,
    }
}

fn failure(fallback: &'static str, status: &Status) -> Failure {
    Failure::new(fallback, status.message())
}

/// That it can never take place any more is said by the configuration: it names another migration, or lies elsewhere.
fn written(done: Result<(), Status>) -> Written {
    match done {
        Ok(()) => Written::Done,
        Err(status)
            if ["MIGRATION_MISMATCH", "GUEST_ELSEWHERE", "GUEST_UNKNOWN"]
                .contains(&reason(&status).as_str()) =>
        {
            Written::Mismatch
        }
        Err(status) => Written::Failed(status.message().to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_owner_of_a_guest_is_read_from_its_configuration_its_lease_and_the_record() {
        let owner = |is_committed: bool, node: &str, id: &str, lease: &str| {
            let (node, migration_id, lease) = (node.to_owned(), id.to_owned(), lease.to_owned());
            let owner = GetOwnerResponse { node, migration_id, lease, ..GetOwnerResponse::default() };
            owner_of(&owner, is_committed, "hp1", "hp2", "m1")
        };
        assert_eq!(owner(false, "hp1", "m1", "hp1"), Owner::Source);
        assert_eq!(owner(false, "hp1", "", "hp1"), Owner::SourceVoid);
        assert_eq!(owner(false, "hp1", "m2", ""), Owner::SourceVoid);
        assert_eq!(owner(true, "hp2", "m1", "hp2"), Owner::Target);
        assert_eq!(owner(true, "hp2", "", ""), Owner::Target, "it was off, or is by now");
        // Given to another node after the target had it.
        assert_eq!(owner(true, "hp3", "m1", "hp2"), Owner::Other);
        for elsewhere in ["hp2", "hp3"] {
            assert_eq!(
                owner(false, elsewhere, "m1", "hp1"),
                Owner::SourceVoid,
                "moved by hand while it runs here"
            );
            assert_eq!(owner(false, elsewhere, "", elsewhere), Owner::Other, "and started there");
            assert_eq!(owner(false, elsewhere, "m1", ""), Owner::Other, "moved by hand while it was off");
        }
    }
}
