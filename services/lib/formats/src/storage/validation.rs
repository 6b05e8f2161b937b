//! The keys that each type of storage has, for commands that write a section. Reading `storage.cfg` is more lenient.

use super::{Storage, StorageKind};
use crate::{
    settings::{STORAGE, excerpt},
    syntax::text,
};

/// The keys of every type.
const COMMON_KEYS: &str = "content nodes disable bwlimit comment";
/// The keys of every type that has files.
const FILE_KEYS: &str = "path format preallocation content-dirs mkdir create-base-path create-subdirs prune-backups \
    maxfiles max-protected-backups snapshot-as-volume-chain image-locking min-free";
const FILE_CONTENT: &str = "images rootdir vztmpl iso backup snippets import none";
const BLOCK_CONTENT: &str = "images rootdir";
/// The keys that decide which data a volume ID refers to.
const FIXED_KEYS: &str =
    "path server export share subdir volume vgname thinpool base pool namespace repository";

/// The required and the optional keys of a supported type.
fn keys(kind: StorageKind) -> Option<(&'static str, &'static str)> {
    Some(match kind {
        StorageKind::Directory => ("path", "shared is_mountpoint"),
        StorageKind::Btrfs => ("path", "shared is_mountpoint nocow"),
        StorageKind::Nfs => ("", "server export options"),
        StorageKind::Cifs => ("", "server share subdir username domain smbversion options"),
        StorageKind::CephFs => ("", "monhost subdir username fs-name fuse options"),
        StorageKind::GlusterFs => ("", "server server2 volume transport"),
        StorageKind::Lvm => (
            "vgname",
            "shared base tagged_only saferemove saferemove-stepsize saferemove_throughput snapshot-as-volume-chain image-locking",
        ),
        StorageKind::LvmThin => ("vgname thinpool", "min-free"),
        StorageKind::ZfsPool => ("pool", "sparse blocksize mountpoint min-free"),
        StorageKind::Rbd => ("", "pool namespace data-pool monhost username krbd"),
        StorageKind::Restic => {
            ("repository", "shared is_mountpoint username prune-backups check-schedule save-config")
        }
        StorageKind::Unknown => return None,
    })
}

fn has(words: &str, word: &str) -> bool {
    words.split_whitespace().any(|one| one == word)
}

/// Whether a key may not change after a storage was added, because its volumes would be lost.
#[must_use]
pub fn is_fixed(key: &str) -> bool {
    has(FIXED_KEYS, key)
}

/// Whether this is a valid name for a volume group or a thin pool: see lvm(8), "VALID NAMES".
#[must_use]
pub fn is_lvm_name(text: &str) -> bool {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+_.-".contains(&byte));
    is_plain && text.len() < 128 && !text.starts_with('-') && !matches!(text, "" | "." | "..")
}

/// Whether this is a valid name for a ZFS pool or a dataset in it: see zfs(8) and zpool-create(8).
fn is_dataset(text: &str) -> bool {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.:-/ ".contains(&byte));
    let has_names = text.split('/').all(|part| !matches!(part, "" | "." | ".."));
    is_plain && has_names && text.len() < 256 && text.starts_with(|first: char| first.is_ascii_alphabetic())
}

/// The bytes of a zvol's `blocksize`, such as `16k`: a power of two from 512 to 16M.
#[must_use]
pub fn block_bytes(text: &str) -> Option<u64> {
    let (digits, shift) = match text.strip_suffix(['k', 'K']) {
        Some(digits) => (digits, 10),
        None => text.strip_suffix(['m', 'M']).map_or((text, 0), |digits| (digits, 20)),
    };
    let bytes = u64::from(digits.parse::<u32>().ok()?) << shift;
    (bytes.is_power_of_two() && (512..=16 << 20).contains(&bytes)).then_some(bytes)
}

impl Storage {
    /// The `pool` of a `zfspool` storage.
    ///
    /// # Errors
    /// As part of a sentence, if it is missing or invalid.
    pub fn dataset(&self) -> Result<&str, String> {
        let pool = self.required("pool")?;
        let invalid =
            || format!("invalid 'pool {}': expected a ZFS dataset such as rpool/data", excerpt(pool));
        is_dataset(pool).then_some(pool).ok_or_else(invalid)
    }

    /// Validates the type, the keys, their values and the content types.
    ///
    /// # Errors
    /// The first fault, as part of a sentence.
    pub fn validate(&self) -> Result<(), String> {
        let kind = excerpt(&self.kind);
        let Some((required, optional)) = keys(self.kind()) else {
            let types = StorageKind::NAMES.map(|(name, _)| name).join(", ");
            return Err(format!("storages of the type '{kind}' are not supported; expected one of {types}"));
        };
        let (file_keys, content) = match self.kind() {
            StorageKind::Restic => ("", "backup"),
            kind if kind.capabilities().has_files => (FILE_KEYS, FILE_CONTENT),
            _ => ("", BLOCK_CONTENT),
        };
        let is_known = |key| [COMMON_KEYS, file_keys, required, optional].iter().any(|keys| has(keys, key));
        if let Some(key) = self.settings.keys().find(|key| !is_known(key)) {
            return Err(format!("a storage of the type {kind} has no setting '{}'", excerpt(key)));
        }
        for key in required.split_whitespace() {
            self.required(key)?;
        }
        // The names of Ceph's pools, under the same key, have other rules.
        if self.kind() == StorageKind::ZfsPool {
            self.dataset()?;
        }
        if self.kind() == StorageKind::Restic {
            let has_server = self.place()?.server().is_some();
            let foreign: &[&str] = if has_server { &["shared", "is_mountpoint"] } else { &["username"] };
            if let Some(key) = foreign.iter().find(|key| self.settings.contains_key(**key)) {
                let place = if has_server { "on a server" } else { "in a directory" };
                return Err(format!("a repository {place} has no setting '{key}'"));
            }
        }
        let mut words = text::list(self.settings.get("content").map_or("", String::as_str));
        if let Some(word) = words.find(|word| !has(content, word)) {
            let expected = content.replace(' ', ", ");
            return Err(format!(
                "invalid content '{}' for the type {kind}; expected {expected}",
                excerpt(word)
            ));
        }
        let findings = STORAGE.check(&self.kind, &self.name, self.entries());
        let fault = findings.into_iter().find(|finding| finding.is_invalid || finding.is_rejected());
        fault.map_or(Ok(()), |finding| Err(finding.reason))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::storage::StorageConfig;

    fn validate(text: &str) -> Result<(), String> {
        StorageConfig::parse(text.as_bytes()).unwrap().get("s").unwrap().validate()
    }

    #[test]
    fn the_types_and_keys_are_those_of_the_support_table() {
        let implemented = STORAGE.types.iter().flat_map(|row| row.patterns());
        assert_eq!(
            implemented.filter(|(kind, _)| STORAGE.implements(kind)).count(),
            StorageKind::NAMES.len()
        );
        for (name, kind) in StorageKind::NAMES {
            assert!(STORAGE.implements(name), "{name}");
            let (required, optional) = keys(kind).unwrap();
            for key in [COMMON_KEYS, FILE_KEYS, FIXED_KEYS, required, optional].join(" ").split_whitespace() {
                assert!(STORAGE.keys.knows(key), "{key}");
            }
        }
    }

    #[test]
    fn a_section_is_validated_for_its_type() {
        assert_eq!(validate("lvmthin: s\n\tthinpool data\n\tvgname pve\n\tcontent rootdir,images\n"), Ok(()));
        assert_eq!(validate("zfspool: s\n\tpool rpool/data\n\tsparse\n\tblocksize 16k\n"), Ok(()));
        for (text, reason) in [
            ("iscsi: s\n", "type 'iscsi' are not supported"),
            ("lvmthin: s\n\tvgname pve\n", "no 'thinpool'"),
            ("lvmthin: s\n\tvgname pve\n\tthinpool data\n\tshared 1\n", "no setting 'shared'"),
            ("lvm: s\n\tvgname --all\n", "invalid value 'vgname=--all'"),
            ("lvm: s\n\tvgname san\n\tcontent iso\n", "invalid content 'iso'"),
            ("restic: s\n\trepository sftp:host:/a\n", "invalid repository 'sftp:host:/a'"),
            ("restic: s\n\trepository /a\n\tcontent images\n", "invalid content 'images'"),
            ("restic: s\n\trepository /a\n\tusername u\n", "no setting 'username'"),
            ("zfspool: s\n\tpool tank@old\n", "invalid 'pool tank@old'"),
            ("zfspool: s\n\tpool tank\n\tblocksize 3k\n", "invalid value 'blocksize=3k'"),
        ] {
            let error = validate(text).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }

    proptest! {
        #[test]
        fn a_block_size_divides_the_largest_one(text in "[0-9]{0,11}[kKmMé]?") {
            prop_assert!(block_bytes(&text).is_none_or(|bytes| (16_u64 << 20).is_multiple_of(bytes)));
        }
    }
}
