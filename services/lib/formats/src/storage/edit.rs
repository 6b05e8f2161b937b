//! Adding, changing and removing a storage. The other sections and the comments of `storage.cfg` are kept.

use super::{Storage, StorageConfig, StorageError, StorageKind, is_fixed, restic};
use crate::{
    guest::volume::is_storage_name,
    jobs::retention::KeepCounts,
    settings::{STORAGE, excerpt},
    syntax::section::{self, Section, SectionConfig},
};

/// The storage that exists even if the file does not define it.
const LOCAL: &str = "local";

/// A requested change. A setting with an empty value is removed.
#[derive(Debug, Clone, Copy)]
pub enum Change<'a> {
    /// Defines a storage of this type.
    Add(&'a str, &'a [(String, String)]),
    /// Changes settings.
    Set(&'a [(String, String)]),
    /// Removes the definition and its secrets.
    Remove,
}

/// The files to write for a [`Change`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Edit {
    /// The new `storage.cfg`.
    pub text: String,
    /// Paths of secrets in the config store, each with its new content, or `None` to delete it.
    pub secrets: Vec<(String, Option<String>)>,
    /// Settings that were stored but have no effect.
    pub warnings: Vec<String>,
}

/// Why a change is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum EditError {
    /// The current file is invalid.
    #[error(transparent)]
    File(#[from] StorageError),
    /// The name is in use.
    #[error("it already exists")]
    Exists,
    /// There is no such storage.
    #[error("it does not exist")]
    Unknown,
    /// The name or a setting is invalid.
    #[error("{0}")]
    Invalid(String),
}

/// Applies a change to the storage `name`.
///
/// # Errors
/// [`EditError`].
pub fn edit(content: &[u8], name: &str, change: Change<'_>) -> Result<Edit, EditError> {
    let before = StorageConfig::parse(content)?.get(name).cloned();
    let mut file = section::parse(&String::from_utf8_lossy(content)).map_err(StorageError::from)?;
    match (change, before) {
        (Change::Add(..), Some(_)) => Err(EditError::Exists),
        (Change::Set(_) | Change::Remove, None) => Err(EditError::Unknown),
        (Change::Add(..), None) if !is_storage_name(name) => Err(EditError::Invalid(
            "invalid name: expected a letter, then up to 99 letters, digits, '-', '_' or '.'".to_owned(),
        )),
        (Change::Add(kind, settings), None) => apply(file, Section::new(kind, name), settings, None),
        (Change::Set(settings), Some(before)) => {
            let mut built_in = Section::new(&before.kind, name);
            before.entries().for_each(|(key, value)| built_in.set(key, value));
            apply(file, built_in, settings, Some(&before))
        }
        (Change::Remove, Some(_)) if name == LOCAL => {
            Err(EditError::Invalid("it is built in and cannot be removed; disable it instead".to_owned()))
        }
        (Change::Remove, Some(before)) => {
            file.remove_matching(|section| section.name == name);
            let secrets =
                secret_files(before.kind(), name).into_iter().map(|(_, path)| (path, None)).collect();
            Ok(Edit { text: file.to_string(), secrets, warnings: Vec::new() })
        }
    }
}

/// The settings of a type that are stored in files of their own, each with that file.
fn secret_files(kind: StorageKind, name: &str) -> Vec<(&'static str, String)> {
    match kind {
        StorageKind::Cifs => vec![("password", format!("priv/storage/{name}.pw"))],
        StorageKind::Rbd => vec![("keyring", format!("priv/ceph/{name}.keyring"))],
        StorageKind::Restic => vec![
            ("password", restic::password_path(name)),
            (restic::ACCESS_SECRET, restic::access_secret_path(name)),
        ],
        _ => Vec::new(),
    }
}

/// Applies settings to a section, which is `new` unless the file has one of that name.
fn apply(
    mut file: SectionConfig,
    new: Section,
    settings: &[(String, String)],
    before: Option<&Storage>,
) -> Result<Edit, EditError> {
    let name = new.name.clone();
    let section = file.find_or_insert(|section| section.name == name, new);
    let kind = StorageKind::of(&section.kind);
    let files = secret_files(kind, &name);
    let mut secrets = Vec::new();
    for (index, (key, value)) in settings.iter().enumerate() {
        let invalid = |reason: &str| Err(EditError::Invalid(format!("'{}' {reason}", excerpt(key))));
        if settings[..index].iter().any(|(earlier, _)| earlier == key) {
            return invalid("is given twice");
        }
        match files.iter().find(|(secret, _)| secret == key) {
            Some(("keyring", path)) => {
                secrets.push((path.clone(), (!value.is_empty()).then(|| value.clone())));
            }
            _ if value.contains(char::is_control) => {
                return invalid("must be one line without control characters");
            }
            Some(("password", _)) if kind == StorageKind::Restic && before.is_some() => {
                return invalid(
                    "cannot be changed, as it decrypts the existing backups; remove the storage and add it again",
                );
            }
            Some((_, path)) => {
                secrets.push((path.clone(), (!value.is_empty()).then(|| format!("password={value}\n"))));
            }
            _ if matches!(key.as_str(), "password" | "keyring" | restic::ACCESS_SECRET)
                && !value.is_empty() =>
            {
                return invalid("is not a setting of this type of storage");
            }
            _ if !(STORAGE.keys.knows(key) || (value.is_empty() && section.get(key).is_some())) => {
                return invalid("is not a setting of a storage");
            }
            _ if before.is_some()
                && is_fixed(key)
                && section.get(key).unwrap_or_default() != value.trim() =>
            {
                return invalid(
                    "cannot be changed, as the volumes would no longer be found; add another storage",
                );
            }
            _ => set(section, key, value),
        }
    }
    let warnings = validate(&Storage::of(section), settings, before).map_err(EditError::Invalid)?;
    let has_password = settings.iter().any(|(key, value)| key == "password" && !value.is_empty());
    if kind == StorageKind::Restic && before.is_none() && !has_password {
        let reason = "it needs a 'password' to encrypt its backups; keep a copy outside the cluster";
        return Err(EditError::Invalid(reason.to_owned()));
    }
    Ok(Edit { text: file.to_string(), secrets, warnings })
}

/// Sets a key and drops its repeated lines: the first release would use the last of them.
fn set(section: &mut Section, key: &str, value: &str) {
    if section.entries().filter(|(found, _)| *found == key).count() > 1 {
        section.set(key, "");
    }
    section.set(key, value);
}

/// Returns the warnings for the changed settings. A fault that the storage already had is one of them, so that it can be disabled.
fn validate(
    after: &Storage,
    settings: &[(String, String)],
    before: Option<&Storage>,
) -> Result<Vec<String>, String> {
    let mut warnings = Vec::new();
    match after.validate() {
        Err(fault) if before.is_some_and(|before| before.validate().as_ref() == Err(&fault)) => {
            warnings.push(fault)
        }
        other => other?,
    }
    for (key, _) in settings {
        let Some(value) = after.settings.get(key) else { continue };
        if key == "prune-backups" {
            value.parse::<KeepCounts>().map_err(|error| format!("prune-backups: {error}"))?;
        }
        if key == "path" && !value.starts_with('/') {
            return Err(format!("invalid path '{}': expected an absolute path", excerpt(value)));
        }
        for finding in STORAGE.keys.check(key, value) {
            if finding.is_invalid || finding.is_rejected() {
                return Err(finding.to_string());
            }
            warnings.push(finding.to_string());
        }
    }
    Ok(warnings)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const FILE: &str = "# ours\ndir: a\n\tpath /a\n\tnodes x\n\tnodes y\n\npbs: vault\n\tserver s\n";

    fn pairs(text: &str) -> Vec<(String, String)> {
        let pairs = text.split(';').filter_map(|pair| pair.split_once(' '));
        pairs.map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
    }

    #[test]
    fn a_secret_goes_to_its_own_file_and_is_removed_with_its_storage() {
        let settings = pairs("server nas;share s;username u;password a b");
        let added = edit(FILE.as_bytes(), "smb", Change::Add("cifs", &settings)).unwrap();
        assert_eq!(added.text, format!("{FILE}\ncifs: smb\n\tserver nas\n\tshare s\n\tusername u\n"));
        assert_eq!(added.secrets, [("priv/storage/smb.pw".to_owned(), Some("password=a b\n".to_owned()))]);
        let removed = edit(added.text.as_bytes(), "smb", Change::Remove).unwrap();
        assert_eq!(
            (removed.text.as_str(), removed.secrets),
            (FILE, vec![("priv/storage/smb.pw".to_owned(), None)])
        );
    }

    #[test]
    fn built_in_repeated_and_unsupported_definitions_can_be_changed() {
        let set = |name, settings| edit(FILE.as_bytes(), name, Change::Set(&pairs(settings))).unwrap();
        assert!(
            set("local", "content snippets")
                .text
                .ends_with("\ndir: local\n\tcontent snippets\n\tpath /var/lib/vz\n")
        );
        assert!(set("a", "nodes z;path /a").text.starts_with("# ours\ndir: a\n\tpath /a\n\tnodes z\n\n"));
        assert!(set("a", "nodes ").text.starts_with("# ours\ndir: a\n\tpath /a\n\n"));
        assert!(set("vault", "disable 1").warnings[0].contains("'pbs' are not supported"));
        assert!(set("a", "maxfiles 3").warnings[0].starts_with("maxfiles: ignored"));
    }

    #[test]
    fn an_invalid_change_is_explained() {
        for (name, kind, settings, expected) in [
            ("a", "dir", "path /b", "already exists"),
            ("b c", "dir", "path /b", "invalid name"),
            ("b", "iscsi", "", "not supported"),
            ("b", "dir", "", "no 'path'"),
            ("b", "dir", "path b", "absolute path"),
            ("b", "dir", "path /b;path /c", "given twice"),
            ("b", "dir", "path /b\n\tshared 1", "one line"),
            ("b", "dir", "path /b;password secret", "'password' is not a setting of this type"),
            ("b", "dir", "path /b;prune-backups keep=1", "invalid option 'keep=1'"),
            ("b", "", "shared 1", "does not exist"),
            ("a", "", "path /b", "cannot be changed"),
            ("a", "", "shard ", "not a setting"),
            ("vault", "", "disable maybe", "invalid value"),
        ] {
            let settings = pairs(settings);
            let change = if kind.is_empty() { Change::Set(&settings) } else { Change::Add(kind, &settings) };
            let error = edit(FILE.as_bytes(), name, change).unwrap_err().to_string();
            assert!(error.contains(expected) && !error.contains("secret"), "{settings:?}: {error}");
        }
        assert!(matches!(edit(b"", "local", Change::Remove), Err(EditError::Invalid(_))));
    }

    proptest! {
        #[test]
        fn user_text_changes_only_its_own_setting(key in "(comment|nodes|[a#: \n]{0,3})", value in "(dir: b|[a#: \t\r\n]){0,5}") {
            if let Ok(edited) = edit(FILE.as_bytes(), "a", Change::Set(&[(key.clone(), value.clone())])) {
                let [before, after] = [FILE, edited.text.as_str()].map(|text| StorageConfig::parse(text.as_bytes()).unwrap());
                let mut expected = before.get("a").unwrap().settings.clone();
                expected.insert(key, value.trim().to_owned());
                expected.retain(|_, value| !value.is_empty());
                prop_assert_eq!(&after.all()[0].settings, &expected);
                prop_assert_eq!(&after.all()[1..], &before.all()[1..]);
            }
        }
    }
}
