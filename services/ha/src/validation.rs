//! Validation of the HA files that users edit. An invalid file is reported, and its last valid version stays in effect.
//!
//! Otherwise one typo would remove all guests from HA, unnoticed until a node fails.

use std::collections::BTreeMap;

use ha_core::{File, Files};
use quorate_client::ConfigStore;
use quorate_formats::{paths, syntax::section};
use quorate_proto::config::v1::{FileVersion, file_version::Kind};

use crate::error::Result;

pub(crate) const USER_EDITED: [&str; 3] = [paths::HA_RESOURCES, paths::HA_GROUPS, paths::HA_RULES];
/// Earlier versions that are searched for a valid one.
const HISTORY_DEPTH: u32 = 20;

/// Messages about invalid or unsupported configuration, by file.
pub(crate) type ConfigErrors = BTreeMap<&'static str, String>;

/// The file with its current version and its newest valid text. That text comes from the store's history, so all nodes agree
/// on it regardless of when they started. Updates the file's entry in `errors`.
pub(crate) async fn effective(
    store: &ConfigStore,
    path: &'static str,
    file: Option<File>,
    previous: &Files,
    errors: &mut ConfigErrors,
) -> Result<Option<File>> {
    let (Some(Err(error)), Some(version)) = (
        file.as_ref().map(|file| section::parse(&file.text).map(drop)),
        file.as_ref().map(|file| file.version),
    ) else {
        errors.remove(path);
        return Ok(file);
    };
    if version == previous.version(path) && errors.contains_key(path) {
        return Ok(previous.get(path).cloned());
    }
    let (text, fallback) = match last_valid(store, path, version).await {
        Ok(Some((text, version))) => (text.into(), format!("version {version} stays in effect")),
        _ if previous.version(path) > 0 => {
            (previous.text(path).into(), "the previous content stays in effect".into())
        }
        Ok(None) => ("".into(), "the file is ignored, because no valid earlier version is known".to_owned()),
        Err(error) => return Err(error),
    };
    let message = format!("{path}, {error}; until this is corrected, {fallback}");
    tracing::error!("{message}");
    errors.insert(path, message);
    Ok(Some(File { text, version }))
}

/// The newest valid text before a version, and its version. The search stops at the file's creation.
async fn last_valid(store: &ConfigStore, path: &str, before: u64) -> Result<Option<(String, u64)>> {
    let history = store.list_versions(path, before, HISTORY_DEPTH).await?.into_iter();
    let existed = |version: &FileVersion| !matches!(version.kind(), Kind::Deleted | Kind::MovedAway);
    for FileVersion { version, .. } in history.take_while(existed).filter(|version| version.content_kept) {
        let text = String::from_utf8_lossy(&store.get_version(path, version).await?).into_owned();
        if section::parse(&text).is_ok() {
            return Ok(Some((text, version)));
        }
    }
    Ok(None)
}
