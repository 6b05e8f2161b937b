//! `pvesm extractconfig`: the configuration at the start of an archive.

use std::{fs::File, io};

use guest_core::archive::config::FILE;
use guestd_backup::archive::vma_reader::VmaReader;
use quorate_daemon::telemetry::chain;
use quorate_formats::settings::excerpt;
use quorate_types::GuestKind;

use super::{Opened, container::read_head, find};
use crate::{
    checks::access::Access,
    error::Error,
    guests::Guests,
    ops::{backup::earlier_guests, configure::view::masked},
};

/// The configuration in an archive, as the caller may see it.
pub(crate) async fn config(guests: &Guests, archive: &str, access: Access) -> Result<String, Error> {
    if archive.starts_with('/') {
        access.require_root("archive", "a login cannot choose a host path, only STORAGE:backup/NAME")?;
    }
    earlier_guests::check_archive(guests, access, archive).await?;
    let text = match Opened::find(guests, archive).await? {
        Some(opened) => opened.config,
        None => of_archive(guests, archive).await?,
    };
    let text = if access == Access::Full { text.into() } else { masked(text.into()) };
    Ok(String::from_utf8_lossy(&text).into_owned())
}

async fn of_archive(guests: &Guests, archive: &str) -> Result<Vec<u8>, Error> {
    let path = find(guests, archive).await?;
    let is_vm = path.file_name().is_some_and(|name| name.to_string_lossy().contains(".vma"));
    let kind = if is_vm { GuestKind::Vm } else { GuestKind::Container };
    let place = guests.storages.place_of(&path).await;
    let text = place.io(move || Ok(File::open(path).and_then(|file| read_config(file, kind)))).await?;
    text.map_err(|error| {
        let reason = format!("cannot read '{}': {}", excerpt(archive), chain(&error));
        Error::invalid("archive", reason)
    })
}

/// Reads the configuration. Blocking.
pub(crate) fn read_config(file: File, kind: GuestKind) -> io::Result<Vec<u8>> {
    if kind == GuestKind::Container {
        return Ok(read_head(file)?.0);
    }
    let header = VmaReader::open(file).map_err(io::Error::other)?.header;
    header.file(FILE).map(<[u8]>::to_vec).ok_or_else(|| io::Error::other("it contains no VM configuration"))
}
