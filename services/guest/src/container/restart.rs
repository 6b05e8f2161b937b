//! Moving a container: it cannot move while it runs, so it is shut down, moved as a machine that is off, and started again.
//!
//! That it ran stands in its configuration (`migrationrestart`), which says also who owns it. Wherever it lies when the migration
//! is over, there the container is started: on the target after the commit, else on the source. Only a start removes the mark, in
//! the same step in which it takes the lease; so neither a daemon that was killed nor a node that lost its power forgets it, and
//! nobody starts it twice.

use std::{path::Path, sync::Arc};

use guest_core::container;
use quorate_client::Priority;
use quorate_formats::guest::{
    VmConfig,
    container::Root,
    references::{self, Reference, Section, Target},
    settings,
};
use quorate_proto::guest::v1::{BeginMigrationResponse, GuestVolume};
use quorate_types::{GuestKind, Vmid};

use super::has_passed;
use crate::{
    error::Error,
    guests::{Guests, LoadedConfig},
    life_cycle::{StartOptions, check_lock},
    migration::ID,
    storage::is_shared,
};

/// The key that says that the container is to be started when its migration is over.
pub(super) const RESTART: &str = "migrationrestart";

impl Guests {
    /// Locks a container for a migration, with the guest lock held. `restart`: it may be shut down for that.
    pub(crate) async fn begin_container_migration(
        &self,
        vmid: Vmid,
        id: &str,
        restart: bool,
        mut loaded: LoadedConfig,
    ) -> Result<BeginMigrationResponse, Error> {
        let volumes = self.root_of(vmid, &loaded).await?;
        let loose = self.loose_obstacles(&loaded.config, &volumes).await?;
        let is_running = self.containers.get(vmid).is_some();
        if loaded.config.get(ID) != Some(id) {
            check_lock(vmid, &loaded.config, false)?;
            loaded.config.set("lock", "migrate");
            loaded.config.set(ID, id);
            // One that was left by a start that failed means nothing any more.
            loaded.config.remove(RESTART);
            if is_running && restart {
                loaded.config.set(RESTART, "1");
            }
            let text = loaded.config.to_string();
            self.save_config(vmid, &loaded, text).await?;
        }
        let stays = (is_running && !restart).then(|| {
            format!(
                "container {vmid} is running and cannot be live-migrated; --restart shuts it down and starts it on the target"
            )
        });
        let stuck = if is_running && restart { restart_obstacle(vmid, &loaded.config) } else { None };
        let mount_points = loaded.config.values().filter(|(key, _)| is_numbered(key, "mp"));
        let left_behind: Vec<String> =
            mount_points.map(|(key, value)| format!("{key} ({value}) cannot be migrated")).collect();
        Ok(BeginMigrationResponse {
            status: Some(self.status(vmid).await?),
            config: loaded.config.to_string().into_bytes().into(),
            volumes,
            machine: String::new(),
            obstacles: stays.into_iter().chain(stuck).chain(left_behind).chain(loose).collect(),
        })
    }

    /// An obstacle for each volume, unused, pending or of a snapshot, that would stay behind on this node.
    async fn loose_obstacles(&self, config: &VmConfig, moved: &[GuestVolume]) -> Result<Vec<String>, Error> {
        let storages = self.storage_config().await?;
        let mut obstacles = Vec::new();
        for reference in references::all(config) {
            // The root moves, and each mount point is an obstacle of its own.
            let is_known = reference.section == Section::Current && reference.key.starts_with("mp");
            if !is_known && !is_shared(&storages, &reference) && self.stays_behind(&reference, moved).await? {
                obstacles.push(format!("{reference} cannot be migrated; remove it, or use a shared storage"));
            }
        }
        Ok(obstacles)
    }

    /// Whether a volume that is not shared exists here and does not move, or nobody can tell.
    async fn stays_behind(&self, reference: &Reference, moved: &[GuestVolume]) -> Result<bool, Error> {
        let Some(volume) = reference.volume() else { return Ok(reference.target != Target::Iso) };
        if moved.iter().any(|one| one.volume_id == reference.text) {
            return Ok(false);
        }
        match self.volume(volume).await {
            Err(Error::VolumeUnknown(_)) => Ok(false),
            Err(error) if error.is_retryable() => Err(error),
            Ok(_) | Err(_) => Ok(true),
        }
    }

    /// The volume of a container, as a migration wants to know it.
    async fn root_of(&self, vmid: Vmid, loaded: &LoadedConfig) -> Result<Vec<GuestVolume>, Error> {
        assert_eq!(loaded.kind, GuestKind::Container);
        let bad =
            |reason: String| Error::InvalidSetting { vmid: vmid.get(), key: "rootfs".to_owned(), reason };
        let root = Root::of(&loaded.config).map_err(bad)?;
        let volume = root.volume().ok_or_else(|| bad("its volume was never allocated".to_owned()))?;
        let info = self.volume(volume).await?;
        Ok(vec![GuestVolume {
            key: "rootfs".to_owned(),
            volume_id: info.volume_id,
            virtual_bytes: info.virtual_bytes,
            file_bytes: info.file_bytes,
            allocated_bytes: info.allocated_bytes,
            format: info.format,
            shared: info.shared || root.is_shared,
            // Read-only for the container: its image has to move all the same.
            read_only: false,
            block_node: String::new(),
        }])
    }

    /// Ends the part of a migration in a container that this node owns, and starts it if it ran before. Needs the guest lock.
    pub(crate) async fn finish_container_migration(
        self: &Arc<Self>,
        vmid: Vmid,
        id: &str,
        mut loaded: LoadedConfig,
    ) -> Result<(), Error> {
        if let Some(found) = loaded.config.get(ID)
            && found != id
        {
            let reason = format!("its configuration is locked by migration '{found}'");
            return Err(Error::MigrationMismatch { vmid: vmid.get(), reason });
        }
        if let Some(container) = self.containers.get(vmid).filter(|_| loaded.config.flag(RESTART))
            && let Some(shutdown_deadline) = container.shutdown_deadline()
        {
            // The migration was taken back while the container shut down: that cannot be.
            if !has_passed(shutdown_deadline) {
                return Err(Error::ShuttingDown(vmid.get()));
            }
            container.terminate().await?;
        }
        if loaded.config.remove(ID).is_some() {
            loaded.config.remove("lock");
        }
        if self.containers.get(vmid).is_some() {
            loaded.config.remove(RESTART);
        }
        let text = loaded.config.to_string();
        self.save_config(vmid, &loaded, text).await?;
        if !loaded.config.flag(RESTART) {
            return Ok(());
        }
        match self
            .start_holding_lock(vmid, StartOptions { was_running: true, ..StartOptions::default() })
            .await
        {
            // Tried again by who asks.
            Err(error) if error.is_retryable() => Err(error),
            Err(error) => {
                let error = quorate_daemon::telemetry::chain(&error);
                self.set_failure(vmid, Some(format!("failed to start after its migration: {error}")));
                self.cluster_log(
                    Priority::Error,
                    format!("guest {vmid} failed to start after its migration: {error}"),
                )
                .await;
                let mut loaded = self.load_latest_config(vmid).await?;
                loaded.config.remove(RESTART);
                let text = loaded.config.to_string();
                self.save_config(vmid, &loaded, text).await
            }
            Ok(()) => Ok(()),
        }
    }
}

/// The setting that would keep a running container from starting again. A mount point is an obstacle of its own.
fn restart_obstacle(vmid: Vmid, config: &VmConfig) -> Option<String> {
    let mut next = config.clone();
    settings::apply_supported_pending(GuestKind::Container, &mut next);
    let (key, reason) = container::settings(vmid, &next, Path::new("/")).err()?;
    (!is_numbered(&key, "mp")).then(|| format!("container {vmid} would not start again: {key}: {reason}"))
}

/// Whether a key is this word and a number.
fn is_numbered(key: &str, word: &str) -> bool {
    key.strip_prefix(word).is_some_and(|number| number.parse::<u16>().is_ok())
}
