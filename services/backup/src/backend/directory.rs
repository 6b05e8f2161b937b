//! Repositories in a local or mounted directory.

use std::{
    fs::{self, DirBuilder},
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    sync::mpsc,
    thread,
    time::Duration,
};

use backup_format::Id;
use bytes::Bytes;
use quorate_backup::{ErrorKind, operation::Space};

use super::{Backend, File, Kind, Span, failure};
use crate::Result;

/// The longest time for one call. A call to a dead NFS server never returns.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The directory of files that are being written. restic ignores it.
const TEMPORARY: &str = "tmp";
const PREFIX: &str = "quorate-";
/// The age at which a temporary file has no writer.
const ABANDONED: Duration = Duration::from_secs(24 * 3600);

pub(super) struct Directory(PathBuf);

impl Directory {
    pub(super) fn new(path: &Path) -> Self {
        Self(path.to_owned())
    }

    /// Calls `work` with the full path, on a thread that may hang.
    fn call<T: Send + 'static>(
        &self,
        name: impl ToString,
        work: impl FnOnce(&Path) -> io::Result<T> + Send + 'static,
    ) -> Result<T> {
        let name = name.to_string();
        let (path, (sender, receiver)) = (self.0.join(&name), mpsc::channel());
        let result = thread::Builder::new().spawn(move || drop(sender.send(work(&path)))).and_then(|_| {
            let silent = |_| io::Error::other(format!("no response within {} s", TIMEOUT.as_secs()));
            receiver.recv_timeout(TIMEOUT).map_err(silent)?
        });
        result.map_err(|error| {
            let kind = match error.kind() {
                io::ErrorKind::NotFound => ErrorKind::NotFound,
                io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => ErrorKind::Full,
                io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => ErrorKind::Denied,
                io::ErrorKind::InvalidData => ErrorKind::Damaged,
                _ => ErrorKind::Unreachable,
            };
            failure(kind, &self.0.display(), &name, &error)
        })
    }
}

impl Backend for Directory {
    fn create(&self, repository: &str) -> Result<()> {
        self.call(repository, |path| {
            path.ancestors().take(32).collect::<Vec<_>>().into_iter().rev().try_for_each(make_directory)?;
            Kind::LISTED.iter().try_for_each(|kind| make_directory(&path.join(kind.name())))
        })
    }

    fn list(&self, repository: &str, kind: Kind) -> Result<Vec<(Id, u64)>> {
        self.call(format!("{repository}/{}", kind.name()), move |path| {
            let mut directories = vec![path.to_owned()];
            if kind == Kind::Pack {
                let is_prefix = |entry: &&fs::DirEntry| entry.file_name().len() == 2;
                directories = entries(path)?.iter().filter(is_prefix).map(fs::DirEntry::path).collect();
            }
            let mut files = Vec::new();
            for directory in directories {
                for entry in entries(&directory)? {
                    if let Some(id) = entry.file_name().to_str().and_then(|name| name.parse().ok()) {
                        files.extend(unless_missing(entry.metadata())?.map(|metadata| (id, metadata.len())));
                    }
                }
            }
            Ok(files)
        })
    }

    fn size(&self, file: File) -> Result<u64> {
        // Unlike `stat`, opening makes an NFS client ask its server.
        self.call(file, |path| Ok(fs::File::open(path)?.metadata()?.len()))
    }

    fn load(&self, file: File, span: Span) -> Result<Bytes> {
        self.call(file, move |path| match read(path, span) {
            // Another NFS client has removed or replaced the open file. Opening it again shows which.
            Err(error) if error.kind() == io::ErrorKind::StaleNetworkFileHandle => read(path, span),
            result => result,
        })
    }

    fn save(&self, file: File, content: Bytes) -> Result<()> {
        let (temporary, kind) = (self.0.join(file.repository).join(TEMPORARY), file.kind);
        self.call(file, move |path| {
            let parent = path.parent().expect("a file is below its repository");
            make_directory(&temporary)?;
            make_directory(parent)?;
            let mut new = tempfile::Builder::new().prefix(PREFIX).tempfile_in(temporary)?;
            new.as_file_mut().write_all(&content)?;
            // A lock need not survive its holder's host. Closing it sends it to the server of a share, which reports a
            // lack of space only then. Other processes would ignore the empty file.
            if kind == Kind::Lock {
                let (lock, name) = new.into_parts();
                nix::unistd::close(lock)?;
                return Ok(name.persist(path)?);
            }
            new.as_file().sync_all()?;
            new.into_temp_path().persist(path)?;
            sync_directory(parent)
        })
    }

    fn remove(&self, file: File) -> Result<()> {
        let kind = file.kind;
        self.call(file, move |path| {
            fs::remove_file(path)?;
            // A snapshot or an index that returned after a power loss would refer to removed packs.
            match path.parent().filter(|_| matches!(kind, Kind::Snapshot | Kind::Index)) {
                Some(parent) => sync_directory(parent),
                None => Ok(()),
            }
        })
    }

    fn tidy(&self, repository: &str) -> Result<()> {
        self.call(format!("{repository}/{TEMPORARY}"), |path| {
            for entry in entries(path)? {
                let age = entry
                    .metadata()
                    .and_then(|metadata| metadata.modified())
                    .ok()
                    .and_then(|time| time.elapsed().ok());
                if entry.file_name().as_encoded_bytes().starts_with(PREFIX.as_bytes())
                    && age > Some(ABANDONED)
                {
                    unless_missing(fs::remove_file(entry.path()))?;
                }
            }
            Ok(())
        })
    }

    fn space(&self) -> Result<Space> {
        self.call(".", |path| {
            let space = rustix::fs::statvfs(path)?;
            let [total, available] =
                [space.f_blocks, space.f_bavail].map(|it| it.saturating_mul(space.f_frsize));
            Ok(Space { total, available })
        })
    }
}

fn read(path: &Path, span: Span) -> io::Result<Bytes> {
    let invalid = |cause| io::Error::new(io::ErrorKind::InvalidData, cause);
    let mut file = fs::File::open(path)?;
    let size = file.metadata()?.len();
    let (offset, length) = match span {
        Span::Whole { limit } if size > limit => return Err(invalid("it is too large")),
        Span::Whole { .. } => (0, size),
        Span::Range { offset, length } => (offset, length),
    };
    let mut content = Vec::with_capacity(length.min(size) as usize);
    file.seek(SeekFrom::Start(offset))?;
    file.take(length).read_to_end(&mut content)?;
    if content.len() as u64 == length { Ok(content.into()) } else { Err(invalid("it is truncated")) }
}

fn unless_missing<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

fn entries(directory: &Path) -> io::Result<Vec<fs::DirEntry>> {
    unless_missing(fs::read_dir(directory))?.into_iter().flatten().collect()
}

/// Creates a directory durably, unless it exists.
fn make_directory(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    match DirBuilder::new().mode(0o700).create(path) {
        Err(error) if error.kind() != io::ErrorKind::AlreadyExists => Err(error),
        _ => path.parent().map_or(Ok(()), sync_directory),
    }
}

fn sync_directory(path: &Path) -> io::Result<()> {
    match fs::File::open(path)?.sync_all() {
        // CIFS cannot sync a directory, and changes it synchronously.
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => {
            Ok(())
        }
        result => result,
    }
}
