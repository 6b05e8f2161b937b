//! The backups of a lost cluster, before any node has their storage. The backup worker reads them, as it does for guestd.

use std::{
    fs,
    io::BufReader,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use clusterd_base::{NodeAccess, blocking};
use quorate_backup::{
    BackupRef, ErrorKind, Operation, Place, Secret, Target, Worker,
    operation::{Browse, Dump, ReadTexts},
};
use quorate_config_backup::{Snapshot, archive, saved::FILE};
use quorate_daemon::telemetry::chain;
use quorate_formats::guest::VmConfig;
use quorate_proto::cluster::v1::RecoverySource;
use quorate_types::{GuestKind, Reason};
use tonic::Code;

use super::super::upload;
use crate::error::{Error, Result};

/// The directory, below clusterd's own, for the worker's keys and its output.
pub(super) const SCRATCH: &str = "recovery";
/// The limits of clusterd's unit, which the worker inherits. An administrator's shell does not have them.
const SANDBOX: &str =
    "a recovery reads only files that root owns or that all can read, and none below /home, /tmp or /var/tmp";

/// The place of the repositories, with its credentials.
#[derive(Debug)]
pub(super) struct Repository {
    worker: Worker,
    target: Target,
    scratch: Scratch,
}

/// A directory that is deleted with its owner, because it holds secrets.
#[derive(Debug)]
struct Scratch(PathBuf);

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl Repository {
    /// Validates the address and the credentials, and does not use them yet.
    pub(super) fn new(node: &NodeAccess, source: &RecoverySource) -> Result<Self> {
        let RecoverySource { repository, password, username, access_secret, .. } = source;
        let invalid = |error: quorate_backup::Error| Error::invalid_field("source.repository", error.message);
        let place = match repository.parse::<Place>().map_err(invalid)? {
            Place::Directory(_) if !username.is_empty() => {
                return Err(Error::invalid_field(
                    "source.username",
                    "a repository in a directory has no user",
                ));
            }
            Place::Directory(_) => {
                Place::Directory(node.root.as_path().join(repository.trim_start_matches('/')))
            }
            server => server,
        };
        if password.is_empty() {
            return Err(Error::invalid_field("source.password", "the repository's password is required"));
        }
        if username.is_empty() != access_secret.is_empty() {
            return Err(Error::invalid_field(
                "source.username",
                "expected both a user and its secret, or neither",
            ));
        }
        let directory = node.state_dir().join(SCRATCH).join(format!("{:016x}", rand::random::<u64>()));
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&directory).map_err(Error::from_io)?;
        let target = Target {
            place,
            password: Secret(password.clone()),
            login: (!username.is_empty()).then(|| (username.clone(), Secret(access_secret.clone()))),
            proxy: None,
            // It outlasts the request, because deriving the key and listing a large repository are slow.
            cache: directory.with_file_name("cache"),
        };
        let scratch = Scratch(directory);
        let worker =
            Worker::at(std::env::current_exe().map_err(Error::from_io)?.with_file_name("quorate-daemons"));
        Ok(Self { worker, target, scratch })
    }

    /// Runs a request of the worker.
    pub(super) async fn run<O: Operation>(&self, operation: O) -> Result<O::Output> {
        self.worker.run(&self.target, operation, drop).await.map_err(|error| {
            let is_hidden = matches!(self.target.place, Place::Directory(_))
                && matches!(error.kind, ErrorKind::Denied | ErrorKind::NotFound);
            let message = if is_hidden { format!("{}; {SANDBOX}", error.message) } else { error.message };
            match error.kind {
                ErrorKind::NotFound => Error::new(Code::NotFound, Reason::Archive, message),
                _ => Error::precondition(Reason::StorageUnusable, message),
            }
        })
    }

    /// A saved config store.
    pub(super) async fn config_store(&self, backup: &BackupRef) -> Result<Snapshot> {
        let unusable = |cause: String| {
            let message = format!(
                "cannot read the saved config store {}: {cause}; choose another with --config",
                backup.id
            );
            Error::precondition(Reason::Archive, message)
        };
        let output = self.scratch.0.join(FILE);
        let entries = self.run(Browse { backup: backup.clone(), path: "/".to_owned() }).await;
        let entries = entries.map_err(|error| unusable(error.message().to_owned()))?;
        let limit = upload::limit(&output);
        if !entries.iter().any(|entry| entry.name == FILE && entry.kind == "file" && entry.bytes <= limit) {
            return Err(unusable(format!("it has no file {FILE} of at most {limit} bytes")));
        }
        let dump = Dump { backup: backup.clone(), path: format!("/{FILE}"), output: output.clone() };
        self.run(dump).await.map_err(|error| unusable(error.message().to_owned()))?;
        blocking(move || read_archive(&output)).await?.map_err(|error| unusable(chain(&error)))
    }

    /// The configuration in a guest's backup.
    pub(super) async fn guest_config(&self, kind: GuestKind, backup: &BackupRef) -> Result<VmConfig> {
        let name = if kind == GuestKind::Vm { "qemu-server.conf" } else { "pct.conf" };
        let texts = self.run(ReadTexts { backup: backup.clone(), names: vec![name.to_owned()] }).await?;
        let config = texts.get(name).and_then(|text| VmConfig::parse(text.as_bytes()).ok());
        config
            .ok_or_else(|| Error::precondition(Reason::ArchiveUnusable, "it contains no valid configuration"))
    }
}

fn read_archive(path: &Path) -> Result<Snapshot, archive::ArchiveError> {
    Ok(archive::read(BufReader::new(fs::File::open(path)?))?.1)
}
