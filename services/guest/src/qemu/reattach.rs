//! Reattaches to the QEMU processes that an earlier guestd started.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use quorate_formats::guest::runtime::RuntimeFiles;
use quorate_state::{Format, Newer};
use quorate_types::Vmid;

use crate::{
    block::fleecing,
    error::Error,
    guests::Guests,
    lease,
    process::{self, Process},
    qemu::{
        launch::START_TIMEOUT,
        vm::{self, RunState, Vm},
    },
};

/// Interval between attempts to attach to a hung QEMU.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval for polling the PID file of a starting QEMU.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A QEMU process that does not respond on QMP.
#[derive(Debug)]
pub(crate) struct HungVm {
    vmid: Vmid,
    directory: PathBuf,
    process: Process,
    /// Its persisted state.
    pub(crate) run_state: RunState,
}

impl HungVm {
    /// Whether its HA guard is alive and not stopped.
    pub(crate) fn is_guarded(&self) -> bool {
        crate::ha::find_guard(&self.directory).as_ref().is_some_and(Process::is_active)
    }

    /// Its PID.
    pub(crate) fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// Kills the process and waits for its exit.
    pub(crate) async fn terminate(&self) -> Result<(), Error> {
        let pid = self.process.pid();
        tracing::warn!(vmid = self.vmid.get(), pid, "QEMU is not responding; killing it");
        self.process.kill().map_err(Error::file(format!("/proc/{pid}")))?;
        self.process.exited().await;
        Ok(())
    }
}

/// Rejects the task and run files of a newer guestd, before anything acts on them.
pub(crate) fn check_formats(guests: &Guests) -> Result<(), Newer> {
    for entry in fs::read_dir(guests.run_dir()).into_iter().flatten().flatten() {
        for name in [vm::RUN_STATE_FILE, super::hardware::FILE, crate::container::RUN_STATE_FILE] {
            Format::V1.check_file(&entry.path().join(name))?;
        }
    }
    guests.tasks.check_formats()
}

/// Reattaches to every running QEMU. A hung one is retried until it responds or exits.
pub(crate) async fn reattach_all(guests: &Arc<Guests>) {
    for entry in fs::read_dir(guests.run_dir()).into_iter().flatten().flatten() {
        let Some(vmid) = entry.file_name().to_str().and_then(|name| name.parse::<Vmid>().ok()) else {
            continue;
        };
        let directory = entry.path();
        wait_for_pid_file(&directory).await;
        if !attach(guests, vmid, &directory).await
            && let Some(process) = find_process(&directory)
        {
            let run_state = vm::load_run_state(&directory);
            let hung = Arc::new(HungVm { vmid, directory, process, run_state });
            guests.set_hung(vmid, Some(hung.clone()));
            tokio::spawn(retry_attach(guests.clone(), hung));
        }
    }
}

fn find_process(directory: &Path) -> Option<Process> {
    let files = RuntimeFiles(directory);
    Process::from_pid_file(&files.pid(), &files.mark())
}

/// Whether the PID file is completely written.
fn has_pid_file(directory: &Path) -> bool {
    fs::read_to_string(RuntimeFiles(directory).pid()).is_ok_and(|text| text.ends_with('\n'))
}

/// Waits for the PID file of a QEMU that was starting when the previous guestd died.
async fn wait_for_pid_file(directory: &Path) {
    let mark = RuntimeFiles(directory).mark();
    let written = async {
        while !has_pid_file(directory) && process::any_has_argument(&mark) {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(START_TIMEOUT, written).await.is_err() {
        tracing::error!(path = %directory.display(), "a running QEMU has not written its PID file");
    }
}

/// Removes migration sockets, which remain after a clean exit of QEMU removes the PID file. Other files may belong to a
/// container.
fn remove_migration_sockets(directory: &Path) {
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if entry.file_name().to_string_lossy().starts_with("mig-") {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Attaches to the VM or cleans up after it. Returns `false` if its QEMU is hung.
async fn attach(guests: &Arc<Guests>, vmid: Vmid, directory: &Path) -> bool {
    let Some(process) = find_process(directory) else {
        if has_pid_file(directory) {
            if vm::load_run_state(directory).incoming.is_none() {
                let output = vm::stderr(directory).lines().last().map(|line| format!(": {line}"));
                let output = output.unwrap_or_default();
                guests.set_failure(vmid, Some(format!("QEMU exited while guestd was not running{output}")));
            }
            super::clean_up(directory).await;
        } else {
            remove_migration_sockets(directory);
            super::release(directory).await;
        }
        return true;
    };
    let pid = process.pid();
    let run_state = vm::load_run_state(directory);
    if run_state.starting {
        tracing::warn!(
            vmid = vmid.get(),
            pid,
            "the VM's start was interrupted before it ran; killing its QEMU"
        );
        match process.kill() {
            Ok(()) => process.exited().await,
            Err(error) => tracing::error!(vmid = vmid.get(), pid, %error, "cannot kill QEMU"),
        }
        if run_state.incoming.is_none() {
            lease::release(guests, vmid).await;
        }
        super::clean_up(directory).await;
        return true;
    }
    match Vm::attach(vmid, directory.to_owned(), process, run_state).await {
        Ok(vm) => {
            tracing::info!(vmid = vmid.get(), pid, "reattached to running VM");
            let vm = Arc::new(vm);
            guests.supervise(vm.clone());
            if let Err(error) = fleecing::teardown(&vm).await {
                let error = quorate_daemon::telemetry::chain(&error);
                tracing::error!(
                    vmid = vmid.get(),
                    error,
                    "cannot remove the block nodes of an interrupted backup"
                );
            }
            if vm.run_state().frozen_by_daemon {
                // The lock delays a new snapshot until the thaw is done.
                let guest_lock = guests.try_lock_guest(vmid);
                tokio::spawn(async move {
                    super::agent::thaw(&vm).await;
                    drop(guest_lock);
                });
            }
            true
        }
        Err(error) => {
            let error = quorate_daemon::telemetry::chain(&error);
            tracing::error!(vmid = vmid.get(), pid, error, "QEMU is running but not responding");
            false
        }
    }
}

/// Retries until the hung QEMU responds or exits.
async fn retry_attach(guests: Arc<Guests>, hung: Arc<HungVm>) {
    let vmid = hung.vmid;
    // The lock keeps a second instance from starting.
    let _guest_lock = guests.lock_guest(vmid).await;
    let attached = async {
        loop {
            tokio::time::sleep(RETRY_INTERVAL).await;
            if attach(&guests, vmid, &hung.directory).await {
                return;
            }
        }
    };
    tokio::select! {
        () = attached => {}
        () = hung.process.exited() => {}
    }
    if guests.vm(vmid).is_none() {
        tracing::warn!(vmid = vmid.get(), "the hung QEMU has exited");
        if hung.run_state.incoming.is_none() {
            lease::release(&guests, vmid).await;
        }
        super::clean_up(&hung.directory).await;
        guests.notify_changed(vmid);
    }
    guests.set_hung(vmid, None);
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command, Stdio};

    use super::*;
    use crate::testing::{FakeStore, guests};

    /// A process that looks like the VM's QEMU but has no QMP socket.
    fn spawn_hung_process(guests: &Guests, vmid: Vmid) -> Child {
        let directory = guests.guest_run_dir(vmid);
        fs::create_dir_all(&directory).unwrap();
        let files = RuntimeFiles(&directory);
        let mut command = Command::new("tail");
        command.args(["-f", "/dev/null", &files.mark()]).stdout(Stdio::null()).stderr(Stdio::null());
        let mut child = command.spawn().expect("tail is everywhere");
        // A child has its command line a moment after it was started.
        while !process::any_has_argument(&files.mark()) {
            assert!(child.try_wait().unwrap().is_none(), "it runs");
        }
        child
    }

    fn write_pid_file(guests: &Guests, vmid: Vmid, child: &Child) {
        fs::write(RuntimeFiles(&guests.guest_run_dir(vmid)).pid(), format!("{}\n", child.id())).unwrap();
    }

    #[tokio::test]
    async fn a_vm_that_is_hung_at_reattach_can_be_stopped() {
        let configd = FakeStore::default();
        configd.put("nodes/hp1/qemu-server/100.conf", "memory: 16\n");
        configd.put("priv/lease/100", "node: hp1\nsince: 1\n");
        let (_root, guests) = guests("hp1", &configd);
        let vmid = Vmid::try_from(100).unwrap();
        let mut child = spawn_hung_process(&guests, vmid);
        write_pid_file(&guests, vmid, &child);
        reattach_all(&guests).await;

        let stopped = tokio::time::timeout(Duration::from_secs(20), guests.stop(vmid, false, false)).await;

        let stopped = stopped.map_err(|_| child.kill());
        child.wait().unwrap();
        assert!(stopped.expect("it waits for no answer").unwrap());
        assert_eq!(configd.text("priv/lease/100"), None, "it may start elsewhere");
        assert!(!RuntimeFiles(&guests.guest_run_dir(vmid)).pid().exists());
    }

    #[tokio::test]
    async fn sockets_of_a_migration_are_removed_if_their_qemu_has_ended_meanwhile() {
        let (_root, guests) = guests("hp1", &FakeStore::default());
        let directory = guests.guest_run_dir(Vmid::try_from(100).unwrap());
        fs::create_dir_all(&directory).unwrap();
        fs::write(directory.join("mig-memory"), "").unwrap();

        reattach_all(&guests).await;

        assert!(!directory.join("mig-memory").exists());
    }

    #[tokio::test]
    async fn a_qemu_that_was_starting_when_guestd_died_is_found() {
        let (_root, guests) = guests("hp1", &FakeStore::default());
        let vmid = Vmid::try_from(100).unwrap();
        let mut child = spawn_hung_process(&guests, vmid);

        // The PID file is written only once reattaching waits for it.
        tokio::join!(reattach_all(&guests), async { write_pid_file(&guests, vmid, &child) });

        let found = guests.hung(vmid).is_some();
        child.kill().unwrap();
        child.wait().unwrap();
        assert!(found);
    }
}
