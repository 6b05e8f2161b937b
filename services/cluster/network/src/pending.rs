//! The active and the pending file.
//!
//! `network-base.json` in the state directory records from which active file the pending one was derived, so that an apply
//! does not undo a manual edit. A pending file that root has written has no such record.

use std::{
    fs,
    io::{self, ErrorKind},
    path::{Path, PathBuf},
};

use clusterd_base::{
    error::{Error, Result},
    files::{self, digest},
};
use network_core::{Config, FILE_BYTES_MAX, PATH, PENDING_PATH};
use quorate_daemon::Root;
use quorate_pki::ca::NodeKey;
use quorate_state::Format;
use quorate_types::Reason;
use serde::{Deserialize, Serialize};

use super::below;

/// Both configurations. They are equal if no change is pending.
pub(super) struct Configs {
    pub(super) active: Config,
    pub(super) pending: Config,
    /// The active file has changed since the pending one was derived from it.
    pub(super) is_outdated: bool,
}

/// The digests of both files at the last edit.
#[derive(Serialize, Deserialize)]
struct Base {
    active: String,
    pending: String,
}

impl Configs {
    pub(super) fn load(root: &Root) -> Result<Self> {
        let active = read(root, PATH)?.unwrap_or_default();
        let pending = read(root, PENDING_PATH)?.unwrap_or_else(|| active.clone());
        let path = base_path(root);
        let is_outdated = active != pending
            && files::read(&path)?.is_some_and(|content| match Format::V1.parse(path.display(), &content) {
                Ok(Base { active: base, pending: result }) => {
                    result == digest(&pending) && base != digest(&active)
                }
                Err(_) => true,
            });
        Ok(Self { active: parse(root, &active), pending: parse(root, &pending), is_outdated })
    }

    pub(super) fn has_changes(&self) -> bool {
        self.active.text() != self.pending.text()
    }

    pub(super) fn diff(&self) -> String {
        network_core::diff(&self.active, &self.pending)
    }

    /// The digest that the API returns. The API masks lines such as `wpa-psk`, and a plain hash of the files would let a reader
    /// test guesses of them offline, so the digest also depends on the node's private key.
    pub(super) fn digest(&self, key: &NodeKey) -> String {
        let (key, sourced) = (key.to_pem(), self.pending.sourced().map(|(_, text)| text));
        digest(
            &[&key, self.active.text(), self.pending.text()]
                .into_iter()
                .chain(sourced)
                .map(digest)
                .collect::<String>(),
        )
    }

    pub(super) fn save(&self, root: &Root) -> Result<()> {
        if !self.has_changes() {
            return discard(root);
        }
        let base = Base { active: digest(self.active.text()), pending: digest(self.pending.text()) };
        let base = serde_json::to_vec(&Format::V1.marked(&base)).map_err(Error::internal)?;
        files::replace(&base_path(root), &base, files::PRIVATE)?;
        files::replace(&below(root, PENDING_PATH), self.pending.text().as_bytes(), files::PRIVATE)
    }
}

pub(super) fn discard(root: &Root) -> Result<()> {
    // The removal of a missing file fails on a read-only file system.
    [below(root, PENDING_PATH), base_path(root)]
        .iter()
        .filter(|path| !matches!(path.try_exists(), Ok(false)))
        .try_for_each(|path| files::remove(path))
}

/// Whether a file of the host has exactly this text.
pub(super) fn holds(root: &Root, path: &str, text: &str) -> Result<bool, String> {
    let content = quorate_daemon::if_found(fs::read(below(root, path)));
    Ok(content
        .map_err(|error| format!("cannot read {path}: {error}"))?
        .is_some_and(|it| it == text.as_bytes()))
}

pub(super) fn parse(root: &Root, text: &str) -> Config {
    Config::parse(text, &Sourced(root))
}

fn base_path(root: &Root) -> PathBuf {
    root.state_dir(clusterd_base::NAME).join("network-base.json")
}

fn read(root: &Root, path: &str) -> Result<Option<String>> {
    read_text(&below(root, path))
        .map_err(|error| Error::precondition(Reason::NetworkReadOnly, format!("cannot read {path}: {error}")))
}

/// `None` unless the path is a regular file.
fn read_text(path: &Path) -> io::Result<Option<String>> {
    match fs::metadata(path) {
        Ok(file) if file.len() > FILE_BYTES_MAX as u64 => {
            Err(io::Error::other(format!("it has more than {FILE_BYTES_MAX} bytes")))
        }
        Ok(file) if file.is_file() => fs::read_to_string(path).map(Some),
        Err(error) if !matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Err(error),
        _ => Ok(None),
    }
}

struct Sourced<'a>(&'a Root);

impl network_core::Files for Sourced<'_> {
    fn list(&self, directory: &str) -> Result<Vec<String>, String> {
        let entries = match fs::read_dir(below(self.0, directory)) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                return Ok(Vec::new());
            }
            entries => entries.map_err(|error| error.to_string())?,
        };
        let name = |entry: io::Result<fs::DirEntry>| {
            let name = entry.map_err(|error| error.to_string())?.file_name();
            name.into_string().map_err(|name| format!("the name '{}' is not UTF-8", name.to_string_lossy()))
        };
        entries.map(name).collect()
    }

    fn read(&self, path: &str) -> Result<Option<String>, String> {
        read_text(&below(self.0, path)).map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_directory_of_sourced_files_counts_as_empty() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let reason = || parse(&root, "source /parts/*\n").read_only_reason();
        assert_eq!(reason(), None);
        std::os::unix::fs::symlink("parts", directory.path().join("parts")).unwrap();
        assert!(reason().is_some_and(|reason| reason.contains(":1: cannot list /parts")), "{:?}", reason());
    }

    #[test]
    fn the_digest_follows_a_masked_secret_but_cannot_be_computed_without_the_nodes_key() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        let [own, other] = [(); 2].map(|()| NodeKey::generate().unwrap());
        let digest = |secret: &str, key| {
            let text = format!("iface wlan0\n wpa-psk {secret}\n");
            files::replace(&below(&root, PATH), text.as_bytes(), files::PRIVATE).unwrap();
            Configs::load(&root).unwrap().digest(key)
        };
        let after_restart = NodeKey::from_pem(&own.to_pem()).unwrap();
        assert_eq!(digest("right", &own), digest("right", &after_restart));
        assert_ne!(digest("right", &own), digest("changed", &own));
        assert_ne!(digest("right", &own), digest("right", &other));
    }

    #[test]
    fn a_manual_edit_outdates_the_pending_changes_unless_root_wrote_them_too() {
        let directory = tempfile::tempdir().unwrap();
        let root = Root::new(directory.path());
        files::replace(
            &base_path(&root),
            include_bytes!("../tests/data/network-base-v1.json"),
            files::PRIVATE,
        )
        .unwrap();
        for (active, pending, is_outdated) in
            [("#a", "#b", false), ("#c", "#b", true), ("#c", "#d", false), ("#b", "#b", false)]
        {
            for (path, text) in [(PATH, active), (PENDING_PATH, pending)] {
                files::replace(&below(&root, path), text.as_bytes(), files::PUBLIC).unwrap();
            }
            assert_eq!(Configs::load(&root).unwrap().is_outdated, is_outdated, "{active} {pending}");
        }
    }
}
