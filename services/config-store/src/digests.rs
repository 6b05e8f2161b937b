//! The digests of the files that authenticate the gateway's callers; see [`DIGESTS_HEADER`].
//!
//! The last query and its current result are also kept in a file, so that the gateway can check a credential without a call.

use std::{fs, path::PathBuf};

use config_store_core::{ConfigPath, Tree};
use quorate_daemon::{AtomicWrite, Root, caller::DIGESTS_HEADER};

/// The files whose digests a caller has requested.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Query {
    /// The request's header.
    pub(crate) text: String,
    pub(crate) paths: Vec<ConfigPath>,
}

impl Query {
    /// The response's header.
    pub(crate) fn digests(&self, tree: &Tree) -> String {
        let mut digests = String::new();
        for path in &self.paths {
            if let Some(file) = tree.get(path).filter(|file| !file.content().is_empty()) {
                data_encoding::HEXLOWER.encode_append(file.digest(), &mut digests);
            }
            digests.push(',');
        }
        digests
    }
}

/// The file. It is missing unless it is known to be current.
#[derive(Debug)]
pub(crate) struct DigestFile {
    path: PathBuf,
    /// The query, and the digests in the file.
    written: Option<(Query, String)>,
}

impl DigestFile {
    /// Removes the file of an earlier process.
    pub(crate) fn new(root: &Root) -> Self {
        let mut file = Self { path: root.run_dir().join(DIGESTS_HEADER), written: None };
        file.remove();
        file
    }

    /// Keeps the result of `query` in the file from now on.
    pub(crate) fn track(&mut self, query: Query, tree: &Tree) {
        if self.written.as_ref().is_none_or(|(tracked, _)| *tracked != query) || !self.path.exists() {
            let digests = query.digests(tree);
            self.write(query, digests);
        }
    }

    /// Must follow each change of the tree, before a reader can see it.
    pub(crate) fn update(&mut self, tree: &Tree) {
        let Some((query, written)) = &self.written else { return };
        let digests = query.digests(tree);
        if digests != *written {
            self.write(query.clone(), digests);
        }
    }

    fn write(&mut self, query: Query, digests: String) {
        let content = format!("{}\n{digests}\n", query.text);
        match AtomicWrite::new().mode(0o600).no_sync().write(&self.path, content) {
            Ok(()) => self.written = Some((query, digests)),
            Err(error) => {
                tracing::debug!(%error, path = %self.path.display(), "cannot write the digest file");
                self.remove();
            }
        }
    }

    fn remove(&mut self) {
        self.written = None;
        if let Err(error) = quorate_daemon::if_found(fs::remove_file(&self.path)) {
            tracing::warn!(%error, path = %self.path.display(), "cannot remove the outdated digest file");
        }
    }
}
