//! The client of the QEMU guest agent. Source: QEMU, `docs/interop/qemu-ga-ref`.
//!
//! The other end is the guest, so every wait and every reply is bounded, and a failure never fails a shutdown or a backup.

use std::{io, sync::Arc, time::Duration};

use guest_core::command_line::options_of;
use quorate_formats::{
    guest::{VmConfig, runtime::RuntimeFiles},
    settings::excerpt,
};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::UnixStream,
    sync::MutexGuard,
    time::timeout,
};

use crate::{error::Error, vm::Vm};

/// An agent that does not respond within this time counts as not running.
const SYNC_TIMEOUT: Duration = Duration::from_secs(3);
/// The timeout of a command, such as a trim of all file systems.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(180);
/// How long a command that replies only when it fails is given to do so.
const SILENT_TIMEOUT: Duration = Duration::from_secs(1);
/// The longest reply, which fits into a gRPC message.
const REPLY_MAX: u64 = 3 << 20;
/// A byte that is not valid JSON. It resets the agent's parser, and precedes the reply to `guest-sync-delimited`.
const SENTINEL: u8 = 0xff;
/// The time for a freeze, and for all attempts to thaw. The guest's other operations wait meanwhile.
const FREEZE_TIMEOUT: Duration = Duration::from_secs(60);
const THAW_RETRY_INTERVAL: Duration = Duration::from_secs(1);

type Stream = BufReader<UnixStream>;

/// A shutdown that the agent has been asked for. It keeps the agent's port.
pub struct Shutdown<'a> {
    _exclusive: MutexGuard<'a, ()>,
    stream: Stream,
}

/// Takes the agent's port. The error is the cause.
async fn open(vm: &Vm) -> Result<(MutexGuard<'_, ()>, Stream), &'static str> {
    if !vm.hardware().is_some_and(|hardware| hardware.has_agent) {
        return Err("the VM has no port for it; set 'agent: 1', then stop and start the VM");
    }
    let connected = timeout(SYNC_TIMEOUT, async { (vm.agent.lock().await, connect(vm).await) }).await;
    match connected {
        Ok((exclusive, Ok(stream))) => Ok((exclusive, stream)),
        _ => Err("it does not respond; is qemu-guest-agent running in the VM?"),
    }
}

/// Executes one command.
pub async fn call(vm: &Vm, command: &str, arguments: Value) -> Result<Value, Error> {
    let failed = |reason: &str| Error::Agent { vmid: vm.vmid.get(), reason: reason.to_owned() };
    let (_exclusive, mut stream) = open(vm).await.map_err(failed)?;
    let is_silent = command == "guest-shutdown" || command.starts_with("guest-suspend-");
    let exchange = async {
        send(&mut stream, command, arguments).await?;
        read_line(&mut stream).await
    };
    let line = match timeout(if is_silent { SILENT_TIMEOUT } else { COMMAND_TIMEOUT }, exchange).await {
        Ok(Ok(line)) => line,
        _ if is_silent => return Ok(json!({})),
        Ok(Err(error)) => return Err(failed(&format!("no reply to '{}': {error}", excerpt(command)))),
        Err(_) => return Err(failed(&format!("'{}' timed out after {COMMAND_TIMEOUT:?}", excerpt(command)))),
    };
    let mut reply: Value = serde_json::from_slice(&line).unwrap_or_default();
    if let Some(result) = reply.get_mut("return") {
        return Ok(result.take());
    }
    let description = reply["error"]["desc"].as_str().unwrap_or("the reply is malformed");
    let description: String = description.chars().filter(|letter| !letter.is_control()).take(300).collect();
    Err(failed(&format!("'{}' failed: {description}", excerpt(command))))
}

/// Connects, and discards what earlier clients have left in the port in either direction.
async fn connect(vm: &Vm) -> io::Result<Stream> {
    let mut stream = BufReader::new(UnixStream::connect(RuntimeFiles(&vm.directory).agent()).await?);
    let id: u32 = rand::random();
    stream.write_all(&[SENTINEL]).await?;
    send(&mut stream, "guest-sync-delimited", json!({ "id": id })).await?;
    loop {
        let line = read_line(&mut stream).await?;
        let reply = line.rsplit(|byte| *byte == SENTINEL).next().unwrap_or_default();
        if serde_json::from_slice::<Value>(reply).is_ok_and(|reply| reply["return"] == id) {
            return Ok(stream);
        }
    }
}

async fn send(stream: &mut Stream, command: &str, arguments: Value) -> io::Result<()> {
    let arguments = if arguments.is_null() { json!({}) } else { arguments };
    stream.write_all(format!("{}\n", json!({ "execute": command, "arguments": arguments })).as_bytes()).await
}

async fn read_line(stream: &mut Stream) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    stream.take(REPLY_MAX).read_until(b'\n', &mut bytes).await?;
    match bytes.last() {
        Some(b'\n') => Ok(bytes),
        _ if bytes.len() as u64 == REPLY_MAX => Err(io::Error::other("the reply is longer than 3 MiB")),
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

/// Requests a shutdown through the agent. `None` if there is none to take the request.
pub async fn shut_down(vm: &Vm) -> Option<Shutdown<'_>> {
    if vm.status() != "running" {
        return None;
    }
    let (exclusive, mut stream) = open(vm).await.ok()?;
    timeout(SYNC_TIMEOUT, send(&mut stream, "guest-shutdown", Value::Null)).await.ok()?.ok()?;
    Some(Shutdown { _exclusive: exclusive, stream })
}

impl Shutdown<'_> {
    /// Whether the agent reports a failure. It replies only then, after the guest's own shutdown command has ended.
    pub async fn fails(mut self) -> bool {
        let Ok(Ok(line)) = timeout(COMMAND_TIMEOUT, read_line(&mut self.stream)).await else { return false };
        !serde_json::from_slice::<Value>(&line).is_ok_and(|reply| reply.get("return").is_some())
    }
}

/// With `fstrim_cloned_disks`, has the guest discard the free blocks that a live copy of its disks has allocated. Nothing waits for it.
pub fn trim_after_copy(vm: Arc<Vm>, config: &VmConfig) {
    if options_of(config, "agent", "enabled").boolean("fstrim_cloned_disks", false) != Ok(true)
        || vm.status() != "running"
    {
        return;
    }
    tokio::spawn(async move {
        match call(&vm, "guest-fstrim", Value::Null).await {
            Ok(_) => tracing::info!(vmid = vm.vmid.get(), "trimmed the copied disks"),
            Err(error) => tracing::warn!(vmid = vm.vmid.get(), %error, "cannot trim the copied disks"),
        }
    });
}

/// Freezes the guest's file systems, if the VM is configured for that, until [`thaw`]. Returns a message for the log.
pub async fn freeze(vm: &Vm) -> Option<String> {
    if !vm.hardware()?.freezes || vm.status() != "running" {
        return None;
    }
    let frozen = async {
        // A freeze by the operator is also for the operator to end.
        if call(vm, "guest-fsfreeze-status", Value::Null).await? == "frozen" {
            return Ok("the file systems are frozen already");
        }
        vm.set_frozen_by_daemon(true)?;
        call(vm, "guest-fsfreeze-freeze", Value::Null)
            .await
            .map(|_| "froze the file systems through the guest agent")
    };
    Some(match timeout(FREEZE_TIMEOUT, frozen).await {
        Ok(Ok(message)) => message.to_owned(),
        Ok(Err(error)) => format!("the file systems are not frozen: {error}"),
        Err(_) => format!("the file systems are not frozen: the guest agent took over {FREEZE_TIMEOUT:?}"),
    })
}

/// Ends a freeze by [`freeze`], if there is one.
pub async fn thaw(vm: &Vm) {
    let attempts = async {
        while vm.run_state().frozen_by_daemon && !vm.cleaned_up.is_cancelled() {
            let thawed = call(vm, "guest-fsfreeze-thaw", Value::Null).await;
            if let Err(error) = thawed.and_then(|_| vm.set_frozen_by_daemon(false)) {
                tracing::warn!(vmid = vm.vmid.get(), %error, "cannot thaw the file systems; retrying");
                tokio::time::sleep(THAW_RETRY_INTERVAL).await;
            }
        }
    };
    if timeout(FREEZE_TIMEOUT, attempts).await.is_err() {
        let vmid = vm.vmid.get();
        tracing::error!(
            vmid,
            "the file systems may still be frozen; run 'qm guest cmd {vmid} fsfreeze-thaw'"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_late_reply_is_a_failed_shutdown_and_a_closed_port_is_not() {
        let port = tokio::sync::Mutex::new(());
        let (ours, mut agent) = UnixStream::pair().unwrap();
        let request = Shutdown { _exclusive: port.lock().await, stream: BufReader::new(ours) };
        let mut fails = Box::pin(request.fails());
        assert!(timeout(SILENT_TIMEOUT + Duration::from_millis(200), &mut fails).await.is_err());
        agent.write_all(b"{\"error\":{\"desc\":\"child process has failed to shutdown\"}}\n").await.unwrap();
        assert!(fails.await);

        let (ours, agent) = UnixStream::pair().unwrap();
        drop(agent);
        let request = Shutdown { _exclusive: port.lock().await, stream: BufReader::new(ours) };
        assert!(!request.fails().await);
    }
}
