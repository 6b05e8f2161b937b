//! The target's end of the `Receive` stream: allocates volumes, starts the incoming QEMU, opens the tunnel and relays QMP.

use std::{collections::BTreeSet, path::Path, sync::Arc, time::Duration};

use data_encoding::HEXLOWER;
use migration_core::qmp::allowed_at_target;
use quorate_daemon::{client::deadline, scoped::ScopedIp, status};
use quorate_formats::{cidr::Cidr, guest::VolumeId};
use quorate_proto::{
    guest::v1::{
        AllocateVolumeRequest, FreeVolumeRequest, QmpRequest, QmpResponse, StartIncomingRequest,
        StartIncomingResponse,
        qmp_request::{Attach, Command as QmpCommand, Request as ToQmp},
        qmp_response::{Reply as QmpReply, Response as FromQmp, reply::Result as QmpResult},
    },
    migration::v1::{
        IncomingVolume, MigrationType, ReceiveRequest, ReceiveResponse,
        receive_request::{Begin, Command, Request as PeerRequest},
        receive_response::{Event, Ready, Reply, Response as PeerResponse, reply::Result as PeerResult},
    },
};
use quorate_types::Reason;
use tokio::sync::mpsc;
use tokio_stream::{StreamExt as _, wrappers::ReceiverStream};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status, Streaming};

use crate::{
    Node,
    error::{Error, Result},
    incoming::{self, Entry, PendingVolume},
    local::SLOW_TIMEOUT,
    tls,
    tunnel::{self, Sockets, TunnelServer},
};

/// Responses and events buffered for the source.
const CHANNEL_CAPACITY: usize = 64;
/// guestd's QMP extension that fails with the class `StorageFull` once one of the `storages` is down to its reserve.
const WATCH_SPACE: &str = "__quorate_watch-space";
/// The ID of that command. The source counts from 1.
const WATCH_SPACE_ID: u64 = u64::MAX;
/// How long the tunnel stays open after a shortage, so that the source fails with that cause and closes the tunnel itself.
const SHORTAGE_GRACE: Duration = Duration::from_secs(1);

/// What the target sends to the source.
pub(crate) type Responses = ReceiverStream<Result<ReceiveResponse, Status>>;
type ResponseSender = mpsc::Sender<Result<ReceiveResponse, Status>>;

/// This node's address in the migration network, or its first link address if no network is set.
pub(crate) async fn address(node: &Node, network: &str) -> Result<ScopedIp, String> {
    let network = (!network.is_empty()).then(|| network.parse::<Cidr>()).transpose();
    let network = network.map_err(|error| error.to_string())?;
    quorate_pki::transfer::own_address(&node.local.store, node.peers.root(), &node.config, network).await
}

/// Begins an incoming migration, and serves it in the background until the source's stream ends.
pub(crate) async fn receive(node: Arc<Node>, mut requests: Streaming<ReceiveRequest>) -> Result<Responses> {
    let begin = read_begin(&mut requests).await?;
    let (responses, stream) = mpsc::channel(CHANNEL_CAPACITY);
    let work = async move {
        let closed = CancellationToken::new();
        let served = serve(&node, begin, &mut requests, &responses, &closed).await;
        closed.cancel();
        if let Err(error) = served {
            let _ = responses.send(Err(error.into())).await;
        }
    };
    tokio::spawn(tracing::Instrument::in_current_span(work));
    Ok(ReceiverStream::new(stream))
}

async fn serve(
    node: &Arc<Node>,
    begin: Begin,
    requests: &mut Streaming<ReceiveRequest>,
    responses: &ResponseSender,
    closed: &CancellationToken,
) -> Result<()> {
    let guard = node.incoming.lock_migration(&begin.migration_id).await;
    let (ready, qmp) = match prepare(node, &begin, closed).await {
        Ok(ready) => ready,
        Err(error) => {
            // No data has arrived yet, so the allocations can be discarded immediately.
            if let Some(entry) = node.incoming.get(&begin.migration_id) {
                let _ = incoming::discard_locked(node, &entry).await;
            }
            return Err(error);
        }
    };
    drop(guard);
    respond(responses, PeerResponse::Ready(ready)).await;
    let Some((commands, mut qmp_output)) = qmp else {
        // An offline migration has no QEMU; the stream only signals that the source is alive.
        while requests.next().await.is_some() {}
        return Ok(());
    };
    loop {
        tokio::select! {
            request = requests.next() => match request {
                Some(Ok(ReceiveRequest { request: Some(PeerRequest::Command(command)) })) => {
                    forward_command(command, &commands, responses).await;
                }
                Some(Ok(_)) => {}
                _ => return Ok(()),
            },
            output = qmp_output.next() => match output {
                Some(Ok(QmpResponse { response: Some(FromQmp::Reply(reply)) })) if reply.id == WATCH_SPACE_ID => {
                    if let Some(status) = shortage(reply) {
                        let _ = responses.send(Err(status)).await;
                        tokio::time::sleep(SHORTAGE_GRACE).await;
                        return Ok(());
                    }
                }
                Some(Ok(output)) => {
                    if let Some(response) = peer_response(output) {
                        respond(responses, response).await;
                    }
                }
                _ => {
                    respond(responses, PeerResponse::Closed("lost the connection to guestd on the target".into())).await;
                    return Ok(());
                }
            },
        }
    }
}

type Qmp = (mpsc::Sender<QmpRequest>, Streaming<QmpResponse>);

/// Prepares everything that the source needs before it sends data.
async fn prepare(node: &Node, begin: &Begin, closed: &CancellationToken) -> Result<(Ready, Option<Qmp>)> {
    let mut entry = Entry {
        id: begin.migration_id.clone(),
        vmid: begin.vmid,
        source: begin.source.clone(),
        online: begin.online,
        paused: begin.paused,
        volumes: Vec::new(),
        pending_volume: None,
    };
    let mut ready = Ready::default();
    node.incoming.write(&entry)?;
    for volume in transferred(begin).filter(|volume| volume.provided) {
        let id = provided_id(volume)?;
        // A job's replica outlives an aborted migration, so it is not journaled.
        if !volume.is_replica {
            entry.volumes.push(id.clone());
            node.incoming.write(&entry)?;
        }
        incoming::check_provided(node, &entry, &volume.storage, &id).await?;
        ready.volumes.insert(volume.volume_id.clone(), id);
    }
    for volume in transferred(begin).filter(|volume| !volume.provided) {
        let name = kept_name(node, volume).await?;
        entry.pending_volume = Some(PendingVolume::begin(node, begin.vmid, &volume.storage).await?);
        node.incoming.write(&entry)?;
        let request = AllocateVolumeRequest {
            storage: volume.storage.clone(),
            vmid: begin.vmid,
            virtual_bytes: volume.virtual_bytes,
            format: volume.format.clone(),
            name,
            for_copy: true,
        };
        let allocated =
            node.local.storage().allocate_volume(deadline(request, SLOW_TIMEOUT)).await?.into_inner();
        let Some(allocated) = allocated.volume else {
            return Err(Error::Internal("guestd returned no volume for the allocation".into()));
        };
        entry.volumes.push(allocated.volume_id.clone());
        entry.pending_volume = None;
        node.incoming.write(&entry)?;
        ready.volumes.insert(volume.volume_id.clone(), allocated.volume_id);
    }
    ready.secret = HEXLOWER.encode(&rand::random::<[u8; 16]>());
    if !begin.online {
        if transferred(begin).next().is_some() {
            ready.endpoint = open_tunnel(node, begin, &ready, closed).await?;
        }
        return Ok((ready, None));
    }
    let started = start_incoming(node, begin, &ready).await?;
    ready.block_nodes = started.block_nodes;
    ready.socket_directory = started.socket_directory;
    ready.endpoint = open_tunnel(node, begin, &ready, closed).await?;
    let qmp = attach(node, begin).await?;
    Ok((ready, Some(qmp)))
}

/// The volumes that receive data. A current synchronous replica does not.
fn transferred(begin: &Begin) -> impl Iterator<Item = &IncomingVolume> {
    begin.volumes.iter().filter(|volume| !(begin.swaps_replica && volume.is_replica))
}

/// The ID that a volume sent by replication has on the target. A linked clone arrives as a full copy.
pub(crate) fn provided_id(volume: &IncomingVolume) -> Result<String> {
    let parsed = volume.volume_id.parse::<VolumeId>();
    let parsed = parsed.map_err(|error| Error::invalid_field("volume_id", error))?;
    Ok(format!("{}:{}", volume.storage, parsed.file_name()))
}

/// The name that a cloud-init volume or a snapshot's memory keeps on this node, because it is recognized by that; empty for other
/// volumes, which take the next free one. A leftover of that name, from before a failover, is deleted.
async fn kept_name(node: &Node, volume: &IncomingVolume) -> Result<String> {
    let is_memory = |id: &VolumeId| {
        volume.key.ends_with(".vmstate") && id.is_file() && id.file_name().contains("-memory-")
    };
    let Some(id) = volume.volume_id.parse::<VolumeId>().ok().filter(|id| id.is_cloudinit() || is_memory(id))
    else {
        return Ok(String::new());
    };
    // Its name depends on the type of the storage.
    let storages = node.local.storage_config().await?;
    let target =
        storages.get(&volume.storage).filter(|storage| !id.is_file() || !storage.capabilities().has_files);
    let label = id.file_name().splitn(3, '-').nth(2).and_then(|rest| rest.split('.').next());
    let renamed = || target?.volume_id(id.owner()?, label?, volume.format.parse().ok()?).ok();
    let id = renamed().unwrap_or(id);
    let leftover = FreeVolumeRequest { volume_id: format!("{}:{}", volume.storage, id.name()) };
    node.local.storage().free_volume(deadline(leftover, SLOW_TIMEOUT)).await?;
    Ok(id.name().to_owned())
}

async fn start_incoming(node: &Node, begin: &Begin, ready: &Ready) -> Result<StartIncomingResponse> {
    // guestd takes these for new volumes, and skips the zeroes that are written to them.
    let allocated = begin.volumes.iter().filter(|volume| !volume.provided);
    let request = StartIncomingRequest {
        vmid: begin.vmid,
        migration_id: begin.migration_id.clone(),
        config: begin.config.clone(),
        volumes: ready.volumes.clone(),
        machine: begin.machine.clone(),
        source: begin.source.clone(),
        disk_bytes: allocated.map(|volume| (volume.key.clone(), volume.virtual_bytes)).collect(),
        swaps_replica: begin.swaps_replica,
    };
    let limit = SLOW_TIMEOUT + quorate_formats::guest::start_timeout::extra_for_file(&begin.config);
    Ok(node.local.support().start_incoming(deadline(request, limit)).await?.into_inner())
}

/// Starts listening for tunnel connections; returns the address.
async fn open_tunnel(
    node: &Node,
    begin: &Begin,
    ready: &Ready,
    closed: &CancellationToken,
) -> Result<String> {
    let failed = |cause: String| Error::Listen { node: node.name.clone(), cause };
    let address = address(node, &begin.migration_network).await.map_err(failed)?;
    let tls = tls::server(node.peers.root());
    let tls = tls.map_err(|error| failed(error.message()))?;
    let directory = Path::new(&ready.socket_directory);
    let server = TunnelServer {
        id: begin.migration_id.clone(),
        secret: ready.secret.clone(),
        qemu: begin
            .online
            .then(|| Sockets { memory: directory.join("mig-memory"), disks: directory.join("mig-disks") }),
        volumes: node.volumes.get().cloned().unwrap_or_default(),
        plain_memory: begin.migration_type() == MigrationType::Insecure,
        tls,
    };
    let bound = tunnel::accept(address, server, closed.clone()).await;
    let bound = bound
        .map_err(|error| failed(format!("cannot bind a port from 60000 to 60050 on {address}: {error}")))?;
    Ok(bound.to_string())
}

async fn attach(node: &Node, begin: &Begin) -> Result<Qmp> {
    let (commands, to_guestd) = mpsc::channel(CHANNEL_CAPACITY);
    let attach = Attach { vmid: begin.vmid, migration_id: begin.migration_id.clone() };
    let first = QmpRequest { request: Some(ToQmp::Attach(attach)) };
    let _ = commands.send(first).await;
    let qmp_output = node.local.support().qmp(ReceiverStream::new(to_guestd)).await?.into_inner();
    let storages: BTreeSet<&str> = transferred(begin).map(|volume| volume.storage.as_str()).collect();
    if !storages.is_empty() {
        let watch = QmpCommand {
            id: WATCH_SPACE_ID,
            execute: WATCH_SPACE.to_owned(),
            arguments: serde_json::json!({ "storages": storages }).to_string(),
            ..QmpCommand::default()
        };
        let _ = commands.send(QmpRequest { request: Some(ToQmp::Command(watch)) }).await;
    }
    Ok((commands, qmp_output))
}

/// The error in a reply to [`WATCH_SPACE`]. Only one class of error is a shortage.
fn shortage(reply: QmpReply) -> Option<Status> {
    match reply.result? {
        QmpResult::Error(error) if error.class == "StorageFull" => {
            Some(status::plain(Code::ResourceExhausted, Reason::StorageFull, error.description))
        }
        _ => None,
    }
}

/// Forwards a QMP command if it is on the allowlist.
async fn forward_command(command: Command, commands: &mpsc::Sender<QmpRequest>, responses: &ResponseSender) {
    if !allowed_at_target(&command.execute) {
        let error = format!("QMP command '{}' is not allowed from the migration source", command.execute);
        let reply = Reply { id: command.id, result: Some(PeerResult::Error(error)) };
        return respond(responses, PeerResponse::Reply(reply)).await;
    }
    let command = QmpCommand {
        id: command.id,
        execute: command.execute,
        arguments: command.arguments,
        oob: false,
        timeout_ms: 0,
    };
    let _ = commands.send(QmpRequest { request: Some(ToQmp::Command(command)) }).await;
}

/// A reply or event from guestd, in the form in which the source reads those of both QEMUs.
pub(crate) fn peer_response(output: QmpResponse) -> Option<PeerResponse> {
    Some(match output.response? {
        FromQmp::Reply(reply) => {
            let result = match reply.result {
                Some(QmpResult::Returned(json)) => PeerResult::Returned(json),
                Some(QmpResult::Error(error)) => PeerResult::Error(error.description),
                Some(QmpResult::TimedOut(_)) | None => PeerResult::Error("the QMP command timed out".into()),
            };
            PeerResponse::Reply(Reply { id: reply.id, result: Some(result) })
        }
        FromQmp::Event(event) => PeerResponse::Event(Event { name: event.name, data: event.data }),
        FromQmp::Closed(closed) => PeerResponse::Closed(format!("QEMU exited: {}", closed.stderr.trim())),
        FromQmp::Attached(_) => return None,
    })
}

async fn respond(responses: &ResponseSender, response: PeerResponse) {
    let _ = responses.send(Ok(ReceiveResponse { response: Some(response) })).await;
}

/// Reads the first request, which must be `Begin`.
async fn read_begin(requests: &mut Streaming<ReceiveRequest>) -> Result<Begin> {
    match requests.next().await {
        Some(Ok(ReceiveRequest { request: Some(PeerRequest::Begin(begin)) })) => {
            let parsed = begin.migration_id.parse::<migration_core::MigrationId>();
            parsed.map_err(|error| Error::invalid_field("migration_id", error))?;
            Ok(begin)
        }
        Some(Err(status)) => Err(status.into()),
        _ => Err(Error::peer("source", "the first message of the stream is not 'begin'")),
    }
}
