//! Starting QEMU.

use std::{
    collections::BTreeMap, fs::OpenOptions, os::unix::fs::OpenOptionsExt as _, path::Path, process::Stdio,
    sync::Arc, time::Duration,
};

use guest_core::command_line::{self, Disk, LaunchContext};
use quorate_formats::guest::{
    VmConfig, drive,
    keys::KeyError,
    network::{self, Nic},
    runtime::RuntimeFiles,
    settings,
    volume::Format,
};
use quorate_types::{GuestKind, Vmid};
use tokio::process::Command;

use crate::{
    clock::now,
    error::Error,
    guests::Guests,
    ha,
    host::{self, has_kvm},
    process::Process,
    qemu::{
        isolation,
        vm::{self, RunState, Vm},
    },
    run_dir, storage,
};

/// The program.
pub(crate) const QEMU: &str = "qemu-system-x86_64";
/// How long QEMU may take to create its QMP sockets.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(30);

/// The parameters of a QEMU start.
pub(crate) struct LaunchOptions<'a> {
    /// The guest.
    pub(crate) vmid: Vmid,
    /// Its configuration.
    pub(crate) config: &'a VmConfig,
    /// Overrides the configured machine type.
    pub(crate) machine_type: Option<String>,
    /// The ID of the incoming migration, if QEMU is to wait for one.
    pub(crate) incoming: Option<String>,
    /// For an HA-managed VM: the lease epoch that its guard is bound to.
    pub(crate) guard_epoch: Option<u64>,
}

/// Starts QEMU, paused. The caller completes the start with [`Vm::mark_started`]. On failure, no process is left.
pub(crate) async fn launch(guests: &Arc<Guests>, options: LaunchOptions<'_>) -> Result<Arc<Vm>, Error> {
    let directory = guests.guest_run_dir(options.vmid);
    let context = LaunchContext {
        machine: options.machine_type,
        is_incoming: options.incoming.is_some(),
        ..launch_context(guests, options.vmid, options.config).await?
    };
    let arguments = command_line::arguments(options.config, &context)?;
    crate::firewall::check(guests, GuestKind::Vm, options.vmid, options.config).await?;
    run_dir::create(&directory)?;
    let isolated_nics = isolation::nics_to_isolate(options.config, context.is_incoming);
    let run_state = RunState {
        started: now(),
        incoming: options.incoming,
        starting: true,
        isolated_nics,
        ..RunState::default()
    };
    vm::save_run_state(&directory, &run_state)?;
    let started = spawn(options.vmid, &directory, &arguments, run_state).await;
    let started = match started {
        Ok(vm) => connect_nics(&vm, &context.nics).await.map(|()| vm),
        Err(error) => Err(error),
    };
    let started = match (started, options.guard_epoch) {
        (Ok(vm), Some(epoch)) => ha::start_guard(guests, &vm, epoch).await.map(|()| vm),
        (started, _) => started,
    };
    match started {
        Ok(vm) => {
            if vm.run_state().incoming.is_some() {
                vm.mark_started(false)?;
            }
            let vm = Arc::new(vm);
            guests.supervise(vm.clone());
            Ok(vm)
        }
        Err(error) => {
            kill_leftover(&directory).await;
            Err(error)
        }
    }
}

/// The host-side inputs of the command line, for an ordinary start.
async fn launch_context(guests: &Guests, vmid: Vmid, config: &VmConfig) -> Result<LaunchContext, Error> {
    Ok(LaunchContext {
        vmid,
        directory: guests.guest_run_dir(vmid),
        has_kvm: has_kvm(),
        disks: disks(guests, config).await?,
        nics: network::nics(config)?,
        machine: None,
        is_incoming: false,
    })
}

/// Fails if the values, the disks or the firewall of a running VM would keep it from starting again.
pub(crate) async fn check_restart(guests: &Guests, vmid: Vmid, config: &VmConfig) -> Result<(), Error> {
    guests.check_startable(vmid, config).await?;
    let mut next = config.clone();
    settings::apply_supported_pending(GuestKind::Vm, &mut next);
    settings::check_runnable(&next).map_err(|KeyError { key, reason }| Error::InvalidSetting {
        vmid: vmid.get(),
        key,
        reason,
    })?;
    command_line::arguments(&next, &launch_context(guests, vmid, &next).await?)?;
    crate::firewall::check(guests, GuestKind::Vm, vmid, config).await
}

/// Fails if a VM whose configuration is `now` could not start after a rollback to `next`.
pub(crate) async fn check_rollback(
    guests: &Guests,
    vmid: Vmid,
    now: &VmConfig,
    next: &VmConfig,
) -> Result<(), Error> {
    crate::settings::check(vmid, GuestKind::Vm, next)?;
    // filterd has rules only for the NICs of the current configuration.
    let mut known = next.clone();
    for key in network::nics(next)?.iter().map(|nic| format!("net{}", nic.number)) {
        if now.get(&key) != next.get(&key) {
            known.remove(&key);
        }
    }
    check_restart(guests, vmid, &known).await
}

async fn spawn(vmid: Vmid, directory: &Path, arguments: &[String], run_state: RunState) -> Result<Vm, Error> {
    let failed = |reason: String| Error::Qemu { vmid: vmid.get(), reason };
    let files = RuntimeFiles(directory);
    let stderr = OpenOptions::new().create(true).append(true).mode(0o600).open(files.stderr());
    let stderr = stderr.map_err(Error::file(files.stderr()))?;
    let mut command = Command::new(QEMU);
    command.args(arguments).current_dir(directory).stdin(Stdio::null()).stdout(Stdio::null()).stderr(stderr);
    // QEMU daemonizes: the child exits once the QMP sockets exist, and the VM outlives guestd.
    let result = tokio::time::timeout(START_TIMEOUT, command.kill_on_drop(true).status()).await;
    let status = match result {
        Ok(Ok(status)) => status,
        Ok(Err(error)) => {
            return Err(failed(format!(
                "cannot run {QEMU}: {error}; is the package qemu-system-x86 installed?"
            )));
        }
        Err(_) => return Err(failed(format!("startup timed out after {} s", START_TIMEOUT.as_secs()))),
    };
    if !status.success() {
        let output = vm::stderr(directory);
        if let Some(locked) = storage::lock_conflict(vmid, &output) {
            return Err(locked);
        }
        // The version is checked only after a failure, to keep starts fast.
        let option = arguments.iter().position(|word| word == "-machine");
        let machine_type = option.and_then(|at| arguments.get(at + 1)).map_or("", String::as_str);
        return Err(failed(match host::check_qemu_version(machine_type).await {
            Some(why) => format!("{why} ({})", output.lines().next().unwrap_or("no error output")),
            None => output,
        }));
    }
    let process = Process::from_pid_file(&files.pid(), &files.mark());
    let process = process.ok_or_else(|| failed(format!("exited immediately: {}", vm::stderr(directory))))?;
    let attached = Vm::attach(vmid, directory.to_owned(), process, run_state).await;
    attached.map_err(Error::qmp(vmid))
}

/// Kills the process and removes the files of a failed start.
async fn kill_leftover(directory: &Path) {
    let files = RuntimeFiles(directory);
    if let Some(process) = Process::from_pid_file(&files.pid(), &files.mark()) {
        if let Err(error) = process.kill() {
            tracing::error!(%error, pid = process.pid(), "cannot kill QEMU");
            return;
        }
        process.exited().await;
    }
    run_dir::clean(directory);
}

/// The drives with the files behind their volumes.
async fn disks(guests: &Guests, config: &VmConfig) -> Result<Vec<Disk>, Error> {
    let mut disks = Vec::new();
    for drive in drive::drives(config)? {
        disks.push(match drive.volume() {
            Some(volume) => {
                let (image, format) = (guests.image(volume).await?, volume.format());
                let (is_direct, uses_locks) = (image.is_direct, image.uses_locks);
                Disk { drive, file: Some(image.path), format, is_direct, uses_locks }
            }
            None => Disk { drive, file: None, format: Format::Raw, is_direct: false, uses_locks: true },
        });
    }
    Ok(disks)
}

/// Sets the link of each NIC with `link_down` or a rejected option down, and attaches the tap devices to their bridges.
async fn connect_nics(vm: &Vm, nics: &[Nic]) -> Result<(), Error> {
    let vmid = vm.vmid;
    let isolated = vm.run_state().isolated_nics;
    for nic in nics {
        if nic.is_down() || isolated.contains(&nic.number) {
            let link = serde_json::json!({ "name": format!("net{}", nic.number), "up": false });
            vm.execute("set_link", link).await?;
        }
        let Some(bridge) = &nic.bridge else { continue };
        let tap = network::tap_name(vmid, nic.number);
        let arguments = ["link", "set", "dev", &tap, "master", bridge, "up"];
        let output = Command::new("ip").args(arguments).stdin(Stdio::null()).output().await;
        let reason = match output {
            Ok(output) if output.status.success() => continue,
            Ok(output) => String::from_utf8_lossy(&output.stderr).trim().to_owned(),
            Err(error) => format!("cannot run ip: {error}"),
        };
        let reason = format!("cannot attach net{} to bridge '{bridge}': {reason}", nic.number);
        return Err(Error::Qemu { vmid: vmid.get(), reason });
    }
    Ok(())
}

/// Names of the disks in QEMU's block graph, by key.
pub(crate) fn block_nodes(config: &VmConfig) -> Result<std::collections::HashMap<String, String>, Error> {
    let drives = drive::drives(config)?.into_iter().filter(|drive| drive.volume().is_some());
    Ok(drives
        .map(|drive| (drive.slot.to_string(), drive.block_node()))
        .collect::<BTreeMap<_, _>>()
        .into_iter()
        .collect())
}
