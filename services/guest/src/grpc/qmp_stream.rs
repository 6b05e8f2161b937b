//! QMP of a guest under its migration, as a stream.

use std::{os::fd::AsRawFd as _, sync::Arc, time::Duration};

use guest_core::qmp::{CommandError, Event};
use guestd_qemu::{
    mirror,
    qmp::{COMMAND_TIMEOUT, QmpError},
    vm::Vm,
};
use guestd_registry::engine::space;
use guestd_replication::migration::before_mirror;
use prost_types::Timestamp;
use quorate_daemon::{status::invalid_field, telemetry::chain};
use quorate_proto::guest::v1::{
    QmpRequest, QmpResponse,
    qmp_request::{Attach, Command, Request as RequestKind},
    qmp_response::{self, Response as ResponseKind, reply::Result as Outcome},
};
use quorate_types::Vmid;
use serde_json::Value;
use tokio::sync::{broadcast::error::RecvError, mpsc};
use tokio_stream::{StreamExt as _, wrappers::ReceiverStream};
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use super::ResponseStream;
use crate::{
    error::{Error, RegistryError, VmError},
    guests::Guests,
    ops::{
        disk::live_copy,
        migrate::{self, fd_passing::PassedSocket, flush},
        timeout_or,
    },
};

/// Answers that a slow reader may be behind.
const CHANNEL_CAPACITY: usize = 64;
/// How long a process may take to end after it has closed its control socket.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
/// The command with which QEMU takes a descriptor.
const GETFD: &str = "getfd";
/// The command that begins the copy of a disk.
const MIRROR: &str = "blockdev-mirror";
/// An extension that guestd executes itself: it limits the writes to `disk` to `bytes-per-second` until the stream ends.
const LIMIT_WRITES: &str = "__quorate_limit-writes";
/// An extension for an incoming VM: it fails with the class `StorageFull` once one of the `storages` is down to its reserve.
const WATCH_SPACE: &str = "__quorate_watch-space";

type Sender = mpsc::Sender<Result<QmpResponse, Status>>;

/// Finds the guest and begins to carry commands, answers and events.
pub(super) async fn open(
    guests: Arc<Guests>,
    mut requests: Streaming<QmpRequest>,
) -> Result<ResponseStream<QmpResponse>, Status> {
    let Some(QmpRequest { request: Some(RequestKind::Attach(attach)) }) = requests.message().await? else {
        return Err(invalid_field("attach", "the first request must be 'attach'"));
    };
    let vm = find(&guests, &attach).await?;
    let (responses, stream) = mpsc::channel(CHANNEL_CAPACITY);
    // Events from before the first answer on: none is missed.
    let events = vm.qmp.subscribe();
    let block_nodes = block_nodes(&vm).await?;
    let attached = qmp_response::Attached {
        status: Some(guests.status(vm.vmid).await?),
        version: vm.qmp.version().to_owned(),
        block_nodes,
        socket_directory: vm.directory.display().to_string(),
    };
    let _ = responses.send(Ok(QmpResponse { response: Some(ResponseKind::Attached(attached)) })).await;
    tokio::spawn(relay(guests, vm, requests, events, responses));
    Ok(Box::pin(ReceiverStream::new(stream)))
}

async fn find(guests: &Guests, attach: &Attach) -> Result<Arc<Vm>, Error> {
    let vmid = Vmid::try_from(attach.vmid)?;
    let vm = guests.running_vm(vmid)?;
    if vm.run_state().incoming.as_deref() == Some(attach.migration_id.as_str()) {
        return Ok(vm);
    }
    let found = guests.load_vm_config(vmid).await?.config.get(migrate::ID).unwrap_or_default().to_owned();
    if found == attach.migration_id && !found.is_empty() {
        return Ok(vm);
    }
    let reason = if found.is_empty() {
        "its configuration is not locked by a migration".to_owned()
    } else {
        format!("its configuration is locked by migration '{found}'")
    };
    Err(Error::MigrationMismatch { vmid: vmid.get(), reason })
}

/// Disks by key: nodes of the block graph that are called after their slots.
async fn block_nodes(vm: &Vm) -> Result<std::collections::HashMap<String, String>, Error> {
    let nodes = vm.execute("query-named-block-nodes", serde_json::json!({ "flat": true })).await?;
    let names = nodes.as_array().into_iter().flatten().filter_map(|node| node["node-name"].as_str());
    Ok(names.filter_map(|name| Some((name.strip_prefix("drive-")?.to_owned(), name.to_owned()))).collect())
}

async fn relay(
    guests: Arc<Guests>,
    vm: Arc<Vm>,
    mut requests: Streaming<QmpRequest>,
    mut events: tokio::sync::broadcast::Receiver<Event>,
    responses: Sender,
) {
    let ended = CancellationToken::new();
    let _guard = ended.clone().drop_guard();
    loop {
        let response = tokio::select! {
            next = requests.next() => match next {
                Some(Ok(QmpRequest { request: Some(RequestKind::Command(command)) })) => {
                    tokio::spawn(execute(guests.clone(), vm.clone(), command, responses.clone(), ended.clone()));
                    continue;
                }
                Some(Ok(_)) => Err(invalid_field("command", "expected a command")),
                Some(Err(_)) | None => return,
            },
            event = events.recv() => match event {
                Ok(event) => Ok(QmpResponse { response: Some(ResponseKind::Event(event_to_proto(event))) }),
                Err(RecvError::Lagged(missed)) => {
                    Err(Status::data_loss(format!("{missed} QMP events were lost: query QEMU's state and attach again")))
                }
                Err(RecvError::Closed) => closed(&vm).await,
            },
            () = vm.qmp.closed() => closed(&vm).await,
        };
        let is_last = !matches!(&response, Ok(QmpResponse { response: Some(ResponseKind::Event(_)) }));
        if responses.send(response).await.is_err() || is_last {
            return;
        }
    }
}

/// The end of the process: whoever is told of it may let the guest go on elsewhere, so that a closed connection proves nothing.
async fn closed(vm: &Vm) -> Result<QmpResponse, Status> {
    if tokio::time::timeout(EXIT_TIMEOUT, vm.process.exited()).await.is_err() {
        return Err(Status::unavailable("QEMU is still running, but closed its QMP socket"));
    }
    Ok(QmpResponse { response: Some(ResponseKind::Closed(qmp_response::Closed { stderr: vm.stderr() })) })
}

fn event_to_proto(event: Event) -> qmp_response::Event {
    let data = if event.data.is_null() { String::new() } else { event.data.to_string() };
    let nanos = event.microseconds.saturating_mul(1000);
    qmp_response::Event { name: event.name, data, time: Some(Timestamp { seconds: event.seconds, nanos }) }
}

fn rejected(command: &str, description: String) -> QmpError {
    QmpError::Rejected {
        command: command.into(),
        source: CommandError { class: "GenericError".into(), description },
    }
}

/// The error of a step that guestd adds to a command. A lost connection is no rejection: the stream reports QEMU's exit.
fn step_error(command: &str, error: Error) -> QmpError {
    match error {
        Error::Registry(RegistryError::Vm(VmError::Qmp { source: QmpError::Closed, .. })) => QmpError::Closed,
        error => rejected(command, chain(&error)),
    }
}

/// No descriptor passes through gRPC: it is fetched at the socket that has the name which QEMU is to know it by.
async fn pass_socket(vm: &Vm, arguments: Value, timeout: Duration) -> Result<Value, QmpError> {
    let name = arguments["fdname"].as_str().unwrap_or_default();
    let received = tokio::time::timeout(timeout, PassedSocket::receive_from(&vm.directory, name)).await;
    let socket = received
        .unwrap_or_else(|late| Err(late.into()))
        .map_err(|error| rejected(GETFD, format!("{name}: {error}")))?;
    let qmp = vm.qmp.clone();
    let response = qmp.execute_with(Some(socket.as_raw_fd()), GETFD, arguments, false, timeout).await?;
    tokio::spawn(async move {
        // The other node learns of QEMU's death only when nobody else has the connection.
        tokio::select! {
            () = socket.hold() => {}
            () = qmp.closed() => {}
        }
    });
    Ok(response)
}

async fn limit_writes(
    guests: Arc<Guests>,
    vm: Arc<Vm>,
    arguments: Value,
    ended: CancellationToken,
) -> Result<Value, QmpError> {
    let (Some(key), Some(limit)) = (arguments["disk"].as_str(), arguments["bytes-per-second"].as_u64())
    else {
        return Err(rejected(LIMIT_WRITES, "expected 'disk' and 'bytes-per-second'".to_owned()));
    };
    let imposed = live_copy::impose_limit(&guests, &vm, key, limit).await;
    tokio::spawn(async move {
        ended.cancelled().await;
        live_copy::lift_eventually(guests, vm).await;
    });
    imposed.map(|()| serde_json::json!({})).map_err(|error| step_error(LIMIT_WRITES, error))
}

async fn watch_space(
    guests: &Guests,
    vm: &Vm,
    arguments: &Value,
    ended: &CancellationToken,
) -> Result<Value, QmpError> {
    let names = arguments["storages"].as_array().into_iter().flatten();
    let names: Vec<String> = names.filter_map(Value::as_str).map(str::to_owned).collect();
    match ended.run_until_cancelled(space::watch_storages(guests, &names)).await {
        Some(shortage) if vm.run_state().incoming.is_some() => {
            let source = CommandError { class: "StorageFull".into(), description: shortage.to_string() };
            Err(QmpError::Rejected { command: WATCH_SPACE.into(), source })
        }
        _ => Ok(serde_json::json!({})),
    }
}

async fn execute(
    guests: Arc<Guests>,
    vm: Arc<Vm>,
    command: Command,
    responses: Sender,
    ended: CancellationToken,
) {
    let Command { id, execute, arguments, oob, timeout_ms } = command;
    let timeout = timeout_or(timeout_ms, COMMAND_TIMEOUT);
    let arguments = if arguments.is_empty() { Ok(Value::Null) } else { serde_json::from_str(&arguments) };
    let connection = if oob { &vm.oob } else { &vm.qmp };
    let result = match arguments {
        Ok(arguments) if execute == LIMIT_WRITES => limit_writes(guests, vm.clone(), arguments, ended).await,
        Ok(arguments) if execute == WATCH_SPACE => watch_space(&guests, &vm, &arguments, &ended).await,
        Ok(arguments) if execute == GETFD => pass_socket(&vm, arguments, timeout).await,
        // Its copies are flushed, and are about to be recorded as identical.
        Ok(_) if execute == "cont" && vm.replication.stopping.is_cancelled() => {
            Err(rejected(&execute, "the VM is being stopped".to_owned()))
        }
        Ok(arguments) => {
            let reject = |error| step_error(&execute, error);
            let run = async {
                if execute == MIRROR {
                    let prepared = before_mirror(&guests.replication, &vm, &arguments, &ended).await;
                    prepared.map_err(|error| reject(error.into()))?;
                    mirror::begin(&vm, arguments).await.map_err(|error| reject(error.into()))?;
                    return Ok(serde_json::json!({}));
                }
                if execute == "migrate-continue" {
                    guestd_qemu::unmap::finish(&vm.qmp).await?;
                }
                flush::before_command(&guests, &vm, &execute).await.map_err(reject)?;
                let value = connection.execute(&execute, arguments, oob, timeout).await?;
                flush::after_command(&guests, &vm, &execute).await.map_err(reject)?;
                Ok(value)
            };
            run.await
        }
        Err(_) => {
            return drop(responses.send(Err(invalid_field("arguments", "invalid JSON"))).await);
        }
    };
    let outcome = match result {
        Ok(value) => Outcome::Returned(value.to_string()),
        Err(QmpError::Rejected { source, .. }) => {
            Outcome::Error(qmp_response::Error { class: source.class, description: source.description })
        }
        Err(QmpError::TimedOut { .. }) => Outcome::TimedOut(true),
        // The end of the connection is told once, for all.
        Err(_) => return,
    };
    let reply = qmp_response::Reply { id, result: Some(outcome) };
    // The caller may be gone.
    let _ = responses.send(Ok(QmpResponse { response: Some(ResponseKind::Reply(reply)) })).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_qemu_that_exits_during_an_added_step_has_not_rejected_the_command() {
        let after = |source| step_error("migrate-incoming", VmError::Qmp { vmid: 100, source }.into());
        assert!(matches!(after(QmpError::Closed), QmpError::Closed));
        let refusal = after(rejected("query-block", "busy".into()));
        assert!(matches!(refusal, QmpError::Rejected { source, .. } if source.description.contains("busy")));
    }
}
