//! The files of the host that go into guests: snippets on a storage, and the DNS settings.

use std::path::PathBuf;

use quorate_formats::{
    guest::volume,
    resolv_conf::{self, Resolver},
    settings::excerpt,
};

use crate::{error::Error, guests::Guests, storage::OnlineStorage};

impl Guests {
    /// The storage and the file of `STORAGE:snippets/NAME`, which exists and is no symbolic link out of its storage.
    pub(crate) async fn snippet(&self, id: &str) -> Result<(OnlineStorage, PathBuf), Error> {
        let (name, file) = volume::snippet(id).ok_or_else(|| Error::InvalidField {
            field: "snippet",
            reason: format!("expected STORAGE:snippets/NAME, not '{}'", excerpt(id)),
        })?;
        let storage = self.storage(name).await?;
        if !storage.entry.content().contains(&"snippets") {
            let reason = "its content in storage.cfg does not include 'snippets'".to_owned();
            return Err(Error::StorageUnusable { name: name.to_owned(), reason });
        }
        let path = storage.directory()?.join("snippets").join(file);
        storage.check_file(&path).await?;
        Ok((storage, path))
    }

    /// This node's DNS settings; none if it has no readable `/etc/resolv.conf`.
    pub(crate) fn host_resolver(&self) -> Resolver {
        let text = std::fs::read(self.root.as_path().join(resolv_conf::PATH)).unwrap_or_default();
        Resolver::parse(&String::from_utf8_lossy(&text))
    }
}
