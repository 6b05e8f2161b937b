//! A notification, with the metadata fields of Proxmox VE.

use std::collections::{BTreeMap, BTreeSet};

/// The urgency of a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Severity {
    /// A routine result.
    Info,
    /// The end of a problem.
    Notice,
    /// Needs attention.
    Warning,
    /// A failure.
    Error,
}

/// A notification in plain text.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Message {
    /// Its urgency.
    pub severity: Severity,
    /// The subject.
    pub title: String,
    /// The text.
    pub body: String,
    /// Metadata for matchers. Without `hostname`, the sender's name applies.
    pub fields: BTreeMap<&'static str, String>,
    /// Recipients that replace the matchers.
    pub mailto: Vec<String>,
    /// Identifies the event, so that the queue drops a repetition after a crash.
    pub key: String,
}

impl Message {
    pub(crate) fn new(kind: &str, severity: Severity, title: String, body: String) -> Self {
        let fields = [("type", kind.to_owned())].into();
        Self { severity, title, body, fields, mailto: Vec::new(), key: String::new() }
    }

    /// Sets a field to the distinct values, separated by commas.
    pub(crate) fn with<'a>(mut self, field: &'static str, values: impl IntoIterator<Item = &'a str>) -> Self {
        let values: BTreeSet<&str> = values.into_iter().collect();
        self.fields.insert(field, Vec::from_iter(values).join(","));
        self
    }
}

/// A short key for a text: its 64-bit FNV-1a hash, which is the same in every release.
pub(crate) fn digest(text: &str) -> String {
    let step = |hash: u64, byte: u8| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3);
    format!("{:016x}", text.bytes().fold(0xcbf2_9ce4_8422_2325, step))
}
