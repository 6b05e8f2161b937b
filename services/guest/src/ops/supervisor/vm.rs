//! Supervises a QEMU process: tracks its run state through QMP events, and cleans up after its exit.

use std::sync::Arc;

use guestd_host::guard;
use guestd_qemu::{changes, leftover, vm::Vm};
use guestd_registry::lease;
use quorate_client::Priority;
use quorate_formats::migration::{Record, State};
use quorate_types::Vmid;
use tokio::sync::broadcast;

use crate::{
    guests::Guests,
    ops::{configure::live_change, power::hookscript},
};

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

/// Registers a VM and watches it until its process exits.
pub(crate) fn supervise(guests: &Arc<Guests>, vm: Arc<Vm>) {
    guests.vms.register(vm.clone());
    guests.set_failure(vm.vmid, None);
    guests.outages.end(vm.vmid);
    guests.update_running_gauge();
    guests.notify_changed(vm.vmid);
    guestd_replication::vm::supervise(&guests.replication, &vm);
    tokio::spawn(watch_process(guests.clone(), vm));
}

/// Releases the lease and cleans up after QEMU has exited.
async fn handle_exit(guests: &Guests, vm: &Vm) {
    let vmid = vm.vmid;
    let failure = (!vm.is_exit_expected()).then(|| unexpected_exit(&vm.stderr()));
    let failure = guard::fencing_failure(&vm.directory).or(failure);
    let is_incoming = vm.run_state().incoming.is_some();
    Box::pin(guests.backup_changes.exited(vm)).await;
    guestd_replication::vm::exited(&guests.replication, vm).await;
    let migrated_to = if is_incoming {
        None
    } else {
        // Before `cleaned_up`, after which migrationd deletes the migration record.
        tokio::join!(migrated_to(guests, vmid), lease::release(guests, vmid)).0
    };
    if failure.is_some() {
        guests.set_failure(vmid, failure.clone());
    }
    // While the VM is still registered, so that no new start uses the directory meanwhile.
    leftover::clean_up(&vm.directory).await;
    let post_stop = match is_incoming || migrated_to.is_some() {
        true => None,
        false => Some(hookscript::prepare_post_stop(guests, vmid).await),
    };
    guests.vms.unregister(vmid);
    guests.update_running_gauge();
    guests.notify_changed(vmid);
    if let Some(post_stop) = post_stop {
        post_stop.await;
    }
    // Before `cleaned_up`, which ends that user's task.
    let user = guests.stopped_by(vmid).await;
    vm.cleaned_up.cancel();
    quorate_task::as_user(user, log_exit(guests, vmid, is_incoming, migrated_to, failure)).await;
}

async fn log_exit(
    guests: &Guests,
    vmid: Vmid,
    is_incoming: bool,
    migrated_to: Option<String>,
    failure: Option<String>,
) {
    match (migrated_to, failure) {
        (Some(node), None) => {
            guests.cluster_log(Priority::Info, format!("guest {vmid} was migrated to node '{node}'")).await;
        }
        // The target of an aborted migration: the guest still runs on its source.
        (None, None) if is_incoming && !has_arrived(guests, vmid).await => {}
        (_, failure) => guests.log_stopped(vmid, failure).await,
    }
}

/// The target of a committed migration of the guest from this node.
async fn migrated_to(guests: &Guests, vmid: Vmid) -> Option<String> {
    let file = guests.store.get(&Record::path(vmid.get())).await.ok()??;
    let record = Record::of_guest(vmid.get(), &file.content).ok()??;
    (record.source == guests.node && record.state == State::Committed).then_some(record.target)
}

/// Whether the local replica shows this node as the owner of an incoming guest.
async fn has_arrived(guests: &Guests, vmid: Vmid) -> bool {
    matches!(guests.placement(vmid).await, Ok(Some(placement)) if placement.node == guests.node)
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
    handle_exit(&guests, &vm).await;
}

async fn handle_event(guests: &Arc<Guests>, vm: &Arc<Vm>, event: &guest_core::qmp::Event) {
    tracing::debug!(vmid = vm.vmid.get(), event = event.name, data = %event.data, "QMP event");
    if event.name == SHUTDOWN {
        vm.expect_exit();
    }
    if event.name == "DEVICE_DELETED" {
        guestd_qemu::compute::note_deletion(vm, &event.data);
        tokio::spawn(live_change::finish(guests.clone(), vm.clone()));
    }
    if event.name == "BLOCK_IO_ERROR" {
        vm.note_io_error(&event.data);
    }
    if STATUS_EVENTS.contains(&event.name.as_str()) {
        refresh_status(guests, vm).await;
    }
}

async fn refresh_status(guests: &Guests, vm: &Arc<Vm>) {
    if vm.query_status().await.is_ok() {
        guests.notify_changed(vm.vmid);
    }
    if changes::awaits_end(vm) {
        let vm = vm.clone();
        tokio::spawn(async move { changes::end_after_shutdown(&vm).await });
    }
}

fn unexpected_exit(stderr: &str) -> String {
    match stderr.lines().last() {
        Some(line) => format!("QEMU exited unexpectedly: {line}"),
        None => "QEMU exited unexpectedly: it was killed or crashed".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use quorate_proto::guest::v1::CommitRequest;

    use super::*;
    use crate::{
        ops::migrate,
        testing::{FakeStore, guests},
    };

    #[tokio::test]
    async fn an_exit_counts_as_a_migration_only_on_the_source_and_after_the_commit() {
        let configd = FakeStore::default();
        configd.put("nodes/hp1/qemu-server/100.conf", "memory: 16\nlock: migrate\nmigrationid: m-1\n");
        let ((_root1, source), (_root2, target)) = (guests("hp1", &configd), guests("hp2", &configd));
        let vmid = Vmid::try_from(100).unwrap();
        assert_eq!(migrated_to(&source, vmid).await, None);

        let record = r#"{"id":"m-1","vmid":100,"source":"hp1","target":"hp2","state":"switching","online":true,"started":1}"#;
        configd.put("migrations/100.json", record);
        assert_eq!(migrated_to(&source, vmid).await, None);
        assert!(!has_arrived(&target, vmid).await);

        let request = CommitRequest {
            vmid: vmid.get(),
            migration_id: "m-1".into(),
            target: "hp2".into(),
            ..Default::default()
        };
        migrate::source::commit(&source, &request).await.unwrap();
        assert_eq!(migrated_to(&source, vmid).await.as_deref(), Some("hp2"));
        assert!(has_arrived(&target, vmid).await);
        assert_eq!(migrated_to(&target, vmid).await, None);
    }
}
