//! `pveam list`: the container templates on a storage.

use std::{fs, io};

use guest_core::container::Template;
use quorate_proto::guest::v1::ContainerTemplate;

use crate::{error::Error, guests::Guests};

impl Guests {
    /// The templates on a storage, by name.
    pub(crate) async fn container_templates(&self, name: &str) -> Result<Vec<ContainerTemplate>, Error> {
        let storage = self.storage(name).await?;
        let (directory, name) = (storage.directory()?.join(Template::DIRECTORY), name.to_owned());
        let list = move || {
            let entries = match fs::read_dir(&directory) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
                entries => entries.map_err(Error::file(&directory))?,
            };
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
}
