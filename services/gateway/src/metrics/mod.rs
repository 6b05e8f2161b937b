//! One metrics page for the whole node.

mod format;
mod merge;
pub mod removed_nodes;
pub mod scrape;

pub use merge::{Part, merge};
