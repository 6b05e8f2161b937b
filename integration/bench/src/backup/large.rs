//! A large disk and a long listing. The index and the snapshots are written directly, because backups would take hours.

use std::fs::{self, File};

use anyhow::{Context as _, ensure};
use backup_format::{
    Id,
    blob::{Blob, BlobKind, pack_bytes},
    crypto::Key,
    document,
    index::{self, Pack},
    key_file::KeyFile,
    snapshot::Snapshot,
};
use quorate_backup::{
    Disk, chunk_bytes,
    operation::{Changes, Connect, List, Save},
};

use super::{Bench, PASSWORD, timed};

impl Bench<'_> {
    /// Extends the disk with a hole, and gives its repository an index with one blob for each chunk.
    pub(super) async fn memory(&self) -> anyhow::Result<()> {
        let bytes = (self.load.large << 30).max(self.load.data << 21);
        File::options().write(true).open(self.directory.join("disk.raw"))?.set_len(bytes)?;
        let key = self.create_storage().await?;
        self.create_repository("vm-100").await?;
        let (chunks, data) =
            (bytes / u64::from(chunk_bytes(bytes)), self.directory.join("ours/vm-100/data/00"));
        fs::create_dir_all(&data)?;
        // As after backups of data that does not compress, a pack has 16 blobs, and an index file 1,024 packs.
        let packs = Vec::from_iter((0..chunks / 16).map(made_up_pack));
        for pack in &packs {
            File::create(data.join(pack.id.to_string()))?.set_len(pack_bytes(&pack.blobs))?;
        }
        for part in packs.chunks(1024) {
            self.write_document(&key, "vm-100", "index", &index::encode(part.to_vec()))?;
        }
        for step in 0..2 {
            let (name, changes) = match step {
                0 => ("A full read", Changes::Unknown(String::new())),
                _ => ("An increment", Changes::Ranges { since: "0".into(), ranges: self.change(50)? }),
            };
            let ([seconds, _], (saved, peak)) = timed(self.save(step, changes)).await?;
            let is_increment = saved.disks[0].full_read.is_none();
            ensure!(saved.damage.is_none() && is_increment == (step == 1), "unexpected result: {saved:?}");
            let (gib, mib) = (bytes >> 30, peak >> 10);
            println!(
                "{name} of a sparse disk of {gib} GiB, with {chunks} blobs in the index, takes {seconds:.1} s and {mib} MiB."
            );
        }
        Ok(fs::remove_dir_all(self.directory.join("ours"))?)
    }

    pub(super) async fn listing(&self) -> anyhow::Result<()> {
        let key = self.create_storage().await?;
        for time in 0..self.load.backups {
            let repository = format!("vm-{}", time / 20);
            if time % 20 == 0 {
                self.create_repository(&repository).await?;
                continue;
            }
            let (name, volume) = ("scsi0".into(), "local:100/vm-100-disk-0.raw".into());
            let token = Some(format!("{time:032x}"));
            let disks = vec![Disk { name, volume, bytes: 1 << 40, chunk_bytes: chunk_bytes(1 << 40), token }];
            let snapshot = Snapshot { time, disks, ..Snapshot::default() };
            self.write_document(&key, &repository, "snapshots", &snapshot.encode(&repository))?;
        }
        fs::remove_dir_all(&self.target.cache)?;
        for cache in ["without", "with"] {
            let ([seconds, _], listing) =
                timed(async { Ok(self.worker.run(&self.target, List::default(), drop).await?) }).await?;
            ensure!(listing.faults.is_empty(), "the listing has faults: {:?}", listing.faults);
            println!("Listing {} backups {cache} the cache takes {seconds:.2} s.", listing.backups.len());
        }
        Ok(())
    }

    /// Returns the master key of its catalog.
    async fn create_storage(&self) -> anyhow::Result<Key> {
        self.worker.run(&self.target, Connect { create: true }, drop).await?;
        let entry =
            fs::read_dir(self.directory.join("ours/catalog/keys"))?.next().context("there is no key")??;
        let file = KeyFile::parse(&fs::read(entry.path())?)?;
        Ok(file.master(&file.kdf.derive(PASSWORD)?)?)
    }

    /// It gets one empty backup.
    async fn create_repository(&self, name: &str) -> anyhow::Result<()> {
        let save = Save { repository: name.to_owned(), ..Save::default() };
        Ok(self.worker.run(&self.target, save, drop).await.map(drop)?)
    }

    fn write_document(&self, catalog: &Key, repository: &str, kind: &str, json: &[u8]) -> anyhow::Result<()> {
        let file = document::encode(&catalog.derive(repository), json);
        let path = self.directory.join(format!("ours/{repository}/{kind}/{}", Id::of(&file)));
        Ok(fs::write(path, file)?)
    }
}

/// A pack without content. The start of its name makes it due for reading back only on the 25th day.
fn made_up_pack(number: u64) -> Pack {
    let mut id = Id::of(&number.to_be_bytes());
    id.0[..8].copy_from_slice(&(1_u64 << 21).to_be_bytes());
    let blob = |place: u32| Blob {
        id: Id::of(format!("{number} {place}").as_bytes()),
        kind: BlobKind::Data,
        offset: place << 21,
        length: 1 << 21,
        uncompressed_length: 0,
    };
    Pack { id, blobs: (0..16).map(blob).collect() }
}

/// The most memory that a running process has had, in KiB.
pub(super) fn peak_memory(pid: u32) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse().ok()
}
