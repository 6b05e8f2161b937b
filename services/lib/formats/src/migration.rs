//! `migrations/VMID.json`: the record of a running migration in the config store.

use quorate_state::{Format, Newer};
use serde::{Deserialize, Serialize};

/// How the name of a target's NBD export begins if its disk is a device that cannot unmap.
pub const THICK_EXPORT_PREFIX: &str = "incoming-thick-";

/// The phase of a migration.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, strum::IntoStaticStr,
)]
#[strum(serialize_all = "snake_case")]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// The guest is locked and the target prepares. An offline migration copies the disks.
    Preparing,
    /// The disks are copied while the guest runs.
    Mirroring,
    /// The memory is copied while the guest runs.
    Precopy,
    /// The guest is paused for the final copy, after which the owner changes.
    Switching,
    /// The target owns the guest.
    Committed,
    /// The migration is being rolled back.
    Aborting,
}

impl State {
    /// The value in the file.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        self.into()
    }
}

/// The record of a migration.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Its id.
    pub id: String,
    /// The guest.
    pub vmid: u32,
    /// The source node.
    pub source: String,
    /// The target node.
    pub target: String,
    /// The phase.
    pub state: State,
    /// It is a live migration.
    pub online: bool,
    /// The guest was paused when it began.
    #[serde(default)]
    pub paused: bool,
    /// Disks that are copied: keys of the configuration.
    #[serde(default)]
    pub disks: Vec<String>,
    /// Renamed volumes: from the ID on the source to that on the target.
    #[serde(default)]
    pub volumes: std::collections::BTreeMap<String, String>,
    /// Volumes of the source that are deleted once the guest runs on the target.
    #[serde(default)]
    pub free_volumes: Vec<String>,
    /// The start, in Unix seconds by the source's clock.
    pub started: u64,
    /// The W3C trace context; empty if there is none.
    #[serde(default)]
    pub traceparent: String,
}

/// An unreadable record.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// It is damaged.
    #[error("invalid migration record")]
    Invalid(#[from] serde_json::Error),
    /// It is from a newer release.
    #[error(transparent)]
    Newer(#[from] Newer),
}

impl Record {
    /// The path of a guest's record.
    #[must_use]
    pub fn path(vmid: u32) -> String {
        format!("migrations/{vmid}.json")
    }

    /// Reads a record.
    ///
    /// # Errors
    /// [`RecordError`].
    pub fn parse(content: &[u8]) -> Result<Self, RecordError> {
        Format::V1.check("the migration record", content)?;
        Ok(serde_json::from_slice(content)?)
    }

    /// Reads a guest's record; `None` if it is damaged.
    ///
    /// # Errors
    /// [`Newer`]: it may say that the migration is committed, so it must not count as missing.
    pub fn of_guest(vmid: u32, content: &[u8]) -> Result<Option<Self>, Newer> {
        Format::V1.check(Self::path(vmid), content)?;
        Ok(serde_json::from_slice(content).ok())
    }

    /// The file's content.
    ///
    /// # Panics
    /// Never: all keys are strings.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut text = serde_json::to_vec_pretty(self).expect("all keys are text");
        text.push(b'\n');
        text
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn record() -> Record {
        Record {
            id: "m1".into(),
            vmid: 100,
            source: "hp1".into(),
            target: "hp2".into(),
            state: State::Switching,
            online: true,
            paused: false,
            disks: vec!["virtio0".into()],
            volumes: [("local:a".to_owned(), "local:b".to_owned())].into(),
            free_volumes: vec!["local:a".into()],
            started: 1,
            traceparent: String::new(),
        }
    }

    #[test]
    fn a_record_is_read_as_it_was_written() {
        assert_eq!(Record::parse(&record().encode()).unwrap(), record());
    }

    #[test]
    fn states_are_ordered_as_they_follow_each_other() {
        use State::{Committed, Mirroring, Precopy, Preparing, Switching};
        let way = [Preparing, Mirroring, Precopy, Switching, Committed];
        assert!(way.windows(2).all(|pair| pair[0] < pair[1]));
    }

    proptest! {
        #[test]
        fn no_bytes_make_the_parser_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = Record::parse(&bytes);
        }
    }

    #[test]
    fn a_newer_record_is_an_error_and_unknown_fields_are_not() {
        let text = String::from_utf8(record().encode()).unwrap();
        let with = |field: &str| text.replacen('{', &format!("{{{field},"), 1).into_bytes();
        assert_eq!(Record::of_guest(100, &with(r#""later":1"#)), Ok(Some(record())));
        assert_eq!(Record::of_guest(100, b"{"), Ok(None));
        let newer = with(r#""format_version":2"#);
        assert_eq!(Record::of_guest(100, &newer).unwrap_err().file, "migrations/100.json");
        assert!(matches!(Record::parse(&newer), Err(RecordError::Newer(_))));
    }
}
