//! `STORAGE:0,import-from=SOURCE`: a disk that is created from an existing image.

use std::{path::PathBuf, str::FromStr};

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};

use crate::{
    guest::{VolumeId, drive::DriveError, volume::is_storage_name},
    settings::excerpt,
};

/// The option that names the source.
pub const OPTION: &str = "import-from";

/// The characters of a member's name that a property string or a path would interpret.
const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%').add(b',').add(b'/').add(b';').add(b'=');

/// The image that is imported.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Source {
    /// A file or block device of the node, by its absolute path.
    Path(PathBuf),
    /// `STORAGE:import/NAME` or `STORAGE:iso/NAME`.
    Content {
        /// The storage.
        storage: String,
        /// The file, relative to the storage's directory.
        file: PathBuf,
    },
    /// A guest's volume.
    Volume(VolumeId),
}

/// An invalid source.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid source '{}': expected an absolute path, STORAGE:import/NAME or a volume ID", excerpt(.0))]
pub struct SourceError(String);

impl FromStr for Source {
    type Err = SourceError;

    fn from_str(text: &str) -> Result<Self, SourceError> {
        let invalid = || SourceError(text.to_owned());
        if text.starts_with('/') {
            return Ok(Self::Path(text.into()));
        }
        let (storage, name) = text.split_once(':').ok_or_else(invalid)?;
        let (directory, file) = match name.split_once('/') {
            Some(("import", file)) => ("import", file),
            Some(("iso", file)) => ("template/iso", file),
            _ => return text.parse().map(Self::Volume).map_err(|_| invalid()),
        };
        if !is_storage_name(storage) || file.is_empty() || file.starts_with('.') || file.contains('/') {
            return Err(invalid());
        }
        Ok(Self::Content { storage: storage.to_owned(), file: PathBuf::from(directory).join(file) })
    }
}

/// Whether a name, a path or an ID is that of a package: an OVA, or an OVF descriptor with the files beside it.
#[must_use]
pub fn is_package(name: &str) -> bool {
    let has = |extension: &str| ["ova", "ovf"].iter().any(|known| known.eq_ignore_ascii_case(extension));
    name.rsplit_once('.').is_some_and(|(_, extension)| has(extension))
}

/// The source for a file of a package, such as `local:import/erp.ova/disk%201.vmdk`.
#[must_use]
pub fn member_source(package: &str, member: &str) -> String {
    format!("{package}/{}", utf8_percent_encode(member, ESCAPED))
}

/// Splits a [`member_source`] into the package, which is a [`Source`], and the name of its file.
#[must_use]
pub fn split_member(source: &str) -> Option<(&str, String)> {
    let (package, member) = source.rsplit_once('/').filter(|(package, _)| is_package(package))?;
    Some((package, percent_decode_str(member).decode_utf8_lossy().into_owned()))
}

/// The source itself or, for a file of a package, that package. Whoever may read a package may read its files.
#[must_use]
pub fn outer_source(source: &str) -> &str {
    split_member(source).map_or(source, |(package, _)| package)
}

/// The storage in the volume part of a line with [`OPTION`].
///
/// # Errors
/// [`DriveError::Setting`] unless that part is `STORAGE:0`, or for a CD drive.
pub fn target(file: &str, is_cdrom: bool) -> Result<&str, DriveError> {
    if is_cdrom {
        return Err(DriveError::Setting {
            key: "media",
            value: "cdrom".to_owned(),
            expected: "disk with import-from",
        });
    }
    file.strip_suffix(":0").filter(|storage| is_storage_name(storage)).ok_or_else(|| DriveError::Setting {
        key: "file",
        value: file.to_owned(),
        expected: "STORAGE:0 with import-from, since the image determines the size",
    })
}

#[cfg(test)]
mod tests {
    use std::path::Component;

    use proptest::prelude::*;

    use super::*;
    use crate::{guest::keys, syntax::property::Properties};

    #[test]
    fn only_a_new_volume_of_size_0_is_imported() {
        for key in ["scsi0", "efidisk0"] {
            keys::check(key, "local:0,import-from=/a.img").unwrap();
            for bad in ["local:8", "local:100/a.raw", "/dev/sda"] {
                let error = keys::check(key, &format!("{bad},import-from=/a.img")).unwrap_err();
                assert!(error.reason.contains("expected STORAGE:0"), "{error}");
            }
        }
        assert!(keys::check("ide2", "local:0,media=cdrom,import-from=/a.img").is_err());
    }

    #[test]
    fn a_source_is_a_path_a_file_of_a_storage_or_a_volume() {
        assert_eq!("/a:b.img".parse::<Source>(), Ok(Source::Path("/a:b.img".into())));
        let content = Source::Content { storage: "local".into(), file: "template/iso/a.img".into() };
        assert_eq!("local:iso/a.img".parse::<Source>(), Ok(content));
        assert!(matches!("local:100/a.raw".parse::<Source>(), Ok(Source::Volume(_))));
        assert!("a.img".parse::<Source>().is_err());
    }

    proptest! {
        #[test]
        fn the_name_of_a_member_stays_one_option(member in "[a/,=;% \n\"é.]{1,8}") {
            let source = member_source("local:import/a.OVA", &member);
            let line = format!("local:0,{OPTION}={source}");
            let options = Properties::parse(&line, Some("file")).unwrap();
            prop_assert_eq!(options.get(OPTION), Some(source.as_str()));
            prop_assert_eq!(split_member(&source), Some(("local:import/a.OVA", member)));
        }

        #[test]
        fn no_file_of_a_storage_is_outside_it(text in "s:(import|iso)/[a./]{0,8}") {
            if let Ok(Source::Content { file, .. }) = text.parse::<Source>() {
                prop_assert!(file.components().all(|part| matches!(part, Component::Normal(_))));
            }
        }
    }
}
