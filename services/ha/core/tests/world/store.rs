//! The config store, as quorate nodes see it.

use ha_core::{Edit, File, Files};

/// The committed files.
#[derive(Default)]
pub(crate) struct Store {
    files: Files,
    version: u64,
}

impl Store {
    /// All files.
    pub(crate) fn files(&self) -> &Files {
        &self.files
    }

    /// Writes a file.
    pub(crate) fn write(&mut self, path: &str, text: &str) {
        self.version += 1;
        self.files.set(path, Some(File { text: text.into(), version: self.version }));
    }

    /// Deletes a file.
    pub(crate) fn delete(&mut self, path: &str) {
        self.version += 1;
        self.files.set(path, None);
    }

    /// Applies all edits or none, and returns the new version. `unconditional` ignores the expected versions.
    pub(crate) fn transact(&mut self, edits: &[Edit], unconditional: bool) -> Option<u64> {
        let (files, version) = (self.files.clone(), self.version);
        for edit in edits {
            if !self.perform(edit, unconditional) {
                (self.files, self.version) = (files, version);
                return None;
            }
        }
        Some(self.version)
    }

    fn perform(&mut self, edit: &Edit, unconditional: bool) -> bool {
        let fits =
            |files: &Files, path: &str, expected: u64| unconditional || files.version(path) == expected;
        match edit {
            Edit::Put { path, text, expected } => {
                // A transaction may edit a file that it has edited before.
                let fits = fits(&self.files, path, *expected);
                if fits {
                    self.write(path, text);
                }
                fits
            }
            Edit::Check { path, expected } => fits(&self.files, path, *expected),
            Edit::Delete { path, expected } => {
                let fits = fits(&self.files, path, *expected);
                if fits {
                    self.delete(path);
                }
                fits
            }
            Edit::Rename { from, to } => {
                let Some(file) = self.files.get(from).filter(|_| self.files.get(to).is_none()).cloned()
                else {
                    return false;
                };
                self.write(to, &file.text);
                self.files.set(from, None);
                true
            }
        }
    }
}
