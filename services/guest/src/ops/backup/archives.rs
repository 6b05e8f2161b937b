//! Backup archives on a storage: their destination and listing.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read as _},
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use guest_core::archive::{Name, Retention};
use guestd_volumes::Place;
use quorate_proto::guest::v1 as api;
use quorate_storage::content::is_protected;
use quorate_types::Vmid;

use super::plan::Plan;
use crate::{error::Error, guests::Guests};

/// Maximum size of an archive's notes, in bytes.
pub(crate) const NOTES_MAX: usize = 64 << 10;

/// The content directory of a storage that holds archives.
pub(crate) const DUMP: &str = "dump";

/// The destination of a backup.
pub(crate) struct Destination {
    /// The directory.
    pub(crate) directory: PathBuf,
    /// Every access to the directory goes through it.
    pub(crate) place: Place,
    /// The storage; `None` if the request named a directory.
    pub(crate) storage: Option<String>,
    /// The retention policy; `None` keeps all archives.
    pub(crate) keep: Option<Retention>,
    /// `vzdump.conf` has selected the directory or the policy.
    pub(crate) is_from_defaults: bool,
}

/// Parses a retention policy.
pub(super) fn parse_retention(text: &str) -> Result<Retention, Error> {
    text.parse::<Retention>().map_err(|why| Error::invalid("prune_backups", why.to_string()))
}

/// Resolves the destination of a backup.
pub(super) async fn destination(guests: &Guests, plan: &Plan) -> Result<Destination, Error> {
    let (request, mut default) = (&plan.request, plan.default_retention.as_deref());
    let requested = Some(request.prune_backups.as_str())
        .filter(|text| !text.is_empty())
        .map(parse_retention)
        .transpose()?;
    let (directory, storage, keep) = if let Some(storage) = plan.storage() {
        let online = guests.storages.backup_storage(storage).await?;
        let settings = &online.entry.settings;
        let keep = match requested {
            None => settings.get("prune-backups").map(|text| parse_retention(text)).transpose()?,
            requested => requested,
        };
        // A storage's `maxfiles` is not applied, but may promise more archives than the default keeps.
        default = default.filter(|_| !settings.contains_key("maxfiles"));
        (online.prepare(DUMP).await?, Some(storage.to_owned()), keep)
    } else {
        (existing_directory(guests, "directory", &request.directory).await?, None, requested)
    };
    let default = default.filter(|_| keep.is_none()).map(parse_retention).transpose()?;
    let (is_from_defaults, keep) = (plan.has_default_destination || default.is_some(), keep.or(default));
    Ok(Destination {
        place: guests.storages.place(&directory).await,
        directory,
        storage,
        keep,
        is_from_defaults,
    })
}

/// Validates a directory of the host that the request's `field` names.
pub(super) async fn existing_directory(
    guests: &Guests,
    field: &'static str,
    path: &str,
) -> Result<PathBuf, Error> {
    let directory = PathBuf::from(path);
    let place = guests.storages.place(&directory).await;
    let found =
        place.io(move || Ok((directory.is_absolute() && directory.is_dir()).then_some(directory))).await?;
    let reason = || format!("'{path}' is not a directory on this node; expected an absolute path");
    found.ok_or_else(|| Error::invalid(field, reason()))
}

/// Opens a file of a backup. Others may write to its directory, so a symbolic link is not followed, nor a FIFO waited for.
pub(crate) fn open(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    options.custom_flags(nix::libc::O_NOFOLLOW | nix::libc::O_NONBLOCK).open(path)
}

/// The archives in a directory.
pub(crate) fn names(directory: &Path) -> Result<Vec<Name>, Error> {
    let entries = match fs::read_dir(directory).and_then(Iterator::collect::<io::Result<Vec<_>>>) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        entries => entries.map_err(Error::file(directory))?,
    };
    Ok(entries.iter().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect())
}

/// The archives on a storage, of one guest or of all, by name.
pub(crate) async fn list(
    guests: &Guests,
    storage: &str,
    only: Option<Vmid>,
) -> Result<Vec<api::Archive>, Error> {
    let online = guests.storages.backup_storage(storage).await?;
    let directory = online.directory()?.join(DUMP);
    let read = move || {
        let examine = |name: Name| {
            let path = directory.join(name.to_string());
            // Skip an archive that was deleted concurrently.
            let bytes = fs::metadata(&path).ok()?.len();
            let notes = read_notes(&directory.join(format!("{name}.notes"))).unwrap_or_default();
            Some((is_protected(&path), path, name, bytes, notes))
        };
        let wanted = names(&directory)?.into_iter().filter(|name| only.is_none_or(|vmid| vmid == name.vmid));
        Ok::<_, Error>(wanted.filter_map(examine).collect::<Vec<_>>())
    };
    let mut found = Vec::new();
    for (protected, path, name, bytes, notes) in online.io_as(read).await? {
        found.push(api::Archive { protected, ..describe(guests, Some(storage), &path, name, bytes, notes) });
    }
    found.sort_by(|a, b| a.path.cmp(&b.path));
    Ok(found)
}

/// The start of a text file beside an archive.
pub(super) fn read_notes(path: &Path) -> io::Result<String> {
    let mut notes = Vec::new();
    open(OpenOptions::new().read(true), path)?.take(NOTES_MAX as u64).read_to_end(&mut notes)?;
    Ok(String::from_utf8_lossy(&notes).into_owned())
}

/// The API representation of an unprotected archive.
pub(crate) fn describe(
    guests: &Guests,
    storage: Option<&str>,
    path: &Path,
    name: Name,
    bytes: u64,
    notes: String,
) -> api::Archive {
    api::Archive {
        path: path.display().to_string(),
        volume_id: storage.map(|storage| format!("{storage}:backup/{name}")).unwrap_or_default(),
        vmid: name.vmid.get(),
        file_bytes: bytes,
        node: guests.node.clone(),
        notes,
        protected: false,
        of_earlier_guest: false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_symbolic_link_beside_an_archive_is_neither_read_nor_written() {
        let dir = tempfile::tempdir().unwrap();
        let (other, link) = (dir.path().join("other"), dir.path().join("a.notes"));
        fs::write(&other, "text").unwrap();
        std::os::unix::fs::symlink(&other, &link).unwrap();
        assert!(read_notes(&link).is_err());
        assert!(open(OpenOptions::new().write(true).create(true).truncate(true), &link).is_err());
        assert_eq!(read_notes(&other).unwrap(), "text");
    }
}
