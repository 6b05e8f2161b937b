//! The verdict on an HA guest, as `ha-manager status` and `pvesr status` print it.

use quorate_proto::ha::v1::{self as api, protection::State};
use serde::Serialize;

use crate::time;

/// A verdict, as `-o json` prints it.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct Protection {
    /// Such as `protected`.
    pub(crate) state: String,
    /// In RFC 3339.
    pub(crate) since: Option<String>,
    pub(crate) reason: String,
    pub(crate) remedy: String,
}

impl From<api::Protection> for Protection {
    fn from(verdict: api::Protection) -> Self {
        let state =
            Some(verdict.state()).filter(|state| *state != State::Unspecified).unwrap_or(State::Unknown);
        Self {
            state: state.as_str_name().trim_start_matches("STATE_").to_ascii_lowercase(),
            since: time::timestamp(verdict.since.as_ref()).map(|since| since.to_string()),
            reason: verdict.reason,
            remedy: verdict.remedy,
        }
    }
}

impl Protection {
    /// Whether the guest stays without protection until an administrator acts.
    pub(crate) fn is_warning(&self) -> bool {
        matches!(&*self.state, "unprotected" | "blocked" | "error")
    }

    /// The time, the reason and the remedy, which follow the state in a line.
    pub(crate) fn details(&self) -> String {
        let parts = [
            (" since ", self.since.as_deref().unwrap_or_default()),
            (": ", &self.reason),
            ("; ", &self.remedy),
        ];
        parts.into_iter().filter(|(_, text)| !text.is_empty()).flat_map(<[&str; 2]>::from).collect()
    }

    /// The whole verdict on a resource.
    pub(crate) fn sentence(&self, sid: &str) -> String {
        let state = if self.state == "error" { "in the error state" } else { &self.state };
        format!("{sid} is {state}{}", self.details())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_verdict_names_the_time_the_reason_and_the_remedy_if_it_has_them() {
        let verdict = Protection::from(api::Protection {
            state: State::Unprotected.into(),
            since: Some(prost_types::Timestamp { seconds: 60, nanos: 0 }),
            reason: "HA is disarmed".into(),
            remedy: "arm it".into(),
        });
        assert!(verdict.is_warning());
        assert_eq!(
            verdict.sentence("vm:100"),
            "vm:100 is unprotected since 1970-01-01T00:01:00Z: HA is disarmed; arm it"
        );
        let verdict =
            Protection::from(api::Protection { state: State::Protected.into(), ..Default::default() });
        assert_eq!((verdict.is_warning(), &*verdict.sentence("ct:101")), (false, "ct:101 is protected"));
    }
}
