//! Receives an uploaded backup and parses it into a snapshot.

use std::{
    io::{self, Read},
    path::{Path, PathBuf},
};

use bytes::{Buf as _, Bytes};
use clusterd_base::blocking;
use nix::sys::statvfs::statvfs;
use quorate_config_backup::{Entry, Node, Snapshot, archive, database, paths::path_problem};
use quorate_daemon::telemetry::chain;
use quorate_proto::cluster::v1::{BackupFormat, PlanRestoreRequest, plan_restore_request::Part};
use quorate_types::Reason;
use tokio::{fs, io::AsyncWriteExt as _, sync::mpsc};
use tokio_stream::{Stream, StreamExt as _};
use tonic::Code;

use crate::{
    error::{Error, Result},
    lifecycle::host_load,
};

/// Largest upload in bytes: the largest snapshot, with room for the overhead of either format.
const UPLOAD_MAX: u64 = 16 << 30;
/// Largest total of the files to merge, in bytes.
const MERGE_MAX: u64 = 64 << 20;
/// Error messages travel in an HTTP/2 trailer, so a long list of problems is truncated to this many bytes.
const MESSAGE_MAX: usize = 1500;
/// Chunks buffered for the archive reader.
const QUEUE: usize = 4;
/// The first bytes of every SQLite database (<https://sqlite.org/fileformat.html>, section 1.3.1).
const SQLITE_MAGIC: &[u8] = b"SQLite format 3\0";

/// A parsed upload.
#[derive(Debug)]
pub(super) struct Backup {
    pub(super) snapshot: Snapshot,
    /// Name of the cluster that it was taken from; a database does not record one.
    pub(super) cluster: Option<String>,
    /// Name of the node that took it; a database does not record one.
    pub(super) node: Option<String>,
}

/// The largest upload that this host can take now, in bytes.
pub(super) fn limit(spool: &Path) -> u64 {
    let memory = Some(host_load::load().memory_available_bytes).filter(|bytes| *bytes > 0);
    let disk = spool.ancestors().find_map(|directory| statvfs(directory).ok());
    limit_for(memory, disk.map(|disk| disk.blocks_available().saturating_mul(disk.fragment_size())))
}

/// The content is in memory up to three times, in the snapshot, in the plan and in configd, and on disk twice, in the journal
/// and in the store. A quarter of what is free leaves the rest to the guests and the daemons.
fn limit_for(available_memory: Option<u64>, free_disk: Option<u64>) -> u64 {
    [available_memory, free_disk].into_iter().flatten().map(|free| free / 4).fold(UPLOAD_MAX, u64::min)
}

/// Reads the requests that follow the options, up to the end marker. A database is spooled below `spool`.
pub(super) async fn receive(
    format: BackupFormat,
    requests: impl Stream<Item = Result<PlanRestoreRequest>> + Unpin,
    limit: u64,
    spool: &Path,
) -> Result<Backup> {
    let upload = |reason| Upload { requests, reason, limit, received: 0, is_complete: false };
    match format {
        BackupFormat::Archive => upload(Reason::Archive).into_archive().await,
        BackupFormat::PmxcfsDatabase => upload(Reason::Database).into_database(spool).await,
        BackupFormat::FilesToMerge => upload(Reason::Archive).into_files().await,
        BackupFormat::Unspecified => {
            Err(Error::invalid_field("options.format", "a supported backup format is required"))
        }
    }
}

struct Upload<S> {
    requests: S,
    /// The reason of errors in this format.
    reason: Reason,
    limit: u64,
    received: u64,
    is_complete: bool,
}

struct Chunk {
    data: Bytes,
    is_wal: bool,
}

impl<S: Stream<Item = Result<PlanRestoreRequest>> + Unpin> Upload<S> {
    /// The next chunk; `None` after the end marker.
    async fn next(&mut self) -> Result<Option<Chunk>> {
        if self.is_complete {
            return Ok(None);
        }
        let Some(request) = self.requests.next().await.transpose()? else {
            return Err(invalid(self.reason, "the upload ended without an end marker"));
        };
        let chunk = match request.part {
            Some(Part::Data(data)) => Chunk { data, is_wal: false },
            Some(Part::WalData(data)) if self.reason == Reason::Database => Chunk { data, is_wal: true },
            Some(Part::WalData(_)) => {
                return Err(Error::invalid_field("wal_data", "only a database has a write-ahead log"));
            }
            Some(Part::End(_)) => {
                self.is_complete = true;
                return Ok(None);
            }
            Some(Part::Options(_) | Part::File(_)) | None => {
                return Err(Error::invalid_field("part", "expected data or the end marker"));
            }
        };
        self.received += chunk.data.len() as u64;
        if self.received > self.limit {
            return Err(invalid(
                self.reason,
                &format!(
                    "the upload exceeds the limit of {} bytes: 16 GiB, or a quarter of the node's available memory or free disk space",
                    self.limit
                ),
            ));
        }
        Ok(Some(chunk))
    }

    /// Parses while it receives, so that a file of another kind is rejected after its first chunks.
    async fn into_archive(mut self) -> Result<Backup> {
        let (sender, chunks) = mpsc::channel(QUEUE);
        let parsed = blocking(move || archive::read(ChunkReader { chunks, current: Bytes::new() }));
        while let Some(chunk) = self.next().await? {
            if sender.send(chunk.data).await.is_err() {
                break;
            }
        }
        drop(sender);
        let (manifest, snapshot) = parsed.await?.map_err(|error| invalid(self.reason, &chain(&error)))?;
        // Padding may follow the end of a tar archive.
        while self.next().await?.is_some() {}
        Ok(Backup { snapshot, cluster: Some(manifest.cluster), node: Some(manifest.node) })
    }

    /// Takes only the files that a merge reads.
    async fn into_files(mut self) -> Result<Backup> {
        let mut snapshot = Snapshot::new();
        loop {
            let file = match self.requests.next().await.transpose()?.and_then(|request| request.part) {
                Some(Part::File(file)) => file,
                Some(Part::End(_)) => return Ok(Backup { snapshot, cluster: None, node: None }),
                _ => return Err(Error::invalid_field("part", "expected a file or the end marker")),
            };
            self.received += (file.path.len() + file.content.len()) as u64;
            if self.received > self.limit.min(MERGE_MAX) {
                return Err(invalid(
                    self.reason,
                    "the files exceed 64 MiB, or a quarter of the node's available memory",
                ));
            }
            if path_problem(&file.path).is_some() || !quorate_config_merge::is_input(&file.path) {
                return Err(Error::invalid_field(
                    "file.path",
                    "expected a file that can be merged, such as user.cfg",
                ));
            }
            snapshot.insert(file.path, Entry { node: Node::File(file.content), version: 0, modified: 0 });
        }
    }

    /// SQLite needs random access, so the upload is written to a private directory first.
    async fn into_database(mut self, spool: &Path) -> Result<Backup> {
        let failed = |error: io::Error| {
            let message = format!("cannot store the upload in {}: {error}", spool.display());
            Error::new(Code::Internal, Reason::Database, message)
        };
        let directory = SpoolDirectory(spool.join(format!("{:016x}", rand::random::<u64>())));
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory.0).await.map_err(failed)?;
        let path = directory.0.join("config.db");
        let mut main = fs::File::create(&path).await.map_err(failed)?;
        let mut wal = fs::File::create(directory.0.join("config.db-wal")).await.map_err(failed)?;
        let mut magic = SQLITE_MAGIC;
        while let Some(Chunk { data, is_wal }) = self.next().await? {
            if !is_wal {
                let (expected, rest) = magic.split_at(magic.len().min(data.len()));
                if !data.starts_with(expected) {
                    return Err(invalid(self.reason, "not a pmxcfs database: the SQLite header is missing"));
                }
                magic = rest;
            }
            let file = if is_wal { &mut wal } else { &mut main };
            file.write_all(&data).await.map_err(failed)?;
        }
        for mut file in [main, wal] {
            file.flush().await.map_err(failed)?;
        }
        let snapshot = blocking(move || database::read(&path)).await?;
        let snapshot = snapshot.map_err(|error| invalid(self.reason, &chain(&error)))?;
        Ok(Backup { snapshot, cluster: None, node: None })
    }
}

fn invalid(reason: Reason, message: &str) -> Error {
    let kept = &message[..message.floor_char_boundary(MESSAGE_MAX)];
    let ellipsis = if kept.len() < message.len() { " ... (truncated)" } else { "" };
    Error::new(Code::InvalidArgument, reason, format!("{kept}{ellipsis}"))
}

/// Presents the chunks of a channel as a blocking reader.
struct ChunkReader {
    chunks: mpsc::Receiver<Bytes>,
    current: Bytes,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some(chunk) = self.chunks.blocking_recv() else { return Ok(0) };
            self.current = chunk;
        }
        let count = buffer.len().min(self.current.len());
        self.current.copy_to_slice(&mut buffer[..count]);
        Ok(count)
    }
}

/// A directory that is deleted on drop.
struct SpoolDirectory(PathBuf);

impl Drop for SpoolDirectory {
    fn drop(&mut self) {
        clear(&self.0);
    }
}

/// Deletes spooled uploads. They contain private keys, so a failure is logged.
pub(super) fn clear(directory: &Path) {
    if let Err(error) = quorate_daemon::if_found(std::fs::remove_dir_all(directory)) {
        tracing::warn!(%error, path = %directory.display(), "cannot delete an uploaded database");
    }
}

#[cfg(test)]
mod tests {
    use quorate_config_backup::{Entry, Node};
    use quorate_proto::{cluster::v1::plan_restore_request::End, config::v1::backup_response::Header};

    use super::*;

    fn snapshot() -> Snapshot {
        let entry = Entry { node: Node::File(vec![7; 3000].into()), version: 3, modified: 4 };
        Snapshot::from([("user.cfg".to_owned(), entry)])
    }

    fn file(format: BackupFormat) -> Vec<u8> {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("backup");
        if format == BackupFormat::Archive {
            archive::create(&path, &Header::default(), &snapshot()).unwrap();
        } else {
            database::write(&path, 9, &snapshot()).unwrap();
        }
        std::fs::read(path).unwrap()
    }

    fn parts(content: &[u8], size: usize) -> Vec<Part> {
        let data = content.chunks(size).map(|chunk| Part::Data(Bytes::copy_from_slice(chunk)));
        data.chain([Part::End(End {})]).collect()
    }

    /// Uploads the parts, and checks that nothing stays in the spool directory.
    async fn upload(
        format: BackupFormat,
        parts: impl IntoIterator<Item = Part>,
        limit: u64,
    ) -> Result<Backup> {
        let spool = tempfile::tempdir().unwrap();
        let requests = parts.into_iter().map(|part| PlanRestoreRequest { part: Some(part) }).map(Ok);
        let result = receive(format, tokio_stream::iter(requests), limit, spool.path()).await;
        assert_eq!(spool.path().read_dir().unwrap().count(), 0);
        result
    }

    const FORMATS: [(BackupFormat, Reason); 2] =
        [(BackupFormat::Archive, Reason::Archive), (BackupFormat::PmxcfsDatabase, Reason::Database)];

    #[tokio::test]
    async fn both_formats_are_read_in_chunks_of_any_size() {
        for (format, _) in FORMATS {
            let content = file(format);
            for size in [11, 512, 1 << 20] {
                let backup = upload(format, parts(&content, size), content.len() as u64).await;
                assert_eq!(backup.unwrap().snapshot, snapshot());
            }
        }
    }

    #[tokio::test]
    async fn an_unfinished_or_oversized_upload_is_rejected() {
        for (format, reason) in FORMATS {
            let content = file(format);
            let mut unfinished = parts(&content, 512);
            unfinished.pop();
            for (parts, limit, expected) in [
                (unfinished, UPLOAD_MAX, "without an end marker"),
                (parts(&content, 512), content.len() as u64 - 1, "exceeds the limit"),
            ] {
                let error = upload(format, parts, limit).await.unwrap_err();
                assert!(error.is(reason) && error.message().contains(expected), "{error:?}");
            }
        }
    }

    #[tokio::test]
    async fn a_file_of_another_kind_is_rejected_before_its_end() {
        for (format, reason) in FORMATS {
            let endless = std::iter::repeat(Part::Data(vec![b'x'; 4096].into()));
            let error = upload(format, endless, 1 << 20).await.unwrap_err();
            assert!(error.is(reason) && !error.message().contains("exceeds"), "{error:?}");
        }
    }

    #[test]
    fn the_limit_follows_the_scarcest_resource() {
        let gib = |count: u64| Some(count << 30);
        let limits = [limit_for(gib(8), gib(400)), limit_for(gib(400), gib(4)), limit_for(gib(400), None)];
        assert_eq!(limits, [2 << 30, 1 << 30, UPLOAD_MAX]);
    }

    #[test]
    fn a_long_message_is_truncated_between_characters() {
        let error = invalid(Reason::Database, &format!("x{}", "ä".repeat(MESSAGE_MAX)));
        assert!(error.message().ends_with("ä ... (truncated)") && error.message().len() < MESSAGE_MAX + 20);
    }
}
