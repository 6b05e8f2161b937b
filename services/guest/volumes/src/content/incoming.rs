//! A file that an upload or a download creates. It either appears complete and verified, or leaves nothing behind.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_client::Priority;
use quorate_formats::content::{DATA_SNIPPETS, FileId, FileType, is_data_snippet};
use quorate_proto::guest::v1::{Content, NewFile};
use quorate_storage::content::{self, Algorithm, Checksum, PartialFile};
use tokio::sync::OwnedSemaphorePermit;

use super::{Authorize, describe_file};
use crate::{
    Contents, Error, OnlineStorage, Operation, blocking,
    reserve::{self, Progress},
};

/// The size of the chunks in which data is passed on, in bytes.
pub(super) const CHUNK_BYTES: usize = 1 << 20;

/// A partial file. [`Self::finish`] must be called.
pub(super) struct Incoming {
    contents: Arc<Contents>,
    storage: OnlineStorage,
    id: FileId,
    overwrite: bool,
    /// `None` while a thread of the storage has it, and after an error.
    file: Option<PartialFile>,
    operation: Operation,
    progress: Arc<Mutex<Progress>>,
    _slot: OwnedSemaphorePermit,
}

/// The checksum of a transfer.
pub(super) struct Verifier {
    volume: String,
    algorithm: Algorithm,
    expected: Vec<String>,
    /// `None` while a thread has it.
    running: Option<Checksum>,
}

impl Incoming {
    /// Validates the destination, and creates the partial file.
    pub(super) async fn begin(
        contents: &Arc<Contents>,
        new: &NewFile,
        authorize: Authorize<'_>,
    ) -> Result<(Self, Verifier), Error> {
        let id = FileId::for_new_file(&new.storage, &new.content, &new.filename)?;
        let verifier = Verifier::new(&id, new)?;
        authorize(&id).map_err(Error::OperatorOnly)?;
        let is_executable = new.executable;
        if is_executable && (id.kind() != FileType::Snippet || is_data_snippet(id.name())) {
            return Err(Error::InvalidField {
                field: "executable",
                reason: format!("only a snippet can be executable, and none that is named {DATA_SNIPPETS}"),
            });
        }
        let slot = contents.admit()?;
        let storage = open_storage(contents, &id, new.overwrite).await?;
        let token = rand::random();
        let path = storage.prepare(id.kind().directory()).await?.join(PartialFile::name(&id, token));
        let operation = contents.volumes.journal.begin_file(id.storage(), &path).await?;
        let (created, abandoned) = (id.clone(), path.clone());
        let file = storage.call_or_undo(
            move |_| PartialFile::create(created, path, is_executable),
            move |_, file| {
                file.close();
                content::remove_if_present(&abandoned)
            },
        );
        let (file, outcome) = match file.await {
            Ok(file) => (Some(file), Ok(())),
            Err(error) => (None, Err(error)),
        };
        let overwrite = new.overwrite;
        let incoming = Self {
            contents: contents.clone(),
            storage,
            id,
            overwrite,
            file,
            operation,
            progress: Arc::default(),
            _slot: slot,
        };
        match outcome {
            Ok(()) => Ok((incoming, verifier)),
            Err(error) => Err(incoming.abort(error).await),
        }
    }

    /// The ID that the file will have.
    pub(super) const fn id(&self) -> &FileId {
        &self.id
    }

    /// The error for a source that fails.
    pub(super) fn failed(&self, reason: impl Into<String>) -> Error {
        Error::TransferFailed { volume: self.id.to_string(), reason: reason.into() }
    }

    /// Returns once the transfer has to stop for lack of space.
    pub(super) fn watch_space(&self) -> impl Future<Output = Error> + use<> {
        let (contents, name, progress) =
            (self.contents.clone(), self.id.storage().to_owned(), self.progress.clone());
        async move { reserve::watch(&contents.volumes, &name, || *progress.lock()).await }
    }

    /// Announces the file's size, and rejects it if it cannot fit or would break into the reserve. 0 is unknown.
    pub(super) async fn check_space(&self, bytes: u64) -> Result<(), Error> {
        self.progress.lock().total = bytes;
        let free = self.storage.call(|plugin| plugin.status()).await?.free_bytes;
        if bytes <= free {
            let subject = format!("'{}'", self.id.name());
            return reserve::check(&self.contents.volumes, self.id.storage(), &subject, bytes).await;
        }
        let (needed, free) = (bytes.div_ceil(1 << 20), free >> 20);
        let reason = format!("'{}' needs {needed} MiB, but only {free} MiB are free", self.id.name());
        Err(Error::StorageFull { name: self.id.storage().to_owned(), reason })
    }

    /// Appends data.
    pub(super) async fn write(&mut self, data: Bytes) -> Result<(), Error> {
        self.progress.lock().done += data.len() as u64;
        self.with_file(move |file| file.append(&data)).await
    }

    /// Publishes the file if `received` is the checksum of a complete transfer. Otherwise deletes it.
    pub(super) async fn finish(
        mut self,
        received: Result<String, Error>,
    ) -> Result<(Content, String), Error> {
        let published = match received {
            Ok(checksum) => self.publish().await.map(|()| checksum),
            Err(error) => Err(error),
        };
        let checksum = match published {
            Ok(checksum) => checksum,
            Err(error) => return Err(self.abort(error).await),
        };
        self.operation.save(Default::default()).await?;
        self.contents.node.cluster_log(Priority::Info, format!("{} was stored", self.id)).await;
        Ok((describe_file(&self.storage, self.id.clone()).await?, checksum))
    }

    async fn publish(&mut self) -> Result<(), Error> {
        self.with_file(|file| file.complete()).await?;
        let (file, overwrite) = (self.take_file(), self.overwrite);
        self.storage.call(move |_| file.publish(overwrite)).await
    }

    /// Deletes the file, in the background if its storage is offline, and returns `error`.
    async fn abort(self, error: Error) -> Error {
        if matches!(error, Error::StorageHung { .. }) {
            return error;
        }
        if let Some(file) = self.file {
            let close = move || {
                file.close();
                Ok(())
            };
            // If this fails, so does the removal, which is then retried.
            let _ = self.storage.io(close).await;
        }
        let _ = self.operation.delete_file(&self.contents.storages).await;
        error
    }

    /// Lends the file to a thread of its storage.
    async fn with_file<T: Send + 'static>(
        &mut self,
        work: impl FnOnce(&mut PartialFile) -> Result<T, quorate_storage::Error> + Send + 'static,
    ) -> Result<T, Error> {
        let mut file = self.take_file();
        let (outcome, file) = self.storage.io(move || Ok((work(&mut file), file))).await?;
        self.file = Some(file);
        Ok(outcome?)
    }

    fn take_file(&mut self) -> PartialFile {
        self.file.take().expect("a transfer ends at its first error")
    }
}

/// The storage of a new file, after checking that it takes the file.
async fn open_storage(contents: &Contents, id: &FileId, overwrite: bool) -> Result<OnlineStorage, Error> {
    let storage = contents.storages.storage(id.storage()).await?;
    storage.directory()?;
    if !storage.entry.content().contains(&id.kind().name()) {
        let reason =
            format!("its content in storage.cfg does not include '{}'; add that with 'pvesm set'", id.kind());
        return Err(Error::StorageUnusable { name: id.storage().to_owned(), reason });
    }
    match describe_file(&storage, id.clone()).await {
        Ok(_) if !overwrite => Err(Error::VolumeExists(id.to_string())),
        Ok(_) | Err(Error::VolumeUnknown(_)) => Ok(storage),
        Err(error) => Err(error),
    }
}

impl Verifier {
    fn new(id: &FileId, new: &NewFile) -> Result<Self, Error> {
        let algorithm: Algorithm = new
            .checksum_algorithm
            .parse()
            .map_err(|reason| Error::InvalidField { field: "checksum_algorithm", reason })?;
        let mut verifier = Self {
            volume: id.to_string(),
            algorithm,
            expected: Vec::new(),
            running: Some(algorithm.start()),
        };
        verifier.require(&new.checksum)?;
        Ok(verifier)
    }

    /// Adds an expected checksum, unless it is empty.
    pub(super) fn require(&mut self, checksum: &str) -> Result<(), Error> {
        if !checksum.is_empty() {
            let normalized = self.algorithm.normalize(checksum);
            self.expected
                .push(normalized.map_err(|reason| Error::InvalidField { field: "checksum", reason })?);
        }
        Ok(())
    }

    /// Adds data, off the runtime's thread.
    pub(super) async fn update(&mut self, data: Bytes) {
        let mut checksum = self.take_checksum();
        let work = move || {
            checksum.update(&data);
            checksum
        };
        self.running = Some(blocking(work).await);
    }

    /// The checksum, if it is the expected one.
    pub(super) fn finish(mut self) -> Result<String, Error> {
        let found = self.take_checksum().finish();
        match self.expected.into_iter().find(|expected| *expected != found) {
            Some(expected) => Err(Error::ChecksumMismatch {
                volume: self.volume,
                algorithm: self.algorithm.name(),
                expected,
                found,
            }),
            None => Ok(found),
        }
    }

    fn take_checksum(&mut self) -> Checksum {
        self.running.take().expect("a transfer ends when an update is cancelled")
    }
}
