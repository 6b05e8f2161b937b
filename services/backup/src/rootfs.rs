//! A container's files, which stock restic reads and writes. It sees only that directory, as a snapshot of its own.

use std::{
    collections::{BTreeSet, HashSet},
    fs,
};

use backup_format::{
    Id,
    blob::{BlobKind, Codec},
    tree,
};
use parking_lot::Mutex;
use quorate_backup::{
    ErrorKind,
    operation::{RestoreTree, TreeSource},
};

use crate::{
    Result, audit,
    contents::Contents,
    gateway::{Access, Gateway, View},
    lock::Lock,
    maintain::require_sound_index,
    packer::Packer,
    parallel::{self, REQUESTS},
    repository::is_loss,
    restic::Restic,
    storage::{Storage, Stored},
};

/// The name of the directory in a backup.
pub(crate) const ROOTFS: &str = "rootfs";

pub(crate) struct SavedTree {
    pub(crate) tree: Id,
    /// The size of its files.
    pub(crate) bytes: u64,
    pub(crate) stored_bytes: u64,
}

/// Stores a directory. restic skips the files whose inode, size and times are as in `last`, and reuses nothing
/// from the `damaged` packs.
pub(crate) fn save(
    packer: &Packer,
    lock: &Lock,
    source: &TreeSource,
    last: Option<&Stored>,
    damaged: &BTreeSet<Id>,
    rate: Option<u64>,
) -> Result<SavedTree> {
    let repository = packer.repository;
    require_sound_index(repository)?;
    let directory = fs::canonicalize(&source.directory).map_err(|error| {
        ErrorKind::Host.error(format!("cannot back up {}: {error}", source.directory.display()))
    })?;
    // restic matches a pattern against the absolute path.
    let mut prefix = String::new();
    for letter in directory.to_string_lossy().trim_end_matches('/').chars() {
        prefix.extend("\\*?[".contains(letter).then_some('\\').into_iter().chain([letter]));
    }
    let exclude = |pattern: &String| {
        format!("--exclude={prefix}{}{pattern}", if pattern.starts_with('/') { "" } else { "/**/" })
    };
    let attempt = |parent: Option<Id>| {
        let gateway = Gateway::start(repository, Access::Append(lock), View::Only(parent))?;
        gateway.hide_blobs(repository, damaged, |_| true)?;
        let mut restic = Restic::new(&gateway, &source.wrapper, &["backup", "--json", "--quiet", "."])
            .args(gateway.shown.map(|parent| format!("--parent={parent}")))
            .args(source.excludes.iter().map(exclude))
            .rate("--limit-upload", rate);
        restic.program.command().current_dir(&directory);
        let output = restic.run(&repository.job, &format!("back up the files to {repository}"))?;
        let summary =
            |line| serde_json::from_str::<serde_json::Value>(line).ok()?["total_bytes_processed"].as_u64();
        let bytes = output.lines().rev().find_map(summary).unwrap_or(0);
        let missing = || ErrorKind::Host.error(format!("restic has written no snapshot for {repository}"));
        Ok(SavedTree {
            tree: gateway.written_tree(repository).ok_or_else(missing)?,
            bytes,
            stored_bytes: gateway.stored_bytes(),
        })
    };
    let parent = last.map(|last| repository.lookup(packer.index, last.snapshot.tree, ROOTFS)).transpose();
    match parent.and_then(|parent| attempt(parent.flatten().and_then(|node| node.subtree))) {
        // restic fails if it misses data of the parent, and its older releases do not name the cause.
        Err(error) if (is_loss(&error) || error.kind == ErrorKind::Host) && last.is_some() => {
            repository
                .job
                .warn(format!("reading all files, because the previous backup may be unreadable ({error})"));
            attempt(None)
        }
        result => result,
    }
}

pub(crate) fn restore(storage: &Storage, restore: &RestoreTree) -> Result<()> {
    let contents = Contents::open(storage, &restore.backup)?;
    let gateway = show(&contents, contents.directory(ROOTFS)?)?;
    let directory = fs::canonicalize(&restore.directory).ok().filter(|directory| directory.is_dir());
    let Some((parent, name)) = directory.as_ref().and_then(|it| it.parent().zip(it.file_name()?.to_str()))
    else {
        return Err(ErrorKind::Invalid.error(format!("cannot restore into {}", restore.directory.display())));
    };
    // The wrapper's user may be unable to follow the whole path. restic 0.17 and later reject a target that is a link.
    let target = format!("--target=/proc/self/cwd/{name}");
    // Without this option, which came with restic 0.15, the holes of a file take space.
    let help = Restic::new(&gateway, &restore.wrapper, &["restore", "--help"]).output(storage.job())?.stdout;
    let mut restic = Restic::new(&gateway, &restore.wrapper, &["restore", "--quiet", &target, "latest"])
        .args(help.contains("--sparse").then(|| "--sparse".to_owned()))
        .args(restore.excludes.iter().map(|pattern| format!("--exclude={pattern}")))
        .rate("--limit-download", restore.rate);
    restic.program.command().current_dir(parent);
    restic.run(storage.job(), &format!("restore the files from {}", contents.repository)).map(drop)
}

/// Writes a directory as a tar archive.
pub(crate) fn archive(contents: &Contents, tree: Id, output: fs::File) -> Result<()> {
    let gateway = show(contents, tree)?;
    let mut restic = Restic::new(&gateway, &[], &["dump", "--quiet", "latest", "/"]);
    restic.program = restic.program.stdout_to(output);
    restic.run(&contents.repository.job, &format!("read the files from {}", contents.repository)).map(drop)
}

/// A gateway that shows one directory, if no entry below it leads outside.
fn show(contents: &Contents, top: Id) -> Result<Gateway> {
    let repository = &contents.repository;
    let (mut seen, mut level) = (HashSet::from([top]), vec![top]);
    while !level.is_empty() {
        let below = Mutex::new(Vec::new());
        parallel::for_each(
            REQUESTS,
            level.into_iter(),
            || Codec::new(&repository.key),
            |codec, id| {
                let blob = repository.blob(&contents.index, codec, BlobKind::Tree, id)?;
                let subtrees = tree::safe_subtrees(&blob).map_err(|fault| repository.invalid(fault))?;
                below.lock().extend(subtrees);
                Ok(())
            },
        )?;
        level = below.into_inner().into_iter().filter(|id| seen.insert(*id)).collect();
    }
    // An older restic tries only one copy of a blob, so it must not see a damaged one beside an intact one.
    let index = &contents.index;
    let damaged = audit::damaged_packs(repository, index.overlapping_packs(), None)?;
    let gateway = Gateway::start(repository, Access::Read, View::Only(Some(top)))?;
    gateway.hide_blobs(repository, &damaged, |blob| {
        index.find(blob.kind, &blob.id).iter().any(|copy| !damaged.contains(&index.pack(copy.pack)))
    })?;
    Ok(gateway)
}
