//! Format versions of the JSON files that daemons persist and read back.
//!
//! A state file is a JSON object. Its key `format_version` holds the version; a file without that key has version 1. Readers
//! ignore unknown fields, so adding an optional field needs no new version. A file with a higher version than the reader supports
//! is [`Newer`]: it is intact, and the caller must not replace, delete or ignore it. `services/lib/state/formats.md` lists the files.

use std::{fmt::Display, fs, io, path::Path};

use serde::{Deserialize, Serialize, de::DeserializeOwned};

const KEY: &str = "format_version";

/// The format of one kind of state file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Format {
    version: u64,
}

/// A file that was written by a newer release.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{file} was written by a newer version of Quorate and was left unchanged: it has format {found}, this release supports up \
     to {supported}; install that version or a later one"
)]
pub struct Newer {
    /// Its path.
    pub file: String,
    /// Its format version.
    pub found: u64,
    /// The highest version that this release reads.
    pub supported: u64,
}

/// Why a state file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// It is from a newer release.
    #[error(transparent)]
    Newer(#[from] Newer),
    /// It is damaged.
    #[error(transparent)]
    Invalid(#[from] serde_json::Error),
}

/// Why a local file must not be replaced or deleted.
#[derive(Debug, thiserror::Error)]
pub enum FileError {
    /// It is from a newer release.
    #[error(transparent)]
    Newer(#[from] Newer),
    /// Its version is unknown.
    #[error("cannot read {file}, so it was left unchanged: {cause}; repair or delete it")]
    Unreadable {
        /// Its path.
        file: String,
        /// The failure of the read.
        cause: io::Error,
    },
}

impl Format {
    /// Version 1, the format of the first release.
    pub const V1: Self = Self { version: 1 };
    /// Version 2 of a file.
    pub const V2: Self = Self { version: 2 };

    /// Checks the version of a file's content. Damaged content passes: parsing reports it.
    ///
    /// # Errors
    /// [`Newer`].
    pub fn check(self, file: impl Display, content: &[u8]) -> Result<(), Newer> {
        #[derive(Deserialize)]
        struct Header {
            format_version: u64,
        }

        // Some unmarked files are checked several times a second; searching is much cheaper than parsing.
        if !String::from_utf8_lossy(content).contains(KEY) {
            return Ok(());
        }
        match serde_json::from_slice(content) {
            Ok(Header { format_version: found }) if found > self.version => {
                Err(Newer { file: file.to_string(), found, supported: self.version })
            }
            _ => Ok(()),
        }
    }

    /// Checks the version of a local file. A missing file passes.
    ///
    /// # Errors
    /// [`FileError`].
    pub fn check_file(self, path: &Path) -> Result<(), FileError> {
        match fs::read(path) {
            Ok(content) => Ok(self.check(path.display(), &content)?),
            Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
                Ok(())
            }
            Err(cause) => Err(FileError::Unreadable { file: path.display().to_string(), cause }),
        }
    }

    /// Checks the version, then parses the content.
    ///
    /// # Errors
    /// [`Error::Newer`], even if the content would parse; [`Error::Invalid`].
    pub fn parse<T: DeserializeOwned>(self, file: impl Display, content: &[u8]) -> Result<T, Error> {
        self.check(file, content)?;
        Ok(serde_json::from_slice(content)?)
    }

    /// Adds the version to a struct for serialization.
    ///
    /// Version 1 of a file must be written without this if the first release rejects unknown fields in it, or if it is in the
    /// config store, where other nodes read it.
    pub fn marked<T: Serialize>(self, value: &T) -> impl Serialize {
        #[derive(Serialize)]
        struct Marked<'a, T> {
            format_version: u64,
            #[serde(flatten)]
            value: &'a T,
        }

        Marked { format_version: self.version, value }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Note {
        name: String,
    }

    fn parse(text: &str) -> Result<Note, Error> {
        Format::V1.parse("note.json", text.as_bytes())
    }

    #[test]
    fn version_1_is_read_with_or_without_marker_and_unknown_fields() {
        let note = Note { name: "format_version".into() };
        let marked = serde_json::to_string(&Format::V1.marked(&note)).unwrap();
        assert_eq!(marked, r#"{"format_version":1,"name":"format_version"}"#);
        let nested = r#"{"name":"format_version","later":{"format_version":7}}"#;
        for text in [&marked, r#"{"name":"format_version"}"#, nested] {
            assert_eq!(parse(text).unwrap(), note);
        }
    }

    #[test]
    fn a_newer_file_is_rejected_whether_or_not_its_fields_fit() {
        for text in [r#"{"name":"a","format_version":2}"#, r#"{"format_version": 2, "name": [1]}"#] {
            let error = parse(text).unwrap_err();
            assert!(matches!(error, Error::Newer(_)));
            assert_eq!(
                error.to_string(),
                "note.json was written by a newer version of Quorate and was left unchanged: it has format 2, this \
                 release supports up to 1; install that version or a later one"
            );
        }
    }

    #[test]
    fn damage_is_not_mistaken_for_a_newer_file() {
        for text in ["", "{", r#"{"format_version":2"#, r#"{"format_version":1}"#] {
            assert!(matches!(parse(text), Err(Error::Invalid(_))), "{text}");
        }
    }

    #[test]
    fn only_a_missing_file_passes_without_being_read() {
        let directory = Path::new(env!("CARGO_MANIFEST_DIR"));
        Format::V1.check_file(&directory.join("missing.json")).unwrap();
        assert!(matches!(Format::V1.check_file(directory), Err(FileError::Unreadable { .. })));
    }

    proptest! {
        #[test]
        fn every_higher_version_is_newer(found in 2..u64::MAX, name in ".{0,20}") {
            let text = serde_json::to_vec(&Format { version: found }.marked(&Note { name })).unwrap();
            prop_assert_eq!(Format::V1.check("f", &text), Err(Newer { file: "f".into(), found, supported: 1 }));
        }
    }
}
