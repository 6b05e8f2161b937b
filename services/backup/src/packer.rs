//! Appends blobs to a repository from many threads. The thread that fills a pack stores it, while the others go on.

use std::{
    collections::HashSet,
    mem,
    sync::atomic::{AtomicU64, Ordering},
};

use backup_format::{
    Id,
    blob::{Blob, BlobKind, Codec, pack_trailer},
    index::{self, Index, Pack},
    tree::{self, Node},
};
use bytes::BytesMut;
use parking_lot::{Condvar, Mutex};
use quorate_backup::{Error, ErrorKind};

use crate::{
    Result,
    backend::Kind,
    repository::{Repository, is_loss},
};

/// The size at which a pack is full.
const PACK_BYTES: usize = 32 << 20;
/// The number of blobs at which a pack is full, and at which an index file is written. After an interruption, the next
/// backup reuses all that is in an index.
const BLOBS_MAX: usize = 16_384;
/// The most packs that are being stored, which bounds the memory.
const UPLOADS_MAX: usize = 3;

pub(crate) struct Packer<'a> {
    pub(crate) repository: &'a Repository,
    /// The blobs that need not be stored again.
    pub(crate) index: &'a Index,
    /// The blobs that some thread has undertaken to store.
    claimed: Mutex<HashSet<(BlobKind, Id)>>,
    state: Mutex<State>,
    upload_ended: Condvar,
    stored_bytes: AtomicU64,
}

#[derive(Default)]
struct State {
    /// The packs that are being filled, by [`BlobKind`].
    open: [OpenPack; 2],
    uploads: usize,
    /// The buffers of stored packs. Reusing them saves a page fault for every 4 KiB.
    spare: Vec<BytesMut>,
    /// The durable packs that no index lists yet.
    unindexed: Vec<Pack>,
    /// After a failure, claimed blobs are missing, so every later call fails.
    failure: Option<Error>,
}

#[derive(Default)]
struct OpenPack {
    content: BytesMut,
    blobs: Vec<Blob>,
}

impl OpenPack {
    fn is_full(&self) -> bool {
        self.content.len() >= PACK_BYTES || self.blobs.len() >= BLOBS_MAX
    }
}

impl<'a> Packer<'a> {
    pub(crate) fn new(repository: &'a Repository, index: &'a Index) -> Self {
        let (claimed, state, upload_ended, stored_bytes) = Default::default();
        Self { repository, index, claimed, state, upload_ended, stored_bytes }
    }

    /// Stores a chunk unless the repository has it.
    pub(crate) fn add(&self, codec: &mut Codec, chunk: &[u8]) -> Result<Id> {
        let id = Id::of(chunk);
        if !self.index.contains(BlobKind::Data, &id) {
            self.append(codec, BlobKind::Data, id, chunk)?;
        }
        Ok(id)
    }

    /// Stores a directory, unless the repository has an intact copy: a damaged one would make the whole backup useless.
    pub(crate) fn add_tree(&self, nodes: Vec<Node>) -> Result<Id> {
        // The directory of a large disk needs as much memory as these buffers.
        self.state.lock().spare.clear();
        let (blob, mut codec) = (tree::encode(nodes), Codec::new(&self.repository.key));
        if blob.len() > BlobKind::Tree.bytes_max() as usize {
            return Err(ErrorKind::Invalid.error("the backup has too many chunks"));
        }
        let id = Id::of(&blob);
        match self.repository.blob(self.index, &mut codec, BlobKind::Tree, id) {
            Err(error) if is_loss(&error) => self.append(&mut codec, BlobKind::Tree, id, &blob)?,
            result => drop(result?),
        }
        Ok(id)
    }

    fn append(&self, codec: &mut Codec, kind: BlobKind, id: Id, plain: &[u8]) -> Result<()> {
        if !self.claimed.lock().insert((kind, id)) {
            return Ok(());
        }
        let (blob, stored) = codec.encode(kind, id, plain);
        let mut state = self.state.lock();
        self.upload_ended.wait_while(&mut state, |state| state.uploads >= UPLOADS_MAX);
        let State { open, uploads, spare, failure, .. } = &mut *state;
        failure.clone().map_or(Ok(()), Err)?;
        let pack = &mut open[kind as usize];
        if pack.blobs.is_empty() && kind == BlobKind::Data {
            // The last chunk and the header exceed the limit. Pages that are not used cost no memory.
            pack.content = spare.pop().unwrap_or_else(|| BytesMut::with_capacity(PACK_BYTES + (5 << 20)));
        }
        pack.blobs.push(Blob { offset: pack.content.len() as u32, ..blob });
        pack.content.extend_from_slice(stored);
        if !pack.is_full() {
            return Ok(());
        }
        let pack = mem::take(pack);
        *uploads += 1;
        drop(state);
        let result = self.store(pack);
        let mut state = self.state.lock();
        state.uploads -= 1;
        state.failure = state.failure.take().or(result.clone().err());
        self.upload_ended.notify_all();
        result
    }

    fn store(&self, OpenPack { mut content, blobs }: OpenPack) -> Result<()> {
        self.repository.job.check()?;
        content.extend_from_slice(&pack_trailer(&self.repository.key, &blobs));
        let content = content.freeze();
        let id = self.repository.save(Kind::Pack, content.clone())?;
        self.stored_bytes.fetch_add(content.len() as u64, Ordering::Relaxed);
        let mut state = self.state.lock();
        if let Ok(mut buffer) = content.try_into_mut() {
            buffer.clear();
            state.spare.push(buffer);
        }
        state.unindexed.push(Pack { id, blobs });
        let is_due = state.unindexed.iter().map(|pack| pack.blobs.len()).sum::<usize>() >= BLOBS_MAX;
        drop(state);
        if is_due { self.store_index() } else { Ok(()) }
    }

    fn store_index(&self) -> Result<()> {
        let packs = mem::take(&mut self.state.lock().unindexed);
        if !packs.is_empty() {
            self.repository.save_document(Kind::Index, &index::encode(packs))?;
        }
        Ok(())
    }

    /// Makes all blobs durable and then lists them in the index. Returns the size of the new packs.
    pub(crate) fn finish(self) -> Result<u64> {
        let mut state = self.state.lock();
        state.failure.clone().map_or(Ok(()), Err)?;
        let open = mem::take(&mut state.open);
        drop(state);
        let packs = open.into_iter().filter(|pack| !pack.blobs.is_empty());
        crate::parallel::for_each(2, packs, || (), |(), pack| self.store(pack))?;
        self.store_index()?;
        Ok(self.stored_bytes.into_inner())
    }
}
