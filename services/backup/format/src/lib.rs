//! The files of a restic repository of version 2, without I/O. Every reader takes untrusted input, and limits its memory.
//!
//! Source: restic's design document, `doc/design.rst`.

pub mod blob;
pub mod config;
pub mod crypto;
pub mod document;
mod id;
pub mod index;
pub mod key_file;
pub mod lock;
pub mod snapshot;
#[cfg(test)]
mod tests;
pub mod tree;

pub use crate::id::Id;

/// Why stored data cannot be used. The caller names the file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// The data was changed, or belongs to another key.
    #[error("its authentication code is wrong")]
    Mac,
    /// The data is not that of its ID.
    #[error("its content does not match its hash")]
    Hash,
    /// The data violates the format or a limit.
    #[error("{0}")]
    Invalid(String),
    /// The data has this later format.
    #[error("it has format {0}, which this release cannot read; upgrade Quorate")]
    Newer(u32),
}

impl Fault {
    fn invalid(cause: impl std::fmt::Display) -> Self {
        // A parser's message can quote any amount of its input.
        Self::Invalid(cause.to_string().chars().filter(|letter| !letter.is_control()).take(200).collect())
    }
}

/// A time in restic's notation. Seconds outside the calendar become the epoch.
fn format_time(seconds: i64) -> String {
    jiff::Timestamp::from_second(seconds).unwrap_or_default().to_string()
}

fn parse_time(text: &str) -> Result<i64, Fault> {
    text.parse().map(jiff::Timestamp::as_second).map_err(Fault::invalid)
}

fn to_json(value: &impl serde::Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("the documents have only strings as keys")
}

fn from_json<T: serde::de::DeserializeOwned>(json: &[u8]) -> Result<T, Fault> {
    serde_json::from_slice(json).map_err(Fault::invalid)
}
