//! Lists the directories of guestd's own state.

use std::{
    fs::{self, DirEntry},
    io,
    path::Path,
};

/// The entries that can be read. A missing directory has none; any other failure is logged with its `effect`.
pub fn entries(directory: &Path, effect: &str) -> Vec<DirEntry> {
    let (entries, failure) = list(directory);
    if let Some(error) = failure {
        tracing::error!(directory = %directory.display(), %error, "cannot list the directory, so {effect}");
    }
    entries
}

fn list(directory: &Path) -> (Vec<DirEntry>, Option<io::Error>) {
    let mut entries = Vec::new();
    let listed = fs::read_dir(directory)
        .and_then(|mut listing| listing.try_for_each(|entry| entry.map(|entry| entries.push(entry))));
    (entries, listed.err().filter(|error| error.kind() != io::ErrorKind::NotFound))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_missing_directory_is_empty_without_an_error() {
        let root = tempfile::tempdir().unwrap();
        let path = root.path().join("records");
        let outcome = |path| {
            let (entries, failure) = list(path);
            (entries.len(), failure.is_some())
        };
        assert_eq!(outcome(&path), (0, false));
        fs::write(&path, "").unwrap();
        assert_eq!(outcome(&path), (0, true));
        assert_eq!(outcome(root.path()), (1, false));
    }
}
