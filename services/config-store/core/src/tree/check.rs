//! Validates an operation against the tree, and plans its changes.
//!
//! Operations, errors, lock directories and VMID uniqueness follow pmxcfs.
//! Differs: sizes and counts are enforced, not only reported; writing to a directory is `EISDIR`; a
//! rename checks everything before it removes anything.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use super::{FILE_MAX, LIMITS_PATH, LOCK_DIRECTORY, Limits, OperationError, Tree, limits::TEXT_MAX};
use crate::{
    entry::{Entry, Kind, ROOT},
    guest::GuestConfig,
    operation::{Expect, Operation},
    path::ConfigPath,
};

/// Whether `limits.cfg` applies to an operation.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Quota {
    Enforced,
    /// Only the size of each file is limited, to no less than the default.
    Exempt,
}

impl Quota {
    fn of(self, limits: Limits) -> Limits {
        match self {
            Self::Enforced => limits,
            Self::Exempt => {
                Limits { file: limits.file.max(FILE_MAX), total: usize::MAX, entries: usize::MAX }
            }
        }
    }
}

/// The change that a valid operation makes.
#[derive(Debug)]
pub(super) enum Plan {
    Nothing,
    Insert { parent: u64, name: Arc<str>, kind: Kind, content: Bytes },
    Replace { inode: u64, content: Bytes },
    Move { inode: u64, parent: u64, name: Arc<str>, over: Option<u64> },
    Remove { inode: u64 },
    Touch { inode: u64, mtime: u32 },
}

/// A resolved path: its parent directory, its name, and its inode if it exists.
struct Slot<'a> {
    parent: u64,
    name: &'a str,
    inode: Option<u64>,
}

type Checked<T = Plan> = Result<T, OperationError>;

impl Tree {
    pub(super) fn check(&self, quota: Quota, origin: u32, operation: &Operation) -> Checked {
        let plan = self.check_rules(quota, origin, operation)?;
        self.check_limits_file(&plan)?;
        Ok(plan)
    }

    /// Rejects a plan that would leave `limits.cfg` with invalid content.
    fn check_limits_file(&self, plan: &Plan) -> Checked<()> {
        let of = |inode: u64| self.entry(inode).map(Entry::content);
        let is_limits_file =
            |entry: &Entry| entry.head().parent == ROOT && *entry.head().name == *LIMITS_PATH;
        let content = match plan {
            Plan::Insert { parent: ROOT, name, content, .. } if **name == *LIMITS_PATH => Some(content),
            Plan::Replace { inode, content } if self.entry(*inode).is_some_and(is_limits_file) => {
                Some(content)
            }
            Plan::Move { inode, parent: ROOT, name, .. } if **name == *LIMITS_PATH => of(*inode),
            _ => None,
        };
        content.map_or(Ok(()), |content| Limits::parse(content).map(drop).map_err(OperationError::Limits))
    }

    fn check_rules(&self, quota: Quota, origin: u32, operation: &Operation) -> Checked {
        match operation {
            Operation::Create { path } => self.check_new(quota, path, Kind::File),
            Operation::Mkdir { path } => self.check_new(quota, path, Kind::Directory),
            Operation::Put { path, expect, content } => self.check_put(quota, path, *expect, content),
            Operation::Write { path, offset, truncate, content } => {
                self.check_write(quota, path, *offset as usize, *truncate, content)
            }
            Operation::Rename { from, to, expect, no_replace } => {
                self.check_rename(from, to, *expect, *no_replace)
            }
            Operation::Delete { path, expect } => self.check_delete(path, *expect),
            Operation::SetMtime { path, mtime } => self.check_mtime(origin, path, *mtime),
            Operation::Check { path, expect } => self.check_precondition(path, *expect),
            Operation::Transaction(_) => unreachable!("its operations are checked one by one"),
        }
    }

    /// Checks `expect` without changing anything. A path below a missing directory counts as absent.
    fn check_precondition(&self, path: &ConfigPath, expect: Expect) -> Checked {
        match (self.get(path), expect) {
            (Some(entry), _) => check_expect(path, entry, expect)?,
            (None, Expect::Any | Expect::Absent) => {}
            (None, _) => return Err(OperationError::NotFound { path: path.clone() }),
        }
        Ok(Plan::Nothing)
    }

    fn slot<'a>(&self, path: &'a ConfigPath) -> Checked<Slot<'a>> {
        let (Some(directory), Some(name)) = (path.parent(), path.name()) else {
            return Err(OperationError::IsRoot);
        };
        let parent = self.resolve(&directory)?;
        let Some(children) = self.children.get(&parent) else {
            return Err(OperationError::NotADirectory { path: directory });
        };
        Ok(Slot { parent, name, inode: children.get(name).copied() })
    }

    fn existing(&self, path: &ConfigPath) -> Checked<&Entry> {
        let slot = self.slot(path)?;
        let entry = slot.inode.and_then(|inode| self.entry(inode));
        entry.ok_or_else(|| OperationError::NotFound { path: path.clone() })
    }

    fn check_new(&self, quota: Quota, path: &ConfigPath, kind: Kind) -> Checked {
        let slot = self.slot(path)?;
        if slot.inode.is_some() {
            return Err(OperationError::AlreadyExists { path: path.clone() });
        }
        if kind == Kind::File {
            self.check_guest(path, None)?;
        }
        self.insert(quota, slot, kind, Bytes::new())
    }

    fn insert(&self, quota: Quota, slot: Slot<'_>, kind: Kind, content: Bytes) -> Checked {
        let max = quota.of(self.limits()).entries;
        let is_limits = kind == Kind::File && slot.parent == ROOT && slot.name == LIMITS_PATH;
        if self.entries.len() >= max && !is_limits {
            return Err(OperationError::TooManyEntries { max });
        }
        Ok(Plan::Insert { parent: slot.parent, name: Arc::from(slot.name), kind, content })
    }

    fn check_put(&self, quota: Quota, path: &ConfigPath, expect: Expect, content: &Bytes) -> Checked {
        let slot = self.slot(path)?;
        let Some(entry) = slot.inode.and_then(|inode| self.entry(inode)) else {
            return match expect {
                Expect::Any | Expect::Absent => {
                    self.check_size(quota, path, 0, content.len())?;
                    self.check_guest(path, None)?;
                    self.insert(quota, slot, Kind::File, content.clone())
                }
                _ => Err(OperationError::NotFound { path: path.clone() }),
            };
        };
        check_expect(path, entry, expect)?;
        self.check_file(path, entry)?;
        self.check_size(quota, path, entry.content().len(), content.len())?;
        Ok(Plan::Replace { inode: entry.inode(), content: content.clone() })
    }

    fn check_write(
        &self,
        quota: Quota,
        path: &ConfigPath,
        offset: usize,
        truncate: bool,
        content: &Bytes,
    ) -> Checked {
        let entry = self.existing(path)?;
        self.check_file(path, entry)?;
        let old = entry.content();
        let end = offset + content.len();
        let size = if truncate { end } else { end.max(old.len()) };
        self.check_size(quota, path, old.len(), size)?;
        let mut new = BytesMut::from(&old[..old.len().min(size)]);
        new.resize(size, 0);
        new[offset..end].copy_from_slice(content);
        Ok(Plan::Replace { inode: entry.inode(), content: new.freeze() })
    }

    fn check_file(&self, path: &ConfigPath, entry: &Entry) -> Checked<()> {
        if entry.is_directory() {
            return Err(OperationError::IsADirectory { path: path.clone() });
        }
        Ok(())
    }

    fn check_size(&self, quota: Quota, path: &ConfigPath, old: usize, new: usize) -> Checked<()> {
        if new <= old {
            return Ok(());
        }
        let limits = quota.of(self.limits());
        // `Tree::file_max`, without looking the file up again.
        let max = if path.as_str() == LIMITS_PATH { TEXT_MAX } else { limits.file.max(old) };
        if new > max {
            return Err(OperationError::FileTooLarge { path: path.clone(), size: new, max });
        }
        let (size, total) = (self.bytes - old + new, limits.total);
        // `limits.cfg` is exempt, so that the limit of a full store can be raised.
        if size > total && path.as_str() != LIMITS_PATH {
            return Err(OperationError::TreeFull { size, max: total });
        }
        Ok(())
    }

    /// Enforces one configuration per VMID in the cluster. `moving` is the inode that is being renamed to `path`.
    fn check_guest(&self, path: &ConfigPath, moving: Option<u64>) -> Checked<()> {
        let Some(guest) = GuestConfig::of(path) else { return Ok(()) };
        let Some(&registered) = self.guests.get(&guest.vmid) else { return Ok(()) };
        let other_path = self.path_of(registered).filter(|owner| owner != path);
        match other_path {
            Some(owner) if moving != Some(registered) => {
                Err(OperationError::GuestExists { vmid: guest.vmid, path: owner })
            }
            _ => Ok(()),
        }
    }

    fn check_rename(&self, from: &ConfigPath, to: &ConfigPath, expect: Expect, no_replace: bool) -> Checked {
        let entry = self.existing(from)?;
        let slot = self.slot(to)?;
        check_expect(from, entry, expect)?;
        if entry.is_directory() {
            self.check_movable_directory(from, entry)?;
            if slot.parent == entry.inode() {
                return Err(OperationError::IntoItself { path: from.clone() });
            }
        } else {
            self.check_guest(to, Some(entry.inode()))?;
        }
        let over = slot.inode.filter(|inode| *inode != entry.inode());
        if let Some(target) = slot.inode.and_then(|inode| self.entry(inode)) {
            if no_replace {
                return Err(OperationError::AlreadyExists { path: to.clone() });
            }
            self.check_replaceable(entry, to, target)?;
        }
        Ok(Plan::Move { inode: entry.inode(), parent: slot.parent, name: Arc::from(slot.name), over })
    }

    fn check_movable_directory(&self, path: &ConfigPath, entry: &Entry) -> Checked<()> {
        if is_lock(path) {
            return Err(lock_held(path, entry));
        }
        if !self.is_empty_directory(entry.inode()) {
            return Err(OperationError::NotEmpty { path: path.clone() });
        }
        Ok(())
    }

    fn check_replaceable(&self, source: &Entry, path: &ConfigPath, target: &Entry) -> Checked<()> {
        match (source.is_directory(), target.is_directory()) {
            (true, false) => Err(OperationError::NotADirectory { path: path.clone() }),
            (false, true) => Err(OperationError::IsADirectory { path: path.clone() }),
            (true, true) if is_lock(path) => Err(lock_held(path, target)),
            (true, true) if !self.is_empty_directory(target.inode()) => {
                Err(OperationError::NotEmpty { path: path.clone() })
            }
            _ => Ok(()),
        }
    }

    fn check_delete(&self, path: &ConfigPath, expect: Expect) -> Checked {
        let entry = self.existing(path)?;
        check_expect(path, entry, expect)?;
        if entry.is_directory() && !self.is_empty_directory(entry.inode()) {
            return Err(OperationError::NotEmpty { path: path.clone() });
        }
        Ok(Plan::Remove { inode: entry.inode() })
    }

    /// Only its holder may refresh a lock, and its mtime never decreases. A request to break a lock (mtime 0) is rejected here;
    /// lock expiry is checked separately.
    fn check_mtime(&self, origin: u32, path: &ConfigPath, mtime: u32) -> Checked {
        let entry = self.existing(path)?;
        let head = entry.head();
        if entry.is_directory() && is_lock(path) && (mtime < head.mtime || origin != head.writer) {
            return Err(lock_held(path, entry));
        }
        Ok(Plan::Touch { inode: head.inode, mtime })
    }
}

fn is_lock(path: &ConfigPath) -> bool {
    path.is_child_of(LOCK_DIRECTORY)
}

fn lock_held(path: &ConfigPath, entry: &Entry) -> OperationError {
    let head = entry.head();
    OperationError::LockHeld { path: path.clone(), holder: head.writer, mtime: head.mtime }
}

fn check_expect(path: &ConfigPath, entry: &Entry, expect: Expect) -> Checked<()> {
    assert_ne!(entry.inode(), ROOT);
    let version = entry.head().version;
    let is_satisfied = match expect {
        Expect::Any | Expect::Present => true,
        Expect::Absent => return Err(OperationError::AlreadyExists { path: path.clone() }),
        Expect::Version(expected) => expected == version,
        Expect::Digest(digest) => digest == *entry.digest(),
    };
    if is_satisfied { Ok(()) } else { Err(OperationError::Changed { path: path.clone(), version }) }
}
