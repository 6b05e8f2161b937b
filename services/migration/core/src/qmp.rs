//! The QMP commands, responses and events that a migration uses.
//!
//! Works with QEMU 7.2 and later. Unknown fields in responses and events are ignored.

use quorate_formats::migration::THICK_EXPORT_PREFIX;
use serde::Deserialize;
use serde_json::{Value, json};

/// Overrides QEMU's default of 128 MiB/s. The real limit is enforced outside QEMU, for memory and disks together.
const UNLIMITED: u64 = 16 << 30;
/// QEMU throttles the vCPUs once the guest has twice dirtied this percentage of what was sent. Below it, precopy converges.
const THROTTLE_THRESHOLD: u8 = 80;
/// The percentage of their time that the vCPUs then lose in addition, up to 99.
const THROTTLE_STEP: u8 = 30;

/// A command to one of the two QEMUs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Sets the migration capabilities, which must match on both sides.
    SetCapabilities {
        /// Send pages over two additional connections.
        multifd: bool,
        /// The target reads its disks only when it resumes, as it always does from QEMU 10.0 on. Earlier versions abort if they
        /// migrate such a VM again before it has resumed.
        late_activation: bool,
    },
    /// Sets the downtime limit and the steps of auto-converge, and removes QEMU's bandwidth limit.
    SetParameters {
        /// Milliseconds.
        downtime_ms: u64,
    },
    /// Receives the connection that is passed through a socket in the guest's run directory.
    GetFd {
        /// Name of the socket, and from now on of the connection.
        name: String,
    },
    /// The target listens.
    Incoming {
        /// `unix:PATH` or `fd:NAME`.
        uri: String,
    },
    /// The source sends.
    Migrate {
        /// `unix:PATH` or `fd:NAME`.
        uri: String,
    },
    /// Continues after `pre-switchover`.
    Continue,
    /// Cancels the migration; the guest keeps running.
    Cancel,
    /// Queries migration status and progress.
    QueryMigrate,
    /// Queries the run state.
    QueryStatus,
    /// Queries the block jobs.
    QueryJobs,
    /// Starts the NBD server.
    NbdStart {
        /// Path of the socket.
        socket: String,
    },
    /// Exports a disk for writing.
    ExportAdd {
        /// The disk's node.
        node: String,
    },
    /// Stops the NBD server.
    NbdStop,
    /// Connects to the target's disk.
    BlockdevAdd {
        /// Name for it here.
        name: String,
        /// Path of the socket.
        socket: String,
        /// The export: the target's node.
        export: String,
    },
    /// Starts a mirror job.
    Mirror {
        /// The job.
        job: String,
        /// From.
        device: String,
        /// To.
        target: String,
    },
    /// Makes the placeholder target of a paused mirror job write to another node.
    Redirect {
        /// The placeholder.
        node: String,
        /// That node.
        to: String,
    },
    /// Resumes a paused job.
    JobResume {
        /// The job.
        job: String,
    },
    /// Limits the guest's writes to a disk. guestd executes it, and lifts the limit when the QMP stream ends.
    LimitWrites {
        /// The disk's key.
        disk: String,
        /// The limit.
        bytes_per_second: u64,
    },
    /// Cancels a job. Cancelling a ready mirror leaves a complete copy.
    JobCancel {
        /// The job.
        job: String,
        /// Without finishing it.
        force: bool,
    },
    /// Dismisses a concluded job.
    JobDismiss {
        /// The job.
        job: String,
    },
    /// Disconnects from the target's disk.
    BlockdevDel {
        /// Its name here.
        name: String,
    },
    /// Resumes the guest on the source.
    Cont,
    /// Pauses it there.
    Stop,
    /// Takes the source's images back without resuming the guest. QEMU before 10.0 [lacks it](is_unknown_command).
    Activate,
    /// Force-closes one connection of a blocked QEMU, out of band. One at a time, because QEMU closes none if any listed
    /// instance is missing.
    Yank {
        /// Name of the block node whose connection it is; `None`: the memory's.
        node: Option<String>,
    },
}

impl Command {
    /// QEMU's name for it.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::SetCapabilities { .. } => "migrate-set-capabilities",
            Self::SetParameters { .. } => "migrate-set-parameters",
            Self::GetFd { .. } => "getfd",
            Self::Incoming { .. } => "migrate-incoming",
            Self::Migrate { .. } => "migrate",
            Self::Continue => "migrate-continue",
            Self::Cancel => "migrate_cancel",
            Self::QueryMigrate => "query-migrate",
            Self::QueryStatus => "query-status",
            Self::QueryJobs => "query-jobs",
            Self::NbdStart { .. } => "nbd-server-start",
            Self::ExportAdd { .. } => "block-export-add",
            Self::NbdStop => "nbd-server-stop",
            Self::BlockdevAdd { .. } => "blockdev-add",
            Self::Mirror { .. } => "blockdev-mirror",
            Self::Redirect { .. } => "blockdev-reopen",
            Self::JobResume { .. } => "job-resume",
            Self::LimitWrites { .. } => "__quorate_limit-writes",
            Self::JobCancel { .. } => "block-job-cancel",
            Self::JobDismiss { .. } => "job-dismiss",
            Self::BlockdevDel { .. } => "blockdev-del",
            Self::Cont => "cont",
            Self::Stop => "stop",
            Self::Activate => "blockdev-set-active",
            Self::Yank { .. } => "yank",
        }
    }

    /// Whether it is sent out of band.
    #[must_use]
    pub fn out_of_band(&self) -> bool {
        matches!(self, Self::Yank { .. })
    }

    /// The whole command, as QEMU's monitor takes it.
    #[must_use]
    pub fn line(&self) -> String {
        let execute = if self.out_of_band() { "exec-oob" } else { "execute" };
        let mut line = json!({ execute: self.name() });
        if let Some(arguments) = self.arguments() {
            line["arguments"] = arguments;
        }
        line.to_string()
    }

    /// Its arguments.
    #[must_use]
    pub fn arguments(&self) -> Option<Value> {
        match self {
            Self::SetCapabilities { multifd, late_activation } => {
                let on = ["events", "return-path", "pause-before-switchover", "auto-converge"];
                // Disable explicitly, since QEMU keeps the capabilities of its previous migration.
                let all = on
                    .into_iter()
                    .map(|name| (name, true))
                    .chain([("multifd", *multifd), ("late-block-activate", *late_activation)]);
                let all: Vec<Value> =
                    all.map(|(name, state)| json!({ "capability": name, "state": state })).collect();
                Some(json!({ "capabilities": all }))
            }
            Self::SetParameters { downtime_ms } => Some(json!({
                "max-bandwidth": UNLIMITED,
                "downtime-limit": downtime_ms,
                "throttle-trigger-threshold": THROTTLE_THRESHOLD,
                "cpu-throttle-initial": THROTTLE_STEP,
                "cpu-throttle-increment": THROTTLE_STEP,
            })),
            Self::GetFd { name } => Some(json!({ "fdname": name })),
            Self::Incoming { uri } | Self::Migrate { uri } => Some(json!({ "uri": uri })),
            Self::Continue => Some(json!({ "state": "pre-switchover" })),
            Self::NbdStart { socket } => {
                Some(json!({ "addr": { "type": "unix", "data": { "path": socket } } }))
            }
            Self::ExportAdd { node } => {
                Some(json!({ "type": "nbd", "id": node, "node-name": node, "name": node, "writable": true }))
            }
            Self::BlockdevAdd { name, socket, export } => {
                // Without `unmap`, the source's holes are allocated on the target. With it, QEMU first zeroes the target, which
                // for a thick device takes as long as a copy, and guestd may pause the VM meanwhile.
                let is_thick = export.starts_with(THICK_EXPORT_PREFIX);
                Some(json!({
                    "driver": "nbd",
                    "node-name": name,
                    "server": { "type": "unix", "path": socket },
                    "export": export,
                    "discard": if is_thick { "ignore" } else { "unmap" },
                    // A block device has no holes to report: its zeroes are read as data.
                    "detect-zeroes": if is_thick { "on" } else { "unmap" },
                }))
            }
            Self::Mirror { job, device, target } => Some(json!({
                "job-id": job,
                "device": device,
                "target": target,
                "sync": "full",
                "copy-mode": "background",
                "auto-dismiss": false,
            })),
            Self::LimitWrites { disk, bytes_per_second } => {
                Some(json!({ "disk": disk, "bytes-per-second": bytes_per_second }))
            }
            Self::JobCancel { job, force } => Some(json!({ "device": job, "force": force })),
            Self::Redirect { node, to } => Some(json!({
                "options": [{ "driver": "raw", "node-name": node, "discard": "unmap", "file": to }],
            })),
            Self::JobDismiss { job } | Self::JobResume { job } => Some(json!({ "id": job })),
            Self::BlockdevDel { name } => Some(json!({ "node-name": name })),
            Self::Activate => Some(json!({ "active": true })),
            Self::Yank { node: Some(node) } => {
                Some(json!({ "instances": [{ "type": "block-node", "node-name": node }] }))
            }
            Self::Yank { node: None } => Some(json!({ "instances": [{ "type": "migration" }] })),
            Self::Cancel
            | Self::QueryMigrate
            | Self::QueryStatus
            | Self::QueryJobs
            | Self::NbdStop
            | Self::Cont
            | Self::Stop => None,
        }
    }
}

/// The allowlist of commands that the source may send to the target's QEMU. It excludes `cont`.
#[must_use]
pub fn allowed_at_target(name: &str) -> bool {
    const ALLOWED: [&str; 8] = [
        "getfd",
        "migrate-set-capabilities",
        "migrate-incoming",
        "nbd-server-start",
        "block-export-add",
        "nbd-server-stop",
        "query-migrate",
        "query-status",
    ];
    ALLOWED.contains(&name)
}

/// Whether the description of an error means that QEMU does not have the command.
#[must_use]
pub fn is_unknown_command(error: &str) -> bool {
    error.contains("has not been found")
}

/// Amounts of memory, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct Ram {
    /// Sent so far.
    pub transferred: u64,
    /// Still to be sent.
    pub remaining: u64,
    /// All of the guest's memory.
    pub total: u64,
    /// Number of dirty bitmap synchronizations, that is, passes.
    pub dirty_sync_count: u64,
    /// Pages that the guest changes per second.
    pub dirty_pages_rate: u64,
    /// Bytes of a page.
    pub page_size: u64,
}

/// The answer to `query-migrate`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct MigrateInfo {
    /// QEMU's word, such as `active`; empty if none was begun.
    pub status: String,
    /// The memory.
    pub ram: Ram,
    /// How long the guest was stopped, in milliseconds; 0 while that is not known.
    pub downtime: u64,
    /// How long it would be stopped if it were now, in milliseconds.
    pub expected_downtime: u64,
    /// The percentage of their time that auto-converge takes from the vCPUs.
    pub cpu_throttle_percentage: u64,
    /// Why it failed.
    pub error_desc: Option<String>,
}

/// One of the answer to `query-jobs`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub struct Job {
    /// Its name.
    pub id: String,
    /// QEMU's word, such as `ready`.
    pub status: String,
    /// Bytes that are done.
    pub current_progress: u64,
    /// Bytes in all.
    pub total_progress: u64,
    /// Why it failed.
    pub error: Option<String>,
}

/// The answer to `query-status`: QEMU's word, such as `running`.
#[must_use]
pub fn status_of(answer: &Value) -> String {
    answer.get("status").and_then(Value::as_str).unwrap_or_default().to_owned()
}

/// Reads the answer to `query-migrate`; what is missing counts as nothing.
#[must_use]
pub fn migrate_info(answer: &Value) -> MigrateInfo {
    serde_json::from_value(answer.clone()).unwrap_or_default()
}

/// Reads the answer to `query-jobs`.
#[must_use]
pub fn jobs(answer: &Value) -> Vec<Job> {
    serde_json::from_value(answer.clone()).unwrap_or_default()
}

/// An event that matters; all others are dropped.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The migration's status changed: QEMU's word.
    Migration(String),
    /// The guest runs.
    Resumed,
    /// A job has copied everything and keeps the copy equal.
    JobReady(String),
    /// A job has ended, well or not.
    JobConcluded(String),
}

impl Event {
    /// Reads an event.
    #[must_use]
    pub fn read(name: &str, data: &Value) -> Option<Self> {
        let text = |key: &str| data.get(key).and_then(Value::as_str).map(ToOwned::to_owned);
        match name {
            "MIGRATION" => Some(Self::Migration(text("status")?)),
            "RESUME" => Some(Self::Resumed),
            "BLOCK_JOB_READY" => Some(Self::JobReady(text("device")?)),
            "JOB_STATUS_CHANGE" if text("status")? == "concluded" => Some(Self::JobConcluded(text("id")?)),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn both_sides_get_the_capabilities_without_which_nothing_is_safe() {
        let arguments = Command::SetCapabilities { multifd: false, late_activation: true }
            .arguments()
            .unwrap()
            .to_string();
        for needed in ["return-path", "pause-before-switchover", "events", "late-block-activate"] {
            assert!(arguments.contains(needed), "{needed}");
        }
    }

    #[test]
    fn what_must_get_through_to_a_qemu_that_hangs_is_sent_out_of_band() {
        assert!(Command::Yank { node: None }.line().contains(r#""exec-oob":"yank""#));
        assert_eq!(Command::QueryJobs.line(), r#"{"execute":"query-jobs"}"#);
    }

    #[test]
    fn nothing_that_runs_a_guest_passes_to_the_target() {
        for refused in ["cont", "quit", "system_reset", "human-monitor-command", "migrate", "blockdev-add"] {
            assert!(!allowed_at_target(refused), "{refused}");
        }
    }

    #[test]
    fn an_answer_of_qemu_7_2_without_its_last_numbers_is_read() {
        let info =
            migrate_info(&json!({ "status": "completed", "ram": { "transferred": 7, "new-field": 1 } }));
        assert_eq!((info.status.as_str(), info.ram.transferred, info.downtime), ("completed", 7, 0));
        assert_eq!(migrate_info(&json!({})).status, "");
    }

    #[test]
    fn events_are_read_by_name_and_others_are_dropped() {
        let data = json!({ "status": "pre-switchover" });
        assert_eq!(Event::read("MIGRATION", &data), Some(Event::Migration("pre-switchover".into())));
        let running = json!({ "id": "m0", "status": "running" });
        assert_eq!(Event::read("JOB_STATUS_CHANGE", &running), None);
        assert_eq!(Event::read("RTC_CHANGE", &json!({})), None);
        assert_eq!(Event::read("MIGRATION", &json!(null)), None);
    }

    proptest! {
        #[test]
        fn no_answer_makes_the_readers_panic(text in "\\PC{0,40}", number in any::<i64>()) {
            for value in [json!(text), json!(number), json!({ "status": number, "ram": text }), json!([{ "id": number }])] {
                let _ = migrate_info(&value);
                let _ = jobs(&value);
                let _ = status_of(&value);
                let _ = Event::read(&text, &value);
            }
        }
    }

    #[test]
    fn only_a_thick_target_is_opened_without_unmap() {
        for (export, discard) in [("incoming-scsi0", "unmap"), ("incoming-thick-scsi0", "ignore")] {
            let add = Command::BlockdevAdd { name: "n".into(), socket: "s".into(), export: export.into() };
            assert_eq!(add.arguments().unwrap()["discard"], discard);
        }
    }
}
