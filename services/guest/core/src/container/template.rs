//! Templates: archives of a distribution's files, `local:vztmpl/debian-12-standard_12.7-1_amd64.tar.zst`.

use std::{path::PathBuf, str::FromStr};

use quorate_formats::content::{FileId, FileType};

/// Endings, and what `tar` is told of each.
const ENDINGS: [(&str, Option<&str>); 5] = [
    (".tar.zst", Some("--zstd")),
    (".tar.bz2", Some("--bzip2")),
    (".tar.gz", Some("--gzip")),
    (".tar.xz", Some("--xz")),
    (".tar", None),
];

/// A template on a storage.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Template {
    /// The storage.
    pub storage: String,
    name: String,
    /// `tar`'s option for the way in which it is packed.
    pub packed: Option<&'static str>,
}

/// Why a text is no template.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid template '{0}': expected STORAGE:vztmpl/NAME.tar.zst, or .tar.gz, .tar.xz, .tar.bz2, .tar")]
pub struct TemplateError(String);

impl Template {
    /// The directory of a storage that holds templates.
    pub const DIRECTORY: &str = "template/cache";

    /// Where it lies below the storage's directory. Source: Proxmox VE.
    #[must_use]
    pub fn relative_path(&self) -> PathBuf {
        PathBuf::from(Self::DIRECTORY).join(&self.name)
    }
}

impl FromStr for Template {
    type Err = TemplateError;

    fn from_str(text: &str) -> Result<Self, TemplateError> {
        let read = || {
            let id = text.parse::<FileId>().ok().filter(|id| id.kind() == FileType::Template)?;
            let name = id.name().to_ascii_lowercase();
            let (_, packed) = ENDINGS.into_iter().find(|(ending, _)| name.ends_with(ending))?;
            Some(Self { storage: id.storage().to_owned(), name: id.name().to_owned(), packed })
        };
        read().ok_or_else(|| TemplateError(text.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_template_knows_its_place_and_how_it_is_packed() {
        let template: Template = "local:vztmpl/debian-12-standard_12.7-1_amd64.tar.zst".parse().unwrap();
        assert_eq!((template.storage.as_str(), template.packed), ("local", Some("--zstd")));
        let path = "template/cache/debian-12-standard_12.7-1_amd64.tar.zst";
        assert_eq!(template.relative_path(), PathBuf::from(path));
        assert_eq!("local:vztmpl/a.tar".parse::<Template>().unwrap().packed, None);
        assert_eq!("local:vztmpl/a (1).TAR.GZ".parse::<Template>().unwrap().packed, Some("--gzip"));
    }

    #[test]
    fn no_name_leads_out_of_the_storage() {
        for bad in [
            "",
            "a.tar",
            "local:a.tar",
            "local:vztmpl/../a.tar",
            "local:vztmpl/.tar",
            "local:vztmpl/a.zip",
            "l/o:vztmpl/a.tar",
        ] {
            assert!(bad.parse::<Template>().is_err(), "{bad}");
        }
    }
}
