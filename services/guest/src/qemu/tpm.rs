//! A VM's TPM: one swtpm beside its QEMU, with the raw volume `tpmstate0` as its state file. Source: swtpm(8), swtpm_setup(8).
//!
//! swtpm resizes that file as it needs, and uses the beginning of a device. While the VM runs, the state also travels in QEMU's migration stream and saved memory.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read as _, Write as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use quorate_formats::guest::{
    VmConfig,
    keys::KeyError,
    runtime::RuntimeFiles,
    state_disk::{self, TPM},
    volume::Format,
};
use quorate_types::Vmid;
use rustix::process::Signal;
use tokio::process::Command;

use super::launch::START_TIMEOUT;
use crate::{error::Error, guests::Guests, host, process::Process, storage::blocking};

/// The size of a new state volume, and of the state in an archive.
pub(crate) const STATE_BYTES: u64 = 4 << 20;
/// The largest file that [`copy`] reads into memory.
pub(crate) const COPY_MAX: u64 = 16 << 20;
/// How often [`copy`] reads a file that keeps changing.
const COPY_ATTEMPTS: usize = 20;
/// How long swtpm may take to exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(3);
const PID_FILE: &str = "swtpm.pid";

/// The state of a TPM on this node.
pub(crate) struct State {
    path: PathBuf,
    is_v2: bool,
}

impl State {
    /// `None` for a VM without a TPM.
    pub(super) async fn of(guests: &Guests, vmid: Vmid, settings: &VmConfig) -> Result<Option<Self>, Error> {
        let Some((volume, options)) = state_disk::of(settings, TPM).map_err(Error::setting(vmid))? else {
            return Ok(None);
        };
        let invalid = |reason: String| Err(Error::setting(vmid)(KeyError::new(TPM, reason)));
        if volume.format() != Format::Raw {
            return invalid(format!(
                "swtpm needs a raw volume; convert '{volume}' with 'qemu-img convert -O raw'"
            ));
        }
        let path = guests.volume_path(&volume).await.map_err(Error::about_key(TPM))?;
        if path.to_string_lossy().contains(',') {
            return invalid(format!("swtpm cannot open a path with a comma ({})", path.display()));
        }
        Ok(Some(Self { path, is_v2: options.get("version") == Some("v2.0") }))
    }

    fn uri(&self) -> String {
        format!("file://{}", self.path.display())
    }
}

/// The argument by which the VM's swtpm is recognized.
fn control_option(directory: &Path) -> String {
    format!("type=unixio,path={},mode=0600", RuntimeFiles(directory).tpm().display())
}

/// Starts swtpm. A blank state is first given its keys and certificates, unless a migration is about to fill it.
pub(super) async fn start(state: &State, directory: &Path, is_incoming: bool) -> Result<(), String> {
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
    let mut command = Command::new("swtpm");
    command.args(["socket", "--daemon", "--terminate", "--ctrl", &control_option(directory)]);
    command.args(["--tpmstate", &format!("backend-uri={},mode=0600", state.uri())]);
    command.args(["--pid", &format!("file={}", directory.join(PID_FILE).display())]);
    command.args(["--log", &format!("file={}", log.display())]).args(state.is_v2.then_some("--tpm2"));
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(output).kill_on_drop(true);
    match tokio::time::timeout(START_TIMEOUT, command.status()).await {
        Ok(Ok(status)) if status.success() => Ok(()),
        Ok(Ok(_)) => Err(format!("swtpm failed: {}", fs::read_to_string(log).unwrap_or_default().trim())),
        Ok(Err(error)) => Err(format!("cannot run swtpm: {error}; is the package swtpm installed?")),
        Err(_) => Err(format!("swtpm did not start within {} s", START_TIMEOUT.as_secs())),
    }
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
        host::run("swtpm_setup", &arguments, "swtpm-tools").await?;
        copy(&scratch.path, &state.path, STATE_BYTES)
            .await
            .map_err(|error| quorate_daemon::telemetry::chain(&error))
    };
    let created = created.await;
    let _ = fs::remove_file(&scratch.path);
    created
}

/// Stops the VM's swtpm, if it still runs. It exits by itself once QEMU has connected and disconnected.
pub(super) async fn stop(directory: &Path) {
    let Some(process) = Process::from_pid_file(&directory.join(PID_FILE), &control_option(directory)) else {
        return;
    };
    // It finishes a write of its state first.
    for signal in [Signal::TERM, Signal::KILL] {
        if process.signal(signal).is_ok()
            && tokio::time::timeout(STOP_TIMEOUT, process.exited()).await.is_ok()
        {
            return;
        }
    }
    tracing::error!(pid = process.pid(), "swtpm does not exit");
}

/// Copies a small state file or device that may be in use, padded with zeroes to `bytes`. It is read until two reads agree.
pub(crate) async fn copy(from: &Path, to: &Path, bytes: u64) -> Result<(), Error> {
    let (from, to) = (from.to_owned(), to.to_owned());
    blocking(move || {
        let content = read_settled(&from).map_err(Error::file(&from))?;
        write(&to, &content, bytes).map_err(Error::file(&to))
    })
    .await
}

/// Writes a state to a file or device, padded with zeroes to `bytes`.
pub(crate) fn write(to: &Path, content: &[u8], bytes: u64) -> io::Result<()> {
    let mut file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(to)?;
    file.write_all(content)?;
    if file.metadata()?.is_file() {
        file.set_len(content.len() as u64)?;
        file.set_len(bytes.max(content.len() as u64))?;
    } else {
        io::copy(&mut io::repeat(0).take(bytes.saturating_sub(content.len() as u64)), &mut file)?;
    }
    file.sync_all()
}

fn read_settled(path: &Path) -> io::Result<Vec<u8>> {
    // A storage may have rounded a device up to any size.
    let limit = if fs::metadata(path)?.is_file() { COPY_MAX + 1 } else { STATE_BYTES };
    let mut last = None;
    for _ in 0..COPY_ATTEMPTS {
        let mut content = Vec::new();
        if File::open(path)?.take(limit).read_to_end(&mut content)? as u64 > COPY_MAX {
            return Err(io::Error::other("it is too large for the state of a TPM"));
        }
        if last.as_ref() == Some(&content) {
            return Ok(content);
        }
        last = Some(content);
    }
    Err(io::Error::other("it changes constantly"))
}
