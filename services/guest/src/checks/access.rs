//! Authorization of requests from web sessions. The allow-list is in [`quorate_formats::guest::session`]; root and other daemons
//! are subject only to the limits on text.

use guestd_registry::LoadedConfig;
use quorate_daemon::caller;
use quorate_formats::{
    content::{DATA_SNIPPETS, FileId, FileType, is_data_snippet},
    guest::{
        VmConfig, VolumeId, container, import,
        keys::{self, KeyError},
        references, session, text_limits,
    },
    syntax::property::{self, Properties},
};
use quorate_proto::guest::v1::{self as api, ConfigEntry};
use quorate_types::{GuestKind, Vmid};
use tonic::Request;

use super::earlier_guests;
use crate::{
    checks::foreign_volumes,
    error::{Error, RegistryError},
    guests::Guests,
};

/// The scope of one caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Root or a daemon.
    Full,
    /// A web session.
    Session,
}

impl Access {
    /// The scope of the caller of this request.
    pub(crate) fn of<T>(request: &Request<T>) -> Self {
        if caller::sees_private(request) { Self::Full } else { Self::Session }
    }

    /// Rejects a web session, for this reason.
    pub(crate) fn require_root(self, key: &str, reason: &str) -> Result<(), Error> {
        match self {
            Self::Full => Ok(()),
            Self::Session => Err(operator_only(session::Denied { key: key.into(), reason: reason.into() })),
        }
    }

    /// Checks the keys of a new guest.
    pub(crate) fn check_create(self, request: &api::CreateRequest) -> Result<(), Error> {
        check_text(&request.entries, &VmConfig::default())?;
        if self == Self::Full {
            return Ok(());
        }
        let vmid = Vmid::try_from(request.vmid)?;
        if request.r#type() != api::GuestType::Container {
            return check_entries(GuestKind::Vm, vmid, &request.entries);
        }
        check_entries(GuestKind::Container, vmid, &request.entries)?;
        let entries = request.entries.iter().map(|entry| (&*entry.key, &*entry.value));
        session::check_new_container(entries).map_err(operator_only)
    }

    /// Checks the VMID of a new guest. A guest owns the volumes with its VMID, so it would gain those that another guest uses.
    pub(crate) async fn check_vmid(self, guests: &Guests, vmid: Vmid) -> Result<(), Error> {
        // The guest is looked up last: if it was created meanwhile, the volumes are its own.
        if self == Self::Full
            || !guests.volumes.volume_users().await?.has_owner(vmid)
            || guests.placement(vmid).await?.is_some()
        {
            return Ok(());
        }
        self.require_root(
            "vmid",
            &format!("another guest uses a volume that is named for VMID {vmid}; choose another VMID"),
        )
    }

    /// Checks the existing volumes that entries attach or import.
    pub(crate) async fn check_volumes(self, guests: &Guests, entries: &[ConfigEntry]) -> Result<(), Error> {
        let volumes_in = |entry: &ConfigEntry| -> Vec<VolumeId> {
            property::parts(&entry.value)
                .filter(|_| references::is_volume_key(&entry.key))
                .filter_map(|part| part.value.parse::<VolumeId>().ok().filter(|volume| !volume.is_iso()))
                .collect()
        };
        let volumes: Vec<VolumeId> = entries.iter().flat_map(volumes_in).collect();
        if self == Self::Full || volumes.is_empty() {
            return Ok(());
        }
        let users = guests.volumes.volume_users().await?;
        volumes.iter().try_for_each(|volume| users.check_not_taken_over(volume))?;
        // The line alone would keep the guest with that image from being destroyed.
        if let Some(volume) = volumes.iter().find(|volume| users.names_new_base(volume)) {
            let reason = format!("'{volume}' names a base image that its guest does not have; omit the base");
            self.require_root("volume", &reason)?;
        }
        for entry in entries {
            // A start overwrites a cloud-init drive before the guest can read it.
            let is_cdrom = property::find(&entry.value, "media") == Some("cdrom")
                && property::find(&entry.value, import::OPTION).is_none();
            for volume in volumes_in(entry).into_iter().filter(|volume| !(is_cdrom && volume.is_cloudinit()))
            {
                earlier_guests::check_volume(guests, &users, &volume).await?;
            }
        }
        Ok(())
    }

    /// Checks the keys that are set on a guest. The guest need not be locked: no session can make a container privileged meanwhile.
    ///
    /// Short volume names are expanded in the request first, so that the volume that is checked is the one that is attached.
    pub(crate) async fn check_set(
        self,
        guests: &Guests,
        request: &mut api::SetConfigRequest,
    ) -> Result<(), Error> {
        if self == Self::Full && check_text(&request.entries, &VmConfig::default()).is_ok() {
            return Ok(());
        }
        let loaded = guests.load_latest_config(Vmid::try_from(request.vmid)?).await?;
        if loaded.kind == GuestKind::Vm {
            foreign_volumes::expand_volume_names(guests, &mut request.entries).await;
        }
        self.check_set_on(guests, request, &loaded).await
    }

    /// Like [`Self::check_set`], for a configuration that the caller has read.
    pub(crate) async fn check_set_on(
        self,
        guests: &Guests,
        request: &api::SetConfigRequest,
        loaded: &LoadedConfig,
    ) -> Result<(), Error> {
        check_text(&request.entries, &loaded.config)?;
        if self == Self::Full {
            return Ok(());
        }
        let vmid = Vmid::try_from(request.vmid)?;
        // Reverting a pending change is setting the current value again.
        let pending = loaded.config.pending_keys();
        let restored = pending
            .into_iter()
            .filter(|key| request.revert.contains(key))
            .filter_map(|key| Some(ConfigEntry { value: loaded.config.get(&key)?.to_owned(), key }));
        let mut entries: Vec<ConfigEntry> = restored.collect();
        for entry in &request.entries {
            if let Some((volume, owner)) = foreign_volumes::in_entry(vmid, entry) {
                check_entries(loaded.kind, owner, std::slice::from_ref(entry))?;
                if let Some(reason) = foreign_volumes::obstacle(guests, vmid, &volume, owner).await? {
                    self.require_root(&entry.key, &reason)?;
                }
            } else if entry.key != "cicustom" || loaded.config.get(&entry.key) != Some(entry.value.trim()) {
                entries.push(entry.clone());
            }
        }
        for ConfigEntry { key, value } in entries.iter_mut().filter(|_| loaded.kind == GuestKind::Container) {
            if let Some(options) = session::without_kept_volume(vmid, &loaded.config, key, value) {
                *value = options;
            }
        }
        check_entries(loaded.kind, vmid, &entries)?;
        self.check_volumes(guests, &entries).await?;
        let mut entries = entries.iter().filter(|_| loaded.kind == GuestKind::Container);
        entries
            .try_for_each(|entry| session::check_container_key(&loaded.config, &entry.key))
            .map_err(operator_only)
    }

    /// Checks the snapshot that a guest is rolled back to. It need not be locked: a snapshot that a session writes meanwhile has
    /// nothing of root's that this one, or the current configuration, lacks.
    pub(crate) async fn check_rollback(
        self,
        guests: &Guests,
        request: &api::RollbackSnapshotRequest,
    ) -> Result<(), Error> {
        if self == Self::Full {
            return Ok(());
        }
        let vmid = Vmid::try_from(request.vmid)?;
        let loaded = guests.load_latest_config(vmid).await?;
        let Some(snapshot) = loaded.config.snapshot(&request.name) else { return Ok(()) };
        let checked = match loaded.kind {
            GuestKind::Vm => session::check_rollback(vmid, &loaded.config, &snapshot),
            GuestKind::Container => session::check_container_rollback(vmid, &loaded.config, &snapshot),
        };
        checked.map_err(operator_only)
    }

    /// Checks the locked configuration of a guest that is cloned.
    pub(crate) fn check_clone(self, kind: GuestKind, vmid: Vmid, original: &VmConfig) -> Result<(), Error> {
        match (self, kind) {
            (Self::Full, _) => Ok(()),
            (_, GuestKind::Vm) => session::check_clone(vmid, original).map_err(operator_only),
            (_, GuestKind::Container) => {
                session::check_container_clone(vmid, original).map_err(operator_only)
            }
        }
    }

    /// Checks the source of a restore and the settings that replace those of the archive. The resulting
    /// configuration is checked like that of a clone.
    pub(crate) fn check_restore(self, kind: GuestKind, request: &api::RestoreRequest) -> Result<(), Error> {
        let vmid = Vmid::try_from(request.vmid)?;
        check_text(&request.entries, &VmConfig::default())?;
        if request.archive.starts_with('/') {
            self.require_root("archive", "a login cannot choose a host path, only STORAGE:backup/NAME")?;
        }
        if self == Self::Full { Ok(()) } else { check_entries(kind, vmid, &request.entries) }
    }

    /// Checks a file that is uploaded or downloaded.
    pub(crate) fn check_file(self, id: &FileId) -> Result<(), session::Denied> {
        let reason = match id.kind() {
            _ if self == Self::Full => return Ok(()),
            // Even a file that is not executable: Python, for one, imports modules from the directory of its script.
            FileType::Snippet if !is_data_snippet(id.name()) => {
                format!("a login can only change snippets named {DATA_SNIPPETS}, as others may run as root")
            }
            FileType::Template => {
                "a web login cannot change templates, as root may create a privileged container from one"
                    .to_owned()
            }
            FileType::Snippet | FileType::Backup | FileType::Import | FileType::Iso => return Ok(()),
        };
        Err(session::Denied { key: id.kind().name().to_owned(), reason })
    }

    /// Checks a file that is deleted.
    pub(crate) fn check_deletion(self, id: &FileId) -> Result<(), Error> {
        if id.kind() == FileType::Template { Ok(()) } else { self.check_file(id).map_err(operator_only) }
    }

    /// Checks the destination of a backup.
    pub(crate) fn check_backup(self, request: &api::BackupRequest) -> Result<(), Error> {
        if request.directory.is_empty() {
            return Ok(());
        }
        self.require_root("directory", "a web login cannot choose a host path, only a storage")
    }
}

fn check_text(entries: &[ConfigEntry], stored: &VmConfig) -> Result<(), KeyError> {
    entries.iter().try_for_each(|ConfigEntry { key, value }| {
        let within_limit = text_limits::check(key, value, stored.get(key));
        // Names have a lower limit, which the error must state.
        match key.as_str() {
            "name" if within_limit.is_err() => keys::check(key, value).and(within_limit),
            "hostname" if within_limit.is_err() => container::keys::check(key, value).and(within_limit),
            _ => within_limit,
        }
    })
}

fn check_entries(kind: GuestKind, vmid: Vmid, entries: &[ConfigEntry]) -> Result<(), Error> {
    for ConfigEntry { key, value } in entries {
        // A typo gets the same error as it does for root.
        match kind {
            _ if keys::gives_host_access(key) => {}
            GuestKind::Vm => keys::check(key, value)?,
            GuestKind::Container => container::keys::check(key, value)?,
        }
        let imported = if kind == GuestKind::Vm { without_import(key, value)? } else { None };
        session::check_entry(kind, vmid, key, imported.as_deref().unwrap_or(value)).map_err(operator_only)?;
    }
    Ok(())
}

/// For a disk with `import-from`, the same line for an empty new disk. The source must be on a storage: the gateway has checked
/// that the caller may read it, and the import rejects an image that refers to any other file.
fn without_import(key: &str, value: &str) -> Result<Option<String>, Error> {
    if !references::is_disk_key(key) || property::find(value, import::OPTION).is_none() {
        return Ok(None);
    }
    let mut options = Properties::parse(value, Some("file")).map_err(|why| KeyError::new(key, why))?;
    let source = options.take(import::OPTION).unwrap_or_default();
    let source = import::outer_source(&source).parse::<import::Source>();
    if let import::Source::Path(_) = source.map_err(|why| KeyError::new(key, why))? {
        Access::Session.require_root(key, "a login cannot import from a host path, only from a storage")?;
    }
    let file = options.take("file").or_else(|| options.take("volume")).unwrap_or_default();
    let storage = import::target(&file, false).map_err(|why| KeyError::new(key, why))?;
    Ok(Some(options.print_after(format_args!("{storage}:1"))))
}

fn operator_only(denied: session::Denied) -> Error {
    RegistryError::OperatorOnly(denied).into()
}
