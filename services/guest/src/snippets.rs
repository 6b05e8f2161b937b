//! The files of the host that go into guests: snippets on a storage, and the DNS settings.

use std::path::PathBuf;

use quorate_daemon::telemetry::chain;
use quorate_formats::{
    guest::volume,
    resolv_conf::{self, Resolver},
    settings::excerpt,
};

use crate::{error::Error, guests::Guests, storage::OnlineStorage};

impl Guests {
    /// The storage and the file of `STORAGE:snippets/NAME`, which exists and is no symbolic link out of its storage. The error
    /// is a cause with its remedy, for the key that names the snippet.
    pub(crate) async fn snippet(&self, id: &str) -> Result<(OnlineStorage, PathBuf), String> {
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

    /// This node's DNS settings; none if it has no readable `/etc/resolv.conf`.
    pub(crate) fn host_resolver(&self) -> Resolver {
        let text = std::fs::read(self.root.as_path().join(resolv_conf::PATH)).unwrap_or_default();
        Resolver::parse(&String::from_utf8_lossy(&text))
    }
}
