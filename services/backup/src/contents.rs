//! The files and disk images in a backup.

use std::{collections::BTreeMap, fs, io::Write, ops::Range, os::unix::fs::OpenOptionsExt as _};

use backup_format::{
    Id,
    blob::{BlobKind, Codec},
    index::Index,
    snapshot::Snapshot,
    tree::Node,
};
use quorate_backup::{
    BackupRef, Disk, ErrorKind,
    operation::{Browse, Dump, Entry, ReadTexts},
};

use crate::{Result, lock::Lock, repository::Repository, rootfs, storage::Storage};

/// The name of the image in a disk's directory.
pub(crate) const IMAGE: &str = "disk.raw";
/// The largest attachment that is returned as text.
const TEXT_MAX: u64 = 4 << 20;

/// A backup that is open for reading.
pub(crate) struct Contents {
    pub(crate) repository: Repository,
    pub(crate) snapshot: Snapshot,
    pub(crate) index: Index,
    _lock: Option<Lock>,
}

impl Contents {
    pub(crate) fn open(storage: &Storage, backup: &BackupRef) -> Result<Self> {
        let repository = storage.repository(&backup.repository)?;
        let lock = Lock::acquire_to_read(&repository)?;
        let snapshot = storage.find(&repository, &backup.id)?.snapshot;
        Ok(Self { index: repository.index_to_read()?, repository, snapshot, _lock: lock })
    }

    pub(crate) fn node(&self, path: &str) -> Result<Node> {
        let missing = || ErrorKind::NotFound.error(format!("the backup has no '{}'", path.escape_debug()));
        self.repository.lookup(&self.index, self.snapshot.tree, path)?.ok_or_else(missing)
    }

    pub(crate) fn directory(&self, path: &str) -> Result<Id> {
        let invalid =
            || ErrorKind::Invalid.error(format!("'{}' in the backup is no directory", path.escape_debug()));
        self.node(path)?.subtree.ok_or_else(invalid)
    }

    pub(crate) fn image(&self, name: &str) -> Result<Image> {
        let missing =
            || ErrorKind::NotFound.error(format!("the backup has no disk '{}'", name.escape_debug()));
        let disk = self.snapshot.disks.iter().find(|disk| disk.name == name).ok_or_else(missing)?;
        Image::load(&self.repository, &self.index, &self.snapshot, disk)
    }

    /// The verified content of a disk's chunk.
    pub(crate) fn chunk(&self, image: &Image, codec: &mut Codec, number: usize) -> Result<Vec<u8>> {
        let chunk = self.repository.blob(&self.index, codec, BlobKind::Data, image.chunks[number])?;
        self.verify_length(image, number, &chunk).map(|()| chunk)
    }

    pub(crate) fn verify_length(&self, image: &Image, number: usize, chunk: &[u8]) -> Result<()> {
        if chunk.len() == image.length(number) {
            return Ok(());
        }
        Err(self
            .repository
            .invalid(format!("the chunk at offset {} has the wrong length", image.offset(number))))
    }

    /// Writes a file, but never more than its stated size.
    fn copy(&self, node: &Node, output: &mut impl Write) -> Result<()> {
        let (mut codec, mut left) = (Codec::new(&self.repository.key), node.size);
        let invalid =
            || self.repository.invalid(format!("the size of '{}' is wrong", node.name().escape_debug()));
        let mut last: Option<(Id, Vec<u8>)> = None;
        for id in node.content.iter().flatten() {
            // An image repeats its chunk of zeros.
            let chunk = match last.take().filter(|(last, _)| last == id) {
                Some((_, chunk)) => chunk,
                None => self.repository.blob(&self.index, &mut codec, BlobKind::Data, *id)?,
            };
            self.repository.job.check()?;
            left = left.checked_sub(chunk.len() as u64).ok_or_else(invalid)?;
            output
                .write_all(&chunk)
                .map_err(|error| ErrorKind::Host.error(format!("cannot write the file: {error}")))?;
            last = Some((*id, chunk));
        }
        if left == 0 { Ok(()) } else { Err(invalid()) }
    }
}

/// The chunks of a disk. All but the last have the same size.
pub(crate) struct Image {
    pub(crate) bytes: u64,
    pub(crate) chunk_bytes: u64,
    pub(crate) chunks: Vec<Id>,
}

impl Image {
    pub(crate) fn load(
        repository: &Repository,
        index: &Index,
        snapshot: &Snapshot,
        disk: &Disk,
    ) -> Result<Self> {
        let (bytes, chunk_bytes) = (disk.bytes, u64::from(disk.chunk_bytes));
        let node = repository.lookup(index, snapshot.tree, &format!("{}/{IMAGE}", disk.name))?;
        let chunks = node.filter(|node| node.size == bytes).and_then(|node| node.content);
        let chunks = chunks.filter(|chunks| chunks.len() as u64 == bytes.div_ceil(chunk_bytes));
        let invalid =
            || repository.invalid(format!("the image of {} does not have its stated size", disk.name));
        Ok(Self { bytes, chunk_bytes, chunks: chunks.ok_or_else(invalid)? })
    }

    pub(crate) fn offset(&self, number: usize) -> u64 {
        number as u64 * self.chunk_bytes
    }

    pub(crate) fn length(&self, number: usize) -> usize {
        (self.bytes - self.offset(number)).min(self.chunk_bytes) as usize
    }

    /// The chunks that overlap a range.
    pub(crate) fn touched(&self, offset: u64, length: u64) -> Range<usize> {
        let end = offset.saturating_add(length).min(self.bytes);
        if offset >= end {
            0..0
        } else {
            (offset / self.chunk_bytes) as usize..end.div_ceil(self.chunk_bytes) as usize
        }
    }

    /// Whether each chunk holds only zeros.
    pub(crate) fn zero_chunks(&self) -> Vec<bool> {
        let Some(last) = self.chunks.len().checked_sub(1) else { return Vec::new() };
        let [full, short] = [0, last].map(|number| Id::of(&vec![0; self.length(number)]));
        self.chunks
            .iter()
            .enumerate()
            .map(|(number, id)| *id == if number == last { short } else { full })
            .collect()
    }
}

pub(crate) fn read_texts(storage: &Storage, read: &ReadTexts) -> Result<BTreeMap<String, String>> {
    let contents = Contents::open(storage, &read.backup)?;
    let mut texts = BTreeMap::new();
    for node in contents.repository.tree(&contents.index, contents.snapshot.tree)? {
        let (name, mut text) = (node.name(), Vec::new());
        if read.names.contains(&name) && !texts.contains_key(&name) {
            let invalid = || contents.repository.invalid(format!("{name} is not a text of at most 4 MiB"));
            if node.kind != "file" || node.size > TEXT_MAX {
                return Err(invalid());
            }
            contents.copy(&node, &mut text)?;
            let text = String::from_utf8(text).map_err(|_| invalid())?;
            texts.insert(name, text);
        }
    }
    Ok(texts)
}

pub(crate) fn browse(storage: &Storage, browse: &Browse) -> Result<Vec<Entry>> {
    let contents = Contents::open(storage, &browse.backup)?;
    let nodes = contents.repository.tree(&contents.index, contents.directory(&browse.path)?)?;
    let entry = |node: Node| Entry {
        name: node.name(),
        modified: node.modified(),
        bytes: node.size,
        kind: node.kind,
    };
    Ok(nodes.into_iter().map(entry).collect())
}

pub(crate) fn dump(storage: &Storage, Dump { backup, path, output }: &Dump) -> Result<()> {
    let contents = Contents::open(storage, backup)?;
    let node = contents.node(path)?;
    if node.subtree.is_none() && node.kind != "file" {
        let message = format!("'{}' in the backup is neither a file nor a directory", path.escape_debug());
        return Err(ErrorKind::Invalid.error(message));
    }
    let file = fs::File::options().write(true).create(true).truncate(true).mode(0o600).open(output);
    let mut file =
        file.map_err(|error| ErrorKind::Host.error(format!("cannot write {}: {error}", output.display())))?;
    match node.subtree {
        Some(tree) => rootfs::archive(&contents, tree, file),
        None => contents.copy(&node, &mut file),
    }
}
