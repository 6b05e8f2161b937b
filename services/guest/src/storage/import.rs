//! `import-from` and `qm disk import`.
//!
//! An image is copied before the configuration changes, and without the guest lock: a long copy delays no other command. The
//! task's undo record deletes the new volume unless a configuration refers to it.

use std::{ops::ControlFlow, sync::Arc};

use quorate_formats::{
    guest::{
        VolumeId,
        drive::Slot,
        import::{self, OPTION},
        keys::{self, KeyError},
        references,
        volume::Format,
    },
    syntax::property::{self, Properties},
};
use quorate_proto::guest::v1::{ConfigEntry, ImportDiskRequest};
use quorate_storage::Source;
use quorate_types::{GuestKind, Vmid};
use tokio_util::sync::CancellationToken;

use super::{Place, copy::requested_format};
use crate::{
    config_change::digest,
    error::Error,
    guests::Guests,
    life_cycle::check_lock,
    task::{ProgressSink, Task, UndoRecord},
};

/// The imports of a `SetConfig` request, until its outcome is known.
pub(crate) struct StagedImports(Option<(Task, UndoRecord)>);

impl StagedImports {
    /// Keeps the volumes if the configuration was written, and deletes them otherwise.
    pub(crate) async fn finish(self, is_written: bool) {
        match self.0 {
            Some((task, _)) if is_written => task.commit(),
            Some((task, undo)) => task.undo(undo).await,
            None => {}
        }
    }
}

fn is_import(entry: &ConfigEntry) -> bool {
    references::is_disk_key(&entry.key) && property::find(&entry.value, OPTION).is_some()
}

impl Guests {
    /// Replaces `STORAGE:vm-100-disk-0`, as a block storage would name a volume, by the ID of the file with that name.
    pub(crate) async fn expand_volume_names(&self, entries: &mut [ConfigEntry]) {
        for entry in entries.iter_mut().filter(|entry| references::is_disk_key(&entry.key)) {
            let file =
                property::parts(&entry.value).find(|part| matches!(part.key, None | Some("file" | "volume")));
            let Some(short) = file.map(|part| part.value.to_owned()) else { continue };
            if let Some(volume) = self.find_by_short_name(&short).await {
                entry.value = property::replace_values(&entry.value, |part| {
                    (part.value == short).then(|| volume.clone())
                });
            }
        }
    }

    /// `None` leaves the error to the validation of the line.
    async fn find_by_short_name(&self, short: &str) -> Option<String> {
        let (storage, name) = short.split_once(':')?;
        let owner = name.strip_prefix("vm-")?.split('-').next()?.parse().ok()?;
        let volumes = self.volumes(storage, Some(owner)).await.ok()?;
        let has_name = |id: &String| {
            let file = id.rsplit('/').next().unwrap_or_default();
            file == name || file.rsplit_once('.').is_some_and(|(stem, _)| stem == name)
        };
        let mut found = volumes.into_iter().map(|volume| volume.volume_id).filter(has_name);
        found.next().filter(|_| found.next().is_none())
    }

    /// Performs the imports among the entries of a `SetConfig` request, and replaces them by their volumes. `abandoned`
    /// cancels them.
    pub(crate) async fn stage_imports(
        self: &Arc<Self>,
        vmid: Vmid,
        entries: &mut [ConfigEntry],
        expected_digest: &str,
        skip_lock: bool,
        abandoned: &CancellationToken,
    ) -> Result<StagedImports, Error> {
        self.expand_volume_names(entries).await;
        if !entries.iter().any(is_import) {
            return Ok(StagedImports(None));
        }
        // `set_config` repeats these checks, but only after the copy.
        let loaded = self.load_latest_vm_config(vmid).await?;
        if !expected_digest.is_empty() && expected_digest != digest(&loaded.text) {
            return Err(Error::DigestMismatch(vmid.get()));
        }
        check_lock(vmid, &loaded.config, skip_lock)?;
        entries.iter().try_for_each(|entry| keys::check(&entry.key, &entry.value))?;
        let task = Task::begin(self, vmid, ProgressSink::new(|_| ()))?;
        task.cancel_with(abandoned);
        let mut undo = UndoRecord::AbortCreate { volumes: Vec::new(), is_new: false };
        if let Err(error) = self.import_entries(&task, &mut undo, vmid, entries).await {
            task.undo(undo).await;
            return Err(error);
        }
        Ok(StagedImports(Some((task, undo))))
    }

    /// Performs the imports among validated entries, and replaces them by their volumes.
    pub(crate) async fn import_entries(
        &self,
        task: &Task,
        undo: &mut UndoRecord,
        vmid: Vmid,
        entries: &mut [ConfigEntry],
    ) -> Result<(), Error> {
        for index in 0..entries.len() {
            if !is_import(&entries[index]) {
                continue;
            }
            let key = entries[index].key.clone();
            if entries.iter().filter(|entry| entry.key == key).count() > 1 {
                return Err(KeyError::new(&key, "the key is given twice").into());
            }
            let mut options = Properties::parse(&entries[index].value, Some("file"))
                .map_err(|why| KeyError::new(&key, why))?;
            let file = options.take("file").or_else(|| options.take("volume")).unwrap_or_default();
            let storage = import::target(&file, false).map_err(|why| KeyError::new(&key, why))?;
            let format = requested_format(&options.take("format").unwrap_or_default())?;
            let source = options.take(OPTION).unwrap_or_default();
            let imported = self.import_image(task, undo, vmid, &source, storage, format).await;
            let (volume, bytes) = imported.map_err(Error::about_key(&key))?;
            options.set("size", &property::print_size(bytes));
            entries[index].value = options.print_after(volume);
        }
        Ok(())
    }

    /// `qm disk import`. Returns the key and the volume.
    pub(crate) async fn import_disk(
        self: &Arc<Self>,
        task: &Task,
        request: &ImportDiskRequest,
    ) -> Result<(String, VolumeId), Error> {
        let (vmid, format) = (Vmid::try_from(request.vmid)?, requested_format(&request.format)?);
        let (config, key) = (self.load_latest_vm_config(vmid).await?.config, &request.target_disk);
        check_lock(vmid, &config, false)?;
        let is_free =
            Slot::of(key).is_some() && config.get(key).is_none() && config.pending().get(key).is_none();
        if !key.is_empty() && !is_free {
            let reason = format!("'{}' is not a free disk key, such as scsi1", key.escape_debug());
            return Err(Error::InvalidField { field: "target_disk", reason });
        }
        let mut undo = UndoRecord::AbortCreate { volumes: Vec::new(), is_new: false };
        let imported = async {
            let (volume, bytes) =
                self.import_image(task, &mut undo, vmid, &request.source, &request.storage, format).await?;
            if key.is_empty() {
                return Ok((self.add_unused(vmid, &volume).await?, volume));
            }
            let value = format!("{volume},size={}", property::print_size(bytes));
            let entries = [ConfigEntry { key: key.clone(), value }];
            if self.set_config(vmid, &entries, &[], "", false).await?.pending.contains(key) {
                task.progress.log(format!("{key} is pending until the next start"));
            }
            Ok::<_, Error>((key.clone(), volume))
        };
        let imported = imported.await;
        match &imported {
            Ok(_) => task.commit(),
            Err(_) => task.undo(undo).await,
        }
        imported
    }

    async fn add_unused(&self, vmid: Vmid, volume: &VolumeId) -> Result<String, Error> {
        let _guest_lock = self.lock_guest(vmid).await;
        let mut loaded = self.load_latest_vm_config(vmid).await?;
        check_lock(vmid, &loaded.config, false)?;
        let mut keys = (0..=u8::MAX).map(|number| format!("unused{number}"));
        let key = keys.find(|key| loaded.config.get(key).is_none());
        let key = key.ok_or_else(|| KeyError::new("unused255", "the VM has too many unused disks"))?;
        loaded.config.set(&key, &volume.to_string());
        self.save_config(vmid, &loaded, loaded.config.to_string()).await?;
        Ok(key)
    }

    /// Copies an image into a new volume, and returns that with its size.
    async fn import_image(
        &self,
        task: &Task,
        undo: &mut UndoRecord,
        vmid: Vmid,
        source: &str,
        storage: &str,
        format: Option<Format>,
    ) -> Result<(VolumeId, u64), Error> {
        self.check_content(storage, GuestKind::Vm).await?;
        let (image, place) = self.import_source(task, source).await?;
        let bytes = image.virtual_bytes;
        let volume = self.allocate_in(task, undo, storage, vmid, bytes, format).await?;
        task.progress.log(format!("importing {bytes} bytes to {volume}"));
        place.watch(self.fill(task, image, &volume, 0)).await??;
        let bytes = self.volume(&volume).await?.virtual_bytes;
        Ok((volume, bytes))
    }

    async fn import_source(&self, task: &Task, text: &str) -> Result<(Source, Place), Error> {
        let parsed = text.parse::<import::Source>();
        let path =
            match parsed.map_err(|why| Error::InvalidField { field: OPTION, reason: why.to_string() })? {
                import::Source::Path(path) => path,
                import::Source::Content { storage, file } => {
                    let storage = self.storage(&storage).await?;
                    let path = storage.directory()?.join(file);
                    storage.check_file(&path).await?;
                    path
                }
                import::Source::Volume(volume) => {
                    // Unlike a clone, an import takes no point-in-time view.
                    self.check_not_running(&volume, true).await?;
                    let (storage, image) = self.open_volume(&volume).await?;
                    return Ok((Source::of_volume(image), storage.place()));
                }
            };
        let cancelled = task.cancelled.clone();
        let mut observe = move |_| {
            if cancelled.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let place = self.place_of(&path).await;
        let inspected = place.io(move || Ok(Source::inspect(&path, &mut observe)?)).await;
        task.check_cancelled()?;
        Ok((inspected?, place))
    }
}
