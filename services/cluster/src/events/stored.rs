//! The files in `var/lib/quorate/clusterd/events`, which record what has been reported.

use std::{collections::BTreeSet, path::PathBuf};

use quorate_state::Format;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{LocalNode, files};

/// The results that have been reported and still exist.
#[derive(Clone, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Results {
    pub(super) reported: BTreeSet<String>,
}

/// A value that is written when it changes. A failure is only logged, because a full disk must still be reported.
pub(super) struct Stored<T> {
    /// `None` if the file is from a newer release, and must be preserved.
    path: Option<PathBuf>,
    /// `None` if the file was missing or unusable.
    pub(super) value: Option<T>,
}

impl<T: Clone + PartialEq + Serialize + DeserializeOwned> Stored<T> {
    pub(super) fn open(node: &LocalNode, name: &str) -> Self {
        let path = node.state_dir().join("events").join(name);
        let content = files::read(&path).ok().flatten();
        match content.map(|content| Format::V1.parse(path.display(), &content)).transpose() {
            Ok(value) => Self { path: Some(path), value },
            Err(error) => {
                tracing::warn!(%error, name, "cannot read which events were reported");
                Self { path: (!matches!(error, quorate_state::Error::Newer(_))).then_some(path), value: None }
            }
        }
    }

    pub(super) async fn set(&mut self, value: &T) {
        if self.value.as_ref() == Some(value) {
            return;
        }
        self.value = Some(value.clone());
        let Some(path) = self.path.clone() else { return };
        let content = encode(value);
        if let Ok(Err(error)) =
            tokio::task::spawn_blocking(move || files::replace(&path, &content, 0o600)).await
        {
            tracing::warn!(%error, "a restart may repeat notifications");
        }
    }
}

pub(super) fn encode(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(&Format::V1.marked(value)).expect("all keys are strings")
}

#[cfg(test)]
mod tests {
    use events_core::{Board, State};

    use super::*;

    fn round_trip<T: Serialize + DeserializeOwned>(members: &str) {
        let text = format!(r#"{{"format_version":1,{members}}}"#);
        let value: T = Format::V1.parse("fixture", text.as_bytes()).unwrap();
        assert_eq!(String::from_utf8(encode(&value)).unwrap(), text);
    }

    #[test]
    fn version_1_is_read_and_written() {
        round_trip::<Results>(r#""reported":["nightly/100/7/failed"]"#);
        round_trip::<Board>(r#""stopped":true,"claim":7,"ledger":{"0a":{"time":5,"level":"clear"}}"#);
        round_trip::<State>(concat!(
            r#""ledger":{"node/hp3":{"time":5,"level":"error","flapping":true,"waiting":1}},"#,
            r#""subjects":{"0a":{"id":"DISK_FULL","node":"hp1","object":""}},"displaced":{"node/hp3":["vm:100"]}"#
        ));
    }
}
