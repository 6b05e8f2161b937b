//! The size-limited log in the record.

use serde::{Deserialize, Serialize};

use super::Record;

/// Size of the log in bytes, beyond which old lines are dropped.
const LOG_MAX: usize = 96 << 10;
/// Bytes that a line takes besides its text.
const LINE_OVERHEAD: usize = 48;
/// Longest line or failure, in characters.
const LINE_MAX: usize = 2000;

/// The kind of a log line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LineKind {
    /// Progress.
    Info,
    /// A warning.
    Warning,
    /// Output of a command.
    Output,
}

/// A line of the log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Line {
    /// Ascending, starting at 1.
    pub sequence: u64,
    /// Its kind.
    pub kind: LineKind,
    /// The text, without control characters.
    pub text: String,
}

impl Record {
    /// The sequence number of the last log line.
    #[must_use]
    pub fn last_sequence(&self) -> u64 {
        self.log.last().map_or(0, |line| line.sequence)
    }

    pub(super) fn info(&mut self, text: &str) {
        self.push(LineKind::Info, text);
    }

    /// Logs a line about the current node.
    pub(crate) fn note(&mut self, kind: LineKind, text: &str) {
        let name = self.current().map_or("", |node| &node.name);
        self.push(kind, &format!("{name}{} {text}", if kind == LineKind::Output { ">" } else { ":" }));
    }

    pub(super) fn push(&mut self, kind: LineKind, text: &str) {
        self.log.push(Line { sequence: self.last_sequence() + 1, kind, text: clean(text) });
        let size = |line: &Line| line.text.len() + LINE_OVERHEAD;
        let mut total: usize = self.log.iter().map(size).sum();
        while total > LOG_MAX {
            // Old output goes first, but none of the newer half, which a follower may not have read yet.
            let older = &self.log[..self.log.len() / 2];
            let index = older.iter().position(|line| line.kind == LineKind::Output).unwrap_or(0);
            total -= size(&self.log.remove(index));
        }
    }
}

/// Truncates to [`LINE_MAX`] characters, and replaces control characters with spaces.
pub(crate) fn clean(text: &str) -> String {
    text.trim_end().chars().take(LINE_MAX).map(|c| if c.is_control() { ' ' } else { c }).collect()
}
