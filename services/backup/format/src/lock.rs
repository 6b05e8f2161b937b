//! A file in `locks/`.

use serde::Deserialize;
use serde_json::json;

use crate::{Fault, format_time, from_json, parse_time, to_json};

/// The longest text.
pub const BYTES_MAX: u64 = 64 << 10;

/// A process's claim on a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    /// The time of its last renewal, in seconds since the Unix epoch.
    pub time: i64,
    /// It excludes all other locks.
    pub is_exclusive: bool,
    /// The holder's host.
    pub hostname: String,
    /// The holder's user.
    pub username: String,
    /// The holder's process.
    pub pid: u32,
}

impl Claim {
    /// The text of its file.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        to_json(&json!({
            "time": format_time(self.time), "exclusive": self.is_exclusive,
            "hostname": self.hostname, "username": self.username, "pid": self.pid,
        }))
    }

    /// Parses the text of a file.
    ///
    /// # Errors
    /// If it is invalid.
    pub fn parse(json: &[u8]) -> Result<Self, Fault> {
        #[derive(Default, Deserialize)]
        #[serde(default)]
        struct File {
            time: String,
            exclusive: bool,
            hostname: String,
            username: String,
            pid: u32,
        }
        let File { time, exclusive, hostname, username, pid } = from_json(json)?;
        Ok(Self { time: parse_time(&time)?, is_exclusive: exclusive, hostname, username, pid })
    }
}
