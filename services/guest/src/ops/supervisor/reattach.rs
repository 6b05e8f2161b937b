//! Reattaches to the QEMU processes that an earlier guestd started.

use std::{fs, path::Path, sync::Arc, time::Duration};

use futures_util::future::join_all;
use guestd_host::{guard, run_dir};
use guestd_qemu::{
    agent, fleecing, hardware,
    leftover::{self, HungVm, find_process, has_pid_file, remove_migration_sockets, wait_for_pid_file},
    replication::watchdog,
    vm::{self, Vm},
};
use guestd_registry::lease;
use quorate_formats::guest::runtime::RuntimeFiles;
use quorate_state::Newer;
use quorate_types::Vmid;

use crate::{
    guests::Guests,
    ops::{configure::live_change, supervisor},
};

/// Interval between attempts to attach to a hung QEMU.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Rejects the task and run files of a newer guestd, before anything acts on them.
pub(crate) fn check_formats(guests: &Guests) -> Result<(), Newer> {
    for entry in fs::read_dir(guests.run_dir()).into_iter().flatten().flatten() {
        for name in [
            vm::RUN_STATE_FILE,
            hardware::FILE,
            guestd_qemu::replication::FILE,
            guestd_qemu::replication::state_disks::FILE,
            guestd_container::RUN_STATE_FILE,
        ] {
            guestd_registry::task::reject_newer(&entry.path().join(name))?;
        }
    }
    guests.tasks.check_formats()
}

/// Reattaches to every running QEMU. A hung one is retried until it responds or exits.
pub(crate) async fn reattach_all(guests: &Arc<Guests>) {
    let reattach = async |entry: fs::DirEntry| {
        let Some(vmid) = entry.file_name().to_str().and_then(|name| name.parse::<Vmid>().ok()) else {
            return;
        };
        let directory = entry.path();
        wait_for_pid_file(&directory).await;
        if !attach(guests, vmid, &directory).await
            && let Some(process) = find_process(&directory).await
        {
            let run_state = vm::load_run_state(&directory).await;
            let hung = Arc::new(HungVm { vmid, directory, process, run_state });
            guests.vms.set_hung(vmid, Some(hung.clone()));
            tokio::spawn(retry_attach(guests.clone(), hung));
        }
    };
    // One hung storage or replica can block many VMs, and each takes a timeout.
    join_all(run_dir::entries(&guests.run_dir()).await.into_iter().map(reattach)).await;
}

/// Attaches to the VM or cleans up after it. Returns `false` if its QEMU is hung.
async fn attach(guests: &Arc<Guests>, vmid: Vmid, directory: &Path) -> bool {
    let Some(process) = find_process(directory).await else {
        if has_pid_file(directory) {
            if vm::load_run_state(directory).await.incoming.is_none() {
                let output = vm::stderr(directory).lines().last().map(|line| format!(": {line}"));
                let output = output.unwrap_or_default();
                let failure = format!("QEMU exited while guestd was not running{output}");
                guests.set_failure(vmid, guard::fencing_failure(directory).or(Some(failure)));
            }
            leftover::clean_up(directory).await;
        } else {
            remove_migration_sockets(directory);
            leftover::release(directory).await;
        }
        return true;
    };
    let pid = process.pid();
    let run_state = vm::load_run_state(directory).await;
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
        leftover::clean_up(directory).await;
        return true;
    }
    if RuntimeFiles(directory).frozen().exists() {
        return false;
    }
    match Vm::attach(vmid, directory.to_owned(), process, run_state).await {
        Ok(vm) => {
            tracing::info!(vmid = vmid.get(), pid, "reattached to running VM");
            let vm = Arc::new(vm);
            if vm.run_state().suspended_from.is_some() {
                guests.fencing.suspend(&vm);
            }
            supervisor::vm::supervise(guests, vm.clone());
            if vm.qmp.is_held() {
                tokio::spawn(undo_interrupted(guests.clone(), vm));
            } else {
                undo_interrupted(guests.clone(), vm).await;
            }
            true
        }
        Err(error) => {
            let error = quorate_daemon::telemetry::chain(&error);
            tracing::error!(vmid = vmid.get(), pid, error, "QEMU is running but not responding");
            match watchdog::disconnect_hung(directory, pid).await {
                Ok(false) => {}
                Ok(true) => {
                    tracing::warn!(vmid = vmid.get(), "disconnected the replica, which may have stalled")
                }
                Err(error) => {
                    let error = quorate_daemon::telemetry::chain(&error);
                    tracing::error!(vmid = vmid.get(), error, "cannot disconnect the replica");
                }
            }
            false
        }
    }
}

/// Undoes what an interrupted backup or snapshot has left in a VM, and completes an interrupted live change.
async fn undo_interrupted(guests: Arc<Guests>, vm: Arc<Vm>) {
    let vmid = vm.vmid;
    if let Err(error) = fleecing::teardown(&vm).await {
        let error = quorate_daemon::telemetry::chain(&error);
        tracing::error!(vmid = vmid.get(), error, "cannot remove the block nodes of an interrupted backup");
    }
    guestd_qemu::changes::end_after_shutdown(&vm).await;
    let changes = live_change::finish(guests.clone(), vm.clone());
    if vm.run_state().frozen_by_daemon {
        // The lock delays a new snapshot until the thaw is done.
        let guest_lock = guests.try_lock_guest(vmid);
        tokio::spawn(async move {
            agent::thaw(&vm).await;
            drop(guest_lock);
        });
    }
    tokio::spawn(changes);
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
        match guard::fencing_failure(&hung.directory) {
            Some(failure) => guests.set_failure(vmid, Some(failure)),
            None => tracing::warn!(vmid = vmid.get(), "the hung QEMU has exited"),
        }
        if hung.run_state.incoming.is_none() {
            lease::release(&guests, vmid).await;
        }
        leftover::clean_up(&hung.directory).await;
    }
    guests.vms.set_hung(vmid, None);
    guests.notify_changed(vmid);
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command, Stdio};

    use guestd_container::launch::{self, Found};
    use guestd_host::process;

    use super::*;
    use crate::{
        ops::power::stop,
        testing::{FakeStore, guests},
    };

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

        let stopped =
            tokio::time::timeout(Duration::from_secs(20), stop::stop(&guests, vmid, Default::default()))
                .await;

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

    #[tokio::test]
    async fn a_running_container_is_found_although_its_run_state_is_unreadable() {
        let (_root, guests) = guests("hp1", &FakeStore::default());
        let vmid = Vmid::try_from(100).unwrap();
        let directory = guests.guest_run_dir(vmid);
        fs::create_dir_all(directory.join(guestd_container::RUN_STATE_FILE)).unwrap();
        assert!(launch::reattach(&guests.storages.node, vmid).await.is_none());

        let files = quorate_lxc::ContainerFiles(&directory);
        let mark = &files.monitor_marks()[0];
        let mut command = Command::new("tail");
        command.args(["-f", "/dev/null", mark]).stdout(Stdio::null()).stderr(Stdio::null());
        let mut child = command.spawn().unwrap();
        while !process::any_has_argument(mark) {
            assert!(child.try_wait().unwrap().is_none(), "it runs");
        }
        fs::write(files.pid(), format!("{}\n", child.id())).unwrap();

        let found = launch::reattach(&guests.storages.node, vmid).await;

        child.kill().unwrap();
        child.wait().unwrap();
        let Some(Found::Running(container)) = found else { panic!("it counts as stopped") };
        assert!(container.late_write_risk().is_some() && container.key_of(Path::new("/image")).is_err());
    }
}
