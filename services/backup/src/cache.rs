//! The local cache of derived keys and of snapshots. It only saves time, so a file that cannot be read or written is ignored.

use std::{
    collections::BTreeMap,
    fs::{self, DirBuilder},
    io::{self, Write as _},
    os::unix::fs::DirBuilderExt as _,
    path::PathBuf,
};

use backup_format::{
    Id,
    crypto::Key,
    key_file::Kdf,
    snapshot::{FORMAT, Snapshot},
};
use quorate_backup::Target;
use serde_json::json;

/// The snapshots of a repository by the hashes of their files; `None` for one that Quorate has not written.
pub(crate) type Snapshots = BTreeMap<Id, Option<Snapshot>>;

/// The directory for one place and password.
pub(crate) struct Cache(PathBuf);

impl Cache {
    pub(crate) fn new(target: &Target) -> Self {
        let name = Id::of(json!([FORMAT, target.place, target.password]).to_string().as_bytes());
        Self(target.cache.join(format!("{name:.32}")))
    }

    pub(crate) fn key(&self, kdf: &Kdf) -> Option<Key> {
        fs::read(self.0.join(key_name(kdf))).ok()?.try_into().ok().map(Key)
    }

    pub(crate) fn set_key(&self, kdf: &Kdf, key: &Key) {
        let _ = self.write(&key_name(kdf), &key.0);
    }

    pub(crate) fn snapshots(&self, repository: &str) -> Snapshots {
        let file = fs::read(self.0.join(format!("{repository}.json"))).unwrap_or_default();
        serde_json::from_slice(&file).unwrap_or_default()
    }

    pub(crate) fn set_snapshots(&self, repository: &str, snapshots: &Snapshots) {
        let _ = self.write(&format!("{repository}.json"), &serde_json::to_vec(snapshots).unwrap_or_default());
    }

    fn write(&self, name: &str, content: &[u8]) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        let mut file = tempfile::NamedTempFile::new_in(&self.0)?;
        file.write_all(content)?;
        Ok(file.into_temp_path().persist(self.0.join(name))?)
    }
}

fn key_name(kdf: &Kdf) -> String {
    format!("{:.32}.key", Id::of(json!(kdf).to_string().as_bytes()))
}
