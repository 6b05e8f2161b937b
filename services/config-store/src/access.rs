//! Authorization in the config store. Root and the daemons may do everything. A web session, which the gateway marks, sees nothing
//! private and writes only what is on an allow-list, whatever its role.
//!
//! | file | holds |
//! |---|---|
//! | `access/paths.rs` | the allow-list of paths |
//! | `access/content.rs` | the allow-lists of keys in cluster-wide files; those of guests are in `quorate_formats::guest::session` |

mod content;
mod paths;

use std::borrow::Cow;

use bytes::Bytes;
use config_store_core::{ConfigPath, Entry, Expect, Operation, OperationError, Transaction, Tree};
use quorate_daemon::caller;
use quorate_formats::credentials::secrets;
use quorate_proto::config::v1::Change;
use quorate_types::GuestKind;
use tonic::Request;

use self::paths::{Writable, is_writable_directory};
use crate::{
    error::Error,
    mount::{is_private, is_shadowed},
};

/// The scope of one caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Access {
    /// Root or a daemon.
    Full,
    /// A web session.
    Public,
}

/// An entry as this node sees it before a write.
#[derive(Debug, Default)]
pub(crate) struct Current {
    /// Version of the whole tree.
    tree_version: u64,
    is_directory: bool,
    /// Version, SHA-256 and content, if it is a file.
    file: Option<(u64, [u8; 32], Bytes)>,
}

impl Current {
    /// Copies what validation needs, so that the tree need not stay locked while files are parsed.
    pub(crate) fn of(tree: &Tree, path: &ConfigPath) -> Self {
        let entry = tree.get(path);
        let file = entry.filter(|entry| !entry.is_directory());
        Self {
            tree_version: tree.version(),
            is_directory: entry.is_some_and(Entry::is_directory),
            file: file.map(|file| (file.head().version, *file.digest(), file.content().clone())),
        }
    }

    fn may_have_secret(&self, path: &ConfigPath) -> bool {
        let masked = self.file.as_ref().map(|(_, _, content)| secrets::masked(path.as_str(), content));
        !matches!(masked, Some(Cow::Borrowed(_)))
    }
}

/// Keys are stored beside public files, too (`nodes/hp1/pve-ssl.key`), and so are their temporary and backup copies.
fn is_secret(path: &ConfigPath) -> bool {
    is_private(path) || path.names().any(|name| name.contains(".key"))
}

impl Access {
    /// The scope of the caller of this request.
    pub(crate) fn of<T>(request: &Request<T>) -> Self {
        if caller::sees_private(request) { Self::Full } else { Self::Public }
    }

    /// Parses a path and checks that the caller may see it.
    pub(crate) fn path(self, text: &str) -> Result<ConfigPath, Error> {
        let path =
            text.parse::<ConfigPath>().map_err(|source| Error::Path { path: text.to_owned(), source })?;
        self.check(&path)?;
        Ok(path)
    }

    /// Checks that the caller may see a path.
    pub(crate) fn check(self, path: &ConfigPath) -> Result<(), Error> {
        if self.sees(path) { Ok(()) } else { Err(Error::Private { path: path.clone() }) }
    }

    /// Whether the caller may know of a path.
    pub(crate) fn sees(self, path: &ConfigPath) -> bool {
        self == Self::Full || !is_secret(path)
    }

    /// [`Self::sees`] for the path in a response.
    pub(crate) fn sees_text(self, path: &str) -> bool {
        self == Self::Full || path.parse().is_ok_and(|path| !is_secret(&path))
    }

    /// The content of a file as this caller may read it.
    pub(crate) fn content(self, path: &ConfigPath, content: Bytes) -> Bytes {
        if self == Self::Public
            && let Cow::Owned(masked) = secrets::masked(path.as_str(), &content)
        {
            return masked.into();
        }
        content
    }

    /// The store's checksum as this caller may read it. It is a sum, so the difference between two versions is the hash of the
    /// entry that has changed, and would confirm a guess of a secret. Hashing the sum removes that relation.
    pub(crate) fn checksum(self, checksum: String) -> String {
        match self {
            Self::Full => checksum,
            Self::Public => data_encoding::HEXLOWER.encode(&config_store_core::sha256(checksum.as_bytes())),
        }
    }

    /// A change as this caller's watch reports it. A rename across the boundary looks like a write or a deletion.
    pub(crate) fn redact(self, mut change: Change) -> Option<Change> {
        use quorate_proto::config::v1::change::Kind;

        let sees_new = change.entry.as_ref().is_none_or(|entry| self.sees_text(&entry.path));
        let sees_old = !change.old_path.is_empty() && self.sees_text(&change.old_path);
        match (sees_new, sees_old) {
            (false, false) => return None,
            (false, true) => {
                change.entry.as_mut()?.path = std::mem::take(&mut change.old_path);
                change.set_kind(Kind::Deleted);
            }
            (true, false) if !change.old_path.is_empty() => {
                change.old_path.clear();
                change.set_kind(Kind::Put);
            }
            (true, _) => {}
        }
        Some(change)
    }

    /// Checks a write and returns the operation to commit.
    ///
    /// A session's write that is allowed only because of what the file holds now is made conditional on that content. The
    /// replicas evaluate the condition when they apply the write, so a concurrent change by root cannot be undone.
    pub(crate) fn authorize(
        self,
        operation: Operation,
        current: impl Fn(&ConfigPath) -> Current,
    ) -> Result<Operation, Error> {
        for one in operation.each() {
            self.check(one.path())?;
            if let Operation::Rename { to, .. } = one {
                self.check(to)?;
            }
            check_visible(one)?;
        }
        match operation {
            _ if self == Self::Full => Ok(operation),
            Operation::Transaction(all) => {
                let each = all.operations().iter().map(|one| authorize_session(one.clone(), &current));
                let all = Transaction::new(each.collect::<Result<_, _>>()?).map_err(Error::Transaction)?;
                Ok(Operation::Transaction(all))
            }
            one => authorize_session(one, &current),
        }
    }
}

/// Rejects entries that the mount would hide. Existing ones can be moved away or removed.
fn check_visible(operation: &Operation) -> Result<(), Error> {
    let path = match operation {
        Operation::Check { .. } | Operation::Delete { .. } => return Ok(()),
        Operation::Rename { to, .. } => to,
        other => other.path(),
    };
    if is_shadowed(path) { Err(Error::Shadowed { path: path.clone() }) } else { Ok(()) }
}

fn denied(path: &ConfigPath, what: impl Into<String>) -> Error {
    Error::OperatorOnly { path: path.clone(), what: what.into() }
}

fn writable(path: &ConfigPath) -> Result<Writable, Error> {
    Writable::of(path).ok_or_else(|| {
        denied(path, "the path is not on the allow-list for web logins (files of your own go into notes/)")
    })
}

fn authorize_session(
    operation: Operation,
    current: &impl Fn(&ConfigPath) -> Current,
) -> Result<Operation, Error> {
    match &operation {
        // The result would confirm a guess of the secret. A missing file counts too: the transaction may rename another one to it.
        Operation::Check { path, expect: Expect::Digest(_) } if current(path).may_have_secret(path) => {
            return Err(denied(
                path,
                "it is missing or has a masked secret, so check its version instead of its SHA-256",
            ));
        }
        Operation::Check { .. } => {}
        Operation::Put { path, expect, content } => {
            let current = current(path);
            let stored = current.file.as_ref().map_or(&[][..], |(_, _, stored)| stored);
            let content = secrets::unmasked(path.as_str(), content, stored);
            let content = Bytes::from(content.map_err(|stray| denied(path, stray.to_string()))?.into_owned());
            let expect = authorize_put(path, *expect, &content, &current)?;
            return Ok(Operation::Put { path: path.clone(), expect, content });
        }
        Operation::Mkdir { path } if is_writable_directory(path) => {}
        Operation::Mkdir { path } => {
            return Err(denied(path, "the directory is not on the allow-list for web logins"));
        }
        Operation::Delete { path, .. } | Operation::SetMtime { path, .. }
            if is_writable_directory(path) && current(path).is_directory => {}
        Operation::SetMtime { path, .. } => drop(writable(path)?),
        Operation::Delete { path, .. } => match writable(path)? {
            // With its number free, a VM could take the volume of a container that still runs.
            Writable::Guest(GuestKind::Container, _) => {
                return Err(denied(path, "a container is removed by destroying it"));
            }
            Writable::Storage | Writable::Corosync => {
                return Err(denied(path, "it contains settings that only root may change"));
            }
            Writable::Guest(GuestKind::Vm, _) | Writable::Datacenter | Writable::Plain | Writable::Note => {}
        },
        // What is renamed, perhaps a directory, is unknown here, so it must be as acceptable under the new name as under the old.
        Operation::Rename { from, to, .. } => match (writable(from)?, writable(to)?) {
            (Writable::Note, Writable::Note) => {}
            (Writable::Guest(GuestKind::Vm, old), Writable::Guest(GuestKind::Vm, new)) if old == new => {}
            _ => {
                return Err(denied(to, format!("renaming '{from}' would bypass validation; write the file")));
            }
        },
        Operation::Create { path } | Operation::Write { path, .. } => {
            return Err(denied(path, "only whole files can be validated"));
        }
        Operation::Transaction(_) => return Err(denied(operation.path(), "transactions do not nest")),
    }
    Ok(operation)
}

/// Validates a file's new content and returns the condition under which it may be written.
fn authorize_put(
    path: &ConfigPath,
    expect: Expect,
    after: &[u8],
    current: &Current,
) -> Result<Expect, Error> {
    let file = writable(path)?;
    let Some((version, digest, before)) = current.file.as_ref().filter(|_| expect != Expect::Absent) else {
        content::check(file, path, None, after)?;
        return match expect {
            _ if file.is_safe_over_anything() => Ok(expect),
            Expect::Any | Expect::Absent => Ok(Expect::Absent),
            _ => Err(Error::Entry(OperationError::NotFound { path: path.clone() })),
        };
    };
    if file.is_safe_over_anything() && content::check(file, path, None, after).is_ok() {
        return Ok(expect);
    }
    let checked = content::check(file, path, Some(before), after);
    let changed = || Error::Entry(OperationError::Changed { path: path.clone(), version: *version });
    match expect {
        Expect::Version(expected) if expected == *version => checked.map(|()| expect),
        // The replicas reject a stale version, or recognize the retry of a write that has succeeded.
        Expect::Version(expected) if expected <= current.tree_version && checked.is_ok() => Ok(expect),
        Expect::Version(_) => Err(changed()),
        Expect::Digest(expected) if expected != *digest => Err(changed()),
        _ => checked.map(|()| Expect::Digest(*digest)),
    }
}

#[cfg(test)]
mod tests;
