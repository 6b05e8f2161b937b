//! `hookscript`: an executable snippet that is called with the VMID and the phase around a guest's start and stop.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use guest_core::command_line::Running;
use guestd_volumes::OnlineStorage;
use quorate_client::Priority;
use quorate_daemon::telemetry::chain;
use quorate_formats::{
    content::{DATA_SNIPPETS, is_data_snippet},
    guest::{VmConfig, container::ROOTFS, keys::KeyError, start_timeout},
};
use quorate_program::Program;
use quorate_types::Vmid;
use tokio::sync::OwnedMutexGuard;

use crate::{
    error::{Error, RegistryError, VmError},
    guests::Guests,
};

/// The key.
pub(crate) const KEY: &str = "hookscript";

/// When the script is called.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case", const_into_str)]
pub(crate) enum Phase {
    /// Before anything of the guest is set up. A failure aborts the start.
    PreStart,
    /// After its process has started.
    PostStart,
    /// Before a requested shutdown or stop.
    PreStop,
    /// After its process has exited, unless it was migrated.
    PostStop,
}

impl Phase {
    /// A script that runs longer is killed, with its children.
    const fn limit(self) -> Duration {
        match self {
            Self::PreStart => start_timeout::PRE_START_HOOK,
            Self::PostStart | Self::PreStop | Self::PostStop => start_timeout::HOOK,
        }
    }
}

/// Whether a start that loads memory with this hardware runs the script. Release 0.1.0 ignored it, and its VMs keep their settings
/// until a cold start.
pub(crate) fn applies(resumed: Option<&Running>) -> bool {
    !resumed.is_some_and(Running::is_legacy)
}

/// Runs a guest's script, if it has one. Only [`Phase::PreStart`] can fail; other failures go to the cluster log.
pub(crate) async fn run_hook(
    guests: &Guests,
    vmid: Vmid,
    config: &VmConfig,
    phase: Phase,
) -> Result<(), Error> {
    if config.get(KEY).is_none() {
        return Ok(());
    }
    run_hook_in_turn(guests, vmid, config, phase, guests.lock_hooks(vmid).await).await
}

/// Like [`run_hook`], for a caller that has taken the script's turn earlier.
async fn run_hook_in_turn(
    guests: &Guests,
    vmid: Vmid,
    config: &VmConfig,
    phase: Phase,
    _turn: OwnedMutexGuard<()>,
) -> Result<(), Error> {
    let Some(script) = config.get(KEY) else { return Ok(()) };
    let Err(reason) = run_script(guests, vmid, script, phase).await else { return Ok(()) };
    let reason = format!("{} failed: {reason}", phase.into_str());
    if phase == Phase::PreStart {
        return Err(match config.get(ROOTFS) {
            Some(_) => guestd_container::Error::container(vmid, KEY)(reason).into(),
            None => VmError::host_lacks(vmid, KEY)(reason).into(),
        });
    }
    tracing::warn!(vmid = vmid.get(), "{KEY}: {reason}");
    guests.cluster_log(Priority::Warning, format!("guest {vmid}: {KEY}: {reason}")).await;
    Ok(())
}

/// The configuration of a running guest, if it has a script. A VM that release 0.1.0 started has none until its next start.
async fn config_with_hook(guests: &Guests, vmid: Vmid) -> Option<VmConfig> {
    if guests.containers.get(vmid).is_none() {
        guests.vm(vmid)?.hardware()?;
    }
    let loaded = guests.load_config(vmid).await.inspect_err(|error| {
        if matches!(error, RegistryError::ConfigStore(_)) {
            tracing::warn!(vmid = vmid.get(), %error, "cannot read the guest's config; any hookscript is skipped");
        }
    });
    Some(loaded.ok()?.config).filter(|config| config.get(KEY).is_some())
}

/// Takes the turn for [`Phase::PostStop`] of a guest that has exited but is still registered, so that it precedes the script of the
/// next start. The result runs the script.
pub(crate) async fn prepare_post_stop(guests: &Guests, vmid: Vmid) -> impl Future<Output = ()> {
    let hook = match config_with_hook(guests, vmid).await {
        Some(config) => Some((config, guests.lock_hooks(vmid).await)),
        None => None,
    };
    async move {
        if let Some((config, turn)) = hook {
            let _ = run_hook_in_turn(guests, vmid, &config, Phase::PostStop, turn).await;
        }
    }
}

/// Runs [`Phase::PreStop`] for a running guest.
pub(crate) async fn announce_stop(guests: &Guests, vmid: Vmid) {
    if let Some(config) = config_with_hook(guests, vmid).await {
        let _ = run_hook(guests, vmid, &config, Phase::PreStop).await;
    }
}

/// The storage and the path of an executable snippet.
pub(crate) async fn script_path(guests: &Guests, script: &str) -> Result<(OnlineStorage, PathBuf), KeyError> {
    let failed = |error: Error| KeyError::new(KEY, chain(&error));
    let (storage, path) = guests.storages.snippet(script).await.map_err(|cause| KeyError::new(KEY, cause))?;
    let file = path.clone();
    let examined = storage
        .io_as(move || Ok((check_not_writable(&file), fs::metadata(&file).map_err(Error::file(file))?)))
        .await;
    let (verdict, metadata) = examined.map_err(failed)?;
    verdict.map_err(|cause| KeyError::new(KEY, cause))?;
    if metadata.permissions().mode() & 0o111 != 0 {
        return Ok((storage, path));
    }
    Err(KeyError::new(KEY, format!("'{script}' is not executable; run chmod +x {}", path.display())))
}

/// Rejects a script that users could replace through the API, also by way of a link. On some shares, every file is executable.
pub(crate) fn check_not_writable(script: &Path) -> Result<(), String> {
    /// The most links that Linux follows.
    const LINKS_MAX: usize = 40;
    let target = |link: &PathBuf| Some(link.parent()?.join(fs::read_link(link).ok()?));
    let mut names = std::iter::successors(Some(script.to_owned()), target).take(LINKS_MAX + 1);
    let Some(path) = names.find(|path| is_data_snippet(&path.to_string_lossy())) else { return Ok(()) };
    Err(format!("{} is not run, as users can upload files named {DATA_SNIPPETS}; rename it", path.display()))
}

async fn run_script(guests: &Guests, vmid: Vmid, script: &str, phase: Phase) -> Result<(), String> {
    let (storage, path) = script_path(guests, script).await.map_err(|error| error.reason)?;
    // The log is not in the guest's own directory, because a start empties that.
    let log = guests.run_dir().join(format!("{vmid}-{}.log", phase.into_str()));
    let cannot_run = |error: io::Error| format!("cannot run {}: {error}", path.display());
    let output =
        fs::create_dir_all(guests.run_dir()).and_then(|()| File::create(&log)).map_err(cannot_run)?;
    let mut command = Command::new(&path);
    command.args([&vmid.to_string(), phase.into_str()]).current_dir("/");
    let program = Program::in_callers_locale(command).in_own_group().deadline(phase.limit()).log_to(output);
    let started = storage.io(move || Ok(program.start())).await.map_err(|error| chain(&error))??;
    let Err(outcome) = started.finish().await else { return Ok(()) };
    let output = guestd_qemu::vm::tail(&log);
    let last: String = output.lines().last().unwrap_or("no output").chars().take(300).collect();
    Err(format!("{outcome}: {last} ({})", log.display()))
}
