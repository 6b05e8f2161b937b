//! A VM on an ESXi host: its `.vmx` file, the files of its disks, and the output of `vim-cmd`.
//!
//! Every file name in them becomes a [`DatastorePath`] on that host. The disks are decoded while their files stream by, so
//! no local program opens anything that the source wrote.

mod chain;
mod descriptor;
mod dictionary;
mod layer;
mod path;
pub mod vim_cmd;
pub mod vmx;

pub use chain::{Chain, Layer, LayerFormat};
pub use layer::{Change, LayerReader, Pass};
pub use path::DatastorePath;

/// The size limit of a `.vmx` file or a disk descriptor.
pub const TEXT_BYTES_MAX: usize = 1 << 20;
/// The unit of sizes and offsets in disk files.
const SECTOR: u64 = 512;
/// The most characters of untrusted text in a message.
const QUOTED_CHARS_MAX: usize = 200;

/// A file or an output of the source is invalid, or describes something that cannot be imported.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{object}: {reason}")]
pub struct Error {
    /// The file or the command.
    pub object: String,
    /// The cause and, where there is one, the remedy.
    pub reason: String,
}

impl Error {
    fn new(object: impl std::fmt::Display, reason: impl Into<String>) -> Self {
        Self { object: object.to_string(), reason: reason.into() }
    }
}

/// Untrusted text for a message: short, on one line, and in quotes.
fn quoted(text: &str) -> String {
    let short: String = text.chars().take(QUOTED_CHARS_MAX).collect();
    format!("'{}{}'", short.escape_debug(), if short.len() < text.len() { "..." } else { "" })
}

#[cfg(test)]
mod tests;
