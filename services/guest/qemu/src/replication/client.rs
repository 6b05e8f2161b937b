//! Connections to an export from outside the VM. They do not block QEMU's main loop, and unlike QMP they report a failed flush.

use std::{
    fs,
    os::unix::{fs::DirBuilderExt as _, net::UnixStream},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use guest_core::command_line::replication::Endpoint;
use guestd_volumes::block::{nbd::Nbd, qemu_nbd::KEEP_BUFFERS};
use quorate_daemon::telemetry::chain;
use quorate_program::Program;
use tokio::{
    io::AsyncReadExt as _,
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

/// A `qemu-nbd` that adds TLS or an image's format to local connections. It exits with those, or when this is dropped.
#[derive(Debug)]
pub struct Bridge {
    process: Child,
    socket: PathBuf,
}

impl Bridge {
    /// Connects to the export of one disk. Zeroes that are written to it become holes.
    pub async fn open(
        export: &Endpoint,
        key: &str,
        directory: &Path,
    ) -> Result<(Self, Nbd<UnixStream>), String> {
        let options = ["--discard=unmap", "--detect-zeroes=unmap", "--cache=writeback"];
        let mut bridge =
            Self::start(command("qemu-nbd", export, key).args(options), Stdio::null(), directory)?;
        let connection = bridge.connect().await;
        Ok((bridge, connection.map_err(|cause| format!("cannot connect to the export of {key}: {cause}"))?))
    }

    /// Opens `count` connections that read a qcow2 image or its snapshot. It takes no lock, so that a VM can start meanwhile.
    pub async fn read_qcow2(
        (path, snapshot): (&Path, Option<&str>),
        is_direct: bool,
        directory: &Path,
        count: usize,
    ) -> Result<(Self, Vec<Nbd<UnixStream>>), String> {
        let program =
            Program::new("qemu-nbd", "qemu-utils").args(["--read-only", &format!("--shared={count}")]);
        // `--load-snapshot` would keep the image's present size, which is smaller after a rollback across a resize.
        let (program, input) = if let Some(name) = snapshot {
            let (path, name) = (path.to_owned(), name.to_owned());
            let opened =
                guestd_volumes::blocking(move || quorate_storage::snapshot_as_image(&path, &name)).await;
            let (image, input) = opened.map_err(|error| chain(&error))?;
            (program.args(["-f", "qcow2", &image]), Stdio::from(input))
        } else {
            let file = path.to_string_lossy().replace(',', ",,");
            let image = format!("driver=qcow2,file.locking=off,file.filename={file}");
            let cache = if is_direct { "--cache=none" } else { "--cache=writeback" };
            (program.args([cache, "--image-opts", &image]), Stdio::null())
        };
        let (mut bridge, mut connections) = (Self::start(program, input, directory)?, Vec::new());
        for _ in 0..count {
            connections.push(bridge.connect().await?);
        }
        Ok((bridge, connections))
    }

    fn start(program: Program, input: Stdio, directory: &Path) -> Result<Self, String> {
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(directory);
        created.map_err(|error| format!("cannot create {}: {error}", directory.display()))?;
        let socket = directory.join(format!("{:08x}.sock", rand::random::<u32>()));
        let mut command = Command::from(program.into_command());
        command.envs(KEEP_BUFFERS).stdin(input);
        command.stdout(Stdio::null()).stderr(Stdio::piped()).kill_on_drop(true).arg("--socket").arg(&socket);
        let process = command
            .spawn()
            .map_err(|error| format!("cannot run qemu-nbd: {error}; is the package qemu-utils installed?"))?;
        Ok(Self { process, socket })
    }

    async fn connect(&mut self) -> Result<Nbd<UnixStream>, String> {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            let path = self.socket.clone();
            let error = match guestd_volumes::blocking(move || Nbd::connect(&path, "")).await {
                Ok(connection) => return Ok(connection),
                Err(error) => chain(&error),
            };
            if self.process.try_wait().is_ok_and(|status| status.is_some())
                && let Some(mut stderr) = self.process.stderr.take()
            {
                let mut output = String::new();
                stderr.read_to_string(&mut output).await.map_err(|error| error.to_string())?;
                return Err(output.trim().to_owned());
            }
            if Instant::now() > deadline {
                return Err(error);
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
