//! The crash records of releases 0.1.0 and 0.2.0, read as [`Record`]s.

use std::{collections::BTreeSet, error::Error, path::PathBuf};

use quorate_formats::guest::VolumeId;
use quorate_state::Format;
use serde::Deserialize;

use crate::{PartialFile, Phase, Record};

/// Their directories in guestd's state directory.
pub const DIRECTORIES: [&str; 3] = ["tasks", "volumes", "transfers"];

/// `tasks/VMID.json`, which may have further fields.
#[derive(Deserialize)]
struct TaskFile {
    #[serde(flatten)]
    task: Task,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Task {
    /// A backup, or the source of a clone.
    Read { lock: String, file: Option<PathBuf> },
    /// A create, restore, clone, import or move.
    Make {
        #[serde(with = "crate::record::volume_ids")]
        volumes: BTreeSet<VolumeId>,
        is_new: bool,
    },
}

/// `volumes/TOKEN.json`.
#[derive(Deserialize)]
struct VolumeFile {
    vmid: u32,
    volume: String,
}

/// Reads the file `STEM.json` in one of the [`DIRECTORIES`] of `node`.
///
/// # Errors
/// If it is invalid, or of a newer release.
pub fn parse(node: &str, directory: &str, stem: &str, content: &[u8]) -> Result<Record, Box<dyn Error>> {
    let mut record = Record { phase: Phase::Closed, ..Record::new(node, None) };
    match directory {
        "tasks" => {
            record.vmid = stem.parse()?;
            match Format::V1.parse::<TaskFile>(stem, content)?.task {
                Task::Read { lock, file } => {
                    record.lock = Some(lock);
                    record.file = file.map(|path| PartialFile { storage: String::new(), path });
                }
                Task::Make { volumes, is_new } => {
                    let (lock, mirror) = (Some("create".to_owned()), !volumes.is_empty());
                    record = Record { lock, is_new, mirror, volumes, ..record };
                }
            }
        }
        "volumes" => {
            let VolumeFile { vmid, volume } = Format::V1.parse(stem, content)?;
            // These records outlived the commit, so the volume may hold a guest's data.
            record = Record { vmid, phase: Phase::Committed, volumes: [volume.parse()?].into(), ..record };
        }
        _ => record.file = Some(Format::V1.parse(stem, content)?),
    }
    Ok(record)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_released_record_is_read_and_a_newer_one_is_rejected() {
        let read = |directory, text: &str| parse("hp1", directory, "100", text.as_bytes()).ok();
        let base = || Record { vmid: 100, phase: Phase::Closed, ..Record::new("hp1", None) };
        let volumes = || ["s:vm-100-disk-0".parse().unwrap()].into();
        let file = |storage: &str| Some(PartialFile { storage: storage.into(), path: "/a".into() });
        let lock = |name: &str| Some(name.to_owned());
        for (directory, text, expected) in [
            (
                "tasks",
                r#"{"read":{"lock":"backup","file":"/a"}}"#,
                Record { lock: lock("backup"), file: file(""), ..base() },
            ),
            (
                "tasks",
                r#"{"later":1,"read":{"lock":"clone","more":2},"format_version":1}"#,
                Record { lock: lock("clone"), ..base() },
            ),
            (
                "tasks",
                r#"{"make":{"volumes":["s:vm-100-disk-0"],"is_new":true}}"#,
                Record { lock: lock("create"), is_new: true, mirror: true, volumes: volumes(), ..base() },
            ),
            (
                "volumes",
                r#"{"format_version":1,"vmid":100,"volume":"s:vm-100-disk-0"}"#,
                Record { phase: Phase::Committed, volumes: volumes(), ..base() },
            ),
            (
                "transfers",
                r#"{"format_version":1,"storage":"nas","path":"/a"}"#,
                Record { vmid: 0, file: file("nas"), ..base() },
            ),
        ] {
            assert_eq!(read(directory, text), Some(expected));
        }
        assert_eq!(read("transfers", r#"{"format_version":2,"storage":"nas","path":"/a"}"#), None);
    }
}
