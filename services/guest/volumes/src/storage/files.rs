//! The files on a storage that go into guests: container templates, snippets and images for import.

use std::{
    fs,
    path::{Path, PathBuf},
};

use guest_core::container::Template;
use quorate_daemon::telemetry::chain;
use quorate_formats::{guest::volume, settings::excerpt};
use quorate_proto::guest::v1::ContainerTemplate;

use crate::{Error, OnlineStorage, Storages};

impl Storages {
    /// The templates on a storage, by name.
    pub async fn container_templates(&self, name: &str) -> Result<Vec<ContainerTemplate>, Error> {
        let storage = self.storage(name).await?;
        let (directory, name) = (storage.directory()?.join(Template::DIRECTORY), name.to_owned());
        let list = move || {
            let entries =
                quorate_daemon::if_found(fs::read_dir(&directory)).map_err(Error::file(&directory))?;
            let Some(entries) = entries else { return Ok(Vec::new()) };
            let describe = |entry: fs::DirEntry| {
                let volume_id = format!("{name}:vztmpl/{}", entry.file_name().to_str()?);
                volume_id.parse::<Template>().ok()?;
                let file = fs::metadata(entry.path()).ok().filter(fs::Metadata::is_file)?;
                Some(ContainerTemplate { volume_id, file_bytes: file.len() })
            };
            let mut templates: Vec<ContainerTemplate> = entries.flatten().filter_map(describe).collect();
            templates.sort_by(|a, b| a.volume_id.cmp(&b.volume_id));
            Ok(templates)
        };
        storage.io(list).await
    }

    /// Path of a container template on this node.
    pub async fn template_path(&self, template: &Template) -> Result<PathBuf, Error> {
        self.file_path(&template.storage, Path::new(&template.relative_path())).await
    }

    /// Path of a storage's file, which exists and is no symbolic link out of the storage.
    pub async fn file_path(&self, storage: &str, relative: &Path) -> Result<PathBuf, Error> {
        let storage = self.storage(storage).await?;
        let path = storage.directory()?.join(relative);
        storage.check_file(&path).await?;
        Ok(path)
    }

    /// The storage and the file of `STORAGE:snippets/NAME`, which exists and is no symbolic link out of its storage. The error
    /// is a cause with its remedy, for the key that names the snippet.
    pub async fn snippet(&self, id: &str) -> Result<(OnlineStorage, PathBuf), String> {
        let (name, file) = volume::snippet(id)
            .ok_or_else(|| format!("expected STORAGE:snippets/NAME, not '{}'", excerpt(id)))?;
        let failed = |error: Error| format!("{id}: {}", chain(&error));
        let storage = self.storage(name).await.map_err(failed)?;
        if !storage.entry.content().contains(&"snippets") {
            return Err(format!(
                "{id}: the content of storage '{name}' in storage.cfg does not include 'snippets'"
            ));
        }
        let path = storage.directory().map_err(failed)?.join("snippets").join(file);
        storage.check_file(&path).await.map_err(|error| match error {
            Error::VolumeUnknown(path) => format!("{id} does not exist on this node; create {path}"),
            Error::ImageUnsafe { volume, reason } => format!("{id}: {reason}; make {volume} a regular file"),
            error => failed(error),
        })?;
        Ok((storage, path))
    }
}
