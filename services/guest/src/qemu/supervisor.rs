//! Supervises a QEMU process: tracks its run state through QMP events, and cleans up after its exit.

use std::sync::Arc;

use tokio::sync::broadcast;

use crate::{guests::Guests, lease, qemu::vm::Vm, run_dir};

/// The event before QEMU exits because of a shutdown or `quit`.
const SHUTDOWN: &str = "SHUTDOWN";

/// Events after which the run state is queried again.
const STATUS_EVENTS: [&str; 11] = [
    "STOP",
    "RESUME",
    "SHUTDOWN",
    "POWERDOWN",
    "RESET",
    "SUSPEND",
    "WAKEUP",
    "MIGRATION",
    "GUEST_PANICKED",
    "BLOCK_IO_ERROR",
    "WATCHDOG",
];

impl Guests {
    /// Registers a VM and watches it until its process exits.
    pub(crate) fn supervise(self: &Arc<Self>, vm: Arc<Vm>) {
        self.register_vm(vm.clone());
        self.set_failure(vm.vmid, None);
        self.update_running_gauge();
        self.notify_changed(vm.vmid);
        tokio::spawn(watch_process(self.clone(), vm));
    }

    /// Releases the lease and cleans up after QEMU has exited.
    async fn handle_exit(&self, vm: &Vm) {
        let vmid = vm.vmid;
        let failure = (!vm.is_exit_expected()).then(|| unexpected_exit(&vm.stderr()));
        if vm.run_state().incoming.is_none() {
            lease::release(self, vmid).await;
        }
        if failure.is_some() {
            self.set_failure(vmid, failure.clone());
        }
        self.unregister_vm(vmid);
        self.update_running_gauge();
        run_dir::clean(&vm.directory);
        self.notify_changed(vmid);
        vm.cleaned_up.cancel();
        self.log_stopped(vmid, failure).await;
    }
}

/// Handles QMP events until the process exits.
async fn watch_process(guests: Arc<Guests>, vm: Arc<Vm>) {
    let mut events = vm.qmp.subscribe();
    loop {
        tokio::select! {
            () = vm.process.exited() => break,
            event = events.recv() => match event {
                Ok(event) => handle_event(&guests, &vm, &event).await,
                Err(broadcast::error::RecvError::Lagged(_)) => refresh_status(&guests, &vm).await,
                Err(broadcast::error::RecvError::Closed) => {
                    vm.process.exited().await;
                    break;
                }
            },
        }
    }
    // The exit may be noticed before the last events are read.
    vm.qmp.closed().await;
    while let Ok(event) = events.try_recv() {
        if event.name == SHUTDOWN {
            vm.expect_exit();
        }
    }
    guests.handle_exit(&vm).await;
}

async fn handle_event(guests: &Guests, vm: &Vm, event: &guest_core::qmp::Event) {
    tracing::debug!(vmid = vm.vmid.get(), event = event.name, data = %event.data, "QMP event");
    if event.name == SHUTDOWN {
        vm.expect_exit();
    }
    if STATUS_EVENTS.contains(&event.name.as_str()) {
        refresh_status(guests, vm).await;
    }
}

async fn refresh_status(guests: &Guests, vm: &Vm) {
    if vm.query_status().await.is_ok() {
        guests.notify_changed(vm.vmid);
    }
}

fn unexpected_exit(stderr: &str) -> String {
    match stderr.lines().last() {
        Some(line) => format!("QEMU exited unexpectedly: {line}"),
        None => "QEMU exited unexpectedly: it was killed or crashed".to_owned(),
    }
}
