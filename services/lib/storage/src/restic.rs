//! The plugin for `restic` storages. It reports only whether the place of the repositories can be reached: such a storage has no
//! volumes, and the backup worker reads and writes its backups.

use std::{
    collections::BTreeSet,
    net::{TcpStream, ToSocketAddrs as _},
    time::Duration,
};

use quorate_formats::{
    guest::VolumeId,
    storage::{
        Storage,
        restic::{Place, Server},
    },
};
use quorate_types::Vmid;

use crate::{Error, Host, Image, Name, Plugin, SnapshotAction, Space, Usage, dir::Directory};

/// How long each address of a server may take to accept a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// A `restic` storage with valid settings.
#[derive(Debug)]
pub(crate) struct Restic {
    name: String,
    target: Target,
}

#[derive(Debug)]
enum Target {
    Directory(Directory),
    Server(String, u16),
}

impl Restic {
    /// A directory is checked like that of a `dir` storage, so that no backup lands below a missing mount.
    pub(crate) fn activate(entry: &Storage, host: &Host) -> Result<Self, Error> {
        let target = match entry.place().map_err(|reason| Error::unusable(&entry.name, reason))? {
            Place::Directory(path) => {
                let mut directory = Storage { kind: "dir".to_owned(), ..entry.clone() };
                directory.settings.insert("path".to_owned(), path.to_owned());
                Target::Directory(Directory::activate(&directory, host)?)
            }
            Place::Rest(Server { host, port }) | Place::S3(Server { host, port }) => {
                Target::Server(host.to_owned(), port)
            }
        };
        Ok(Self { name: entry.name.clone(), target })
    }

    fn no_volumes<T>(&self) -> Result<T, Error> {
        Err(Error::unusable(&self.name, "a storage of the type 'restic' holds only backups"))
    }
}

fn connect(host: &str, port: u16) -> std::io::Result<()> {
    let mut outcome = Err(std::io::Error::other("the name has no address"));
    for address in (host, port).to_socket_addrs()? {
        outcome = TcpStream::connect_timeout(&address, CONNECT_TIMEOUT).map(drop);
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

impl Plugin for Restic {
    /// A server does not report its capacity, so that is zero.
    fn status(&self) -> Result<Space, Error> {
        match &self.target {
            Target::Directory(directory) => directory.status(),
            Target::Server(host, port) => connect(host, *port).map(|()| Space::new(0, 0)).map_err(|error| {
                Error::unusable(&self.name, format!("cannot connect to {host}, port {port}: {error}"))
            }),
        }
    }

    fn list(&self, _: Option<Vmid>) -> Result<Vec<VolumeId>, Error> {
        Ok(Vec::new())
    }

    fn describe(&self, _: &VolumeId) -> Result<Usage, Error> {
        self.no_volumes()
    }

    fn open(&self, _: &VolumeId) -> Result<Image, Error> {
        self.no_volumes()
    }

    fn open_snapshot(&self, _: &VolumeId, _: &str) -> Result<Image, Error> {
        self.no_volumes()
    }

    fn allocate(&self, _: &Name, _: u64) -> Result<VolumeId, Error> {
        self.no_volumes()
    }

    fn check_free(&self, _: &VolumeId) -> Result<(), Error> {
        self.no_volumes()
    }

    fn free(&self, _: &VolumeId) -> Result<bool, Error> {
        self.no_volumes()
    }

    fn resize(&self, _: &VolumeId, _: u64) -> Result<(), Error> {
        self.no_volumes()
    }

    fn snapshot(&self, _: &VolumeId, _: SnapshotAction, _: &str) -> Result<(), Error> {
        self.no_volumes()
    }

    fn snapshots(&self, _: &VolumeId) -> Result<Vec<String>, Error> {
        self.no_volumes()
    }

    fn make_base(&self, _: &VolumeId) -> Result<VolumeId, Error> {
        self.no_volumes()
    }

    fn link(&self, _: &VolumeId, _: Vmid, _: &BTreeSet<String>) -> Result<VolumeId, Error> {
        self.no_volumes()
    }

    fn find_linked_clone(&self, _: &BTreeSet<VolumeId>) -> Result<Option<(VolumeId, VolumeId)>, Error> {
        Ok(None)
    }
}
