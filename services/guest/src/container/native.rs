//! Snapshots of a container's volumes that the storage takes: those of the user, and a temporary one from which a running
//! container is backed up or cloned.

use std::process::Stdio;

use quorate_daemon::telemetry::chain;
use quorate_formats::guest::{
    VmConfig, VolumeId,
    container::{Mount, ROOTFS},
    references,
    volume::Format,
};
use quorate_storage::SnapshotAction;
use quorate_types::Vmid;
use tokio::{
    io::AsyncReadExt as _,
    process::{Child, Command},
};

use super::{
    stage::{self, Located},
    volumes,
};
use crate::{error::Error, guests::Guests, storage::has_native_snapshots};

/// The name of the temporary snapshot, which no snapshot of a user can have.
const TEMPORARY: &str = "__vzdump__";
/// Stops a container's processes, and lets them continue when its input ends, which also happens if guestd dies.
const PAUSE_SCRIPT: &str = r#"
trap 'lxc-unfreeze "$@"' EXIT
trap exit HUP INT PIPE TERM
lxc-freeze "$@" || exit
echo
read -r line
"#;

impl Guests {
    /// Those of these file systems whose storage takes snapshots.
    pub(super) async fn with_native_snapshots(&self, mut mounts: Vec<Mount>) -> Result<Vec<Mount>, Error> {
        let storages = self.storage_config().await?;
        mounts.retain(|mount| mount.volume().is_some_and(|volume| has_native_snapshots(&storages, volume)));
        Ok(mounts)
    }

    /// Snapshots these volumes at one instant. After a failure, some may have the snapshot.
    pub(super) async fn snapshot_mounts(
        &self,
        vmid: Vmid,
        mounts: &[Mount],
        name: &str,
    ) -> Result<(), Error> {
        // LVM and ZFS bring a mounted file system into a consistent state themselves. Ceph does not know of it.
        let storages = self.storage_config().await?;
        let is_rbd =
            |volume: &VolumeId| storages.get(volume.storage()).is_some_and(|entry| entry.kind == "rbd");
        let on_rbd =
            mounts.iter().filter(|mount| self.is_running(vmid) && mount.volume().is_some_and(is_rbd));
        let on_rbd: Vec<Mount> = on_rbd.cloned().collect();
        let on_rbd = self.locate_mounts(vmid, on_rbd).await?;
        let paused = if mounts.len() > 1 { self.pause(vmid).await? } else { None };
        let frozen = self.freeze(vmid, &on_rbd).await?;
        for mount in mounts {
            let Some(volume) = mount.volume() else { continue };
            self.snapshot_volume(volume, SnapshotAction::Create, name)
                .await
                .map_err(Error::about_key(&mount.key))?;
        }
        if let Some(freezer) = frozen {
            volumes::thaw(vmid, freezer).await?;
        }
        if let Some(mut helper) = paused {
            // This closes its input.
            let _ = helper.wait().await;
        }
        Ok(())
    }

    /// Stops the processes of a running container, until the returned process is waited for or dropped.
    async fn pause(&self, vmid: Vmid) -> Result<Option<Child>, Error> {
        let Some(container) = self.containers.get(vmid) else { return Ok(None) };
        let failed =
            |why: String| Error::container(vmid, ROOTFS)(format!("cannot pause the container: {why}"));
        let mut command = Command::new("sh");
        command
            .args(["-c", PAUSE_SCRIPT, "sh", "-n"])
            .arg(vmid.to_string())
            .arg("-P")
            .arg(&container.lxc_path);
        // Unlike LXC's other tools, these two fail without the container's configuration.
        command.arg("--rcfile").arg(quorate_lxc::ContainerFiles(&container.directory).settings());
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).process_group(0);
        let mut helper = command.spawn().map_err(|error| failed(format!("cannot run sh: {error}")))?;
        if helper.stdout.as_mut().expect("it is piped").read_u8().await.is_ok() {
            return Ok(Some(helper));
        }
        let stderr = helper.wait_with_output().await.map(|output| output.stderr).unwrap_or_default();
        Err(failed(String::from_utf8_lossy(&stderr).trim().to_owned()))
    }

    /// Reverts a volume that is not mounted.
    pub(super) async fn revert_volume(&self, volume: &VolumeId, name: &str) -> Result<(), Error> {
        self.snapshot_volume(volume, SnapshotAction::RollBack, name).await?;
        if volume.format() == Format::Raw {
            volumes::clear_mount_mark(&self.volume_path(volume).await?).await;
        }
        Ok(())
    }

    /// Replaces each volume that has this native snapshot by the snapshot, read-only.
    pub(super) async fn switch_to_snapshot(
        &self,
        vmid: Vmid,
        located: &mut [Located],
        name: &str,
    ) -> Result<(), Error> {
        for one in located {
            let Some(volume) = one.mount.volume() else { continue };
            if !self.has_native_snapshot(volume, name).await? {
                continue;
            }
            let image =
                self.map_volume(volume, Some(name)).await.map_err(Error::about_key(&one.mount.key))?;
            if image.format == Format::Subvol {
                // ZFS mounts a snapshot at its first access, which must not come from a private namespace.
                let path = image.path.clone();
                let open = move || Ok(stage::open_host_directory(&path).map(drop));
                let opened = self.storage(volume.storage()).await?.io(open).await?;
                opened.map_err(Error::container(vmid, &one.mount.key))?;
            }
            (one.path, one.mount.is_read_only) = (image.path, true);
        }
        Ok(())
    }

    /// Replaces the volumes of a running container by a temporary snapshot, where the storage takes one, and returns their keys.
    /// The undo step of the task deletes it.
    pub(super) async fn switch_to_temporary(
        &self,
        vmid: Vmid,
        located: &mut [Located],
    ) -> Result<Vec<String>, Error> {
        let mounts: Vec<Mount> = located.iter().map(|one| one.mount.clone()).collect();
        let native = self.with_native_snapshots(mounts).await?;
        // Those that are mounted read-only do not change, and may be a template's.
        let written: Vec<Mount> = native.iter().filter(|mount| !mount.is_read_only).cloned().collect();
        for mount in &written {
            let Some(volume) = mount.volume() else { continue };
            self.delete_temporary_snapshot(volume).await?;
        }
        self.snapshot_mounts(vmid, &written, TEMPORARY).await?;
        self.switch_to_snapshot(vmid, located, TEMPORARY).await?;
        Ok(native
            .into_iter()
            .filter(|mount| !mount.is_read_only || stage::is_subvolume(mount))
            .map(|mount| mount.key)
            .collect())
    }

    /// Deletes what [`Self::switch_to_temporary`] has left. After a failure, the next backup or clone does.
    pub(crate) async fn delete_temporary_snapshots(&self, config: &VmConfig) {
        for reference in
            references::active(config).iter().filter(|one| one.is_attached() && !one.is_read_only)
        {
            let Some(volume) = reference.volume() else { continue };
            if let Err(error) = self.delete_temporary_snapshot(volume).await {
                tracing::warn!(%volume, error = chain(&error), "cannot delete a temporary snapshot");
            }
        }
    }

    async fn delete_temporary_snapshot(&self, volume: &VolumeId) -> Result<(), Error> {
        if self.has_native_snapshot(volume, TEMPORARY).await? {
            self.with_plugin(volume, |plugin, volume| plugin.close(volume, Some(TEMPORARY))).await?;
            self.snapshot_volume(volume, SnapshotAction::Delete, TEMPORARY).await?;
        }
        Ok(())
    }
}
