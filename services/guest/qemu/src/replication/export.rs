//! The `qemu-storage-daemon` that exports a replica's volumes over NBD with TLS-PSK. It outlives guestd.
//!
//! It takes no image locks, because a live migration opens the same volumes in a QEMU. It caches the tables of a qcow2 image, so
//! it opens one only when nothing else writes to it, and is flushed before it is killed.

use std::{
    fs,
    net::TcpListener,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use guest_core::command_line::{Aio, Image, replication::Endpoint};
use guestd_host::{process::Process, run_dir};
use guestd_volumes::block::qemu_nbd::KEEP_BUFFERS;
use quorate_daemon::{atomic_file::AtomicWrite, scoped::ScopedIp};
use quorate_formats::{guest::volume::Format as ImageFormat, replication::EXPORT_PORTS};
use quorate_program::Program;
use quorate_state::Format;
use replication_core::VolumeIdentity;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::{process::Command, time::timeout};

use super::client;
use crate::{aio, faults::Fault, host, launch::START_TIMEOUT, leftover, qmp::Qmp, state_file, vm::tail};

const PROGRAM: &str = "qemu-storage-daemon";
/// The file with the [`Description`].
pub const FILE: &str = "export.json";
/// How long a killed process may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a command may take. The deletion of a snapshot reads all its tables.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(600);
// These names must not change: a later guestd finds the socket and the nodes by them.
const MONITOR: &str = "export.qmp";
const IMAGE_PREFIX: &str = "image-";
/// How often a port is chosen, if another process takes it first.
const PORT_ATTEMPTS: usize = 8;
/// A pre-shared key rules out AES-256 in TLS 1.3. GnuTLS would fall back to ChaCha20, which is several times slower than AES-128.
const TLS_PRIORITY: &str = "NORMAL:-CHACHA20-POLY1305";
/// The group `ffdhe2048` of RFC 7919. Without such a file, QEMU searches for a prime at each start, for up to many seconds.
const DH_PARAMETERS: &str = "\
-----BEGIN DH PARAMETERS-----
MIIBCAKCAQEA//////////+t+FRYortKmq/cViAnPTzx2LnFg84tNpWp4TZBFGQz
+8yTnc4kmz75fS/jY2MMddj2gbICrsRhetPfHtXV/WVhJDP1H18GbtCFY2VVPe0a
87VXE15/V8k1mE8McODmi3fipona8+/och3xWKE2rec1MKzKT0g6eXq8CrGCsyT7
YdEIqUuyyOP7uWrat2DX9GgdT0Kj3jlN9K5W7edjcrsZCwenyO4KbXCeAvzhzffi
7MA0BM0oNC9hkXL+nOmFg/+OTxIy7vKBg8P+OxtMb61zO7X8vC7CIAXFjvGDfRaD
ssbzSibBsu/6iGtCOGEoXJf//////////wIBAg==
-----END DH PARAMETERS-----
";

/// A volume to export.
#[derive(Debug, Clone)]
pub struct Disk {
    /// The name of its export.
    pub key: String,
    /// The volume.
    pub image: Image,
    /// The size of its export; the volume may be larger.
    pub bytes: u64,
    /// The source of a live migration still writes to it. A qcow2 image then stays closed until [`Export::open_deferred`].
    pub is_in_use: bool,
}

impl Disk {
    fn is_deferred(&self) -> bool {
        self.is_in_use && self.image.format == ImageFormat::Qcow2
    }
}

/// The content of [`FILE`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// How this node reaches it.
    pub endpoint: Endpoint,
    /// The keys of its disks.
    pub keys: Vec<String>,
    /// The replica's volumes.
    pub volumes: VolumeIdentity,
    /// The node of each qcow2 image that was in use at the start, and the node above it once it is open.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    deferred: Vec<[Value; 2]>,
}

/// An export process.
#[derive(Debug)]
pub struct Export {
    /// `None` if its file is unreadable.
    pub description: Option<Description>,
    /// Its process.
    pub process: Process,
    directory: PathBuf,
}

/// Stores a key where QEMU looks for it.
pub fn write_key(directory: &Path, key: &str) -> Result<(), String> {
    if key.is_empty() || !key.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Err("the key of the export is invalid".to_owned());
    }
    let path = directory.join("keys.psk");
    let written =
        AtomicWrite::new().mode(0o600).create_parents().no_sync().write(&path, format!("qemu:{key}\n"));
    written.map_err(|error| format!("cannot write {}: {error}", path.display()))
}

fn pid_file(directory: &Path) -> PathBuf {
    directory.join("export.pid")
}

fn remove(directory: &Path) {
    if let Err(error) = fs::remove_dir_all(directory) {
        tracing::warn!(path = %directory.display(), %error, "cannot remove the files of an export");
    }
}

/// The node that has the content of a disk's volume. Without `may_discard`, a qcow2 image frees no cluster.
fn content(disk: &Disk, may_discard: bool) -> Value {
    let image = Image { uses_locks: false, ..disk.image.clone() };
    let mut file = image.protocol_node();
    file["cache"] = json!({ "direct": image.is_direct });
    file["aio"] = if aio::for_export(&image) == Aio::Native { "native" } else { "threads" }.into();
    if image.format != ImageFormat::Qcow2 {
        return file;
    }
    // With lazy refcounts, a kill would leave an image that needs a repair.
    json!({
        "driver": "qcow2", "node-name": format!("{IMAGE_PREFIX}{}", disk.key), "file": file, "lazy-refcounts": false,
        "discard": if may_discard { "unmap" } else { "ignore" },
    })
}

/// The node that limits `content` to the size of the disk.
fn limited(disk: &Disk, content: &Value) -> Value {
    let name = format!("volume-{}", disk.key);
    json!({ "driver": "raw", "node-name": name, "size": disk.bytes, "discard": "unmap", "file": content })
}

/// Fails if a program has a qcow2 image open for writing, such as a `qemu-img` that an earlier guestd has left behind.
async fn check_idle(image: &Image) -> Result<(), String> {
    let info =
        Program::new("qemu-img", "qemu-utils").args(["info", "-f", "qcow2", &image.path.to_string_lossy()]);
    info.run().await.map(drop).map_err(|error| error.to_string())
}

fn node(disk: &Disk, may_discard: bool) -> Value {
    let content =
        if disk.is_deferred() { super::graph::placeholder(disk.bytes) } else { content(disk, may_discard) };
    let volume = limited(disk, &content);
    json!({
        "driver": "blkdebug", "node-name": disk.key, "image": volume, "discard": "unmap",
        "inject-error": [{ "event": "none", "iotype": "read", "errno": 5 }],
    })
}

impl Export {
    /// The process that was started in this directory, if it runs. Otherwise the directory is removed.
    pub async fn find(directory: &Path) -> Option<Self> {
        let pid_file = pid_file(directory);
        let mark = pid_file.display().to_string();
        if !directory.exists() {
            return None;
        }
        leftover::wait_for_pid(&pid_file, &mark).await;
        let Some(process) = Process::find(&pid_file, &mark).await else {
            remove(directory);
            return None;
        };
        let description =
            state_file::load(&directory.join(FILE), "the replica's export counts as failed").await;
        Some(Self { description, process, directory: directory.to_owned() })
    }

    /// Starts a process on the first free port, with a new key. Returns it with that key. No other may use the directory.
    pub async fn start(
        directory: &Path,
        address: ScopedIp,
        id: u64,
        disks: &[Disk],
        volumes: VolumeIdentity,
    ) -> Result<(Self, String), String> {
        run_dir::create(directory).map_err(|error| quorate_daemon::telemetry::chain(&error))?;
        let key = format!("{:032x}{:032x}", rand::random::<u128>(), rand::random::<u128>());
        write_key(directory, &key)?;
        let address = address.completed().map_err(|error| format!("cannot listen on {address}: {error}"))?;
        let is_free = move |port: &u16| address.local(*port).and_then(TcpListener::bind).is_ok();
        let mut cause =
            format!("no port from {} to {} is free on {address}", EXPORT_PORTS.start(), EXPORT_PORTS.end());
        let mut may_discard = false;
        for disk in disks.iter().filter(|disk| disk.image.format == ImageFormat::Qcow2) {
            may_discard =
                host::qemu_version().await.is_some_and(|it| !Fault::DiscardCorruptsQcow2.affects(&it));
            if !disk.is_in_use {
                check_idle(&disk.image).await?;
            }
        }
        let deferred = |disk: &Disk| {
            let image = content(disk, may_discard);
            let above = limited(disk, &image["node-name"]);
            [image, above]
        };
        for port in EXPORT_PORTS.filter(is_free).take(PORT_ATTEMPTS) {
            let description = Description {
                endpoint: Endpoint {
                    id,
                    host: address.to_string(),
                    port,
                    key_directory: directory.to_owned(),
                },
                keys: disks.iter().map(|disk| disk.key.clone()).collect(),
                volumes: volumes.clone(),
                deferred: disks.iter().filter(|disk| disk.is_deferred()).map(deferred).collect(),
            };
            match spawn(directory, &description, disks, may_discard).await {
                Ok(()) => {
                    let found = Self::find(directory).await.map(|export| (export, key));
                    return found.ok_or_else(|| format!("{PROGRAM} exited immediately"));
                }
                Err(output) if output.contains("Address already in use") => cause = output,
                Err(output) => return Err(output),
            }
        }
        Err(cause)
    }

    /// Only a process with a qcow2 image has a monitor.
    fn has_qcow2(&self) -> bool {
        self.directory.join(MONITOR).exists()
    }

    async fn execute(&self, name: &str, arguments: Value) -> Result<Value, String> {
        let executed = async {
            let qmp = Qmp::connect(&self.directory.join(MONITOR)).await?;
            let _session = qmp.close_on_drop();
            qmp.execute(name, arguments, false, COMMAND_TIMEOUT).await
        };
        executed.await.map_err(|error| format!("the export: {}", quorate_daemon::telemetry::chain(&error)))
    }

    /// The key and the path of each qcow2 image that it has open.
    async fn images(&self) -> Result<Vec<(String, PathBuf)>, String> {
        if !self.has_qcow2() {
            return Ok(Vec::new());
        }
        let nodes = self.execute("query-named-block-nodes", json!({ "flat": true })).await?;
        let image = |node: &Value| {
            Some((
                node["node-name"].as_str()?.strip_prefix(IMAGE_PREFIX)?.to_owned(),
                node["file"].as_str()?.into(),
            ))
        };
        Ok(nodes.as_array().into_iter().flatten().filter_map(image).collect())
    }

    /// Opens the images that were [in use](Disk::is_in_use), once their VM has closed them for good. Writes to them fail until then.
    pub async fn open_deferred(&self) -> Result<(), String> {
        let open = self.images().await?;
        for [image, above] in self.description.iter().flat_map(|it| &it.deferred) {
            if !open.iter().any(|(key, _)| image["node-name"] == format!("{IMAGE_PREFIX}{key}")) {
                self.execute("blockdev-add", image.clone()).await?;
            }
            self.execute("blockdev-reopen", json!({ "options": [above] })).await?;
        }
        Ok(())
    }

    /// Creates or deletes a snapshot inside a qcow2 image. Returns `false` if the process does not have that image open.
    pub async fn snapshot(&self, path: &Path, name: &str, is_deletion: bool) -> Result<bool, String> {
        let Some((key, _)) = self.images().await?.into_iter().find(|(_, open)| open == path) else {
            return Ok(false);
        };
        let command = if is_deletion {
            "blockdev-snapshot-delete-internal-sync"
        } else {
            "blockdev-snapshot-internal-sync"
        };
        // QEMU accepts only the topmost node, which passes the request down.
        self.execute(command, json!({ "device": key, "name": name })).await.map(|_| true)
    }

    /// Kills the process, and waits until it can no longer write. Its qcow2 images get `flush_limit` for a flush first.
    pub async fn end(&self, flush_limit: Duration) -> Result<(), String> {
        let pid = self.process.pid();
        // A write to a new cluster of a qcow2 image would be lost with the cached tables, although it was acknowledged.
        if let Some(own) = self.description.as_ref().filter(|_| self.has_qcow2())
            && let Err(cause) = client::flush(&own.endpoint, &own.keys, flush_limit).await
        {
            tracing::warn!(pid, cause, "cannot flush an export before it is killed");
        }
        self.process.kill().map_err(|error| format!("cannot kill the export, process {pid}: {error}"))?;
        if timeout(EXIT_TIMEOUT, self.process.exited()).await.is_err() {
            return Err(format!("the export, process {pid}, was killed but waits for its disk"));
        }
        remove(&self.directory);
        Ok(())
    }
}

async fn spawn(
    directory: &Path,
    description: &Description,
    disks: &[Disk],
    may_discard: bool,
) -> Result<(), String> {
    let (Endpoint { host, port, .. }, log) = (&description.endpoint, directory.join("export.log"));
    let text = serde_json::to_vec(&Format::V1.marked(description)).expect("strings and numbers are JSON");
    let stderr = fs::write(directory.join(FILE), text)
        .and_then(|()| fs::write(directory.join("dh-params.pem"), DH_PARAMETERS))
        .and_then(|()| fs::File::create(&log));
    let stderr = stderr.map_err(|error| format!("cannot write to {}: {error}", directory.display()))?;
    let credentials = json!({ "qom-type": "tls-creds-psk", "id": "key", "endpoint": "server", "dir": directory, "priority": TLS_PRIORITY });
    let server =
        json!({ "addr": { "type": "inet", "host": host, "port": port.to_string() }, "tls-creds": "key" });
    let mut command = Command::new(PROGRAM);
    command.arg("--daemonize").arg("--pidfile").arg(pid_file(directory));
    command.args(["--object", &credentials.to_string(), "--nbd-server", &server.to_string()]);
    if disks.iter().any(|disk| disk.image.format == ImageFormat::Qcow2) {
        let path = directory.join(MONITOR).to_string_lossy().replace(',', ",,");
        command.args(["--chardev", &format!("socket,id=qmp,path={path},server=on,wait=off")]);
        command.args(["--monitor", "chardev=qmp"]);
    }
    let has_threads =
        host::qemu_version().await.is_some_and(|it| !Fault::ExportWithIothreadAborts.affects(&it));
    for (index, disk) in disks.iter().enumerate() {
        let mut export = json!({ "type": "nbd", "id": format!("export-{}", disk.key), "node-name": disk.key, "writable": true });
        // The main loop serves the first disk. Polling would only add to the CPU time, as each request waits for the network.
        if has_threads && index > 0 {
            export["iothread"] = format!("thread-{}", disk.key).into();
            let thread = json!({ "qom-type": "iothread", "id": export["iothread"], "poll-max-ns": 0 });
            command.args(["--object", &thread.to_string()]);
        }
        command.args(["--blockdev", &node(disk, may_discard).to_string(), "--export", &export.to_string()]);
    }
    command
        .envs(KEEP_BUFFERS)
        .env_remove("NOTIFY_SOCKET")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(stderr);
    match timeout(START_TIMEOUT, command.kill_on_drop(true).status()).await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(_)) => Err(tail(&log)),
        Ok(Err(error)) => Err(format!("cannot run {PROGRAM}: {error}; is the package qemu-utils installed?")),
        Err(_) => Err(format!("{PROGRAM} did not start within {} s", START_TIMEOUT.as_secs())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_description_is_read_and_written_in_format_1() {
        let text = concat!(
            r#"{"format_version":1,"endpoint":{"id":7,"host":"10.0.0.2","port":61000,"key_directory":"/run/key"},"#,
            r#""keys":["scsi0"],"volumes":{"lvm:vm-100-disk-0":"uuid"}}"#
        );
        let description: Description = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&Format::V1.marked(&description)).unwrap(), text);
    }
}
