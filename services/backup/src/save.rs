//! Writes a backup: first its packs, then the index, and last the snapshot.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{self, Read},
};

use backup_format::{
    blob::Codec,
    snapshot::{CHUNKS_MAX, Snapshot},
    tree::Node,
};
use quorate_backup::{
    Backup, CHUNK_MAX, CHUNK_MIN, ErrorKind, Event, is_valid_name,
    operation::{Attachment, Relabel, Save, Saved},
};

use crate::{
    Result, audit,
    job::Meter,
    lock::{Lock, Mode},
    maintain,
    packer::Packer,
    rootfs::{self, ROOTFS},
    save_disk::save_disk,
    storage::Storage,
};

/// The most bytes in the labels of a backup.
const LABELS_MAX: usize = 64 << 10;

pub(crate) fn save(storage: &Storage, save: &Save) -> Result<Saved> {
    validate(save)?;
    let repository = &storage.repository_to_write(&save.repository)?;
    let (lock, mut index) = maintain::lock_to_write(repository)?;
    let earlier = storage.history(repository)?.current();
    let previous = earlier.iter().map(|stored| stored.snapshot.time).rfind(|time| *time <= save.time);
    let due = audit::due_packs(&index, previous.unwrap_or(0)..save.time);
    let damaged = audit::damaged_packs(repository, due, save.rate)?;
    if !damaged.is_empty() {
        storage.job().log("the data of damaged packs is backed up again".to_owned());
        index.exclude(&damaged);
    }
    let packer = Packer::new(repository, &index);
    let meter = Meter::new(storage.job(), save.disks.iter().map(|disk| disk.bytes).sum(), save.rate);
    let mut snapshot = Snapshot { time: save.time, labels: save.labels.clone(), ..Snapshot::default() };
    let (mut nodes, mut reports, mut stored_bytes) = (Vec::new(), Vec::new(), 0);
    for source in &save.disks {
        let (disk, tree, report) = save_disk(&packer, &meter, source, &earlier, save.time)?;
        storage.job().emit(Event::DiskDone(source.name.clone()));
        nodes.push(Node::directory(&source.name, save.time, tree));
        snapshot.bytes += disk.bytes;
        snapshot.disks.push(disk);
        reports.push(report);
    }
    if let Some(source) = &save.tree {
        let saved = rootfs::save(&packer, &lock, source, earlier.last(), &damaged, save.rate)?;
        nodes.push(Node::directory(ROOTFS, save.time, saved.tree));
        snapshot.bytes += saved.bytes;
        stored_bytes += saved.stored_bytes;
    }
    for (name, attachment) in &save.attachments {
        nodes.push(attach(&packer, name, attachment, save.time)?);
    }
    snapshot.tree = packer.add_tree(nodes)?;
    stored_bytes += packer.finish()?;
    // The same content within the same second is the same backup, which now gets the new tokens and labels.
    let same = earlier.iter().find(|stored| stored.snapshot.backup_id() == snapshot.backup_id());
    snapshot.revision = same.map_or(0, |stored| stored.snapshot.revision.saturating_add(1));
    let backup = repository.commit(&lock, snapshot)?.into_backup(&repository.name);
    Ok(Saved { backup, stored_bytes, disks: reports, damage: storage.job().damage() })
}

pub(crate) fn relabel(storage: &Storage, Relabel { backup, labels }: &Relabel) -> Result<Backup> {
    let repository = storage.repository(&backup.repository)?;
    let lock = Lock::acquire(&repository, Mode::Shared)?;
    let mut snapshot = storage.find(&repository, &backup.id)?.snapshot;
    snapshot.labels.retain(|name, _| !labels.contains_key(name));
    snapshot.labels.extend(labels.iter().filter_map(|(name, value)| Some((name.clone(), value.clone()?))));
    validate_labels(&snapshot.labels)?;
    snapshot.revision =
        snapshot.revision.checked_add(1).ok_or_else(|| repository.invalid("it has too many revisions"))?;
    Ok(repository.commit(&lock, snapshot)?.into_backup(&repository.name))
}

fn validate(save: &Save) -> Result<()> {
    let invalid = |cause: String| {
        Err(ErrorKind::Invalid.error(format!("cannot back up to {}: {cause}", save.repository)))
    };
    let (mut names, mut tokens) = (BTreeSet::from([ROOTFS]), BTreeSet::new());
    for name in save.disks.iter().map(|disk| &disk.name).chain(save.attachments.keys()) {
        if !is_valid_name(name) || !names.insert(name) {
            return invalid(format!("the name '{}' is invalid or repeated", name.escape_debug()));
        }
    }
    for disk in &save.disks {
        if disk.bytes > CHUNKS_MAX * u64::from(CHUNK_MAX) {
            return invalid(format!("{} is larger than 32 TiB; exclude it from the backup", disk.name));
        }
        if disk.token.as_ref().is_some_and(|token| !tokens.insert(token)) {
            return invalid(format!("{} has the token of another disk", disk.name));
        }
    }
    if !(0..1 << 37).contains(&save.time) {
        return invalid(format!("the time {} is out of range", save.time));
    }
    validate_labels(&save.labels)
}

fn validate_labels(labels: &BTreeMap<String, String>) -> Result<()> {
    if let Some(name) = labels.keys().find(|name| !is_valid_name(name)) {
        return Err(ErrorKind::Invalid.error(format!("invalid label '{}'", name.escape_debug())));
    }
    if labels.iter().map(|(name, value)| name.len() + value.len()).sum::<usize>() > LABELS_MAX {
        return Err(ErrorKind::Invalid.error("the notes and labels of a backup may have 64 KiB in all"));
    }
    Ok(())
}

fn attach(packer: &Packer, name: &str, attachment: &Attachment, time: i64) -> Result<Node> {
    let failed =
        |error: io::Error| ErrorKind::Host.error(format!("cannot read the file for {name}: {error}"));
    let mut input: Box<dyn Read> = match attachment {
        Attachment::Text(text) => Box::new(text.as_bytes()),
        Attachment::File(path) => Box::new(fs::File::open(path).map_err(failed)?),
    };
    let (mut codec, mut chunk) = (Codec::new(&packer.repository.key), Vec::new());
    let (mut size, mut content) = (0, Vec::new());
    while input.by_ref().take(CHUNK_MIN.into()).read_to_end(&mut chunk).map_err(failed)? > 0 {
        content.push(packer.add(&mut codec, &chunk)?);
        size += chunk.len() as u64;
        chunk.clear();
    }
    Ok(Node::file(name, time, size, content))
}
