//! A file that is being received. It has a hidden name until it is complete, durable and validated.

use std::{
    fs::{self, File},
    ops::ControlFlow,
    os::unix::fs::{FileExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use nix::{
    errno::Errno,
    fcntl::{AT_FDCWD, RenameFlags, renameat2},
};
use quorate_formats::{
    content::{FileId, FileType},
    guest::import,
};

use crate::{Error, Package, Source, write_cache};

/// Data is synced after this many bytes, which bounds both the dirty pages and the duration of any one call.
const SYNC_BYTES: u64 = 64 << 20;
/// Blocks of this many zeroes become holes.
static ZEROES: [u8; 64 << 10] = [0; 64 << 10];

/// An open partial file. Dropping it does not delete it.
#[derive(Debug)]
pub struct PartialFile {
    id: FileId,
    path: PathBuf,
    /// `None` only while it is dropped.
    file: Option<File>,
    bytes: u64,
    unsynced_bytes: u64,
}

impl PartialFile {
    /// The hidden name for the file `id`, made unique by `token`. It ends like the final name, which tells an image's format.
    #[must_use]
    pub fn name(id: &FileId, token: u64) -> String {
        format!(".upload-{token:016x}-{}", id.name())
    }

    /// Creates the file at `path`, which is in the directory of `id`.
    ///
    /// # Errors
    /// [`Error::File`].
    pub fn create(id: FileId, path: PathBuf, is_executable: bool) -> Result<Self, Error> {
        let mode = if is_executable { 0o755 } else { 0o644 };
        let file = File::options()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&path)
            .and_then(write_cache::bypass)
            .map_err(Error::file(&path))?;
        Ok(Self { id, path, file: Some(file), bytes: 0, unsynced_bytes: 0 })
    }

    /// Appends data.
    ///
    /// # Errors
    /// [`Error::Full`], [`Error::File`].
    pub fn append(&mut self, data: &[u8]) -> Result<(), Error> {
        let mut written = 0;
        for (index, block) in data.chunks(ZEROES.len()).enumerate() {
            if *block == ZEROES[..block.len()] {
                let start = index * ZEROES.len();
                self.write(&data[written..start], written)?;
                written = start + block.len();
            }
        }
        self.write(&data[written..], written)?;
        self.bytes += data.len() as u64;
        if self.unsynced_bytes >= SYNC_BYTES {
            self.unsynced_bytes = 0;
            self.file().sync_data().map_err(self.error())?;
        }
        Ok(())
    }

    /// Writes data at `offset` from the current end.
    fn write(&mut self, data: &[u8], offset: usize) -> Result<(), Error> {
        self.unsynced_bytes += data.len() as u64;
        self.file().write_all_at(data, self.bytes + offset as u64).map_err(self.error())
    }

    /// Makes the content durable, and validates it if it is a disk image, an OVA or an OVF descriptor.
    ///
    /// # Errors
    /// [`Error::Unsafe`] if an image refers to another file; [`Error::Failed`] if it is damaged; [`Error::Full`], [`Error::File`].
    pub fn complete(&self) -> Result<(), Error> {
        self.file().set_len(self.bytes).and_then(|()| self.file().sync_all()).map_err(self.error())?;
        let inspect = || Source::inspect(&self.path, &mut |_| ControlFlow::Continue(())).map(drop);
        let inspected = match self.id.kind() {
            // The digests of the disks are compared at each import, which reads them anyway.
            FileType::Import if import::is_package(self.id.name()) => Package::open(&self.path)
                .and_then(|package| package.inspect_members(&mut |_| ControlFlow::Continue(()))),
            FileType::Import => inspect(),
            // Cloud images are often stored as `iso/NAME.img`, but so are other files.
            FileType::Iso if self.id.name().ends_with(".img") => match inspect() {
                Err(Error::Failed { .. }) => Ok(()),
                other => other,
            },
            _ => Ok(()),
        };
        let (volume, hidden) = (self.id.to_string(), self.path.to_string_lossy());
        inspected.map_err(|error| match error {
            Error::Unsafe { volume: image, reason } => {
                Error::Unsafe { volume: image.replace(&*hidden, &volume), reason }
            }
            Error::Failed { volume: image, reason } => Error::Failed {
                volume: image.replace(&*hidden, &volume),
                reason: reason.replace(&*hidden, self.id.name()),
            },
            Error::Package { reason, .. } => Error::Package { package: volume, reason },
            other => other,
        })
    }

    /// Gives a complete file its final name, atomically and durably.
    ///
    /// # Errors
    /// [`Error::Exists`] unless `overwrite` is set; [`Error::File`].
    pub fn publish(mut self, overwrite: bool) -> Result<(), Error> {
        // An SMB server does not rename an open file.
        drop(self.file.take());
        let target = self.path.with_file_name(self.id.name());
        let renamed =
            if overwrite { fs::rename(&self.path, &target) } else { rename_new(&self.path, &target) };
        renamed.map_err(|error| match error.kind() {
            std::io::ErrorKind::AlreadyExists => Error::Exists(self.id.to_string()),
            _ => Error::file(&target)(error),
        })?;
        let directory = target.parent().unwrap_or(&target);
        match File::open(directory).and_then(|directory| directory.sync_all()) {
            // Not every network file system can sync a directory; its server has committed the rename.
            Err(error) if error.kind() != std::io::ErrorKind::InvalidInput => {
                Err(Error::file(directory)(error))
            }
            _ => Ok(()),
        }
    }

    /// Closes it on this thread, so that it can be deleted at once.
    pub fn close(mut self) {
        drop(self.file.take());
    }

    fn file(&self) -> &File {
        self.file.as_ref().expect("the file is open until it is consumed")
    }

    fn error(&self) -> impl FnOnce(std::io::Error) -> Error {
        move |error| match error.kind() {
            std::io::ErrorKind::StorageFull | std::io::ErrorKind::QuotaExceeded => Error::Full {
                storage: self.id.storage().to_owned(),
                reason: format!("'{}' does not fit; delete files, or use another storage", self.id.name()),
            },
            _ => Error::file(self.path.with_file_name(self.id.name()))(error),
        }
    }
}

impl Drop for PartialFile {
    /// Closing blocks while a file server is down, and the caller may be an async task.
    fn drop(&mut self) {
        if let Some(file) = self.file.take() {
            let _ = std::thread::Builder::new().spawn(move || drop(file));
        }
    }
}

/// Renames a file unless the new name exists.
fn rename_new(from: &Path, to: &Path) -> std::io::Result<()> {
    match renameat2(AT_FDCWD, from, AT_FDCWD, to, RenameFlags::RENAME_NOREPLACE) {
        // NFS and older versions of ZFS do not have the flag.
        Err(Errno::EINVAL | Errno::ENOSYS) => fs::hard_link(from, to).and_then(|()| fs::remove_file(from)),
        renamed => Ok(renamed?),
    }
}

#[cfg(test)]
mod tests {
    use std::{os::unix::fs::MetadataExt as _, process::Command};

    use proptest::prelude::*;

    use super::*;

    fn receive(directory: &Path, id: &str, chunks: &[Vec<u8>], overwrite: bool) -> Result<(), Error> {
        let id: FileId = id.parse().unwrap();
        let path = directory.join(PartialFile::name(&id, 1));
        let mut file = PartialFile::create(id, path.clone(), false)?;
        let received = chunks.iter().try_for_each(|chunk| file.append(chunk)).and_then(|()| file.complete());
        let published = received.and_then(|()| file.publish(overwrite));
        assert_eq!(fs::remove_file(path).is_ok(), published.is_err());
        published
    }

    #[test]
    fn zeroes_stay_holes_and_an_existing_file_is_replaced_only_on_request() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("a.iso");
        receive(dir.path(), "local:iso/a.iso", &[vec![1; 10], vec![0; 8 << 20]], false).unwrap();
        let metadata = fs::metadata(&path).unwrap();
        assert!(metadata.len() == 10 + (8 << 20) && metadata.blocks() < 2048, "{metadata:?}");

        assert!(matches!(receive(dir.path(), "local:iso/a.iso", &[vec![2]], false), Err(Error::Exists(_))));
        receive(dir.path(), "local:iso/a.iso", &[vec![3]], true).unwrap();
        assert_eq!(fs::read(&path).unwrap(), [3]);
    }

    #[test]
    fn an_image_that_refers_to_another_file_or_is_damaged_is_rejected() {
        if !test_support::skip::has_qemu() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let image = |options: &str| {
            let line = format!("create -q -f qcow2 {options} source 1M");
            assert!(
                Command::new("qemu-img")
                    .args(line.split_whitespace())
                    .current_dir(&dir)
                    .status()
                    .unwrap()
                    .success()
            );
            [fs::read(dir.path().join("source")).unwrap()]
        };
        for options in ["-u -b other -F raw", "-o data_file=data"] {
            for id in ["local:import/a.qcow2", "local:iso/a.img"] {
                let error = receive(dir.path(), id, &image(options), false).unwrap_err();
                assert!(matches!(&error, Error::Unsafe { volume, .. } if volume == id), "{error}");
            }
        }
        let page = [b"<html>404</html>".to_vec()];
        let error = receive(dir.path(), "local:import/a.qcow2", &page, false).unwrap_err().to_string();
        assert!(error.starts_with("'local:import/a.qcow2': it has no qcow2 header"), "{error}");
        receive(dir.path(), "local:import/a.qcow2", &image(""), false).unwrap();
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(16))]
        #[test]
        fn the_file_has_exactly_the_appended_bytes(
            chunks in prop::collection::vec(prop::collection::vec((0_u8..2, 0_usize..200_000), 0..4), 0..4)
        ) {
            let join = |runs: &Vec<(u8, usize)>| runs.iter().map(|(byte, count)| vec![*byte; *count]).collect::<Vec<_>>().concat();
            let chunks: Vec<Vec<u8>> = chunks.iter().map(join).collect();
            let dir = tempfile::tempdir().unwrap();
            receive(dir.path(), "local:snippets/a", &chunks, false).unwrap();
            prop_assert!(fs::read(dir.path().join("a")).unwrap() == chunks.concat());
        }
    }
}
