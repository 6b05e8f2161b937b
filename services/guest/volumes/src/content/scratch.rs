//! A temporary file on a storage, which is also deleted after a crash.
//!
//! It has a name, because tools cannot reopen a deleted file on CIFS.

use std::{
    fs::File,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use crate::{Contents, Error, Operation};

/// An empty file that only root can read. Dropping this deletes it in the background.
pub struct ScratchFile {
    contents: Arc<Contents>,
    path: PathBuf,
    operation: Operation,
}

impl ScratchFile {
    /// Creates the file in the directory of `neighbour`, under a hidden name.
    pub async fn beside(contents: &Arc<Contents>, neighbour: &Path) -> Result<Self, Error> {
        let token = rand::random::<u64>();
        let path = neighbour.with_file_name(format!(".scratch-{token:016x}"));
        let storage =
            contents.storages.storage_holding(&path).await.map(|entry| entry.name).unwrap_or_default();
        let operation = contents.volumes.journal.begin_file(&storage, &path).await?;
        let scratch = Self { contents: contents.clone(), path: path.clone(), operation };
        let create = move || {
            let created = File::options().write(true).create_new(true).mode(0o600).open(&path);
            created.map(drop).map_err(Error::file(path))
        };
        contents.storages.place_of(&scratch.path).await.io(create).await.map(|()| scratch)
    }

    /// Where it is.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Deletes the file, in the background if its storage is offline.
    pub async fn delete(self) {
        let _ = self.operation.delete_file(&self.contents.storages).await;
    }
}
