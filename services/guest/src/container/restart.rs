//! Moving a container: it cannot move while it runs, so it is shut down, moved as a machine that is off, and started again.
//!
//! That it ran stands in its configuration (`migrationrestart`), which says also who owns it. Wherever it lies when the migration
//! is over, there the container is started: on the target after the commit, else on the source. Only a start removes the mark, in
//! the same step in which it takes the lease; so neither a daemon that was killed nor a node that lost its power forgets it, and
//! nobody starts it twice.

use std::{path::Path, sync::Arc};

use guest_core::{
    Kind, VmConfig, Vmid,
    container::{self, Root},
    references::{self, Reference, Section, Target},
    settings,
};
use quorate_proto::guest::v1::{BeginMigrationResponse, GuestVolume};

use super::is_over;
use crate::{
    error::Error,
    guests::{Guests, Read},
    life_cycle::{Start, check_lock},
    storage::is_shared,
    tree::ERROR,
};

/// The key under which a migration's id stands in a configuration.
pub(super) const ID: &str = "migrationid";
/// The key that says that the container is to be started when its migration is over.
pub(super) const RESTART: &str = "migrationrestart";

impl Guests {
    /// Locks a container for a migration, for whoever has the turn with it. `restart`: it may be shut down for that.
    pub(crate) async fn begin_with_container(
        &self,
        vmid: Vmid,
        id: &str,
        restart: bool,
        mut read: Read,
    ) -> Result<BeginMigrationResponse, Error> {
        let volumes = self.root_of(vmid, &read).await?;
        let loose = self.loose_obstacles(&read.config, &volumes).await?;
        let runs = self.containers.get(vmid).is_some();
        if read.config.get(ID) != Some(id) {
            check_lock(vmid, &read.config, false)?;
            read.config.set("lock", "migrate");
            read.config.set(ID, id);
            // One that was left by a start that failed means nothing any more.
            read.config.remove(RESTART);
            if runs && restart {
                read.config.set(RESTART, "1");
            }
            let text = read.config.to_string();
            self.write(vmid, &read, text).await?;
        }
        let stays = (runs && !restart).then(|| {
            format!(
                "container {vmid} runs, and cannot move while it does: --restart shuts it down and starts it on the target"
            )
        });
        let stuck = if runs && restart { restart_obstacle(vmid, &read.config) } else { None };
        let mount_points = read.config.values().filter(|(key, _)| is_numbered(key, "mp"));
        let left_behind: Vec<String> =
            mount_points.map(|(key, value)| format!("{key} ({value}) is not moved yet")).collect();
        Ok(BeginMigrationResponse {
            status: Some(self.status(vmid).await?),
            config: read.config.to_string().into_bytes().into(),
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
                obstacles.push(format!("{reference} is not moved yet; remove it, or use a shared storage"));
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
            Err(error @ Error::Tree(_)) => Err(error),
            Ok(_) | Err(_) => Ok(true),
        }
    }

    /// The volume of a container, as a migration wants to know it.
    async fn root_of(&self, vmid: Vmid, read: &Read) -> Result<Vec<GuestVolume>, Error> {
        assert_eq!(read.kind, Kind::Container);
        let bad = |reason: String| Error::Container { vmid: vmid.get(), key: "rootfs".to_owned(), reason };
        let root = Root::of(&read.config).map_err(bad)?;
        let volume = root.volume().ok_or_else(|| bad("it was never made".to_owned()))?;
        let facts = self.volume(volume).await?;
        Ok(vec![GuestVolume {
            key: "rootfs".to_owned(),
            volume_id: facts.volume_id,
            virtual_bytes: facts.virtual_bytes,
            file_bytes: facts.file_bytes,
            allocated_bytes: facts.allocated_bytes,
            format: facts.format,
            shared: facts.shared || root.is_shared,
            // Read-only for the container: its image has to move all the same.
            read_only: false,
            block_node: String::new(),
        }])
    }

    /// Ends the part of a migration in a container that this node owns, and starts it if it ran before: for whoever has the turn.
    pub(crate) async fn settle_container(
        self: &Arc<Self>,
        vmid: Vmid,
        id: &str,
        mut read: Read,
    ) -> Result<(), Error> {
        if let Some(found) = read.config.get(ID)
            && found != id
        {
            let reason = format!("its configuration names the migration '{found}'");
            return Err(Error::Migration { vmid: vmid.get(), reason });
        }
        if let Some(container) = self.containers.get(vmid).filter(|_| read.config.flag(RESTART))
            && let Some(ends_by) = container.ends_by()
        {
            // The migration was taken back while the container shut down: that cannot be.
            if !is_over(ends_by) {
                return Err(Error::Ending(vmid.get()));
            }
            container.end().await?;
        }
        if read.config.remove(ID).is_some() {
            read.config.remove("lock");
        }
        if self.containers.get(vmid).is_some() {
            read.config.remove(RESTART);
        }
        let text = read.config.to_string();
        self.write(vmid, &read, text).await?;
        if !read.config.flag(RESTART) {
            return Ok(());
        }
        match self.start_in_turn(vmid, Start { was_running: true, ..Start::default() }).await {
            // Tried again by who asks.
            Err(Error::Tree(status)) => Err(Error::Tree(status)),
            Err(error) => {
                let error = quorate_daemon::telemetry::chain(&error);
                self.set_failure(vmid, Some(format!("it was not started after its migration: {error}")));
                self.tree
                    .log(ERROR, format!("guest {vmid} was not started after its migration: {error}"))
                    .await;
                let mut read = self.read_any_newest(vmid).await?;
                read.config.remove(RESTART);
                let text = read.config.to_string();
                self.write(vmid, &read, text).await
            }
            Ok(()) => Ok(()),
        }
    }
}

/// The setting that would keep a running container from starting again. A mount point is an obstacle of its own.
fn restart_obstacle(vmid: Vmid, config: &VmConfig) -> Option<String> {
    let mut next = config.clone();
    settings::apply_supported_pending(Kind::Container, &mut next);
    let (key, reason) = container::settings(vmid, &next, Path::new("/")).err()?;
    (!is_numbered(&key, "mp")).then(|| format!("container {vmid} would not start again: {key}: {reason}"))
}

/// Whether a key is this word and a number.
fn is_numbered(key: &str, word: &str) -> bool {
    key.strip_prefix(word).is_some_and(|number| number.parse::<u16>().is_ok())
}
