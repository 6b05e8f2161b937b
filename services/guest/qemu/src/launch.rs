//! Starting QEMU.

use std::{fs::OpenOptions, os::unix::fs::OpenOptionsExt as _, path::Path, process::Stdio, time::Duration};

use guest_core::command_line;
use guestd_host::{
    Error as HostError, guard, run_dir,
    scope::{CpuShare, NewScope},
};
use guestd_volumes::Node;
use quorate_daemon::{clock::now, telemetry::chain};
use quorate_formats::guest::{VmConfig, runtime::RuntimeFiles, start_timeout, state_disk::TPM};
use quorate_types::GuestKind;

use crate::{
    Vms, bridges, cgroup, efi,
    error::Error,
    host, huge_pages, isolation, leftover, passthrough,
    plan::Plan,
    tpm, virtiofs,
    vm::{self, RunState, Vm},
};

/// The program.
pub const QEMU: &str = "qemu-system-x86_64";
/// How long a step of a start may take, unless it depends on the VM's size.
pub const START_TIMEOUT: Duration = start_timeout::MIN;

/// Starts QEMU, paused. The caller completes the start with [`Vm::mark_started`]. On failure, no process is left.
///
/// `incoming` is the ID of the migration that QEMU is to wait for, and `guard_epoch` the lease epoch of an HA guard. `timeout`
/// applies if it exceeds the default for `config`.
pub async fn launch(
    node: &Node,
    vms: &Vms,
    plan: Plan,
    config: &VmConfig,
    incoming: Option<String>,
    guard_epoch: Option<u64>,
    timeout: Duration,
) -> Result<Vm, Error> {
    let (vmid, directory) = (plan.context.vmid, plan.context.directory.clone());
    leftover::release(&directory).await;
    run_dir::create(&directory)?;
    let isolated_nics = isolation::nics_to_isolate(config, plan.context.is_incoming);
    let run_state =
        RunState { started: now(), incoming, starting: true, isolated_nics, ..RunState::default() };
    vm::save_run_state(&directory, &run_state)?;
    let timeout = timeout.clamp(start_timeout::of(config), start_timeout::MAX);
    let mut taken = Vec::new();
    let started = async {
        let scope = NewScope::open(node, GuestKind::Vm, vmid, CpuShare::of_vm(&plan.settings)).await;
        prepare(&plan, &mut taken, &scope).await?;
        let pools = huge_pages::reserve(&directory, &plan.huge_pages).await;
        let pools = pools.map_err(Error::host_lacks(vmid, "hugepages"))?;
        let vm = spawn(&plan, &scope, run_state, timeout).await?;
        drop(pools);
        configure(vms, &vm, &plan).await.map(|()| vm)
    };
    let started = started.await;
    let started = match (started, guard_epoch) {
        (Ok(vm), Some(epoch)) => {
            guard::arm(&node.root, vmid, &directory, epoch).await.map(|()| vm).map_err(Error::from)
        }
        (started, _) => started,
    };
    match started {
        Ok(vm) => {
            if vm.run_state().incoming.is_some() {
                vm.mark_started(false)?;
            }
            Ok(vm)
        }
        Err(error) => {
            kill_leftover(&directory).await;
            passthrough::restore(Path::new(passthrough::SYSFS), taken).await;
            Err(error)
        }
    }
}

/// Sets up what QEMU opens at its start.
async fn prepare(plan: &Plan, taken: &mut Vec<passthrough::Taken>, scope: &NewScope) -> Result<(), Error> {
    let (vmid, directory) = (plan.context.vmid, &plan.context.directory);
    if let Some(hardware) = &plan.hardware {
        hardware.save(directory)?;
    }
    if let Some(state) = &plan.replication {
        state.save(directory)?;
    }
    if plan.settings.get("bios") == Some("ovmf") && plan.context.efi_disk.is_none() {
        efi::create_temporary(&plan.settings, directory)?;
    }
    if let Some(state) = &plan.tpm {
        tpm::start(state, scope, directory, plan.context.is_incoming)
            .await
            .map_err(Error::host_lacks(vmid, TPM))?;
    }
    for shared in &plan.directories {
        virtiofs::start(shared, scope, directory).await.map_err(Error::host_lacks(vmid, &shared.key))?;
    }
    passthrough::bind(
        Path::new(passthrough::SYSFS),
        vmid,
        &plan.settings,
        &plan.context.host.pci_functions,
        taken,
    )
    .await
}

/// Applies the settings that are not on the command line, before the guest runs.
async fn configure(vms: &Vms, vm: &Vm, plan: &Plan) -> Result<(), Error> {
    cgroup::apply(vms, vm, &plan.settings)
        .map_err(Error::host_lacks(vm.vmid, cgroup::key(&plan.settings)))?;
    if plan.context.efi_disk_is_padded {
        efi::remove_slice(vm).await?;
    }
    if plan.settings.flag("keephugepages") {
        huge_pages::keep(&vm.directory);
    }
    for disk in plan.context.disks.iter().filter(|disk| plan.hardware.is_some() && disk.image.is_some()) {
        let Some(limits) = command_line::throttle(&disk.drive) else { continue };
        if let Err(error) = vm.execute("block_set_io_throttle", limits).await {
            let (key, reason) = (disk.drive.slot.to_string(), format!("invalid limits: {}", chain(&error)));
            return Err(HostError::InvalidSetting { vmid: vm.vmid.get(), key, reason }.into());
        }
    }
    let isolated = vm.run_state().isolated_nics;
    for nic in plan.context.nics.iter().filter(|nic| nic.is_down() || isolated.contains(&nic.number)) {
        vm.execute("set_link", serde_json::json!({ "name": format!("net{}", nic.number), "up": false }))
            .await?;
    }
    bridges::connect(vm.vmid, &plan.context.nics, &plan.settings).await
}

async fn spawn(plan: &Plan, scope: &NewScope, run_state: RunState, timeout: Duration) -> Result<Vm, Error> {
    let (vmid, directory) = (plan.context.vmid, plan.context.directory.as_path());
    let failed = |reason: String| Error::Qemu { vmid: vmid.get(), reason };
    let files = RuntimeFiles(directory);
    let stderr = OpenOptions::new().create(true).append(true).mode(0o600).open(files.stderr());
    let stderr = stderr.map_err(Error::file(files.stderr()))?;
    let words = plan.words();
    let mut command = scope.command(&words[0]);
    command
        .args(&words[1..])
        .current_dir(directory)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(stderr);
    // QEMU daemonizes: the child exits once the QMP sockets exist, and the VM outlives guestd.
    let result = tokio::time::timeout(timeout, command.kill_on_drop(true).status()).await;
    let status = match result {
        Ok(Ok(status)) => status,
        Ok(Err(error)) => {
            return Err(failed(format!(
                "cannot run {QEMU}: {error}; is the package qemu-system-x86 installed?"
            )));
        }
        Err(_) => {
            return Err(failed(format!(
                "startup timed out after {} s; 'qm start --timeout' allows more",
                timeout.as_secs()
            )));
        }
    };
    if !status.success() {
        let output = vm::stderr(directory);
        if let Some(locked) = guestd_volumes::lock_conflict(vmid, &output) {
            return Err(locked.into());
        }
        // The version is checked only after a failure, to keep starts fast.
        let machine_type = plan.line.value_of("-machine").unwrap_or_default();
        return Err(failed(match host::check_qemu_version(machine_type).await {
            Some(why) => format!("{why} ({})", output.lines().next().unwrap_or("no error output")),
            None if output.contains("'qxl-vga' is not a valid device") => {
                "vga: this QEMU has no qxl adapter; install qemu-system-modules-spice, or use 'vga: std'"
                    .to_owned()
            }
            None => plan.line.blame(&output).map(|key| format!("{key}: ")).unwrap_or_default() + &output,
        }));
    }
    let process = leftover::find_process(directory).await;
    let process = process.ok_or_else(|| failed(format!("exited immediately: {}", vm::stderr(directory))))?;
    let attached = Vm::attach(vmid, directory.to_owned(), process, run_state).await;
    attached.map_err(Error::qmp(vmid))
}

/// Kills the process and removes the files of a failed start.
async fn kill_leftover(directory: &Path) {
    if let Some(process) = leftover::find_process(directory).await {
        if let Err(error) = process.kill() {
            tracing::error!(%error, pid = process.pid(), "cannot kill QEMU");
            return;
        }
        process.exited().await;
    }
    leftover::clean_up(directory).await;
}
