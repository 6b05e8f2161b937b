//! The stored form of a task, and its conversion for the API.

use std::collections::BTreeMap;

use prost_types::Timestamp;
use quorate_proto::task::v1::{self as api, TaskOutcome, TaskState};
use serde::{Deserialize, Serialize};

use crate::Upid;

/// The content of a task's JSON file, format version 1.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// The task's ID.
    pub upid: Upid,
    /// Hidden from everybody but root and cluster members.
    pub root_only: bool,
    /// See [`crate::Spec::notify`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub notify: Option<BTreeMap<String, String>>,
    /// The daemon that writes the record.
    pub(crate) daemon: String,
    /// See [`crate::Spec::resume_key`].
    pub(crate) resume_key: String,
    pub(crate) warnings: u32,
    pub(crate) done_bytes: u64,
    pub(crate) total_bytes: u64,
    pub(crate) cancel_requested: bool,
    /// In seconds since the Unix epoch; `None` while the task runs.
    pub(crate) end_time: Option<u64>,
    pub(crate) error: Option<Failure>,
}

/// The gRPC status with which a task failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Failure {
    pub(crate) code: i32,
    pub(crate) reason: String,
    pub(crate) message: String,
}

impl Record {
    /// Whether the task is running, or how it ended.
    #[must_use]
    pub fn outcome(&self) -> TaskOutcome {
        match (self.end_time, &self.error, self.warnings) {
            (None, ..) => TaskOutcome::Running,
            (_, Some(_), _) => TaskOutcome::Error,
            (_, None, 0) => TaskOutcome::Ok,
            (_, None, _) => TaskOutcome::Warning,
        }
    }

    /// `OK`, `WARNINGS: N` or the error message; empty while the task runs.
    pub(crate) fn exit_status(&self) -> String {
        match (self.outcome(), &self.error) {
            (_, Some(error)) => error.message.clone(),
            (TaskOutcome::Ok, _) => "OK".to_owned(),
            (TaskOutcome::Warning, _) => format!("WARNINGS: {}", self.warnings),
            _ => String::new(),
        }
    }

    /// The last line of a finished task's log. It is not stored, so it cannot contradict the record after a crash.
    pub(crate) fn last_line(&self) -> Option<String> {
        let prefix = if self.error.is_some() { "ERROR: " } else { "" };
        self.end_time.map(|_| format!("TASK {prefix}{}", self.exit_status()))
    }

    /// The task as the API returns it.
    #[must_use]
    pub fn to_api(&self) -> api::Task {
        let time = |seconds: u64| Timestamp { seconds: seconds.cast_signed(), nanos: 0 };
        let state = match self.outcome() {
            TaskOutcome::Running => TaskState::Running,
            TaskOutcome::Error => TaskState::Failed,
            _ => TaskState::Succeeded,
        };
        let upid = self.upid.clone();
        api::Task {
            upid: upid.to_string(),
            node: upid.node,
            r#type: upid.kind,
            id: upid.id,
            user: upid.user,
            pid: upid.pid.try_into().unwrap_or(u32::MAX),
            pstart: upid.pstart.try_into().unwrap_or(u32::MAX),
            start_time: Some(time(upid.start)),
            end_time: self.end_time.map(time),
            state: state.into(),
            exit_status: self.exit_status(),
            error_code: self.error.as_ref().map_or(0, |error| error.code),
            error_reason: self.error.as_ref().map(|error| error.reason.clone()).unwrap_or_default(),
            warnings: self.warnings,
            done_bytes: self.done_bytes,
            total_bytes: self.total_bytes,
            cancel_requested: self.cancel_requested,
        }
    }
}
