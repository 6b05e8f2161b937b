//! Streams a local backup or database to clusterd, and collects the restore plan.

use std::{
    error::Error as StdError,
    io::{self, Read},
    path::{Path, PathBuf},
};

use bytes::Bytes;
use quorate_daemon::status::reason_of;
use quorate_proto::cluster::v1::{
    BackupFormat, PlanRestoreRequest, RestoreOptions,
    plan_restore_request::{End, Part},
    restore_service_client::RestoreServiceClient,
};
use quorate_types::Reason;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use super::{backup::SNAPSHOT_TIMEOUT, plan::Plan};
use crate::{client::Client, error::Error, output::printable};

const CHUNK_SIZE: u64 = 256 << 10;
/// Chunks that are read ahead.
const QUEUE: usize = 4;

/// An opened file to upload.
pub(super) struct Upload {
    /// Its name in error messages.
    pub(super) path: PathBuf,
    pub(super) format: BackupFormat,
    pub(super) data: Box<dyn Read + Send>,
    /// A database's write-ahead log.
    pub(super) wal: Option<Box<dyn Read + Send>>,
}

impl Upload {
    /// Sends the file and returns the plan. `--timeout` counts from the end of the upload, since a pipe may be slow.
    pub(super) async fn plan(self, options: RestoreOptions, client: &Client) -> Result<Plan, Error> {
        let (path, format) = (self.path.clone(), self.format);
        let (sender, requests) = mpsc::channel(QUEUE);
        // The sender is handed back so that the stream stays open until a read error has been reported.
        let reader = tokio::task::spawn_blocking(move || (self.send(options, &sender), sender));
        let failure = async {
            if let Ok((Err(error), _)) = reader.await {
                return unusable(format, &path, error.into());
            }
            tokio::time::sleep(client.timeout_or(SNAPSHOT_TIMEOUT)).await;
            Error::timed_out("clusterd did not return the restore plan in time".to_owned())
        };
        let call = async {
            let mut restore = RestoreServiceClient::new(client.channel());
            Plan::receive(restore.plan_restore(ReceiverStream::new(requests)).await?.into_inner()).await
        };
        let result = tokio::select! {
            error = failure => return Err(error),
            result = call => result,
        };
        let plan = result.map_err(|status| match reason_of(&status) {
            Some(Reason::Archive | Reason::Database) => {
                unusable(format, &path, printable(status.message()).into())
            }
            _ => Error::from(status),
        })?;
        plan.ok_or(Error::Incomplete("the restore plan"))
    }

    /// Stops early without an error if the call has ended.
    fn send(self, options: RestoreOptions, sender: &mpsc::Sender<PlanRestoreRequest>) -> io::Result<()> {
        let send = |part| sender.blocking_send(PlanRestoreRequest { part: Some(part) }).is_ok();
        let send_file = |mut file: Box<dyn Read + Send>, part: fn(Bytes) -> Part| loop {
            let mut chunk = Vec::new();
            if file.by_ref().take(CHUNK_SIZE).read_to_end(&mut chunk)? == 0 || !send(part(chunk.into())) {
                return io::Result::Ok(());
            }
        };
        send(Part::Options(options));
        send_file(self.data, Part::Data)?;
        if let Some(wal) = self.wal {
            send_file(wal, Part::WalData)?;
        }
        send(Part::End(End {}));
        Ok(())
    }
}

/// The error for a file that cannot be read or is invalid.
pub(super) fn unusable(format: BackupFormat, path: &Path, source: Box<dyn StdError + Send + Sync>) -> Error {
    let path = path.to_owned();
    match format {
        BackupFormat::PmxcfsDatabase => Error::Database { path, source },
        BackupFormat::Archive | BackupFormat::FilesToMerge | BackupFormat::Unspecified => {
            Error::Archive { path, source }
        }
    }
}
