//! The `qemu-storage-daemon` that exports a replica's volumes over NBD with TLS-PSK. It outlives guestd.
//!
//! It takes no image locks, because a live migration opens the same volumes in a QEMU.

use std::{
    fs,
    net::TcpListener,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use guest_core::command_line::{Aio, Image, replication::Endpoint};
use guestd_host::{process::Process, run_dir};
use quorate_daemon::{atomic_file::AtomicWrite, scoped::ScopedIp};
use quorate_formats::replication::EXPORT_PORTS;
use quorate_state::Format;
use replication_core::VolumeIdentity;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::{process::Command, time::timeout};

use crate::{launch::START_TIMEOUT, leftover, state_file, vm::tail};

const PROGRAM: &str = "qemu-storage-daemon";
/// The file with the [`Description`].
pub const FILE: &str = "export.json";
/// How long a killed process may take to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);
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

fn node(disk: &Disk) -> Value {
    let image = Image { uses_locks: false, ..disk.image.clone() };
    let mut file = image.protocol_node();
    file["cache"] = json!({ "direct": image.is_direct });
    // Requests in an `io_uring` can outlive their process.
    file["aio"] = if image.aio == Aio::Native && image.is_direct { "native" } else { "threads" }.into();
    let volume = json!({ "driver": "raw", "size": disk.bytes, "discard": "unmap", "file": file });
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
            };
            match spawn(directory, &description, disks).await {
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

    /// Kills the process, and waits until it can no longer write.
    pub async fn end(&self) -> Result<(), String> {
        let pid = self.process.pid();
        self.process.kill().map_err(|error| format!("cannot kill the export, process {pid}: {error}"))?;
        if timeout(EXIT_TIMEOUT, self.process.exited()).await.is_err() {
            return Err(format!("the export, process {pid}, was killed but waits for its disk"));
        }
        remove(&self.directory);
        Ok(())
    }
}

async fn spawn(directory: &Path, description: &Description, disks: &[Disk]) -> Result<(), String> {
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
    for disk in disks {
        let export = json!({ "type": "nbd", "id": format!("export-{}", disk.key), "node-name": disk.key, "writable": true });
        command.args(["--blockdev", &node(disk).to_string(), "--export", &export.to_string()]);
    }
    command.env_remove("NOTIFY_SOCKET").stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr);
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
