//! `findings.json`: the list of findings across a restart, so that each keeps its start.

use std::path::Path;

use clusterd_base::{
    error::{Error, Result},
    files,
};
use quorate_daemon::findings::Finding;
use quorate_state::Format;
use serde::{Deserialize, Serialize};

use super::merge::at;

/// The name of the file in clusterd's state directory.
pub(super) const FILE: &str = "findings.json";

#[derive(Serialize, Deserialize)]
struct Saved {
    findings: Vec<Entry>,
}

#[derive(Serialize, Deserialize)]
struct Entry {
    id: String,
    node: String,
    object: String,
    severity: i32,
    since: i64,
    check: String,
    reason: String,
    way_out: String,
}

pub(super) fn read(path: &Path) -> Result<Vec<Finding>> {
    let Some(content) = files::read(path)? else { return Ok(Vec::new()) };
    let saved = Format::V1.parse::<Saved>(path.display(), &content);
    let finding = |Entry { id, node, object, severity, since, check, reason, way_out }| Finding {
        id,
        node,
        object,
        severity,
        since: Some(at(since)),
        check,
        reason,
        way_out,
        mute: None,
    };
    Ok(saved.map_err(Error::internal)?.findings.into_iter().map(finding).collect())
}

/// Writes the list, unless the file is from a newer release.
pub(super) fn write(path: &Path, findings: Vec<Finding>) -> Result<()> {
    let entry = |Finding { id, node, object, severity, since, check, reason, way_out, .. }| Entry {
        id,
        node,
        object,
        severity,
        since: since.unwrap_or_default().seconds,
        check,
        reason,
        way_out,
    };
    files::replace_state(path, &Saved { findings: findings.into_iter().map(entry).collect() }, files::PRIVATE)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const VERSION_1: &str = r#"{"format_version":1,"findings":[{"id":"DISK_FULL","node":"a","object":"","severity":3,"since":7,"check":"nodes/a/","reason":"r","way_out":"w"}]}"#;

    #[test]
    fn version_1_is_read_and_written_and_a_newer_file_is_kept() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(FILE);
        fs::write(&path, VERSION_1).unwrap();
        write(&path, read(&path).unwrap()).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), VERSION_1);

        fs::write(&path, r#"{"format_version":2}"#).unwrap();
        assert!(write(&path, Vec::new()).is_err() && read(&path).is_err());
    }
}
