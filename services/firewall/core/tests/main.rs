//! The integration tests of `firewall-core`, linked into one executable.

mod edits;
mod limits;
mod nft;
mod properties;
mod support;
mod tables;
