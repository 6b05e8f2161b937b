//! The steps of the engine that concern a guest's process, its snapshots or its base images.

#[cfg(test)]
mod orphan_tests;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use engine_core::Action;
use futures_util::future::BoxFuture;
use guestd_qemu::mirror;
use guestd_registry::{
    CREATE_LOCK, WriteGuard,
    engine::{Scene, Steps},
};
use quorate_client::Priority;
use quorate_types::GuestKind;

use super::{
    backup::stop_mode,
    disk::{live_copy, templates},
    snapshot::{
        self,
        container::native::{delete_temporary_snapshots, discard_temporary_snapshot},
        vm::{cold_start_warning, erase_snapshot},
    },
};
use crate::{
    admit::{Caller, Intent, admit_holding},
    error::Error,
    guests::Guests,
};

impl Steps for Guests {
    type Error = Error;

    fn write_guard(&self) -> Arc<dyn WriteGuard> {
        self.replication.clone()
    }

    fn execute<'a>(
        self: &'a Arc<Self>,
        action: Action,
        scene: Scene<'a>,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(execute(self, action, scene))
    }
}

async fn execute(guests: &Arc<Guests>, action: Action, mut scene: Scene<'_>) -> Result<(), Error> {
    let operation = scene.operation;
    let admit = |lock, intent| admit_holding(guests, operation.vmid(), lock, intent, Caller::Recovery);
    let log = |priority, text| guests.cluster_log(priority, format!("guest {}: {text}", operation.vmid()));
    match action {
        Action::CancelMirror | Action::SettleMirror => {
            if let Some(vm) = scene.then.guest().and_then(|vmid| guests.vm(vmid))
                && (action == Action::SettleMirror || !mirror::is_held(&vm).await?)
            {
                live_copy::settle(guests, &vm).await?;
            }
        }
        Action::Start => {
            stop_mode::restart(guests, operation.vmid(), scene.guest_lock()).await?;
            if let Some(warning) = cold_start_warning(scene.then.phase, &scene.loaded().config) {
                log(Priority::Warning, warning.to_string()).await;
            }
        }
        Action::DeleteTemporarySnapshots(volumes) => {
            for volume in volumes {
                if !discard_temporary_snapshot(guests, &volume).await {
                    scene.then.temporary_snapshots.insert(volume);
                }
            }
        }
        Action::MakeBases(volumes) => {
            guests.volumes.check_removable(operation.vmid(), &Vec::from_iter(volumes.clone())).await?;
            templates::rename_to_bases(&mut admit(scene.guest_lock(), Intent::Configure).await?, volumes)
                .await?;
        }
        Action::RollBack { name, start } => {
            snapshot::revert(
                &mut admit(scene.guest_lock(), Intent::RollBack).await?,
                operation,
                &name,
                start,
            )
            .await?;
            log(Priority::Notice, format!("the interrupted rollback to '{name}' was completed")).await;
        }
        Action::Unlock => {
            let loaded = scene.loaded();
            let has_read = loaded.config.remove("lock").is_some_and(|lock| lock != CREATE_LOCK);
            if has_read && loaded.kind == GuestKind::Container {
                scene.then.temporary_snapshots = delete_temporary_snapshots(guests, &loaded.config).await;
            }
        }
        Action::DeleteSnapshot(snapshot) => {
            erase_snapshot(guests, scene.loaded(), &snapshot.name, snapshot.force).await?;
        }
        // The engine executes these itself.
        Action::Save
        | Action::GiveUp(_)
        | Action::DeleteFile(_)
        | Action::DeleteVolumes(_)
        | Action::DeleteGuest => {}
    }
    Ok(())
}
