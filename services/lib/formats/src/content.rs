//! The files on a storage that are no guest's disk: `local:iso/debian.iso`, `local:snippets/user.yaml`.

use std::str::FromStr;

use crate::{guest::volume::is_storage_name, settings::excerpt, syntax::key_value};

/// The longest name of a new file, in bytes.
const NAME_MAX: usize = 200;

/// The names for which [`is_data_snippet`] holds, for messages.
pub const DATA_SNIPPETS: &str = "*.yaml, *.yml or *.ign";

/// A content type whose volumes are plain files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{}", self.name())]
pub enum FileType {
    /// Backup archives.
    Backup,
    /// Disk images for `import-from`, OVAs and OVF descriptors.
    Import,
    /// ISO images.
    Iso,
    /// Hookscripts and cloud-init data.
    Snippet,
    /// Container templates.
    Template,
}

/// The ID of a file: `STORAGE:TYPE/NAME`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, derive_more::Display)]
#[display("{storage}:{kind}/{name}")]
pub struct FileId {
    storage: String,
    kind: FileType,
    name: String,
}

/// An invalid content type or file name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ContentError {
    /// The type cannot be uploaded or downloaded.
    #[error("invalid content type '{}': expected iso, vztmpl, import or snippets", excerpt(.0))]
    Type(String),
    /// The ID is malformed.
    #[error("invalid volume ID '{}': expected STORAGE:TYPE/NAME, such as local:iso/debian.iso", excerpt(.0))]
    Id(String),
    /// The name has a character that is not allowed, or is too long.
    #[error(
        "invalid file name '{}': expected up to {NAME_MAX} letters, digits, '-', '_', '.' or '+', not starting with '.' or '-'",
        excerpt(.0)
    )]
    Name(String),
    /// The name does not have an extension of its type.
    #[error(
        "invalid file name '{}' for content type '{kind}': expected one of the extensions {expected}",
        excerpt(name)
    )]
    Extension {
        /// The name.
        name: String,
        /// The type.
        kind: FileType,
        /// The extensions.
        expected: String,
    },
}

impl FileType {
    /// All of them, by name.
    pub const ALL: [Self; 5] = [Self::Backup, Self::Import, Self::Iso, Self::Snippet, Self::Template];

    /// Its word in `content` and in volume IDs.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Backup => "backup",
            Self::Import => "import",
            Self::Iso => "iso",
            Self::Snippet => "snippets",
            Self::Template => "vztmpl",
        }
    }

    /// The type of this name.
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    /// Its directory, relative to that of the storage.
    #[must_use]
    pub const fn directory(self) -> &'static str {
        match self {
            Self::Backup => "dump",
            Self::Import => "import",
            Self::Iso => "template/iso",
            Self::Snippet => "snippets",
            Self::Template => "template/cache",
        }
    }

    /// The extensions of the files that Quorate can use, and of those that it only lists and deletes.
    const fn extensions(self) -> (&'static str, &'static str) {
        match self {
            Self::Backup => ("vma vma.gz vma.lzo vma.zst tar tar.gz tar.lzo tar.zst", "vma.bz2 tar.bz2 tgz"),
            Self::Import => ("qcow2 raw vmdk vdi vhd vhdx img ova ovf", ""),
            Self::Iso => ("iso img", ""),
            Self::Snippet => ("", ""),
            Self::Template => ("tar tar.gz tar.xz tar.zst tar.bz2", ""),
        }
    }

    /// The format of a file with this name; `None` if the name is not one of this type.
    fn format(self, name: &str) -> Option<&'static str> {
        if self == Self::Snippet {
            return Some("snippet");
        }
        let (usable, others) = self.extensions();
        let name = name.to_ascii_lowercase();
        let extension = extension_of(&name, usable).or_else(|| extension_of(&name, others))?;
        // The short names are those of `pvesm list` in Proxmox VE.
        Some(match (self, extension) {
            (Self::Iso, _) => "iso",
            (Self::Template, "tar.gz") => "tgz",
            (Self::Template, "tar.xz") => "txz",
            (Self::Template, "tar.zst") => "tzst",
            (Self::Template, "tar.bz2") => "tbz2",
            _ => extension,
        })
    }
}

/// Whether a snippet's name or ID marks it as data for guests. Users may store and read those, so none is ever executed.
#[must_use]
pub fn is_data_snippet(name: &str) -> bool {
    extension_of(&name.to_ascii_lowercase(), "yaml yml ign").is_some()
}

fn extension_of(name: &str, extensions: &'static str) -> Option<&'static str> {
    let fits = |extension: &&str| name.strip_suffix(*extension).is_some_and(|stem| stem.ends_with('.'));
    extensions.split_whitespace().find(fits)
}

impl FileId {
    /// The ID of an existing file; `None` if it is hidden or not of this type. Its name may be one that [`Self::for_new_file`] rejects.
    #[must_use]
    pub fn of_file(storage: &str, kind: FileType, name: &str) -> Option<Self> {
        let is_plain = !name.is_empty()
            && !name.starts_with('.')
            && !name.contains(|letter: char| letter == '/' || letter.is_control());
        let fits = is_storage_name(storage) && is_plain && kind.format(name).is_some();
        fits.then(|| Self { storage: storage.to_owned(), kind, name: name.to_owned() })
    }

    /// The ID of a file that is uploaded or downloaded. Guests can use every name that this accepts.
    ///
    /// # Errors
    /// [`ContentError`].
    pub fn for_new_file(storage: &str, kind: &str, name: &str) -> Result<Self, ContentError> {
        let known = FileType::named(kind).filter(|kind| *kind != FileType::Backup);
        let kind = known.ok_or_else(|| ContentError::Type(kind.to_owned()))?;
        // Debian's version numbers, and so the names of templates, may contain a tilde.
        let is_plain = |byte: u8| {
            byte.is_ascii_alphanumeric()
                || b"-_.+".contains(&byte)
                || (byte, kind) == (b'~', FileType::Template)
        };
        if !(1..=NAME_MAX).contains(&name.len())
            || name.starts_with(['.', '-'])
            || !name.bytes().all(is_plain)
        {
            return Err(ContentError::Name(name.to_owned()));
        }
        let (usable, _) = kind.extensions();
        // Vendors ship `.ISO` files. The extensions of the other types select a format, and are matched exactly.
        let matched = if kind == FileType::Iso { name.to_ascii_lowercase() } else { name.to_owned() };
        if !usable.is_empty() && extension_of(&matched, usable).is_none() {
            let expected = format!(".{}", usable.replace(' ', ", ."));
            return Err(ContentError::Extension { name: name.to_owned(), kind, expected });
        }
        Self::of_file(storage, kind, name).ok_or_else(|| ContentError::Id(format!("{storage}:{kind}/{name}")))
    }

    /// Whether a volume ID, valid or not, has one of the [`FileType`]s, as opposed to being that of a guest's disk.
    #[must_use]
    pub fn is_meant(volume_id: &str) -> bool {
        split(volume_id).is_some()
    }

    /// The storage.
    #[must_use]
    pub fn storage(&self) -> &str {
        &self.storage
    }

    /// The content type.
    #[must_use]
    pub const fn kind(&self) -> FileType {
        self.kind
    }

    /// The name of the file.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Its format, by its name: `iso`, `tzst`, `vma.zst`, `qcow2`, `snippet`.
    #[must_use]
    pub fn format(&self) -> &'static str {
        self.kind.format(&self.name).unwrap_or_default()
    }

    /// The first key that names this file in any section of a guest's configuration.
    #[must_use]
    pub fn key_in<'a>(&self, config: &'a str) -> Option<&'a str> {
        let id = self.to_string();
        let names_it = |value: &str| {
            let mut options = value.split(',').map(str::trim);
            options.any(|option| option == id || option.split_once('=').is_some_and(|(_, value)| value == id))
        };
        let mut entries = key_value::lines(config).filter_map(|line| line.entry());
        entries.find(|(_, value)| names_it(value)).map(|(key, _)| key)
    }
}

fn split(volume_id: &str) -> Option<(&str, FileType, &str)> {
    let (storage, rest) = volume_id.split_once(':')?;
    let (kind, name) = rest.split_once('/')?;
    Some((storage, FileType::named(kind)?, name))
}

impl FromStr for FileId {
    type Err = ContentError;

    fn from_str(text: &str) -> Result<Self, ContentError> {
        let id = split(text).and_then(|(storage, kind, name)| Self::of_file(storage, kind, name));
        id.ok_or_else(|| ContentError::Id(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::guest::{VolumeId, import, volume};

    #[test]
    fn existing_files_are_recognized_by_their_extension() {
        let format = |id: &str| id.parse::<FileId>().ok().map(|id| id.format());
        for (id, expected) in [
            ("local:iso/Windows 11 (x64).ISO", Some("iso")),
            ("local:vztmpl/debian_12~rc1.tar.zst", Some("tzst")),
            ("local:backup/vzdump-qemu-100-2026_12_17-18_00_00.vma.zst", Some("vma.zst")),
            ("local:backup/vzdump-qemu-100-2026_12_17-18_00_00.vma.zst.notes", None),
            ("local:import/appliance.ova", Some("ova")),
            ("local:snippets/hook", Some("snippet")),
            ("local:iso/noiso", None),
            ("local:iso/.upload-1-a.iso", None),
            ("local:snippets/..", None),
            ("local:snippets/a/b", None),
            ("local:100/vm-100-disk-0.raw", None),
        ] {
            assert_eq!(format(id), expected, "{id}");
        }
    }

    #[test]
    fn an_iso_image_with_an_extension_in_capitals_can_be_uploaded_and_attached() {
        let id = FileId::for_new_file("local", "iso", "SW_DVD9.ISO").unwrap().to_string();
        assert_eq!(id, "local:iso/SW_DVD9.ISO");
        id.parse::<VolumeId>().unwrap();
    }

    #[test]
    fn a_rejected_name_is_explained() {
        for (kind, name, expected) in [
            ("backup", "a.tar", "expected iso, vztmpl, import or snippets"),
            ("iso", "../a.iso", "letters, digits"),
            ("iso", "-o.iso", "not starting with"),
            ("iso", "a.zip", "extensions .iso, .img"),
            ("import", "a.zip", "extensions .qcow2, .raw"),
            ("snippets", "", "letters, digits"),
        ] {
            let error = FileId::for_new_file("local", kind, name).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }

    #[test]
    fn a_guest_refers_to_a_file_only_by_its_whole_id() {
        let config = "#see: local:iso/d.iso\nide2: local:iso/a.iso,media=cdrom\ncicustom: user=local:snippets/u.yaml\n\n\
            [old]\nide3: media=cdrom,file=local:iso/b.iso\nide1: nonlocal:iso/c.iso\n";
        let key = |name: &str| format!("local:{name}").parse::<FileId>().unwrap().key_in(config);
        let names = ["iso/a.iso", "snippets/u.yaml", "iso/b.iso", "iso/c.iso", "iso/d.iso", "snippets/u"];
        assert_eq!(names.map(key), [Some("ide2"), Some("cicustom"), Some("ide3"), None, None, None]);
    }

    proptest! {
        #[test]
        fn every_new_file_stays_in_its_directory_and_can_be_used(
            kind in prop::sample::select(vec!["iso", "import", "snippets", "vztmpl"]),
            name in "[a-c./~ ,:=-]{0,4}(\\.iso|\\.raw|\\.tar\\.gz)?",
        ) {
            if let Ok(id) = FileId::for_new_file("local", kind, &name) {
                let text = id.to_string();
                prop_assert_eq!(&text.parse::<FileId>().unwrap(), &id);
                prop_assert!(!name.contains(['/', ',', '=']) && !name.starts_with('.'));
                match id.kind() {
                    FileType::Iso => prop_assert!(text.parse::<VolumeId>().is_ok()),
                    FileType::Import => prop_assert!(text.parse::<import::Source>().is_ok()),
                    FileType::Snippet => prop_assert!(volume::snippet(&text).is_some()),
                    FileType::Template | FileType::Backup => prop_assert_eq!(id.format(), "tgz"),
                }
            }
        }
    }
}
