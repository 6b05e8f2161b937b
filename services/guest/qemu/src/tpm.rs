//! A VM's TPM: one swtpm beside its QEMU, with the raw volume `tpmstate0` as its state file. Source: swtpm(8), swtpm_setup(8).
//!
//! QEMU talks to it through a [relay](quorate_tpm_relay), which lets replication begin at any time.
//!
//! swtpm resizes that file as it needs, and uses the beginning of a device. While the VM runs, the state also travels in QEMU's migration stream and saved memory.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read as _},
    os::{
        fd::OwnedFd,
        unix::{
            fs::OpenOptionsExt as _,
            net::{UnixListener, UnixStream},
        },
    },
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use guestd_host::{Error as HostError, process::Process, scope::NewScope};
use guestd_volumes::{
    Volumes, blocking,
    state_file::{STATE_BYTES, copy},
};
use quorate_formats::guest::{
    VmConfig,
    keys::KeyError,
    runtime::RuntimeFiles,
    state_disk::{self, TPM},
    volume::Format,
};
use quorate_program::Program;
use quorate_tpm_relay::PROGRAM as RELAY;
pub use quorate_tpm_relay::used_part;
use quorate_types::Vmid;
use rustix::process::Signal;

use crate::{error::Error, launch::START_TIMEOUT};

/// How long swtpm may take to exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);

/// The file in the run directory of a VM that has a relay.
const RELAY_MARK: &str = "tpm.relayed";

/// The state of a TPM on this node.
pub(crate) struct State {
    path: PathBuf,
    is_v2: bool,
}

impl State {
    /// `None` for a VM without a TPM.
    pub(crate) async fn of(
        volumes: &Volumes,
        vmid: Vmid,
        settings: &VmConfig,
    ) -> Result<Option<Self>, Error> {
        let Some((volume, options)) = state_disk::of(settings, TPM).map_err(Error::setting(vmid))? else {
            return Ok(None);
        };
        let invalid = |reason: String| Err(Error::setting(vmid)(KeyError::new(TPM, reason)));
        if volume.format() != Format::Raw {
            return invalid(format!(
                "swtpm needs a raw volume; convert '{volume}' with 'qemu-img convert -O raw'"
            ));
        }
        let path = volumes.volume_path(&volume).await.map_err(HostError::about_key(TPM))?;
        if path.to_string_lossy().contains(',') {
            return invalid(format!("swtpm cannot open a path with a comma ({})", path.display()));
        }
        Ok(Some(Self { path, is_v2: options.get("version") == Some("v2.0") }))
    }

    fn uri(&self) -> String {
        format!("file://{}", self.path.display())
    }
}

/// Starts swtpm. A blank state is first given its keys and certificates, unless a migration is about to fill it.
pub(crate) async fn start(
    state: &State,
    scope: &NewScope,
    directory: &Path,
    is_incoming: bool,
) -> Result<(), String> {
    let path = state.path.clone();
    let is_blank =
        blocking(move || is_blank(&path)).await.map_err(|error| format!("cannot read its state: {error}"))?;
    if is_blank && !is_incoming {
        manufacture(state, directory).await?;
    }
    let log = directory.join("swtpm.log");
    let output = OpenOptions::new()
        .create(true)
        .append(true)
        .mode(0o600)
        .open(&log)
        .map_err(|error| error.to_string())?;
    let relay_output = output.try_clone().map_err(|error| error.to_string())?;
    let mut command = scope.command("swtpm");
    command.args(["socket", "--daemon", "--terminate", "--ctrl", &RuntimeFiles(directory).tpm_mark()]);
    command.args(["--tpmstate", &format!("backend-uri={},mode=0600", state.uri())]);
    command.args(["--pid", &format!("file={}", RuntimeFiles(directory).tpm_pid().display())]);
    command.args(["--log", &format!("file={}", log.display())]).args(state.is_v2.then_some("--tpm2"));
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(output).kill_on_drop(true);
    match tokio::time::timeout(START_TIMEOUT, command.status()).await {
        Ok(Ok(status)) if status.success() => start_relay(state, scope, directory, relay_output)
            .map_err(|error| format!("cannot run {RELAY}: {error}; reinstall Quorate")),
        Ok(Ok(_)) => Err(format!("swtpm failed: {}", fs::read_to_string(log).unwrap_or_default().trim())),
        Ok(Err(error)) => Err(format!("cannot run swtpm: {error}; is the package swtpm installed?")),
        Err(_) => Err(format!("swtpm did not start within {} s", START_TIMEOUT.as_secs())),
    }
}

/// Connects a relay to swtpm, and gives it swtpm's socket path. It exits when swtpm does.
fn start_relay(state: &State, scope: &NewScope, directory: &Path, log: File) -> io::Result<()> {
    let socket = RuntimeFiles(directory).tpm();
    let swtpm = UnixStream::connect(&socket)?;
    fs::remove_file(&socket)?;
    let listener = UnixListener::bind(&socket)?;
    let mut command = scope.command(std::env::current_exe()?.with_file_name(RELAY));
    command.arg(directory).arg(&state.path).process_group(0);
    command.stdin(OwnedFd::from(listener)).stdout(OwnedFd::from(swtpm)).stderr(log).spawn()?;
    fs::write(directory.join(RELAY_MARK), "")
}

/// Whether the TPM of the VM with this run directory has a relay. Release 0.2.1 started none.
pub fn has_relay(directory: &Path) -> bool {
    directory.join(RELAY_MARK).exists()
}

/// Whether a state file lacks the magic number with which swtpm begins it.
fn is_blank(path: &Path) -> io::Result<bool> {
    let mut magic = Vec::new();
    File::open(path)?.take(8).read_to_end(&mut magic)?;
    Ok(magic.iter().all(|byte| *byte == 0))
}

/// Creates the state in a scratch file and then copies it, so that a failure never leaves a TPM without its certificates.
async fn manufacture(state: &State, directory: &Path) -> Result<(), String> {
    let scratch = State { path: directory.join("new-tpmstate"), is_v2: state.is_v2 };
    let _ = fs::remove_file(&scratch.path);
    let uri = scratch.uri();
    let mut arguments =
        vec!["--tpmstate", &uri, "--createek", "--create-ek-cert", "--create-platform-cert", "--lock-nvram"];
    arguments.extend(if state.is_v2 { &["--tpm2", "--ecc"][..] } else { &[] });
    let created = async {
        Program::new("swtpm_setup", "swtpm-tools").args(&arguments).run().await?;
        copy(&scratch.path, &state.path, STATE_BYTES)
            .await
            .map_err(|error| quorate_daemon::telemetry::chain(&error))
    };
    let created = created.await;
    let _ = fs::remove_file(&scratch.path);
    created
}

/// Stops the VM's swtpm, if it still runs. It exits by itself once QEMU has connected and disconnected.
pub(crate) async fn stop(directory: &Path) {
    // It finishes a write of its state first.
    end(directory, &[Signal::TERM, Signal::KILL]).await;
}

/// Kills the swtpm of a VM that continues on another node. Call this before QEMU exits, so that swtpm cannot save its state over
/// the guest's later changes on a shared volume or a replica.
pub async fn discard(directory: &Path) {
    end(directory, &[Signal::KILL]).await;
}

/// Sends one signal after the other, until swtpm has exited.
async fn end(directory: &Path, signals: &[Signal]) {
    let Some(process) =
        Process::from_pid_file(&RuntimeFiles(directory).tpm_pid(), &RuntimeFiles(directory).tpm_mark())
    else {
        return;
    };
    for &signal in signals {
        if process.signal(signal).is_ok()
            && tokio::time::timeout(STOP_TIMEOUT, process.exited()).await.is_ok()
        {
            return;
        }
    }
    tracing::error!(pid = process.pid(), "swtpm does not exit");
}
