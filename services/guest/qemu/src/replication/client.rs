//! Connections to an export from outside the VM. They do not block QEMU's main loop, and unlike QMP they report a failed flush.

use std::{
    fs,
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use guest_core::command_line::replication::Endpoint;
use guestd_volumes::block::nbd::Nbd;
use quorate_program::Program;
use tokio::{
    process::{Child, Command},
    time::{Instant, sleep},
};

use crate::launch::START_TIMEOUT;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

fn command(program: &str, export: &Endpoint, key: &str) -> Program {
    let (host, port, credentials) = (&export.host, export.port, export.credentials_id());
    let image = format!(
        "driver=nbd,server.type=inet,server.host={host},server.port={port},export={key},tls-creds={credentials}"
    );
    Program::new(program, "qemu-utils").args([
        "--object",
        &export.credentials().to_string(),
        "--image-opts",
        &image,
    ])
}

/// Makes all writes durable that the export has acknowledged, on any connection.
pub async fn flush(export: &Endpoint, keys: &[String], limit: Duration) -> Result<(), String> {
    for key in keys {
        let cause = match command("qemu-io", export, key).args(["-c", "flush"]).deadline(limit).output().await
        {
            Ok(output) if output.status.success() => continue,
            Ok(output) if output.stderr.is_empty() => "its flush has failed".to_owned(),
            Ok(output) => output.message(),
            Err(error) => error.to_string(),
        };
        return Err(format!("the export of {key} at {} port {}: {cause}", export.host, export.port));
    }
    Ok(())
}

/// A `qemu-nbd` that adds TLS to one local connection. It exits with that connection, or when this is dropped.
#[derive(Debug)]
pub struct Bridge {
    _process: Child,
    socket: PathBuf,
}

impl Bridge {
    /// Connects to the export of one disk. Zeroes that are written to it become holes.
    pub async fn open(
        export: &Endpoint,
        key: &str,
        directory: &Path,
    ) -> Result<(Self, Nbd<UnixStream>), String> {
        let socket = directory.join(format!("{:08x}.sock", rand::random::<u32>()));
        let mut command = Command::from(command("qemu-nbd", export, key).into_command());
        command.stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true);
        command
            .args(["--discard=unmap", "--detect-zeroes=unmap", "--cache=writeback", "--socket"])
            .arg(&socket);
        let mut process = command
            .spawn()
            .map_err(|error| format!("cannot run qemu-nbd: {error}; is the package qemu-utils installed?"))?;
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let path = socket.clone();
            let error = match guestd_volumes::blocking(move || Nbd::connect(&path, "")).await {
                Ok(connection) => return Ok((Self { _process: process, socket }, connection)),
                Err(error) => error,
            };
            if process.try_wait().is_ok_and(|status| status.is_some()) {
                let output = process.wait_with_output().await.map_err(|error| error.to_string())?;
                return Err(String::from_utf8_lossy(&output.stderr).trim().to_owned());
            }
            if Instant::now() > deadline {
                return Err(format!("cannot connect to the export of {key}: {error}"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Drop for Bridge {
    fn drop(&mut self) {
        // It may have removed the socket itself.
        let _ = fs::remove_file(&self.socket);
    }
}
