//! The deadline of a storage for code that knows only a path, or that works on several storages at once.

use std::{
    collections::BTreeSet, convert::Infallible, future::pending, ops::Deref, os::unix::fs::MetadataExt as _,
    path::Path, sync::Arc, thread,
};

use futures_util::future::select_all;
use quorate_formats::storage::{Storage, StorageKind};

use super::{gate::Gate, online::location};
use crate::{Error, Storages};

/// A storage, or a directory of the host, which may be on a share as well.
#[derive(Debug, Clone)]
pub struct Place(pub(super) Arc<Gate>);

impl Place {
    /// See [`OnlineStorage::io`](crate::OnlineStorage::io).
    pub async fn io<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.0.run(work, drop).await?
    }

    /// Like [`Self::io`], for work with an error type of its own.
    pub async fn io_as<T: Send + 'static, E: From<Error> + Send + 'static>(
        &self,
        work: impl FnOnce() -> Result<T, E> + Send + 'static,
    ) -> Result<T, E> {
        self.0.run(work, drop).await?
    }

    /// See [`OnlineStorage::watch`](crate::OnlineStorage::watch).
    pub async fn watch<T>(&self, work: impl Future<Output = T>) -> Result<T, Error> {
        self.0.watch(work).await
    }
}

/// Carries an open file between two calls on a storage. Closing it may block, so dropping this leaves that to a thread.
pub struct Held<T: Send + 'static>(Option<T>);

impl<T: Send + 'static> Held<T> {
    /// Wraps an open file.
    pub const fn new(value: T) -> Self {
        Self(Some(value))
    }

    /// The value, for a thread that may block.
    pub fn into_inner(mut self) -> T {
        self.0.take().expect("only this call and the drop take it")
    }
}

impl<T: Send + 'static> Deref for Held<T> {
    type Target = T;

    fn deref(&self) -> &T {
        self.0.as_ref().expect("it is taken only by value")
    }
}

impl<T: Send + 'static> Drop for Held<T> {
    fn drop(&mut self) {
        if let Some(value) = self.0.take() {
            // If no thread can be started, the value is dropped here.
            let _ = thread::Builder::new().name("storage-close".to_owned()).spawn(move || drop(value));
        }
    }
}

impl Storages {
    /// The innermost storage that contains a path. Does not touch the file system.
    pub async fn storage_holding(&self, inner: &Path) -> Option<Storage> {
        let config = self.storage_config().await.unwrap_or_default();
        let holding = config.all().iter().filter(|entry| entry.is_for(&self.node.name)).filter_map(|entry| {
            let path = self.node.root.as_path().join(location(entry)?.path);
            inner.starts_with(&path).then(|| (path.components().count(), entry))
        });
        holding.max_by_key(|(depth, _)| *depth).map(|(_, entry)| entry.clone())
    }

    /// The storage that contains a file, or else the directory storages on its file system.
    pub async fn storages_sharing_space(&self, file: &Path) -> Vec<String> {
        if let Some(entry) = self.storage_holding(file).await {
            return vec![entry.name];
        }
        let Some(device) = self.device_of(file.parent().unwrap_or(file)).await else { return Vec::new() };
        let (config, mut names) = (self.storage_config().await.unwrap_or_default(), Vec::new());
        for entry in config.all() {
            if entry.kind() == StorageKind::Directory
                && entry.is_for(&self.node.name)
                && let Some(path) = location(entry).map(|found| self.node.root.as_path().join(found.path))
                && self.device_of(&path).await == Some(device)
            {
                names.push(entry.name.clone());
            }
        }
        names
    }

    async fn device_of(&self, directory: &Path) -> Option<u64> {
        let (place, path) = (self.place(directory).await, directory.to_owned());
        place.io(move || Ok(path.metadata().ok().map(|found| found.dev()))).await.ok().flatten()
    }

    /// The place of the files in a directory. Does not touch the file system.
    pub async fn place(&self, directory: &Path) -> Place {
        if let Some(entry) = self.storage_holding(directory).await
            && let Ok(gate) = self.gate(&entry).await
        {
            return Place(gate);
        }
        Place(self.gates.of_directory(directory))
    }

    /// The place of a file.
    pub async fn place_of(&self, file: &Path) -> Place {
        self.place(file.parent().unwrap_or(file)).await
    }

    /// Awaits `work`, and drops it if one of these storages falls silent. It starts even if one is known to be hung.
    ///
    /// # Errors
    /// [`Error::StorageHung`].
    pub async fn watch_storages<T>(
        &self,
        names: BTreeSet<String>,
        work: impl Future<Output = T>,
    ) -> Result<T, Error> {
        let silence = async {
            let (config, mut watches) = (self.storage_config().await.unwrap_or_default(), Vec::new());
            for name in &names {
                if let Some(entry) = config.get(name)
                    && let Ok(gate) = self.gate(entry).await
                {
                    watches.push(Box::pin(async move { gate.watch(pending::<Infallible>()).await }));
                }
            }
            if watches.is_empty() {
                return pending().await;
            }
            let Err(error) = select_all(watches).await.0;
            error
        };
        tokio::select! {
            biased;
            output = work => Ok(output),
            error = silence => Err(error),
        }
    }
}
